"""The host never sends a child before its parent, however a call that was planned for the parent ends."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import sqlite3
import time
from types import SimpleNamespace

import pytest

import litepost
from litepost._writer import WriterServer, table_order
from litepost._writer.journal import Journal
from test_writer import OK, Writer, kinds

TABLES = ["parent", "child"]
LOCKED = {"ok": False, "error": "database is locked"}


@pytest.fixture
def writer():
    with contextlib.closing(sqlite3.connect(":memory:", isolation_level=None)) as database:
        database.executescript("CREATE TABLE parent (v); CREATE TABLE child (v)")
        yield Writer(database)


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=1000.0, time=time.time, time_ns=time.time_ns)
    clock.monotonic = lambda: clock.now
    monkeypatch.setattr(table_order, "time", clock)
    return clock


@pytest.fixture
def db_dir(tmp_path):
    """Options for a folder in which each table has one pending statement."""
    for table in TABLES:
        litepost.migrate(tmp_path / f"{table}.db")
        execute(tmp_path / f"{table}.db", f"INSERT INTO litepost_outbox (topic, payload) VALUES ('{table}', '')")
    return {"db_dir": str(tmp_path), "layout": {"order": TABLES}}


def execute(path, sql):
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as outbox:
        outbox.execute(sql)


def converse(writer, options, batches):
    """The outcomes of each batch. A batch lists the tables whose statement is offered."""
    batches = iter(batches)
    answers = []

    async def receive():
        tables = next(batches, [])
        events = [
            {"id": table, "seq": 1, "topic": table, "type": "sql"}
            | {"payload": {"sql": f"INSERT INTO {table} (v) VALUES (?)", "args": [1]}}
            for table in tables
        ]
        batch = {"batch": 1, "parts": [[table, 1] for table in tables], "events": events}
        return json.dumps(batch).encode() + b"\n" if tables else b""

    asyncio.run(WriterServer(writer).converse({"destination": "a.r", "options": options}, receive, answers.append))
    return [answer["outcomes"] for answer in answers[1:]]


def refuse(_):
    raise ConnectionRefusedError("connection refused")


@pytest.mark.parametrize("fault", ["refused", "locked", "no results", "hung", "journal"])
def test_a_child_waits_again_after_a_call_that_did_not_arrive(writer, db_dir, clock, monkeypatch, fault):
    def fail_call(statements):
        clock.now += 100 if fault == "hung" else 0
        return {"locked": [LOCKED] * len(statements), "no results": True}.get(fault) or refuse(statements)

    def fail_journal(*_, **__):
        raise sqlite3.OperationalError("database or disk is full")

    def batches():
        with monkeypatch.context() as patch:
            patch.setattr(*((Journal, "record", fail_journal) if fault == "journal" else (writer, "before", fail_call)))
            yield TABLES
        yield ["child"]
        assert writer.db.execute("SELECT * FROM child").fetchall() == []
        yield ["parent"]
        yield ["child"]

    assert converse(writer, db_dir, batches())[2:] == [[OK], [OK]]


def test_an_outage_that_ends_during_a_call_lets_no_child_pass(writer, db_dir):
    def batches():
        writer.before = refuse
        yield TABLES
        writer.before = lambda statements: [LOCKED, *(writer.execute(*statement) for statement in statements[1:])]
        yield TABLES

    assert kinds(converse(writer, db_dir, batches())[-1]) == ["unavailable"] * 2
    assert writer.db.execute("SELECT * FROM child").fetchall() == []


def test_an_outage_that_ends_during_a_resend_lets_no_child_pass(writer, db_dir):
    def end_outage(statements):
        return [LOCKED, *(writer.execute(*statement) for statement in statements[1:])]

    faults = [refuse, end_outage]

    def fail_inserts(statements):
        is_insert = statements[0][0].startswith("INSERT") and statements[0][1]
        return faults.pop(0)(statements) if is_insert and faults else None

    writer.before = fail_inserts
    options = db_dir | {"tables": {table: {"dedupe": "outbox_seq"} for table in TABLES}}

    first, second = converse(writer, options, [TABLES, TABLES])

    assert kinds(first) == ["deferred"] * 2
    assert OK not in second
    assert writer.db.execute("SELECT * FROM child").fetchall() == []


@pytest.mark.parametrize(("renewal", "expected"), [(1, "deferred"), (0, "ok")])
def test_a_parent_in_another_relay_is_awaited_while_that_relay_lives(
    tmp_path, writer, db_dir, clock, renewal, expected
):
    path = tmp_path / "parent.db"
    execute(path, "DROP TABLE litepost_cursor")
    execute(
        path,
        "CREATE TABLE litepost_cursor AS SELECT 'a.r' AS destination, 0 AS acked, 'other' AS owner, 1 AS beat, "
        "'open' AS state, 'connection refused' AS state_error",
    )

    def batches():
        for _ in range(3):
            yield ["child"]
            clock.now += 40
            execute(path, f"UPDATE litepost_cursor SET beat = beat + {renewal}")

    assert kinds(converse(writer, db_dir, batches())[-1]) == [expected]


@pytest.mark.parametrize(("failing", "code"), [("INSERT", "destination"), ("VALUES", None)])
def test_an_outage_is_the_destinations_if_a_write_of_no_row_meets_it_too(writer, path, failing, code):
    writer.before = lambda statements: failing in statements[0][0] and refuse(statements)

    _, (outcome,) = converse(writer, {"database": str(path)}, [["parent"]] * 2)

    assert (outcome["unavailable"], outcome.get("code")) == ("ConnectionRefusedError: connection refused", code)


@pytest.mark.parametrize("outage_calls", [0, 3, 4])
@pytest.mark.parametrize("servers", [["down", "up"], ["down", "down", "up"]], ids=["one of two", "two of three"])
def test_probes_leave_the_good_calls_of_a_balancer_to_the_statements(writer, path, servers, outage_calls):
    turns = itertools.chain(["down"] * outage_calls, itertools.cycle(servers))
    writer.before = lambda statements: next(turns) == "down" and refuse(statements)

    answers = converse(writer, {"database": str(path)}, [TABLES] * 12)

    assert answers[-1] == [OK, OK]
    assert writer.db.execute("SELECT * FROM parent, child").fetchall() == [(1, 1)]

    # The relay tries other statements out of turn after three failures in a row that a statement may have caused.
    is_suspicious = ["unavailable" in outcome and "code" not in outcome for outcome, _ in answers]
    assert not any(all(is_suspicious[start : start + 3]) for start in range(len(answers) - 2))


def test_a_failure_after_a_delivery_is_not_probed(writer, path):
    turns = itertools.cycle(["down", "up"])
    writer.before = lambda statements: next(turns) == "down" and refuse(statements)

    answers = converse(writer, {"database": str(path)}, [["parent"], ["parent"], ["child"], ["child"]])

    assert [kinds(outcomes) for outcomes in answers] == [["unavailable"], ["ok"]] * 2
    assert len(writer.calls) == 4


def test_a_waiting_table_leaves_the_journal_to_other_relays(tmp_path, writer, db_dir, monkeypatch):
    pauses = []

    async def lock_as_another_relay(seconds):
        lock_path = tmp_path / ".litepost-writer-a.r.state.lock"
        with contextlib.closing(sqlite3.connect(lock_path, timeout=0, isolation_level=None)) as lock:
            lock.execute("BEGIN IMMEDIATE")
        pauses.append(seconds)

    monkeypatch.setattr(asyncio, "sleep", lock_as_another_relay)

    (outcomes,) = converse(writer, db_dir, [["child"]])

    assert (kinds(outcomes), len(pauses)) == (["deferred"], 1)
