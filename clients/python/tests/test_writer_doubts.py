"""What counts as evidence about an increment whose call has failed."""

from __future__ import annotations

import contextlib
import json
import sqlite3
import urllib.error
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from test_writer import ADD, ASSIGN, KEYED, OK, Killed, Transactional, Writer, deliver, kinds

pytestmark = pytest.mark.usefixtures("pauses")

Statements = list[tuple[str, Any]]
INCREMENTS = [(ADD, [1, 1]), (ADD, [10, 2])]


class Stopping(Writer):
    """Commits each statement, and stops at the first that fails."""

    def goes_on_after(self, error: Exception) -> bool:
        return False

    async def write_batch(self, stmts: Statements) -> Any:
        self.calls.append(stmts)
        results: list[dict[str, Any]] = []
        for sql, args in stmts:
            try:
                results.append(self.execute(sql, args))
            except Exception as error:
                results.append({"ok": False, "error": str(error)})
                if not self.goes_on_after(error):
                    break
        return results


class PassingConstraints(Stopping):
    def goes_on_after(self, error: Exception) -> bool:
        return isinstance(error, sqlite3.IntegrityError)


class RaisingAfterwards(Writer):
    async def write_batch(self, stmts: Statements) -> Any:
        results = await super().write_batch(stmts)
        if errors := [result["error"] for result in results if not result["ok"]]:
            raise RuntimeError(errors[0])
        return results


class Link:
    """Passes calls on to a writer. The first one with an increment goes to ``fault`` instead."""

    def __init__(self, writer: Writer, fault: Callable[[Statements], Any]) -> None:
        self.writer = writer
        self.faults = [fault]

    async def write_batch(self, stmts: Statements) -> Any:
        if self.faults and any("v + " in sql for sql, _ in stmts):
            return await self.faults.pop()(stmts)
        return await self.writer.write_batch(stmts)


def losing_an_answer(writer: Writer, error: BaseException | None = None, executed: int | None = None) -> Link:
    async def lose_answer(stmts: Statements) -> None:
        with contextlib.suppress(RuntimeError):
            await writer.write_batch(stmts[:executed])
        raise error or TimeoutError()

    return Link(writer, lose_answer)


def verdicts(outcomes: list[dict[str, Any]]) -> list[str]:
    codes = (outcome.get("code") for outcome in outcomes)
    return ["in doubt" if code == "may_be_applied" else kind for code, kind in zip(codes, kinds(outcomes), strict=True)]


@pytest.fixture
def db() -> Iterator[sqlite3.Connection]:
    with contextlib.closing(sqlite3.connect(":memory:", isolation_level=None)) as db:
        db.executescript(
            "CREATE TABLE t (id INTEGER PRIMARY KEY, v CHECK (v >= 0)); INSERT INTO t VALUES (1, 0), (2, 0)"
        )
        yield db


@pytest.mark.parametrize("habit", [Stopping, Transactional])
@pytest.mark.parametrize("returns_rows", [True, False])
@pytest.mark.parametrize("executed", [0, None], ids=["not executed", "executed"])
@pytest.mark.parametrize("error", [TimeoutError(), ValueError("no JSON"), Killed()], ids=repr)
def test_the_marker_settles_a_call(
    tmp_path: Path,
    db: sqlite3.Connection,
    habit: type[Writer],
    returns_rows: bool,
    executed: int | None,
    error: BaseException,
) -> None:
    writer = habit(db)
    writer.returns_rows = returns_rows
    with contextlib.suppress(Killed):
        deliver(tmp_path, losing_an_answer(writer, error, executed), INCREMENTS)

    assert (deliver(tmp_path, writer, INCREMENTS), writer.column()) == ([OK] * 2, [1, 10])


@pytest.mark.parametrize("habit", [Writer, Stopping, PassingConstraints, RaisingAfterwards])
def test_a_lost_answer_hides_no_failed_statement(tmp_path: Path, db: sqlite3.Connection, habit: type[Writer]) -> None:
    outcomes = deliver(tmp_path, losing_an_answer(habit(db)), [(ADD, [-1, 1])], attempts=2)

    assert verdicts(outcomes) == ["in doubt"]


def test_a_cancelled_call_that_arrives_late_has_no_effect(tmp_path: Path, db: sqlite3.Connection) -> None:
    writer = Stopping(db)
    late_calls: list[Statements] = []

    async def time_out(stmts: Statements) -> None:
        late_calls.append(stmts)
        raise TimeoutError

    class Slow(Link):
        async def write_batch(self, stmts: Statements) -> Any:
            if late_calls and any("v + " in sql for sql, _ in stmts):
                await writer.write_batch(late_calls.pop())
            return await super().write_batch(stmts)

    assert deliver(tmp_path, Slow(writer, time_out), INCREMENTS, attempts=2) == [OK] * 2
    assert (late_calls, writer.column()) == ([], [1, 10])


def test_a_writer_that_repeats_its_own_call_applies_it_once(tmp_path: Path, db: sqlite3.Connection) -> None:
    writer = Stopping(db)

    async def send_twice(stmts: Statements) -> Any:
        await writer.write_batch(stmts)
        return await writer.write_batch(stmts)

    assert (deliver(tmp_path, Link(writer, send_twice), INCREMENTS), writer.column()) == ([OK] * 2, [1, 10])


def test_a_connection_that_is_refused_in_the_middle_of_a_call_repeats_nothing(
    tmp_path: Path, db: sqlite3.Connection
) -> None:
    writer = Stopping(db)
    outcomes = deliver(tmp_path, losing_an_answer(writer, ConnectionRefusedError(), 2), INCREMENTS, attempts=2)

    assert (verdicts(outcomes), writer.column()) == (["in doubt"] * 2, [1, 0])


