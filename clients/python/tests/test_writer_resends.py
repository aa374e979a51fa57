"""A call that fails by chance is sent again, within limits, if its statements are harmless to repeat."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import sqlite3
import urllib.error
from types import SimpleNamespace

import pytest

from litepost._writer import WriterServer, resend
from test_writer import ADD, ASSIGN, INSERT, KEYED, Transactional, Writer, kinds

pytestmark = pytest.mark.usefixtures("pauses")

REFUSED = ConnectionRefusedError("connection refused")


class ReadTimeout(Exception):
    pass


@pytest.fixture
def writer():
    with contextlib.closing(sqlite3.connect(":memory:", isolation_level=None)) as database:
        database.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, v NOT NULL, k UNIQUE)")
        yield Writer(database)


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=1000.0)
    clock.monotonic = lambda: clock.now
    monkeypatch.setattr(resend, "time", clock)
    return clock


def rows(count):
    return [(INSERT, [value]) for value in range(count)]


def is_write(statements):
    return statements[0][0].startswith(("INSERT", "UPDATE")) and bool(statements[0][1])


def fail_writes(writer, errors):
    """Raises the next of ``errors`` for each call with events, until none is left."""
    errors = iter(errors)

    def fail(statements):
        if is_write(statements) and (error := next(errors, None)):
            raise error

    writer.before = fail


def write_sizes(writer):
    return [len(call) for call in writer.calls if is_write(call)]


def serve(folder, writer, statements, max_batches=50):
    """One process gets the pending statements again and again. Returns the first one's outcome in each batch."""
    with contextlib.closing(sqlite3.connect(folder / "t.db")) as outbox:
        outbox.execute("CREATE TABLE IF NOT EXISTS litepost_audit (at, action, destination, detail)")
    pending = [
        {"id": f"e{seq}", "seq": seq, "topic": "t", "type": "sql", "payload": {"sql": sql, "args": args}}
        for seq, (sql, args) in enumerate(statements, 1)
    ]
    first_outcomes = []

    async def receive():
        if not pending or len(first_outcomes) >= max_batches or "rejected" in first_outcomes:
            return b""
        return json.dumps({"batch": 1, "parts": [["origin", len(pending)]], "events": pending}).encode() + b"\n"

    def send(answer):
        outcomes = kinds(answer.get("outcomes", []))
        first_outcomes.extend(outcomes[:1])
        del pending[: len(list(itertools.takewhile({"ok", "dead"}.__contains__, outcomes)))]

    options = {"db_dir": str(folder), "tables": {"t": {"dedupe": "outbox_seq"}}}
    asyncio.run(WriterServer(writer).converse({"destination": "a.r", "options": options}, receive, send))
    return first_outcomes


@pytest.mark.parametrize(
    ("error", "pause_s"),
    [
        (REFUSED, 0.25),
        (sqlite3.OperationalError("database is locked"), 0.25),
        (RuntimeError("HTTP 500"), 0.25),
        (urllib.error.URLError("[Errno -3] Temporary failure in name resolution"), 0.25),
        (ReadTimeout(), 1),
        (TimeoutError(), 1),
    ],
    ids=repr,
)
def test_a_call_is_sent_whole_three_times_and_then_from_one_statement(tmp_path, writer, pauses, error, pause_s):
    fail_writes(writer, [error] * 4)

    assert serve(tmp_path, writer, rows(7)) == ["deferred"] * 4 + ["ok"]
    assert write_sizes(writer) == [7, 7, 7, 7, 1, 2, 4]
    assert pauses == [pause_s] * 4
    assert writer.column() == list(range(7))


def test_the_ninth_failure_in_a_row_is_an_outage(tmp_path, writer):
    fail_writes(writer, [REFUSED] * 10)

    assert serve(tmp_path, writer, rows(2)) == ["deferred"] * 8 + ["unavailable"] * 2 + ["ok"]


def test_a_row_that_always_times_out_uses_an_attempt_after_fifteen_seconds(tmp_path, writer, clock):
    def timeouts():
        while True:
            clock.now += 5
            yield ReadTimeout()

    fail_writes(writer, timeouts())

    assert serve(tmp_path, writer, rows(1)) == ["deferred"] * 3 + ["rejected"]


