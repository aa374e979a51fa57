"""Random histories through the real sqloutbox and through litepost, compared with executing them in order.

`LITEPOST_SEEDS=FIRST..END` runs other seeds. Many histories go through litepost's host with a model of the relay, and
fewer through both daemons.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import random
import signal
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import sqloutbox

import histories
from histories import TABLES, BadLinkWriter, History, Killed, Writer
from litepost import compat
from litepost._writer import WriterServer


def seeds(count: int) -> range:
    first, end = map(int, os.environ.get("LITEPOST_SEEDS", f"0..{count}").split(".."))
    return range(first, end)


def contents(folder: Path) -> dict[str, list[Any]]:
    with contextlib.closing(histories.connect(folder)) as remote:
        return histories.contents(remote)


def is_in_order(history: History, folder: Path) -> bool:
    """Whether litepost's result is right. It has to be, unless the answer to an unsafe statement was lost."""
    ours = contents(folder)
    if not any(folder.glob("unanswered-*")):
        assert ours == history.expected, str(history)
    if not history.loses_answers:
        assert all(ours[table] == history.expected[table] for table in TABLES if table != "log"), str(history)
    for table in TABLES:
        found, wanted = (Counter(row[:2] for row in state[table]) for state in (ours, history.expected))
        assert not wanted - found, f"rows of {table} are lost\n{history}"
    if history.inject:
        assert ours["log"] == history.expected["log"], f"a numbered INSERT is repeated\n{history}"
    return ours == history.expected


def end_backoff(db_dir: Path) -> int:
    """Spares sqloutbox its minutes of waiting. Returns how many rows are pending."""
    pending = 0
    for table in TABLES:
        with contextlib.closing(sqlite3.connect(db_dir / f"{table}.db", timeout=60)) as queue, queue:
            queue.execute("PRAGMA synchronous = OFF")
            queue.execute("UPDATE outbox_queue SET last_attempt_at = '2020-01-01T00:00:00+00:00' WHERE attempts > 0")
            pending += queue.execute("SELECT count(*) FROM outbox_queue WHERE synced = 0").fetchone()[0]
    return pending


async def serve_sqloutbox(history: History, folder: Path, host: int) -> bool:
    """Runs the host's service until it is done or stuck, which gives true, or is killed or loses its connection."""
    db_dir, writer = folder / f"q{host}", Writer(folder)

    class Stopping:
        async def write_batch(self, stmts):
            try:
                return await writer.write_batch(stmts)
            except ConnectionError:
                service.request_stop()
                raise

    target = sqloutbox.TargetConfig("r", TABLES, inject_outbox_seq=history.inject, batch_size=history.batch_size)
    config = sqloutbox.OutboxConfig(db_dir, (target,), flush_interval=0.001, table_flush_threshold=1)
    service = sqloutbox.OutboxSyncService(config, {"r": Stopping()})
    task = asyncio.create_task(service.run())
    for _ in range(100):
        if task.done() or not end_backoff(db_dir):
            break
        await asyncio.sleep(0.001)
    is_interrupted = task.done()
    service.request_stop()
    with contextlib.suppress(Killed):
        await task
    return not is_interrupted


def sqloutbox_ends_in_order(history: History, folder: Path) -> bool:
    history.prepare(folder)
    for host in history.pushes:
        history.push(sqloutbox, host, folder / f"q{host}")
    hosts = list(history.pushes)
    while hosts:
        hosts = [host for host in hosts if not asyncio.run(serve_sqloutbox(history, folder, host))]
    is_stuck = any(end_backoff(folder / f"q{host}") for host in history.pushes)
    return not is_stuck and contents(folder) == history.expected


