"""OutboxSyncService with the real relay, and sqloutbox's command line."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import http.server
import json
import os
import signal
import sqlite3
import subprocess
import sys
import threading

import pytest
import sqloutbox as peer

import waiting
from litepost import compat
from litepost.compat import _runner, cli

INSERT = "INSERT INTO t (v) VALUES (?)"


@pytest.fixture(autouse=True)
def installed(program, monkeypatch):
    monkeypatch.setenv("LITEPOST_BIN", program)


class Writer:
    """A SQLite connection, which only the thread that made it may use."""

    def __init__(self):
        self.db = sqlite3.connect(":memory:", isolation_level=None)
        self.db.execute("CREATE TABLE t (v NOT NULL)")
        self.entered, self.gate = asyncio.Event(), asyncio.Event()
        self.gate.set()

    async def write_batch(self, stmts):
        if stmts[0][0].startswith("INSERT"):
            self.entered.set()
            await self.gate.wait()
        results = []
        for sql, args in stmts:
            try:
                results.append({"ok": True, "rows": self.db.execute(sql, args).fetchall()})
            except sqlite3.Error as error:
                results.append({"ok": False, "error": str(error)})
        return results

    def rows(self, columns="v"):
        return [row[0] for row in self.db.execute(f"SELECT {columns} FROM t ORDER BY rowid")]


def service(directory, writer, name="main", inject=False, **settings):
    target = compat.TargetConfig(name, ("t",), inject_outbox_seq=inject)
    return compat.OutboxSyncService(compat.OutboxConfig(directory, (target,), **settings), {name: writer})


def push(directory, *values, library=compat):
    library.Outbox(directory / "t.db", "t").enqueue_batch([(INSERT, json.dumps([value]).encode()) for value in values])


def run(coroutine):
    asyncio.run(asyncio.wait_for(coroutine, 120))


async def until(condition, task):
    pause = waiting.pauses()
    while not condition():
        assert not task.done(), task.result()
        await asyncio.sleep(next(pause))


async def drain(running):
    task = asyncio.create_task(running.run())
    await until(lambda: running.total_pending() == 0, task)
    running.request_stop()
    await task


def relay_pid(directory):
    with contextlib.closing(sqlite3.connect(directory / "t.db")) as connection:
        found = connection.execute("SELECT holder FROM litepost_cursor WHERE owner IS NOT NULL").fetchone()
    return found and json.loads(found[0])["pid"]


def test_each_target_is_delivered_through_its_writer(tmp_path):
    async def main():
        first, second = tmp_path / 'a "${b}"', tmp_path / "other"
        writers = {"numbered one": Writer(), "plain": Writer(), "x.elsewhere": Writer()}
        targets = (
            compat.TargetConfig("numbered one", ("t",), retain_log_days=3),
            compat.TargetConfig("plain", ("t",), inject_outbox_seq=frozenset(), max_attempts=None),
            compat.TargetConfig("x.elsewhere", ("t",), db_dir=second),
        )
        writers["numbered one"].db.executescript("ALTER TABLE t ADD outbox_seq; INSERT INTO t VALUES ('old', 70)")
        running = compat.OutboxSyncService(compat.OutboxConfig(first, targets, max_pending=10), writers)
        push(first, "a", "b")
        push(second, "c")
        assert running.pending_count() == {"t": 3}
        await drain(running)
        assert [writer.rows() for writer in writers.values()] == [["old", "a", "b"], ["a", "b"], ["c"]]
        old, first, second = writers["numbered one"].rows("outbox_seq")
        assert (old, first > old, second) == (70, True, first + 1)
        assert len(writers["plain"].db.execute("SELECT * FROM t").description) == 1
        report = await running.request_verify()
        assert (report.ok, [table.sync_log_rows for table in report.tables]) == (True, [2, 1])

    run(main())


def test_sqloutboxs_backlog_is_delivered_before_new_events(tmp_path):
    async def main():
        writer = Writer()
        push(tmp_path, 1, 2, library=peer)
        push(tmp_path, 3)
        await drain(service(tmp_path, writer, inject=True))
        push(tmp_path, 4)
        await drain(service(tmp_path, writer, inject=True))
        assert writer.rows() == writer.rows("outbox_seq") == [1, 2, 3, 4]

    run(main())


@pytest.mark.parametrize("cancel", [False, True])
def test_stopping_records_the_batch_in_flight(tmp_path, cancel):
    async def main():
        writer = Writer()
        writer.gate.clear()
        running = service(tmp_path, writer)
        push(tmp_path, 1)
        task = asyncio.create_task(running.run())
        await writer.entered.wait()
        pid = relay_pid(tmp_path)
        task.cancel() if cancel else running.request_stop()
        await asyncio.sleep(0)
        writer.gate.set()
        await asyncio.wait([task])
        assert task.cancelled() == cancel
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)
        push(tmp_path, 2)
        await drain(service(tmp_path, writer))
        assert writer.rows() == [1, 2]

    run(main())


STOPPED_APP = """
import asyncio, os, signal, sys, threading
from pathlib import Path
from litepost.compat import OutboxConfig, OutboxSyncService, TargetConfig

