"""Tracked calls and hooks in the handler's process. The test speaks the relay's side of the protocol."""

import json
import subprocess
import sys

import pytest

SHOP = """
import asyncio, litepost, os, time
jobs = litepost.Jobs(modules=["hooks"])

def wrapper(event):
    return jobs(event)

@jobs.job(name="old")
@jobs.job(max_attempts=3)
def export(n: int): ...

@jobs.job
def answer(value=None):
    return {1} if value == "set" else value

@jobs.job
def count():
    for n in range(1, 1001):
        litepost.progress(n)
    while not os.path.exists("finish"):
        time.sleep(0.01)
    litepost.progress(float("nan"))
    litepost.progress("last")
    raise KeyError("total")

@jobs.job
def loop():
    while True:
        litepost.progress(40)
        time.sleep(0.01)

@jobs.job
async def loop_async():
    while True:
        litepost.progress(40)
        await asyncio.sleep(0.01)
"""
HOOKS = """
from shop import export

@export.on_dead
def export_died(dead, n: int):
    print(dead, n)
"""


class Host:
    def __init__(self, folder, handler, concurrent):
        (folder / "shop.py").write_text(SHOP)
        (folder / "hooks.py").write_text(HOOKS)
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        command = [sys.executable, "-m", "litepost._handler_host"]
        self.process = subprocess.Popen(command, cwd=folder, text=True, **pipes)
        self.folder, self.number = folder, 0
        self.send({"hello": {"options": {"handler": handler, "job_options": True, "concurrent": concurrent}}})
        self.ready = self.receive()["ready"]

    def send(self, message):
        print(json.dumps(message, separators=(",", ":")), file=self.process.stdin, flush=True)

    def receive(self):
        return json.loads(self.process.stdout.readline())

    def start(self, type, payload=None, *, tracked=True, **fields):
        self.number += 1
        event = {"id": "a", "topic": "jobs", "type": type, "payload": payload or {}, **fields}
        self.send({"batch": self.number, "attempt": 1, **({"tracked": True} if tracked else {}), "events": [event]})

    def call(self, *arguments, **options):
        self.start(*arguments, **options)
        [outcome] = self.receive()["outcomes"]
        return outcome

    def until_outcome(self):
        messages = [self.receive()]
        while "outcomes" not in messages[-1]:
            messages.append(self.receive())
        return messages[:-1], messages[-1]["outcomes"][0]

    def close(self):
        """Returns the log."""
        rest, log = self.process.communicate(timeout=60)
        assert (rest, self.process.returncode) == ("", 0), log
        return log


@pytest.fixture
def start_host(tmp_path):
    hosts = []

    def start(handler="shop:jobs", *, concurrent=False):
        hosts.append(Host(tmp_path, handler, concurrent))
        return hosts[-1]

    yield start
    for host in hosts:
        host.process.kill()
        host.process.wait()


both_modes = pytest.mark.parametrize("concurrent", [False, True])


@both_modes
def test_only_a_tracked_call_has_a_result(start_host, concurrent):
    host = start_host(concurrent=concurrent)
    assert host.call("answer", {"value": {"name": "é\n"}}) == {"ok": True, "result": {"name": "é\n"}}
    assert host.call("answer", {"value": 0}) == {"ok": True, "result": 0}
    assert host.call("answer") == {"ok": True}
    assert host.call("answer", {"value": 7}, tracked=False) == {"ok": True}
    assert host.call("answer", {"value": "set"}) == {
        "ok": True,
        "error": "the result was not stored: it cannot be encoded as JSON: Object of type set is not JSON serializable",
    }

    refused = host.call("answer", tracked=False, headers={"litepost-track": "1"})
    assert (refused["code"], refused["permanent"]) == ("RuntimeError", False)


def test_progress_is_coalesced_and_the_newest_always_arrives(start_host):
    host = start_host()
    host.start("count")
    messages = [host.receive()]
    while messages[-1] != {"progress": 1, "value": 1000}:
        messages.append(host.receive())
    assert len(messages) < 100

    (host.folder / "finish").touch()
    messages, outcome = host.until_outcome()
    [error] = [message["error"] for message in messages if "error" in message]
    assert error.startswith("the progress was not stored: it cannot be encoded as JSON: Out of range")
    # The last value is sent by itself, or with the outcome.
    values = [message["value"] for message in messages if "value" in message]
    assert values + ([outcome["progress"]] if "progress" in outcome else []) == ["last"]
    assert outcome["rejected"] == "KeyError: 'total'"

    assert "progress" not in host.call("count", tracked=False)
    host.close()


@both_modes
def test_a_stop_ends_only_its_call_and_is_not_logged(start_host, concurrent):
    host = start_host(concurrent=concurrent)
    for number, job in enumerate(["loop", "loop_async"], 1):
        host.start(job)
        host.send({"stop": number - 1})
        assert [host.receive(), host.receive()] == [{"progress": number, "value": 40}] * 2
        host.send({"stop": number})
        _, outcome = host.until_outcome()
        assert (outcome["code"], outcome["permanent"]) == ("Cancelled", False)
    assert host.close() == ""


def test_a_hook_in_a_listed_module_serves_every_name_without_the_jobs_options(start_host):
    host = start_host()
    assert (host.ready["jobs"], host.ready["on_dead"]) == (True, ["export", "old"])

    dead = {"id": "b", "reason": "max_attempts", "error": "late", "attempts": 3, "newer": 1}
    event = {"tracked": False, "topic": "$litepost.dead", "headers": {"litepost-dead": dead}}
    assert host.call("export:dead", {"n": 7}, **event) == {"ok": True}
    unknown = host.call("answer:dead", **event)
    assert (unknown["code"], unknown["permanent"]) == ("LookupError", False)
    assert "DeadJob(id='b', reason='max_attempts', error='late', attempts=3) 7" in host.close()


def test_a_wrapper_announces_neither_jobs_nor_hooks(start_host):
    assert start_host("shop:wrapper").ready.keys() & {"jobs", "on_dead"} == set()