class RelayModel:
    """Offers each table's pending events to the host, and settles those before the first that has to be retried.

    When statements in doubt hold a table, an operator looks at their rows, and replays those that were not applied.
    """

    def __init__(self, history: History, folder: Path, host: int) -> None:
        self.history, self.folder, self.db_dir = history, folder, folder / f"q{host}"
        self.host = host
        self.chance = random.Random(history.seed * 10 + host)
        self.pending: dict[str, list[dict[str, Any]]] = {table: [] for table in TABLES}
        self.db_dir.mkdir()
        for table, sql, args in history.pushes[host]:
            seq = len(self.pending[table]) + 1
            event = {"id": f"{table}{seq}", "seq": seq, "topic": table, "type": "sql"}
            self.pending[table].append({**event, "payload": {"sql": sql, "args": args}})
        for table in TABLES:
            with contextlib.closing(sqlite3.connect(self.db_dir / f"{table}.db")) as outbox:
                outbox.executescript(
                    "PRAGMA synchronous = OFF; CREATE TABLE litepost_audit (at, action, destination, detail); "
                    "CREATE TABLE litepost_dead (destination, seq, replayed_at, replayed_as)"
                )
        self.parts: dict[str, list[dict[str, Any]]] = {}
        self.attempts: Counter[str] = Counter()
        self.doubts: dict[str, list[dict[str, Any]]] = {table: [] for table in TABLES}
        self.replay_seqs = itertools.count(1000)
        self.batches, self.is_probe, self.is_interrupted = 0, False, False

    async def receive(self) -> bytes:
        # After an outage, the relay probes with one event.
        size = 1 if self.is_probe and self.chance.random() < 0.5 else self.history.batch_size
        self.parts = {table: events[:size] for table, events in self.pending.items() if events}
        if not self.parts or self.is_interrupted:
            return b""
        self.batches += 1
        assert self.batches < 200, f"no progress\n{self.history}"
        parts = [[table, len(events)] for table, events in self.parts.items()]
        events = [event for part in self.parts.values() for event in part]
        return json.dumps({"batch": self.batches, "parts": parts, "events": events}).encode() + b"\n"

    def send(self, answer: dict[str, Any]) -> None:
        outcomes = iter(answer.get("outcomes", ()))
        self.is_probe = False
        for table, events in self.parts.items():
            own = [next(outcomes) for _ in events]
            for event, outcome in zip(events, own, strict=True):
                if outcome.get("code") == "may_be_applied":
                    self.doubts[table].append(self.pending[table].pop(0))
                    if outcome.get("retry_after_ms") == 0:
                        continue
                    self.resolve_doubts(table)
                    break

                self.attempts[event["id"]] += "rejected" in outcome
                if outcome.get("permanent") or self.attempts[event["id"]] > 3:
                    self.check_dead_letter(event["payload"]["sql"], outcome)
                elif "ok" not in outcome:
                    break
                del self.pending[table][0]
            self.is_interrupted |= any("unavailable" in outcome for outcome in own)

    def resolve_doubts(self, table: str) -> None:
        assert self.history.loses_answers, f"a statement is in doubt without a lost answer\n{self.history}"
        with contextlib.suppress(Killed, ConnectionError):
            BadLinkWriter(self.folder, self.host).finish_running_call()

        missing = [event for event in self.doubts[table] if not histories.is_applied(self.folder, **event["payload"])]
        self.pending[table][:0] = [{**event, "seq": next(self.replay_seqs)} for event in missing]
        self.doubts[table].clear()

    def check_dead_letter(self, sql: str, outcome: dict[str, Any]) -> None:
        # After such a writer has raised, nothing shows whose row an unnumbered INSERT meets.
        is_unknown = self.history.habit == "raises" and "UNIQUE" in outcome["rejected"]
        assert is_unknown or histories.tag_of(sql) in self.history.dead, f"{sql}: {outcome}\n{self.history}"

    def run(self) -> bool:
        """Runs the host until it is killed or done, or has an outage. True if it is done."""
        settings = {table: {"dedupe": "outbox_seq" if self.history.inject else "none"} for table in TABLES}
        hello = {"destination": "a.r", "options": {"db_dir": str(self.db_dir), "tables": settings}}
        self.parts, self.is_interrupted = {}, False
        with contextlib.suppress(Killed):
            asyncio.run(WriterServer(BadLinkWriter(self.folder, self.host)).converse(hello, self.receive, self.send))
        self.is_probe = True
        is_done = not any(self.pending.values())
        assert not (is_done and any(self.doubts.values())), f"a statement in doubt holds nothing\n{self.history}"
        return is_done


def through_the_host(history: History, folder: Path) -> Path:
    history.prepare(folder)
    relays = [RelayModel(history, folder, host) for host in history.pushes]
    while relays:
        relays = [relay for relay in relays if not relay.run()]
    return folder