class Writer:
    async def write_batch(self, stmts):
        return [{"ok": True} for _ in stmts]

targets = (TargetConfig("main", ("t",), inject_outbox_seq=False),) if sys.argv[2] == "target" else ()
service = OutboxSyncService(OutboxConfig(Path("."), targets), {"main": Writer()})
signal.signal(signal.SIGTERM, lambda *_: service.request_stop())
stop = {
    "thread": service.request_stop,
    "signal": lambda: os.kill(os.getpid(), signal.SIGTERM),
    "signal to a thread": lambda: signal.raise_signal(signal.SIGTERM),
}[sys.argv[1]]

def stop_when_idle():
    # The pause lets the event loop go to sleep; a shorter one could only hide a fault.
    while not threading.Event().wait(1) and service.total_pending():
        pass
    stop()

threading.Thread(target=stop_when_idle).start()
asyncio.run(service.run())
stop()
asyncio.run(service.run())
"""


@pytest.mark.parametrize("targets", ["target", "none"])
@pytest.mark.parametrize("caller", ["thread", "signal", "signal to a thread"])
def test_request_stop_works_from_outside_the_event_loop(tmp_path, caller, targets):
    push(tmp_path, 1)
    subprocess.run([sys.executable, "-c", STOPPED_APP, caller, targets], cwd=tmp_path, check=True, timeout=60)


def test_a_relay_that_was_signalled_with_its_application_records_the_batch_in_flight(tmp_path, caplog):
    async def main():
        writer = Writer()
        writer.gate.clear()
        running = service(tmp_path, writer)
        push(tmp_path, 1)
        task = asyncio.create_task(running.run())
        await writer.entered.wait()
        os.kill(relay_pid(tmp_path), signal.SIGTERM)
        await until(lambda: "stopping" in caplog.text, task)
        running.request_stop()
        # Time for a second signal, which would end the relay at once.
        await asyncio.sleep(0.5)
        writer.gate.set()
        await task
        assert running.total_pending() == 0

    caplog.set_level("INFO", "litepost.relay")
    run(main())


def test_the_runner_verifies_on_sigusr1_and_stops_despite_a_hung_writer(tmp_path, monkeypatch, caplog):
    async def main():
        writer = Writer()
        writer.gate.clear()
        config = compat.OutboxConfig(tmp_path, (compat.TargetConfig("main", ("t",), inject_outbox_seq=False),))
        monkeypatch.setattr(_runner, "load_config_toml", lambda _: (config, {"main": writer}))
        push(tmp_path, 1)
        task = asyncio.create_task(_runner.run_service_main(tmp_path))
        await writer.entered.wait()
        signal.raise_signal(signal.SIGUSR1)
        await until(lambda: "verified t: no problems" in caplog.text, task)
        signal.raise_signal(signal.SIGTERM)
        await task
        assert compat.health_all(tmp_path)[0].depth == 1

    caplog.set_level("INFO", "litepost.compat")
    monkeypatch.setattr(_runner, "_STOP_TIMEOUT_S", 0)
    monkeypatch.setattr(compat.sync, "_GRACE_S", 0.1)
    run(main())


def test_cancelling_interrupts_a_hung_writer_and_keeps_its_events(tmp_path, monkeypatch):
    monkeypatch.setattr(compat.sync, "_GRACE_S", 0.1)

    async def main():
        writer = Writer()
        writer.gate.clear()
        running = service(tmp_path, writer)
        push(tmp_path, 1)
        task = asyncio.create_task(running.run())
        await writer.entered.wait()
        task.cancel()
        await asyncio.wait([task])
        writer.gate.set()
        await asyncio.sleep(0)
        assert (writer.rows(), running.total_pending()) == ([], 1)
        await drain(running)
        assert writer.rows() == [1]

    run(main())


def test_the_end_of_the_event_loop_stops_the_relay_in_good_order(tmp_path):
    async def main():
        running = service(tmp_path, Writer())
        push(tmp_path, 1)
        task = asyncio.create_task(running.run())
        await until(lambda: running.total_pending() == 0, task)

    run(main())
    assert relay_pid(tmp_path) is None


def test_a_killed_relay_is_restarted(tmp_path):
    async def main():
        writer = Writer()
        writer.gate.clear()
        running = service(tmp_path, writer)
        push(tmp_path, 1)
        task = asyncio.create_task(running.run())
        await writer.entered.wait()
        os.kill(relay_pid(tmp_path), signal.SIGKILL)
        writer.gate.set()
        push(tmp_path, 2)
        await until(lambda: running.total_pending() == 0, task)
        running.request_stop()
        await task
        assert writer.rows() == [1, 2]

    run(main())


def test_a_renamed_target_repeats_nothing(tmp_path):
    async def main():
        writer = Writer()
        for value, name in enumerate(["first", "shop.second"]):
            push(tmp_path, value)
            await drain(service(tmp_path, writer, name))
        assert writer.rows() == [0, 1]

    run(main())


def test_mistakes_are_raised(tmp_path):
    with pytest.raises(ValueError, match=r"no writer .*'main'"):
        compat.OutboxSyncService(compat.OutboxConfig(tmp_path, (compat.TargetConfig("main", ("t",)),)), {})
    push(tmp_path, 1, library=peer)
    with (tmp_path / ".sqloutbox.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(compat.SqloutboxError, match=r"\.sqloutbox\.lock"):
            run(service(tmp_path, Writer()).run())


@pytest.fixture
def turso():
    """Executes Hrana's `execute` requests. Yields the URL and the database."""
    db = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
    db.execute("CREATE TABLE events (a, b, c)")
    types = {"integer": int, "float": float, "text": str}

    def answer(request):
        if request["type"] == "close":
            return {"type": "ok", "response": {"type": "close"}}
        try:
            args = [types[arg["type"]](arg["value"]) for arg in request["stmt"]["args"]]
            found = db.execute(request["stmt"]["sql"], args).fetchall()
        except sqlite3.Error as error:
            return {"type": "error", "error": {"message": str(error)}}
        rows = [[{"type": "null"} if v is None else {"type": "integer", "value": str(v)} for v in row] for row in found]
        return {"type": "ok", "response": {"type": "execute", "result": {"rows": rows, "affected_row_count": 1}}}

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            assert (self.path, self.headers["Authorization"]) == ("/v2/pipeline", "Bearer token")
            requests = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["requests"]
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"results": [answer(request) for request in requests]}).encode())

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}", db
        server.shutdown()


