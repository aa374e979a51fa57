"""Slow and failing handlers and webhooks under the real relay. Calls wait for files instead of for time, so nothing here is timed."""

from __future__ import annotations

import contextlib
import http.server
import json
import os
import signal
import socket
import sqlite3
import subprocess
import sys
import threading
import time
import urllib.request
from pathlib import Path

import pytest

from waiting import until

JOBS = """
import asyncio, logging, os, sqlite3, sys, time
from litepost.handler import Retry

VERSION = "old"

def note(event, word):
    with open("calls", "a") as calls:
        calls.write(f"{word} {event.key} {os.getpid()} {event.attempt} {VERSION} {time.time()}\\n")

def recipient(order):
    return order["email"]

def fail(event):
    try:
        recipient({})  # A traceback is longer than a list of errors shows.
    except KeyError as error:
        raise RuntimeError("<no mail>") from error

def begin(event):
    note(event, "begin")
    match event.payload:
        case "fail": fail(event)
        case "retry" if event.attempt < 3: raise Retry(0.5)
        case "exit":
            while not os.path.exists("crash"): time.sleep(0.01)
            os._exit(3)
        case "log":
            print("printed", event.key)
            logging.getLogger("shop").error("logged %s", event.key)

def is_waiting(event):
    return event.payload in ("wait", "lock") and not os.path.exists("go")

def work(event):
    begin(event)
    db = sqlite3.connect("shop.db", timeout=60, isolation_level=None)
    try:
        if event.payload == "lock":
            db.execute("BEGIN IMMEDIATE")
            note(event, "locked")
        if event.payload == "block": time.sleep(600)
        while is_waiting(event): time.sleep(0.01)
    finally:
        db.close()
        note(event, "finally")
    note(event, "done")

async def work_async(event):
    await asyncio.to_thread(begin, event)
    try:
        if event.payload == "block": await asyncio.sleep(600)
        while is_waiting(event): await asyncio.sleep(0.01)
    finally:
        await asyncio.sleep(0.01)
        note(event, "finally")
    note(event, "done")
"""
SHARED = "connection.processes = 1"
modes = pytest.mark.parametrize(
    ("function", "processes"), [("work", ""), ("work_async", ""), ("work", SHARED), ("work_async", SHARED)]
)


class Jobs:
    def __init__(self, folder: Path, program: str):
        self.folder, self.program, self.relays = folder, program, []
        (folder / "jobs.py").write_text(JOBS)
        (folder / "calls").touch()

    def configure(self, *keys, function="work", top=""):
        (self.folder / "litepost.toml").write_text(
            f"{top}\n[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.work]\ntype = 'handler'\n"
            f"connection.python = 'jobs:{function}'\nconnection.interpreter = ['{sys.executable}', '-B']\n"
            + "\n".join(keys)
        )

    def sql(self, sql, *args):
        with contextlib.closing(sqlite3.connect(self.folder / "shop.db", timeout=60)) as connection, connection:
            return connection.execute(sql, args).fetchall()

    def enqueue(self, key, payload="quick", after=None):
        sql = "INSERT INTO litepost_outbox (topic, key, payload, deliver_after) VALUES ('mails', ?, ?, ?) RETURNING id"
        return self.sql(sql, key, payload, after)[0][0]

    def spawn(self, *arguments):
        with (self.folder / "log").open("a") as log:
            environment = {**os.environ, "LOG_LEVEL": "info"}
            self.relays.append(
                subprocess.Popen([self.program, *arguments], cwd=self.folder, stderr=log, env=environment)
            )
        return self.relays[-1]

    def cli(self, *arguments):
        done = subprocess.run([self.program, *arguments], cwd=self.folder, capture_output=True, text=True, timeout=120)
        return done.stdout + done.stderr

    def calls(self, word):
        """The key, process, attempt, version and time of each such note."""
        lines = (self.folder / "calls").read_text().splitlines()
        return [line.split()[1:] for line in lines if line.startswith(word)]

    def keys(self, word):
        return [call[0] for call in self.calls(word)]

    def log(self):
        return (self.folder / "log").read_text()

    def release(self):
        (self.folder / "go").touch()

    def delivered(self):
        return self.sql("SELECT coalesce(sum(delivered), 0) FROM litepost_cursor")[0][0]

    def dead(self):
        return self.sql("SELECT key, error_code, attempts FROM litepost_dead ORDER BY seq")