@pytest.mark.parametrize(("generate", "count"), [(histories.generate, 100), (histories.generate_on_bad_link, 20)])
@pytest.mark.usefixtures("pauses")
def test_the_host_ends_in_order_except_for_a_repeated_plain_insert(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, generate: Any, count: int
) -> None:
    for history in map(generate, seeds(count)):
        caplog.clear()
        with tempfile.TemporaryDirectory(dir=tmp_path) as folder:
            remote = through_the_host(history, Path(folder, "litepost"))
            assert contents(remote) | {"log": []} == history.expected | {"log": []}, str(history)
            if not is_in_order(history, remote):
                assert "may be applied twice" in caplog.text, f"a repeat is not reported\n{history}"


def test_sqloutbox_survives_some_of_these_faults_and_not_others(tmp_path: Path) -> None:
    failing = [history for history in map(histories.generate, range(20)) if history.faults]
    assert {sqloutbox_ends_in_order(one, tmp_path / str(one.seed)) for one in failing} == {True, False}


def through_daemons(history: History, folder: Path, library: Any, command: list[str]) -> Path:
    """All hosts run at once, and are started again when they are killed."""
    history.prepare(folder)
    retry = "" if library is sqloutbox else "retry = { first = '20ms', cap = '50ms', max_attempts = 6 }"
    resend = "" if library is sqloutbox else "resend_in_doubt = true"
    kills = "relay too" if library is compat and history.seed % 2 else "writer"
    for host in history.pushes:
        history.push(library, host, folder / f"q{host}")
        (folder / f"{host}.toml").write_text(
            f"[app.a]\ndb_dir = 'q{host}'\nflush_interval = 0.01\ntable_flush_threshold = 1\n{retry}\n{resend}\n"
            f"batch_size = {history.batch_size}\n[app.a.db.r]\nwriter_class = 'histories:BadLinkWriter'\n"
            f"tables = {list(TABLES)}\ninject_outbox_seq = {str(history.inject).lower()}\n"
            f"connection = {{ folder = '.', host = '{host}', kills = '{kills}' }}\n"
        )
    path = os.pathsep.join([str(Path(histories.__file__).parent), os.environ["PYTHONPATH"]])
    env = {**os.environ, "LITEPOST_PYTHON": sys.executable, "PYTHONPATH": path}

    def is_done(host: int) -> bool:
        db_dir = folder / f"q{host}"
        if library is sqloutbox:
            # It can be stuck for ever: at a row that raises, or after a statement that it does not support.
            log = (folder / f"{host}.log").read_text()
            return not end_backoff(db_dir) or log.count("will retry") + log.count("chain gap") > 30
        return not any(health.depth for health in compat.health_all(db_dir))

    daemons: dict[int, subprocess.Popen[bytes]] = {}
    deadline = time.monotonic() + 120
    try:
        while not (daemons and all(map(is_done, history.pushes))):
            assert time.monotonic() < deadline, (
                f"{[log.read_text()[-2000:] for log in folder.glob('*.log')]}\n{history}"
            )
            for host in history.pushes:
                if host not in daemons or daemons[host].poll() is not None:
                    with (folder / f"{host}.log").open("a") as log:
                        arguments = [*command, "runservice", "--config", f"{host}.toml"]
                        daemons[host] = subprocess.Popen(
                            arguments, cwd=folder, env=env, stdout=log, stderr=log, start_new_session=True
                        )
            time.sleep(0.05)
    finally:
        for daemon in daemons.values():
            daemon.send_signal(signal.SIGKILL)
            daemon.wait()
    return folder


@pytest.mark.parametrize(
    "history",
    [*map(histories.generate, seeds(5)), *map(histories.generate_on_bad_link, seeds(1))],
    ids=lambda history: f"{history.seed}, {history.call_failure_rate:.0%} of calls fail",
)
def test_the_daemon_ends_in_order_whenever_that_of_sqloutbox_does(
    tmp_path: Path, program: str, history: History
) -> None:
    theirs = contents(through_daemons(history, tmp_path / "sqloutbox", sqloutbox, [sys.executable, "-m", "sqloutbox"]))
    is_right = is_in_order(history, through_daemons(history, tmp_path / "litepost", compat, [program]))
    assert is_right or history.loses_answers or theirs != history.expected, str(history)