@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGKILL])
def test_the_scaffold_delivers_to_turso_and_its_relay_ends_with_it(tmp_path, turso, ending):
    url, db = turso
    subprocess.run([sys.executable, "-m", "litepost.compat", "init"], cwd=tmp_path, check=True)
    with pytest.raises(SystemExit):
        cli.cmd_init(tmp_path / "outbox")
    file = tmp_path / "outbox" / "data" / "events.db"
    outbox = compat.Outbox(file, "events")
    outbox.push("INSERT INTO events (a, b, c) VALUES (?, ?, ?)", [2**62, 0.5, {"type": "text", "value": "x"}], "")
    variables = {**os.environ, "TURSO_URL": url, "TURSO_TOKEN": "token", "TMPDIR": str(tmp_path)}
    with subprocess.Popen([sys.executable, "outbox/run_service.py"], cwd=tmp_path, env=variables) as process:
        try:
            waiting.until(lambda: outbox.pending_count() == 0 or process.poll() is not None)
        finally:
            process.send_signal(ending)
    assert process.returncode == (0 if ending == signal.SIGTERM else -ending)
    with contextlib.closing(sqlite3.connect(file)) as connection:
        # A relay releases its lease when it stops.
        waiting.until(lambda: connection.execute("SELECT owner FROM litepost_cursor").fetchall() == [(None,)])
    assert db.execute("SELECT * FROM events").fetchall() == [(2**62, 0.5, "x", 1)]


def test_the_command_line_as_functions(tmp_path, capsys):
    push(tmp_path, 1, 2)
    with pytest.raises(SystemExit, match="0"):
        cli.main(["status", "--db-dir", str(tmp_path), "--json"])
    assert json.loads(capsys.readouterr().out)
    for call, status in (
        (lambda: cli.cmd_verify(None, tmp_path), 0),
        (lambda: cli.cmd_runservice(tmp_path / "missing.toml"), 1),
        (lambda: cli.cmd_skip(tmp_path / "missing.toml", "t", 1), 1),
    ):
        with pytest.raises(SystemExit) as caught:
            call()
        assert caught.value.code == status
    assert capsys.readouterr().out == "t: OK, 2 pending\n1/1 passed\n"