def test_the_lookup_after_a_failed_call_shares_its_fifteen_seconds(tmp_path, writer, clock):
    timeouts = []

    def hang(statements):
        if timeouts or is_write(statements):
            clock.now += 5
            timeouts.append(statements)
            raise TimeoutError

    writer.before = hang

    assert serve(tmp_path, writer, rows(1), max_batches=2) == ["deferred", "unavailable"]
    assert len(timeouts) == 4


def test_a_size_that_has_failed_is_not_sent_whole_again(tmp_path, writer):
    def refuse_large_calls(statements):
        if is_write(statements) and len(statements) > 4:
            raise ReadTimeout

    writer.before = refuse_large_calls

    serve(tmp_path, writer, rows(15))

    assert write_sizes(writer) == [15] * 4 + [1, 2, 4, 8, 1, 2, 4, 1]


@pytest.mark.parametrize("statements", [[(ADD, [1, 1])], [(ASSIGN, [1, 1]), (ADD, [1, 2])]], ids=["alone", "second"])
def test_a_call_with_an_increment_is_an_outage_at_once(tmp_path, writer, statements):
    fail_writes(writer, [REFUSED])

    assert serve(tmp_path, writer, statements) == ["unavailable", "ok"]


def test_an_increment_uses_no_attempt_while_the_test_writes_fail_too(tmp_path, writer):
    turns = itertools.cycle(["fails", "fails", "works"])

    def time_out(_):
        if next(turns) == "fails":
            raise ReadTimeout

    writer.before = time_out

    assert "rejected" not in serve(tmp_path, writer, [(ADD, [1, 1])], max_batches=6)


@pytest.mark.parametrize("period", [2, 3])
@pytest.mark.parametrize("phase", range(3))
def test_rows_arrive_without_an_outage_while_every_second_or_third_call_fails(tmp_path, writer, period, phase):
    calls = itertools.count(phase)

    def refuse(_):
        if next(calls) % period == 0:
            raise REFUSED

    writer.before = refuse

    assert set(serve(tmp_path, writer, rows(5))) <= {"deferred", "ok"}
    assert writer.column() == list(range(5))


def test_a_process_that_starts_during_an_outage_does_not_end_it(tmp_path, writer):
    fail_writes(writer, [sqlite3.OperationalError("database is locked")] * 10)
    assert serve(tmp_path, writer, rows(1), max_batches=9)[-1] == "unavailable"

    assert serve(tmp_path, writer, rows(1)) == ["unavailable", "ok"]


def test_two_timeouts_after_a_restart_use_no_attempt(tmp_path, writer):
    fail_writes(writer, [ReadTimeout()] * 3)
    serve(tmp_path, writer, rows(1), max_batches=1)

    assert serve(tmp_path, writer, rows(1)) == ["unavailable", "unavailable", "ok"]


@pytest.mark.parametrize("between", [[], [sqlite3.OperationalError("database is locked")]], ids=["next", "later"])
@pytest.mark.parametrize("statements", [rows(1), rows(3), [(KEYED, [0, 0])]], ids=["one", "three", "with a key"])
@pytest.mark.parametrize("habit", ["continues", "rolls back", "raises"])
def test_a_call_that_arrives_after_its_lookup_repeats_no_row(tmp_path, writer, habit, statements, between):
    server = writer if habit == "continues" else Transactional(writer.db)
    server.raises = habit == "raises"
    running = []
    errors = [ReadTimeout(), *between]

    class SlowServer:
        async def write_batch(self, call):
            if is_write(call) and errors:
                running[:] = running or call
                raise errors.pop(0)
            while is_write(call) and running:
                writer.execute(*running.pop(0))
            return await server.write_batch(call)

    assert serve(tmp_path, SlowServer(), statements)[-1] == "ok"
    assert writer.column() == list(range(len(statements)))


def test_a_conflict_after_a_timeout_is_still_a_dead_letter(tmp_path, writer):
    writer.execute(KEYED, [1, "other"])
    fail_writes(writer, [ReadTimeout()])

    assert serve(tmp_path, writer, [(KEYED, [1, "mine"])]) == ["deferred", "dead"]


def test_resends_are_logged_once_a_minute_and_without_values(tmp_path, writer, clock, caplog):
    def timeouts():
        for seconds in (0, 1, 1):
            clock.now += seconds
            yield ReadTimeout("while sending 'secret'")

    fail_writes(writer, timeouts())

    serve(tmp_path, writer, rows(1))

    assert caplog.messages == ["a call of the writer failed with ReadTimeout; sending it again"]