@pytest.mark.parametrize(
    "error",
    [
        ConnectionRefusedError(),
        urllib.error.URLError("[Errno -3] Temporary failure in name resolution"),
        type("ConnectTimeout", (Exception,), {})(),
        RuntimeError('connection to server at "db", port 5432 failed: timeout expired'),
        RuntimeError("(2003, \"Can't connect to MySQL server on 'db'\")"),
        RuntimeError("HTTP Error 401: Unauthorized"),
    ],
    ids=repr,
)
def test_a_call_that_was_turned_away_leaves_no_doubt(tmp_path: Path, db: sqlite3.Connection, error: Exception) -> None:
    writer = Writer(db)
    deliver(tmp_path, losing_an_answer(writer, error, 0), INCREMENTS)

    assert (deliver(tmp_path, writer, INCREMENTS), writer.column()) == ([OK] * 2, [1, 10])


@pytest.mark.parametrize("error", ["timed out", ""])
def test_a_reported_timeout_puts_only_its_statement_in_doubt(
    tmp_path: Path, db: sqlite3.Connection, error: str
) -> None:
    writer = Writer(db)

    async def report_timeout(stmts: Statements) -> Any:
        return [{"ok": False, "error": error}, *(await writer.write_batch(stmts))[1:]]

    outcomes = deliver(tmp_path, Link(writer, report_timeout), INCREMENTS, attempts=2)

    assert (verdicts(outcomes), writer.column()) == (["in doubt", "ok"], [1, 10])
    assert "retry_after_ms" not in outcomes[0]


def test_an_outage_of_writes_puts_no_further_increment_in_doubt(tmp_path: Path, db: sqlite3.Connection) -> None:
    def hang(stmts: Statements) -> None:
        if not stmts[0][0].startswith("SELECT"):
            raise TimeoutError

    writer = Writer(db)
    writer.before = hang

    assert kinds(deliver(tmp_path, writer, INCREMENTS, attempts=3)) == ["unavailable"] * 2


def test_the_marker_is_read_after_an_outage(tmp_path: Path, db: sqlite3.Connection) -> None:
    writer = Stopping(db)

    class GoingDown:
        async def write_batch(self, stmts: Statements) -> Any:
            if not any(writer.column()):
                results = await writer.write_batch(stmts)
                if not any(writer.column()):
                    return results
            raise ConnectionResetError

    assert kinds(deliver(tmp_path, GoingDown(), INCREMENTS, attempts=2)) == ["unavailable"] * 2
    assert (deliver(tmp_path, writer, INCREMENTS), writer.column()) == ([OK] * 2, [1, 10])


@pytest.mark.parametrize("error", [PermissionError("permission denied"), TimeoutError()], ids=repr)
def test_delivery_goes_on_without_a_marker_table(tmp_path: Path, db: sqlite3.Connection, error: Exception) -> None:
    writer = Stopping(db)

    class WithoutCreate:
        async def write_batch(self, stmts: Statements) -> Any:
            if stmts[0][0].startswith("CREATE"):
                raise error
            return await writer.write_batch(stmts)

    assert (deliver(tmp_path, WithoutCreate(), INCREMENTS), writer.column()) == ([OK] * 2, [1, 10])


def test_a_dropped_marker_table_rejects_nothing(tmp_path: Path, db: sqlite3.Connection) -> None:
    writer = Stopping(db)

    async def drop_table(stmts: Statements) -> Any:
        db.execute("DROP TABLE litepost_marker")
        return await writer.write_batch(stmts)

    assert deliver(tmp_path, Link(writer, drop_table), INCREMENTS, attempts=2) == [OK] * 2
    assert writer.column() == [1, 10]


def test_a_group_is_held_at_its_last_doubt_or_before_a_statement_that_must_wait(
    tmp_path: Path, db: sqlite3.Connection
) -> None:
    batch = [(ADD, [1, 1]), (KEYED, [3, 0]), (ADD, [1, 1]), (ASSIGN, [7, 1]), (ADD, [1, 2]), (ADD, [1, 2])]
    with pytest.raises(Killed):
        deliver(tmp_path, losing_an_answer(Writer(db), Killed()), batch)

    # The relay may offer them one at a time.
    outcomes = [deliver(tmp_path, Writer(db), [item], first=seq)[0] for seq, item in enumerate(batch, 1)]
    delays = [outcome.get("retry_after_ms") for outcome in outcomes if "rejected" in outcome]
    assert delays == [0, None, 0, None]


def test_a_doubt_in_the_journal_of_an_earlier_release_is_reported(tmp_path: Path, db: sqlite3.Connection) -> None:
    with contextlib.closing(sqlite3.connect(tmp_path / ".litepost-writer-a.r.state")) as journal, journal:
        journal.execute("CREATE TABLE record (origin, last, first, digest, at, seqs, ids, numbers, flags)")
        columns = [[1, 2, 3, 4], ["e1", "e2", "e3", "e4"], [None] * 4, [1, 2, 2, 2]]
        journal.execute("INSERT INTO record VALUES ('origin', 4, 1, '', 1, ?, ?, ?, ?)", list(map(json.dumps, columns)))

    writer = Writer(db)
    outcomes = deliver(tmp_path, writer, [(ADD, [1, 1]), (ASSIGN, [5, 2]), (ADD, [1, 1]), (ADD, [1, 1])])

    assert (verdicts(outcomes), writer.column()) == (["ok", "ok", "in doubt", "in doubt"], [0, 5])
    assert outcomes[2]["retry_after_ms"] == 0
