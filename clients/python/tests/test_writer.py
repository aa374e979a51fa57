"""Delivery through writer objects of every habit, against real databases. Each batch gets a new server, as after a restart."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sqlite3
import subprocess
import sys
from pathlib import Path
from typing import Any

import psycopg
import pymysql
import pytest

from litepost._writer import WriterServer
from litepost._writer.entry import Entry
from litepost._writer.journal import Journal

INSERT = "INSERT INTO t (v) VALUES (?)"
OK = {"ok": True}


class Killed(BaseException):
    """Ends a delivery as a kill does."""


class Writer:
    """Executes statement by statement, and goes on after a failure."""

    def __init__(self, db: Any) -> None:
        self.db = db
        self.calls: list[list[tuple[str, Any]]] = []
        self.returns_rows = True
        self.mark = "?"
        self.before = self.each = self.after = lambda _: None

    def execute(self, sql: str, args: Any = ()) -> dict[str, Any]:
        cursor = self.db.cursor()
        cursor.execute(sql.replace("?", self.mark), args)
        rows = [list(row) for row in cursor.fetchall()] if cursor.description else []
        return {"ok": True, "rows_affected": cursor.rowcount, **({"rows": rows} if self.returns_rows else {})}

    async def write_batch(self, stmts: list[tuple[str, Any]]) -> Any:
        self.calls.append(stmts)
        if answer := self.before(stmts):
            return answer
        results = []
        for sql, args in stmts:
            self.each(args)
            try:
                results.append(self.execute(sql, args))
            except (sqlite3.Error, psycopg.Error, pymysql.Error) as error:
                results.append({"ok": False, "error": str(error)})
        return self.after(results) or results

    def column(self, name: str = "v") -> list[Any]:
        cursor = self.db.cursor()
        cursor.execute(f"SELECT {name} FROM t ORDER BY id")
        return [row[0] for row in cursor.fetchall()]


class Transactional(Writer):
    """All or nothing: reports one error for every statement, or raises it."""

    raises = False

    async def write_batch(self, stmts: list[tuple[str, Any]]) -> Any:
        self.execute("BEGIN")
        try:
            results = [self.execute(sql, args) for sql, args in stmts]
        except (sqlite3.Error, psycopg.Error) as error:
            self.execute("ROLLBACK")
            if self.raises:
                raise
            return [{"ok": False, "error": str(error)}] * len(stmts)
        self.execute("COMMIT")
        return self.after(results) or results


def deliver(
    folder: Path, writer: Any, items: list[Any], *, first: int = 1, inject: bool = True, old: bool = False, **table: Any
) -> list[Any]:
    """The outcomes of one batch. An item is a value to insert, or a statement with its arguments."""
    folder.mkdir(exist_ok=True)
    with contextlib.closing(sqlite3.connect(folder / "t.db")) as outbox:
        outbox.execute("CREATE TABLE IF NOT EXISTS litepost_audit (at, action, destination, detail)")
    events = []
    for seq, item in enumerate(items, first):
        sql, args = item if isinstance(item, tuple) else (INSERT, [item])
        event = {"id": f"e{seq}", "seq": seq, "topic": "t", "type": "sql", "created_at": 0}
        events.append(
            {**event, "payload": {"sql": sql, "args": args}, "headers": {"sqloutbox-seq": seq} if old else {}}
        )
    for event, hint in zip(events, table.pop("unconfirmed", [{"active": True}] * len(events) * old), strict=False):
        event["headers"]["sqloutbox-unconfirmed"] = hint
    lines = [b"", json.dumps({"batch": 1, "parts": [["origin", len(events)]], "events": events}).encode() + b"\n"]
    options = {"db_dir": str(folder), "tables": {"t": {"dedupe": "outbox_seq" if inject else "none", **table}}}
    answers: list[Any] = []

    async def receive() -> bytes:
        return lines.pop()

    asyncio.run(WriterServer(writer).converse({"destination": "a.r", "options": options}, receive, answers.append))
    return answers[1]["outcomes"]


def kill_after(writer: Writer, rows: int, *batch: Any, **options: Any) -> None:
    def kill(_: Any) -> None:
        if len(writer.column()) >= rows:
            raise Killed

    writer.each = writer.after = kill
    with pytest.raises(Killed):
        deliver(batch[0], writer, batch[1], **options)
    writer.each = writer.after = lambda _: None


def kinds(outcomes: list[dict[str, Any]]) -> list[str]:
    return ["dead" if outcome.get("permanent") else next(iter(outcome)) for outcome in outcomes]


@pytest.fixture
def writer():
    with contextlib.closing(sqlite3.connect(":memory:", isolation_level=None)) as db:
        db.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, v NOT NULL, k UNIQUE)")
        yield Writer(db)


def filled_by_sqloutbox(writer: Writer, rows: dict[int, Any]) -> None:
    writer.execute("ALTER TABLE t ADD COLUMN outbox_seq INTEGER NOT NULL DEFAULT 0")
    writer.execute("CREATE UNIQUE INDEX idx_t_outbox_seq ON t (outbox_seq) WHERE outbox_seq != 0")
    for number, value in rows.items():
        writer.execute("INSERT INTO t (v, outbox_seq) VALUES (?, ?)", [value, number])


@pytest.mark.parametrize("returns_rows", [True, False])
@pytest.mark.parametrize("executed", [2, 4])
def test_a_killed_call_repeats_no_row(tmp_path, writer, returns_rows, executed):
    writer.returns_rows = returns_rows
    kill_after(writer, executed, tmp_path, [5, 5, 6, 7])
    assert deliver(tmp_path, writer, [5, 5, 6, 7, 8]) == [OK] * 5
    assert (writer.column(), writer.column("outbox_seq")) == ([5, 5, 6, 7, 8], [1, 2, 3, 4, 5])


@pytest.mark.parametrize("server", ["postgres", "postgres in a transaction", "mariadb"])
def test_other_dialects_get_the_column_and_repeat_no_row(tmp_path, request, server):
    if server == "mariadb":
        db = pymysql.connect(host="127.0.0.1", port=request.getfixturevalue("mariadb"), user="root", autocommit=True)
        setup = ["CREATE DATABASE IF NOT EXISTS writer", "USE writer"]
    else:
        db, setup = psycopg.connect(request.getfixturevalue("postgres"), autocommit=True), []
    with db:
        writer = Transactional(db) if "transaction" in server else Writer(db)
        writer.mark = "%s"
        for sql in [*setup, "CREATE TEMPORARY TABLE t (id SERIAL, v INTEGER NOT NULL)"]:
            writer.execute(sql)
        kill_after(writer, 2, tmp_path, [1, 2, 3])
        assert kinds(deliver(tmp_path, writer, [1, 2, 3, 4, None])) == ["ok"] * 4 + ["rejected"]
        assert deliver(tmp_path / "fresh", writer, [5], old=True) == [OK]
        assert writer.column() == [1, 2, 3, 4, 5]


@pytest.mark.parametrize(("returns_rows", "old"), [(True, False), (True, True), (False, False)])
def test_a_fresh_outbox_loses_nothing_to_the_numbers_in_the_target(tmp_path, writer, returns_rows, old):
    filled_by_sqloutbox(writer, {1: "a", 2: "b", 40: "c"})
    writer.returns_rows = returns_rows
    kill_after(writer, 4, tmp_path, ["x", "y", "z"], old=old)
    assert deliver(tmp_path, writer, ["x", "y", "z"], old=old) == [OK] * 3
    assert writer.column() == ["a", "b", "c", "x", "y", "z"]


@pytest.mark.parametrize("returns_rows", [True, False])
def test_what_sqloutbox_applied_is_not_repeated(tmp_path, writer, returns_rows):
    filled_by_sqloutbox(writer, {1: "a", 3: "c"})
    writer.returns_rows = returns_rows
    assert deliver(tmp_path, writer, ["a", "b", "c", "d"], old=True) == [OK] * 4
    assert dict(zip(writer.column("outbox_seq"), writer.column(), strict=True)) == {1: "a", 2: "b", 3: "c", 4: "d"}


@pytest.mark.parametrize("returns_rows", [True, False])
def test_numbers_that_another_host_takes_meanwhile_cost_no_row(tmp_path, writer, returns_rows):
    writer.returns_rows = returns_rows

    def other_host(stmts):
        if stmts[0][0].startswith("INSERT") and not writer.column():
            writer.execute("INSERT INTO t (v, outbox_seq) VALUES ('other', 1), ('other', 2)")

    writer.before = other_host
    assert deliver(tmp_path, writer, ["a", "b", "c"]) == [OK] * 3
    assert sorted(writer.column()) == ["a", "b", "c", "other", "other"]


def test_a_row_that_is_deleted_and_inserted_again_survives_a_repeat(tmp_path, writer):
    keyed = "INSERT INTO t (v, k) VALUES (?, 1)"
    batch = [("DELETE FROM t WHERE k = ?", [1]), (keyed, ["a"]), "b"]
    kill_after(writer, 2, tmp_path, batch)
    assert deliver(tmp_path, writer, batch) == [OK] * 3
    assert sorted(writer.column()) == ["a", "b"]


def test_without_auto_schema_the_table_is_left_alone(tmp_path, writer):
    assert deliver(tmp_path, writer, [1], auto_schema=False) == [OK]
    assert (writer.column("*"), writer.calls[-1]) == ([1], [(INSERT, [1])])
    assert not any(sql.startswith(("ALTER", "CREATE")) for call in writer.calls for sql, _ in call)


@pytest.mark.parametrize("inject", [True, False])
def test_conflicts_of_the_row_itself_are_not_hidden(tmp_path, writer, inject):
    keyed = "INSERT INTO t (v, k) VALUES (?, 1)"
    outcomes = deliver(tmp_path, writer, [(keyed, ["a"]), (keyed, ["b"]), None, "c"], inject=inject)
    assert kinds(outcomes) == ["ok", "dead", "rejected", "ok"]


def test_a_unique_key_recognises_a_repeat_without_outbox_seq(tmp_path, writer):
    batch = [("INSERT INTO t (v, k) VALUES (?, ?)", [n, n]) for n in range(3)]
    kill_after(writer, 2, tmp_path, batch, inject=False)
    assert deliver(tmp_path, writer, batch, inject=False) == [OK] * 3
    assert writer.column() == [0, 1, 2]


def test_confirmed_statements_behind_a_failure_are_not_repeated_after_a_restart(tmp_path, writer):
    batch = [("INSERT INTO later VALUES (?)", [1]), 10, ("UPDATE t SET v = v + ?", [1])]
    assert kinds(deliver(tmp_path, writer, batch, inject=False)) == ["rejected", "ok", "ok"]
    writer.execute("CREATE TABLE later (n)")
    assert deliver(tmp_path, writer, batch, inject=False) == [OK] * 3
    assert writer.column() == [11]


def test_an_update_that_overtook_its_insert_is_applied_after_it(tmp_path, writer):
    writer.execute("CREATE TRIGGER closed BEFORE INSERT ON t BEGIN SELECT RAISE(ABORT, 'closed'); END")
    batch = ["new", ("UPDATE t SET v = ? WHERE v = 'new'", ["paid"])]
    assert kinds(deliver(tmp_path, writer, batch)) == ["rejected", "deferred"]
    writer.execute("DROP TRIGGER closed")
    assert deliver(tmp_path, writer, batch) == [OK] * 2
    assert writer.column() == ["paid"]


@pytest.mark.parametrize("inject", [True, False])
@pytest.mark.parametrize(
    "answer",
    [lambda results: [{"ok": 1}] * len(results), lambda results: iter(results), lambda results: [*results, OK]],
)
def test_results_are_read_leniently(tmp_path, writer, answer, inject):
    writer.after = answer
    assert deliver(tmp_path, writer, [1, 2, 3], inject=inject) == [OK] * 3
    assert writer.column() == [1, 2, 3]


def test_a_writer_that_takes_two_statements_a_call_gets_the_rest(tmp_path, writer):
    class Capped:
        async def write_batch(self, stmts):
            return await writer.write_batch(stmts[:2])

    assert deliver(tmp_path, Capped(), [1, 2, 3, 4, 5], inject=False) == [OK] * 5
    assert deliver(tmp_path, Capped(), [6, 7, 8, 9, 10], first=6) == [OK] * 5
    assert writer.column() == list(range(1, 11))


def test_a_result_that_is_missing_in_the_middle_confirms_no_other_row(tmp_path, writer):
    writer.after = lambda results: [result for result in results if result["ok"]]
    assert kinds(deliver(tmp_path, writer, [1, None, 3])) == ["ok", "rejected", "ok"]


@pytest.mark.parametrize("inject", [True, False])
def test_a_row_that_makes_the_writer_raise_is_isolated(tmp_path, writer, inject):
    def refuse(args):
        if args[:1] == ["bad"]:
            raise KeyError("bad")

    writer.each = refuse
    assert kinds(deliver(tmp_path, writer, [1, 2, "bad", 4], inject=inject)) == ["ok", "ok", "rejected", "deferred"]
    before = writer.column()
    assert kinds(deliver(tmp_path, writer, [1, 2, "bad", 4], inject=inject)) == ["ok", "ok", "rejected", "deferred"]
    # Without numbers, nothing tells how far the call that raised had come.
    assert writer.column() == before == ([1, 2] if inject else [1, 2, 1, 2])


@pytest.mark.parametrize("raises", [True, False])
@pytest.mark.parametrize("inject", [True, False])
def test_a_transactional_writer_blames_only_the_bad_row(tmp_path, writer, raises, inject):
    whole = Transactional(writer.db)
    whole.raises = raises
    batch = [("INSERT INTO t (v, k) VALUES (?, ?)", [n, k]) for n, k in enumerate([1, 2, 3, 1, 5])]
    assert kinds(deliver(tmp_path, whole, batch, inject=inject)) == ["ok", "ok", "ok", "dead", "deferred"]
    assert whole.column() == [0, 1, 2]


@pytest.mark.parametrize("error", ["connection refused", "database is locked", "Dienst gestört"])
@pytest.mark.parametrize("raises", [True, False])
@pytest.mark.parametrize("inject", [True, False])
def test_an_outage_rejects_nothing(tmp_path, writer, error, raises, inject):
    def down(stmts):
        if raises:
            raise RuntimeError(error)
        return [{"ok": False, "error": error}] * len(stmts)

    writer.before = down
    assert kinds(deliver(tmp_path, writer, [1, 2], inject=inject)) == ["unavailable"] * 2
    writer.before = lambda _: None
    assert deliver(tmp_path, writer, [1, 2], inject=inject) == [OK] * 2
    assert writer.column() == [1, 2]
    assert not inject or all(writer.column("outbox_seq"))


def test_a_column_named_like_an_outage_is_no_outage(tmp_path, writer):
    outcomes = deliver(tmp_path, writer, [("INSERT INTO t (v, connection) VALUES (?, ?)", [1, 2])])
    assert kinds(outcomes) == ["rejected"]


def test_the_journal_forgets_only_events_that_have_left_the_outbox(tmp_path, writer):
    with contextlib.closing(sqlite3.connect(tmp_path / "t.db")) as outbox:
        outbox.executescript(
            "CREATE TABLE litepost_outbox AS SELECT 50000 AS seq; CREATE TABLE litepost_aside AS SELECT 2 AS seq"
        )
    for seq in (1, 2, 50_000, 1, 2, 50_000):
        assert deliver(tmp_path, writer, [seq], first=seq) == [OK]
    assert writer.column() == [1, 2, 50_000, 1]


def test_a_row_whose_number_sqloutbox_overwrote_is_not_repeated(tmp_path, writer):
    filled_by_sqloutbox(writer, {})
    writer.execute("INSERT INTO t (v, k, outbox_seq) VALUES ('a', 11, 2)")
    add = "UPDATE t SET k = k + ? WHERE v = ?"
    batch = [("INSERT INTO t (v, k) VALUES (?, ?)", ["a", 0]), (add, [11, "a"]), (add, [100, "a"])]
    hints = [{"active": True, "changed": ["k"], "later": [2, 3]}] + [{"active": True, "unverifiable": True}] * 2
    assert deliver(tmp_path, writer, batch, old=True, unconfirmed=hints) == [OK] * 3
    assert writer.column("k") == [111]


def test_the_host_needs_no_module_that_windows_lacks():
    script = "import sys; sys.modules.update(fcntl=None, pwd=None, termios=None); import litepost.host"
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.parametrize("returns_rows", [True, False])
def test_an_equal_row_is_a_dead_letter_if_sqloutbox_may_never_have_run(tmp_path, writer, returns_rows):
    filled_by_sqloutbox(writer, {1: "a"})
    writer.returns_rows = returns_rows
    hints = [{"active": False, "last": 2}] * 2
    first, _ = deliver(tmp_path, writer, ["a", "b"], old=True, unconfirmed=hints)
    assert (first["code"], first["permanent"]) == ("outbox_seq", True)
    assert deliver(tmp_path, writer, ["b"], first=2, old=True, unconfirmed=hints) == [OK]
    assert writer.column() == ["a", "b"]


@pytest.mark.parametrize("hints", [[], [{"active": False, "last": 1}]])
def test_an_equal_row_is_delivered_if_sqloutbox_cannot_have_sent_it(tmp_path, writer, hints):
    filled_by_sqloutbox(writer, {1: "a", 2: "a"})
    assert deliver(tmp_path, writer, ["a"], old=True, unconfirmed=hints) == [OK]
    assert writer.column("outbox_seq") == [1, 2, 3]


def test_a_journal_in_memory_forgets_old_events():
    def entry(seq):
        return Entry({"id": f"e{seq}", "seq": seq, "topic": "t"}, "origin", 0)

    with contextlib.closing(Journal("a.r", {})) as journal:
        confirmed = [entry(1), entry(20_000)]
        for one in confirmed:
            one.done = True
            journal.record([one])
        journal.recall([entry(20_001)])
        again = [entry(1), entry(20_000)]
        journal.recall(again)
    assert [one.done for one in again] == [False, True]