@pytest.fixture
def jobs(path, program):
    jobs = Jobs(path.parent, program)
    yield jobs
    for relay in jobs.relays:
        relay.kill()
        relay.wait()


@modes
def test_a_slow_call_delays_only_its_key(jobs, function, processes):
    jobs.configure("concurrency = 2", processes, function=function)
    for key, payload in [("slow", "wait"), ("slow", "quick"), *[(str(n), "quick") for n in range(40)]]:
        jobs.enqueue(key, payload)
    jobs.spawn("run")
    until(lambda: jobs.delivered() == 40)
    assert jobs.keys("begin").count("slow") == 1
    jobs.release()
    until(lambda: jobs.delivered() == 42)
    assert len({call[1] for call in jobs.calls("begin")}) == (1 if processes else 2)


@pytest.mark.parametrize("limit", ["parallel = 3", "host_parallel = 3"])
def test_slow_requests_delay_only_their_keys_within_the_limit(jobs, limit):
    arrived, release = [], threading.Event()

    class Receiver(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            arrived.append(key := json.loads(self.rfile.read(int(self.headers["content-length"])))["key"])
            if key.startswith("slow"):
                release.wait(100)
            self.send_response_only(204)
            self.end_headers()

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        (jobs.folder / "litepost.toml").write_text(
            "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.work]\ntype = 'webhook'\ntimeout = '200s'\n"
            f"[app.shop.sink.work.connection]\nurl = 'http://127.0.0.1:{server.server_port}/'\n"
            f"allow_private_addresses = true\ntimeout_ms = 100000\n{limit}"
        )
        for key in ["slow1", "slow1", "slow2"]:
            jobs.enqueue(key)
        jobs.spawn("run")
        until(lambda: len(arrived) == 2)
        for key in range(20):
            jobs.enqueue(str(key))
        until(lambda: jobs.delivered() == 20)
        jobs.enqueue("slow3")
        until(lambda: "slow3" in arrived)
        expires = int(time.time() * 1000) + 1000
        jobs.sql("INSERT INTO litepost_outbox (topic, key, payload, expires_at) VALUES ('t', 'late', '', ?)", expires)
        time.sleep(1.5)
        assert len(arrived) == 23
        release.set()
        until(lambda: jobs.delivered() == 24 and jobs.dead())
        assert "late" not in arrived
        server.shutdown()


@pytest.mark.parametrize("function", ["work", "work_async"])
def test_concurrency_limits_the_calls_of_shared_processes(jobs, function):
    jobs.configure("concurrency = 20", "connection.processes = 2", function=function)
    for key in range(30):
        jobs.enqueue(str(key), "wait")
    jobs.spawn("run")
    until(lambda: len(jobs.calls("begin")) >= 20)
    time.sleep(0.5)
    assert sorted(map(int, jobs.keys("begin"))) == list(range(20))
    jobs.release()
    until(lambda: jobs.delivered() == 30)
    assert len({call[1] for call in jobs.calls("begin")}) == 2


@modes
def test_a_timeout_cancels_the_call_and_retires_the_process(jobs, function, processes):
    jobs.configure("concurrency = 2", "timeout = '4s'", "max_attempts = 1", processes, function=function)
    # A thread cannot be interrupted inside a blocking call.
    jobs.enqueue("a", "wait" if processes and function == "work" else "block")
    jobs.enqueue("a")
    jobs.spawn("run")
    until(lambda: jobs.delivered() == 1)
    assert jobs.dead() == [("a", "timeout", 1)]
    assert (jobs.keys("finally"), jobs.keys("done")) == (["a", "a"], ["a"])
    assert len({call[1] for call in jobs.calls("begin")}) == 2
    assert "jobs.py" in jobs.cli("dead", "show", "1")


def test_a_stuck_thread_is_killed_after_the_other_calls_and_before_its_key_continues(jobs):
    jobs.configure("concurrency = 2", "timeout = '6s'", "max_attempts = 1", SHARED)
    jobs.enqueue("stuck", "block")
    jobs.enqueue("stuck")
    jobs.spawn("run")
    [first] = until(lambda: jobs.calls("begin"))
    time.sleep(8)
    jobs.enqueue("other", "wait")
    time.sleep(4)
    jobs.release()
    until(lambda: jobs.delivered() == 2)
    assert jobs.keys("begin") == ["stuck", "other", "stuck"]
    assert jobs.dead() == [("stuck", "timeout", 1)]
    assert jobs.calls("begin")[2][1] != first[1]


def test_an_exit_costs_the_other_calls_of_the_process_no_attempt(jobs):
    jobs.configure("concurrency = 3", "max_attempts = 1", SHARED)
    for key, payload in [("a", "wait"), ("bad", "exit"), ("b", "wait")]:
        jobs.enqueue(key, payload)
    jobs.spawn("run")
    until(lambda: len(jobs.calls("begin")) == 3)
    (jobs.folder / "crash").touch()
    until(lambda: len(jobs.calls("begin")) > 3)
    jobs.release()
    until(lambda: jobs.delivered() == 2 and jobs.dead())
    assert jobs.dead() == [("bad", "exited", 1)]


@pytest.mark.parametrize("relays", [1, 2])
def test_a_call_that_holds_the_write_lock_beyond_the_lease_runs_once(jobs, relays):
    jobs.configure("lease = '3s'")
    for _ in range(relays):
        jobs.spawn("run")
    until(lambda: relays == 1 or "standing by" in jobs.log())
    jobs.sql("INSERT INTO litepost_outbox (topic, key, payload) VALUES ('t', 'mail', 'quick'), ('t', 'import', 'lock')")
    until(lambda: jobs.calls("locked"))
    time.sleep(8)
    jobs.release()
    jobs.enqueue("after")
    until(lambda: jobs.delivered() == 3)
    assert jobs.keys("begin") == jobs.keys("done") == ["mail", "import", "after"]
    assert "lease lost" not in jobs.log()
    assert "took over" not in jobs.log()


def test_commands_and_signals_wait_for_a_running_call(tmp_path, program):
    # All at once, because each call outlasts ten seconds.
    commands = [("skip", "shop.work", "1"), ("retry", "shop.work"), ("pause", "shop.work"), ("reload",), ()]
    sites = []
    try:
        for number, command in enumerate(commands):
            (tmp_path / str(number)).mkdir()
            sites.append(jobs := Jobs(tmp_path / str(number), program))
            jobs.configure("timeout = '100s'")
            jobs.cli("migrate", "--database", "shop.db", "--create")
            jobs.enqueue("tomorrow", after=int(time.time() * 1000) + 86_400_000)
            jobs.enqueue("report", "wait")
            relay = jobs.spawn("run")
            until(lambda: jobs.calls("begin"))
            jobs.configure("timeout = '101s'")
            if command:
                jobs.spawn(*command)
            else:
                relay.send_signal(signal.SIGTERM)
        time.sleep(13)
        for jobs in sites:
            jobs.release()
        for jobs in sites:
            assert jobs.relays[-1].wait(100) == 0, jobs.log()
            until(lambda: jobs.delivered() == 1)  # noqa: B023
            assert jobs.keys("begin") == jobs.keys("done") == ["report"]
    finally:
        for process in [process for jobs in sites for process in jobs.relays]:
            process.kill()
            process.wait()


@modes
def test_a_call_does_not_outlive_a_crashed_relay(jobs, function, processes):
    jobs.configure("concurrency = 2", processes, function=function)
    jobs.enqueue("a", "wait")
    relay = jobs.spawn("run")
    until(lambda: jobs.calls("begin"))
    relay.kill()
    time.sleep(3)
    jobs.release()
    time.sleep(0.5)
    assert jobs.calls("done") == []


def test_a_second_signal_stops_at_once(jobs):
    jobs.configure("timeout = '1h'")
    jobs.enqueue("a", "block")
    relay = jobs.spawn("run")
    until(lambda: jobs.calls("begin"))
    until(lambda: relay.send_signal(signal.SIGTERM) or relay.poll() is not None)
    assert relay.returncode == 1


@pytest.mark.parametrize("processes", ["", SHARED])
def test_reload_loads_new_code_and_lets_a_call_finish(jobs, processes):
    jobs.configure("concurrency = 2", processes)
    jobs.enqueue("slow", "wait")
    jobs.enqueue("before")
    jobs.spawn("run")
    until(lambda: jobs.delivered() == 1 and len(jobs.calls("begin")) == 2)
    (jobs.folder / "jobs.py").write_text(JOBS.replace('"old"', '"new"'))
    assert "reloaded" in jobs.cli("reload")
    jobs.enqueue("after")
    until(lambda: jobs.delivered() == 2)
    jobs.release()
    jobs.enqueue("slow")
    until(lambda: jobs.delivered() == 4)
    done = [(call[0], call[3]) for call in jobs.calls("done")]
    assert done == [("before", "old"), ("after", "new"), ("slow", "old"), ("slow", "new")]


@pytest.mark.parametrize("processes", ["", SHARED])
@pytest.mark.parametrize(("code", "error"), [("def work(:", "SyntaxError"), ("import absent", "absent"), ("", "work")])
def test_reload_reports_broken_code_and_keeps_the_old(jobs, processes, code, error):
    jobs.configure("concurrency = 2", processes)
    jobs.enqueue("before")
    jobs.spawn("run")
    until(lambda: jobs.delivered() == 1)
    (jobs.folder / "jobs.py").write_text(code)
    refused = subprocess.run([jobs.program, "reload"], cwd=jobs.folder, capture_output=True, text=True, check=False)
    assert refused.returncode == 1
    assert "cannot load the handler of shop.work" in refused.stderr
    assert error in refused.stderr
    jobs.enqueue("between")
    until(lambda: jobs.delivered() == 2)
    (jobs.folder / "jobs.py").write_text(JOBS.replace('"old"', '"new"'))
    jobs.cli("reload")
    jobs.enqueue("after")
    until(lambda: jobs.delivered() == 3)
    assert [call[3] for call in jobs.calls("done")] == ["old", "old", "new"]


def test_a_handler_chooses_its_delay_and_sees_its_attempt(jobs):
    jobs.configure("retry = { first = '1d', cap = '1d' }")
    jobs.enqueue("a", "retry")
    jobs.spawn("run")
    until(lambda: jobs.delivered() == 1)
    calls = jobs.calls("begin")
    assert [call[2] for call in calls] == ["1", "2", "3"]
    assert float(calls[2][4]) - float(calls[0][4]) >= 0.99


@modes
def test_output_carries_its_level_and_event(jobs, function, processes):
    jobs.configure("concurrency = 4", processes, function=function)
    ids = {key: jobs.enqueue(key, "log") for key in "abcd"}
    jobs.spawn("run")
    until(lambda: jobs.log().count("logged") == 4)
    records = [json.loads(line) for line in jobs.log().splitlines()]
    found = {(record["message"], record["level"], record["event_id"]) for record in records if "event_id" in record}
    words = [("printed", "INFO"), ("logged", "ERROR")]
    assert found == {(f"{word} {key}", level, ids[key]) for key in ids for word, level in words}


@pytest.mark.parametrize(
    "code",
    [
        "assert isinstance(sys.stdout, io.TextIOWrapper) and isinstance(sys.stderr, io.TextIOBase); print('kept')",
        "sys.stdout.reconfigure(encoding='utf-8', line_buffering=True); print('kept', sys.stdout.mode)",
        "sys.stdout = io.TextIOWrapper(sys.stdout.detach(), line_buffering=True); print('kept')",
        "sys.stdout.buffer.write(b'kept\\n'); sys.stdout.flush()",
        "subprocess.run(['echo', 'kept'], stdout=sys.stdout, check=True)",
        "with sys.stdout as out: out.writelines(['ke', 'pt\\n'])",
        "print('kept', end='')\n    with contextlib.suppress(TypeError): sys.stdout.write(b'')",
    ],
)
def test_stdout_is_an_ordinary_text_stream(jobs, code):
    (jobs.folder / "jobs.py").write_text(f"import contextlib, io, subprocess, sys\ndef work(event):\n    {code}\n")
    jobs.configure("max_attempts = 1")
    jobs.enqueue("a")
    jobs.spawn("run")
    until(lambda: jobs.delivered() or jobs.dead())
    assert (jobs.delivered(), jobs.dead()) == (1, []), jobs.log()
    until(lambda: "kept" in jobs.log())


def test_tracebacks_are_kept_with_their_causes(jobs):
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = "{}:{}".format(*free.getsockname())
    top = f"[admin]\nlisten = '{address}'\nauth = 'none'"
    jobs.configure("retry = { first = '1d', cap = '1d', max_attempts = 2 }", top=top)
    jobs.enqueue("a", "fail")
    jobs.spawn("run")

    def get(path):
        with urllib.request.urlopen(f"http://{address}{path}", timeout=60) as response:
            return response.read().decode()

    until(lambda: jobs.sql("SELECT 1 FROM litepost_blocked"))
    pages = [get("/blocked")]
    assert "recipient" not in jobs.cli("status")
    jobs.cli("retry", "shop.work")
    until(jobs.dead)
    pages.append(get("/dead/0/1"))
    assert all("&lt;no mail&gt;" in page and "<no mail>" not in page for page in pages)
    letter = json.loads(jobs.cli("dead", "show", "1", "--json"))
    assert letter["error"] == "RuntimeError: <no mail>"
    assert len(letter["traceback"]) > 500
    assert letter["traceback"].endswith("RuntimeError: <no mail>")
    for text in [*pages, letter["traceback"], jobs.cli("dead", "show", "1")]:
        assert all(part in text for part in ("in recipient", "KeyError", "direct cause", "in fail"))
        assert "_handler_" not in text
    assert "recipient" not in jobs.cli("dead", "list") + get("/dead")


def test_status_explains_a_blocked_topic_and_keyed_frees_it(jobs):
    retry = "retry = { first = '1d', cap = '1d' }"
    jobs.configure(retry)
    for payload in ("fail", "quick", "quick"):
        jobs.enqueue(None, payload)
    jobs.cli("run", "--until-idle")
    assert jobs.delivered() == 0
    status = " ".join(jobs.cli("status").split())
    assert "topic mails is blocked, with 3 pending events" in status
    assert 'ordering = "keyed"' in status
    for lanes in (1, 3):
        jobs.configure(retry, "ordering = 'keyed'", f"lanes = {lanes}")
        jobs.enqueue(None)
        jobs.cli("run", "--until-idle")
    assert jobs.delivered() == 4
    (jobs.folder / "jobs.py").write_text(JOBS.replace('case "fail"', 'case "never"'))
    jobs.cli("retry", "shop.work")
    assert "1 delivered" in jobs.cli("run", "--until-idle")
    assert len(jobs.calls("done")) == 5
    assert "FAIL" not in jobs.cli("verify")


def test_a_bulk_replay_previews_and_keeps_the_due_time(jobs):
    jobs.configure("max_attempts = 1")
    due = int(time.time() * 1000) + 86_400_000
    reminder = jobs.enqueue("reminder", after=due)
    jobs.enqueue("receipt", "fail")
    jobs.cli("run", "--until-idle")
    jobs.cli("skip", "shop.work", "1")
    jobs.cli("run", "--until-idle")
    preview = jobs.cli("dead", "replay", "--all", "--dry-run")
    assert [line.split() for line in preview.splitlines()[-2:]] == [
        ["max_attempts", "mails", "1", "0"],
        ["skipped", "mails", "1", "1"],
    ]
    jobs.cli("dead", "replay", "--all")
    jobs.cli("run", "--until-idle")
    assert jobs.keys("begin") == ["receipt", "receipt"]
    assert jobs.sql("SELECT state, next_attempt FROM litepost_blocked") == [("scheduled", due)]
    # Cancelling only the replay would leave the event to the other destinations.
    assert "no such scheduled event" in jobs.cli("cancel", reminder)


def test_a_search_without_a_result_says_how_to_keep_history(jobs):
    jobs.configure()
    order = jobs.enqueue("25")
    jobs.enqueue("26")
    assert "retain" not in jobs.cli("tail", "--key", "25")
    jobs.cli("run", "--until-idle")
    jobs.cli("prune")
    for search in (("tail", "--key", "25"), ("where", order), ("where", "unknown")):
        assert 'set retain = "1d"' in jobs.cli(*search)


UNCOMMITTED = """
import gc, sqlite3
gc.disable()
buffered, kept = open("buffered", "a"), []

def work(event):
    db = sqlite3.connect("shop.db", timeout=60)
    db.execute("INSERT INTO notes VALUES (?)", (event.key,))
    buffered.write(event.key)
    match event.payload:
        case "fail": raise ValueError("no total")
        case "keep": kept.append(db)
        case _: db.commit()

async def work_async(event):
    work(event)
"""
LOCK_WARNING = "replacing the handlers' processes"


@modes
def test_a_failed_call_releases_the_write_lock_and_keeps_its_process(jobs, function, processes):
    (jobs.folder / "jobs.py").write_text(UNCOMMITTED)
    jobs.configure("max_attempts = 1", processes, function=function)
    jobs.sql("CREATE TABLE notes (key)")
    jobs.enqueue("a", "fail")
    jobs.enqueue("b")
    assert jobs.spawn("run", "--until-idle").wait(100) == 0
    assert (jobs.sql("SELECT * FROM notes"), jobs.dead()) == ([("b",)], [("a", "ValueError", 1)])
    assert LOCK_WARNING not in jobs.log()
    assert (jobs.folder / "buffered").read_text() == "ab"


LARGE_HEAP = """
import gc, sqlite3, time
gc.disable()
collect = gc.collect

def collect_slowly(generation=2):
    with open("calls", "a") as calls:
        calls.write(f"collect {generation}\\n")
    time.sleep(0.2 if generation == 2 else 0)
    collect(generation)

gc.collect = collect_slowly

def work(event):
    if event.payload == "fail": raise ValueError
    cycle = [db := sqlite3.connect("notes.db", timeout=30)]
    cycle.append(cycle)
    db.execute("BEGIN IMMEDIATE")
    if event.payload == "large":
        collect(1)  # Moves the connection to the oldest generation, as many allocations would.
        raise ValueError

async def work_async(event):
    work(event)
"""


@modes
def test_a_postponed_collection_releases_the_write_lock_during_the_next_call(jobs, function, processes):
    (jobs.folder / "jobs.py").write_text(LARGE_HEAP)
    jobs.configure(
        "max_attempts = 1", "concurrency = 2" if processes else "concurrency = 1", processes, function=function
    )
    for payload in ["fail", "fail", "fail", "large", "quick"]:
        jobs.enqueue("a", payload)

    assert jobs.spawn("run", "--until-idle").wait(100) == 0
    assert (jobs.delivered(), jobs.dead()) == (1, [("a", "ValueError", 1)] * 4)
    assert "1" in jobs.keys("collect")


def test_the_relay_replaces_a_process_that_keeps_the_write_lock(jobs):
    (jobs.folder / "jobs.py").write_text(UNCOMMITTED)
    jobs.configure()
    jobs.sql("CREATE TABLE notes (key)")
    jobs.enqueue("a", "keep")
    jobs.spawn("run")
    until(lambda: jobs.delivered() == 1)
    jobs.enqueue("b")
    until(lambda: jobs.delivered() == 2)
    assert jobs.sql("SELECT * FROM notes") == [("b",)]


def test_a_call_that_outlasts_the_busy_timeout_ends_in_its_process(jobs):
    jobs.configure("timeout = '5m'", "concurrency = 2", SHARED)
    jobs.enqueue("import", "lock")
    jobs.spawn("run")
    until(lambda: LOCK_WARNING in jobs.log())
    jobs.release()
    jobs.enqueue("next")
    until(lambda: jobs.delivered() == 2)
    assert jobs.keys("begin") == ["import", "next"]
    assert len({call[1] for call in jobs.calls("done")}) == 2
