"""A handler's background tasks and open files, between calls and at its exit. The test plays the relay."""

from __future__ import annotations

import gzip
import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from waiting import until

HANDLER = """
import asyncio, atexit, gzip, os, sqlite3, sys, time

loop = asyncio.get_event_loop()
connection = sqlite3.connect(":memory:")
report, archive = open("report", "w"), gzip.open("archive", "wt")
tasks = set()

def touch(name):
    open(name, "w").close()

async def wait_for(name):
    while not os.path.exists(name):
        await asyncio.sleep(0.002)

async def background(action):
    try:
        await wait_for("go")
    except asyncio.CancelledError:
        await asyncio.sleep(0)
        report.write("cancelled")
        raise
    touch("acted")
    match action:
        case "raise": raise ValueError
        case "exit": sys.exit(3)
        case "stop": loop.stop()
        case "block": time.sleep(600)

async def start(action):
    tasks.add(asyncio.create_task(background(action)))

async def await_action():
    touch("go")
    await wait_for("acted")
    await asyncio.sleep(0.01)

async def leave():
    sys.exit(3)

async def leave_in_task():
    await asyncio.gather(leave())

async def write():
    loop.call_later(600, touch, "late")
    work_sync("write")

def work_sync(payload):
    match payload:
        case "write": report.write("x"), archive.write("x")
        case "pause": time.sleep(0.1)
        case "go": touch("go")
        case "has acted": assert os.path.exists("acted")
        case "close": loop.close()
        case "own loop": asyncio.run(asyncio.sleep(0))
        case "our loop": loop.run_until_complete(asyncio.sleep(0.01))
        case "connection": connection.execute("SELECT 1")
        case "exit function": atexit.register(lambda: (touch("go"), loop.run_until_complete(wait_for("acted"))))

def work(event):
    match event.payload:
        case ["start", action]: return start(action)
        case ["await", function]: return globals()[function]()
        case payload: work_sync(payload)
"""


class Host:
    def __init__(self, folder: Path, is_shared: bool):
        self.folder, self.calls = folder, 0
        (folder / "jobs.py").write_text(HANDLER)
        command = [sys.executable, "-B", "-m", "litepost._handler_host"]
        self.process = subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        self.send({"hello": {"options": {"handler": "jobs:work", "job_options": True, "concurrent": is_shared}}})
        assert "ready" in self.receive()

    def send(self, *messages):
        self.process.stdin.write("".join(json.dumps(message) + "\n" for message in messages).encode())

    def receive(self):
        return json.loads(self.process.stdout.readline())

    def batch(self, payload):
        self.calls += 1
        return {"batch": self.calls, "attempt": 1, "events": [{"id": str(self.calls), "payload": payload}]}

    def result(self):
        [outcome] = self.receive()["outcomes"]
        return outcome.get("code", "ok")

    def call(self, payload):
        self.send(self.batch(payload))
        return self.result()

    def act_between_calls(self, action):
        assert self.call(["start", action]) == "ok"
        (self.folder / "go").touch()
        until((self.folder / "acted").exists)

    def close(self):
        self.process.stdin.close()
        return self.process.wait(100)


@pytest.fixture
def host(tmp_path, request):
    host = Host(tmp_path, getattr(request, "param", "own") == "shared")
    with host.process:
        yield host
        host.process.kill()


modes = pytest.mark.parametrize("host", ["own", "shared"], indirect=True)


@pytest.mark.parametrize("action", ["return", "raise", "exit", "stop"])
def test_a_task_runs_between_calls_and_fails_none(host, action):
    host.act_between_calls(action)
    host.process.send_signal(signal.SIGTERM)
    for payload in ["connection", "own loop", "our loop"]:
        assert host.call(payload) == "ok"

    for name in ["go", "acted"]:
        (host.folder / name).unlink()
    assert host.call(["start", action]) == "ok"
    assert host.call(["await", "await_action"]) == "ok"
    assert host.close() == 0


def test_a_task_runs_during_a_backlog_of_sync_calls(host):
    assert host.call(["start", "return"]) == "ok"
    payloads = ["pause", "go", "pause", "pause", "has acted"]
    host.send(*map(host.batch, payloads))
    assert [host.result() for _ in payloads] == ["ok"] * len(payloads)


def test_an_exit_fails_the_call_that_awaits_it(host):
    for function in ["leave", "leave_in_task"]:
        assert host.call(["await", function]) == "SystemExit"
        assert host.call("our loop") == "ok"


def test_a_sync_call_may_close_the_loop(host):
    host.act_between_calls("return")
    assert [host.call("close"), host.call("nothing"), host.close()] == ["ok", "ok", 0]


def test_a_task_that_blocks_the_loop_does_not_outlive_the_relay(host):
    host.act_between_calls("block")
    host.send(host.batch("nothing"))
    assert host.close() == 1


@modes
@pytest.mark.parametrize("payload", ["write", ["await", "write"]], ids=["sync", "async"])
def test_a_clean_exit_flushes_open_files(host, payload):
    assert [host.call(payload), host.call(payload), host.close()] == ["ok", "ok", 0]
    assert (host.folder / "report").read_text() == "xx"
    assert gzip.decompress((host.folder / "archive").read_bytes()) == b"xx"


@modes
def test_a_clean_exit_cancels_background_tasks(host):
    assert [host.call(["start", "return"]), host.close()] == ["ok", 0]
    assert (host.folder / "report").read_text() == "cancelled"


@modes
def test_an_exit_function_can_still_await_a_background_task(host):
    assert [host.call(["start", "return"]), host.call("exit function"), host.close()] == ["ok", "ok", 0]
    assert (host.folder / "acted").exists()
