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
        outbox.execute("CREATE TABLE IF NOT EXISTS litepost_dead (destination, seq, replayed_at, replayed_as)")
    events = []
    for seq, item in enumerate(items, first):
        sql, args = item if isinstance(item, tuple) else (INSERT, [item])
        event = {"id": f"e{seq}", "seq": seq, "topic": "t", "type": "sql", "created_at": 0}
        events.append(
            {**event, "payload": {"sql": sql, "args": args}, "headers": {"sqloutbox-seq": seq} if old else {}}
        )
    for event, hint in zip(events, table.pop("unconfirmed", [{"active": True}] * len(events) * old), strict=False):
        event["headers"]["sqloutbox-unconfirmed"] = hint
    batch = json.dumps({"batch": 1, "parts": [["origin", len(events)]], "events": events}).encode() + b"\n"
    lines = [b"", *[batch] * table.pop("attempts", 1)]
    options = {"layout": table.pop("layout", {}), "db_dir": str(folder)}
    options |= {"tables": {"t": {"dedupe": "outbox_seq" if inject else "none", **table}}}
    answers: list[Any] = []

    async def receive() -> bytes:
        return lines.pop()

    asyncio.run(WriterServer(writer).converse({"destination": "a.r", "options": options}, receive, answers.append))
    return answers[-1]["outcomes"]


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
    assert kinds(outcomes) == ["ok", "dead", "dead" if inject else "rejected", "ok"]


def test_a_unique_key_recognises_a_repeat_without_outbox_seq(tmp_path, writer):
    batch = [("INSERT INTO t (v, k) VALUES (?, ?)", [n, n]) for n in range(3)]
    kill_after(writer, 2, tmp_path, batch, inject=False)
    assert deliver(tmp_path, writer, batch, inject=False) == [OK] * 3
    assert writer.column() == [0, 1, 2]


@pytest.mark.parametrize(
    ("statement", "inject", "warns"),
    [
        (("UPDATE t SET v = 1", []), True, False),
        (1, False, True),
        (1, True, False),
    ],
)
def test_only_a_repeat_that_may_do_harm_is_logged(tmp_path, writer, caplog, statement, inject, warns):
    deliver(tmp_path, writer, [0], inject=inject)
    writer.after = lambda _: kill() if writer.calls[-1][0][0].startswith(("UPDATE", "INSERT")) else None
    with pytest.raises(Killed):
        deliver(tmp_path, writer, [statement], first=2, inject=inject)
    assert not caplog.messages
    writer.after = lambda _: None
    assert deliver(tmp_path, writer, [statement], first=2, inject=inject) == [OK]
    assert ["(table t, event e2)" in message for message in caplog.messages] == [True] * warns


def test_an_insert_after_a_failure_stays_confirmed_and_an_increment_waits(tmp_path, writer):
    batch = [("INSERT INTO later VALUES (?)", [1]), 10, ("UPDATE t SET v = v + ?", [1])]
    assert kinds(deliver(tmp_path, writer, batch, inject=False)) == ["rejected", "ok", "deferred"]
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
    assert kinds(deliver(tmp_path, writer, [1, None, 3])) == ["ok", "dead", "ok"]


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
    assert kinds(deliver(tmp_path, whole, batch, inject=inject)) == ["ok", "ok", "ok", "dead", "ok"]
    assert whole.column() == [0, 1, 2, 4]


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


@pytest.mark.parametrize("error", ["(1114, \"The table 't' is full\")", "database or disk is full", "out of memory"])
def test_a_full_database_has_an_outage_although_it_takes_an_empty_write(tmp_path, writer, error):
    writer.before = lambda stmts: stmts[0][1] and [{"ok": False, "error": error}]
    assert kinds(deliver(tmp_path, writer, [1])) == ["unavailable"]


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
    assert writer.column() == ["a"] * 3
    assert writer.column("outbox_seq")[2] > 2


def test_a_journal_in_memory_forgets_old_events():
    def entry(seq):
        return Entry({"id": f"e{seq}", "seq": seq, "topic": "t"}, "origin", 0)

    with contextlib.closing(Journal("a.r", {})) as journal:
        confirmed = [entry(1), entry(20_000)]
        for one in confirmed:
            one.done = True
            journal.record([one])
        journal.prune(entry(20_001), 1)
        assert [one.event["seq"] for one in journal.states([entry(1), entry(20_000)])] == [20_000]


def sent(writer: Writer) -> list[int]:
    """The sizes of the calls that carried the application's statements."""
    own = ("SELECT", "ALTER", "CREATE")
    calls = ([sql for sql, _ in call if not ("litepost_" in sql or sql.endswith("1 = 0"))] for call in writer.calls)
    return [len(call) for call in calls if call and not call[0].startswith(own)]


KEYED = "INSERT INTO t (id, v) VALUES (?, ?)"
ASSIGN = "UPDATE t SET v = ? WHERE id = ?"
ADD = "UPDATE t SET v = v + ? WHERE id = ?"
UPSERT = KEYED + " ON CONFLICT (id) DO UPDATE SET v = excluded.v"
IGNORE = KEYED.replace("INTO", "OR IGNORE INTO")
REPLACE = KEYED.replace("INTO", "OR REPLACE INTO")
DELETE = "DELETE FROM t WHERE id = ?"


@pytest.mark.parametrize(
    ("batch", "calls"),
    [
        ([(KEYED, [1, 0]), (ASSIGN, [5, 1]), (KEYED, [2, 0]), (ASSIGN, [6, 2]), (DELETE, [7])], [5]),
        ([(REPLACE, [1, 0]), (REPLACE, [1, 1]), (ASSIGN, [2, 1])], [3]),
        ([(UPSERT, [1, 0]), (UPSERT, [2, 0]), (UPSERT, [1, 1])], [3]),
        ([(IGNORE, [1, 0]), (IGNORE, [1, 1]), (IGNORE, [1, 2]), (IGNORE, [2, 0])], [2, 2]),
        ([(KEYED, [1, 0]), (ADD, [1, 1]), (ADD, [1, 1]), (KEYED, [2, 0])], [4]),
        ([(ASSIGN, [0, 1]), (ADD, [1, 2]), (ADD, [1, 1])], [2, 1]),
        ([("UPDATE t SET k = ? WHERE id = ?", [1, 1]), (IGNORE, [2, 0]), (ASSIGN, [1, 2])], [1, 2]),
        ([(DELETE, ["1"]), (KEYED, [1, 0]), (DELETE, [1])], [3]),
        ([(ASSIGN, [1, 1]), ("UPDATE t SET v = ? WHERE v = ?", [1, 0])], [1, 1]),
        ([(ASSIGN, [1, 1]), ("UPDATE t SET v = ? WHERE id = 1 OR id = ?", [1, 3]), (KEYED, [1, 0])], [2, 1]),
    ],
)
def test_statements_share_a_call_only_if_their_order_can_be_restored(tmp_path, writer, batch, calls):
    assert deliver(tmp_path, writer, batch) == [OK] * len(batch)
    assert sent(writer) == calls


def test_a_slow_writer_still_finds_the_bad_row(tmp_path, writer, monkeypatch):
    monkeypatch.setattr("litepost._writer.delivery._BATCH_S", 1e-9)
    assert kinds(deliver(tmp_path, Transactional(writer.db), [None, 1], inject=False)) == ["rejected", "deferred"]


def test_a_slow_batch_is_answered_in_parts(tmp_path, writer, monkeypatch):
    monkeypatch.setattr("litepost._writer.delivery._BATCH_S", 1e-9)
    assert kinds(deliver(tmp_path, writer, [(ASSIGN, [0, 1]), (ADD, [1, 1])])) == ["ok", "deferred"]


def offline(writer: Writer, *batch: Any, **options: Any) -> None:
    """The batch gets its numbers and does not arrive."""

    def refuse(stmts):
        if "INSERT" in stmts[0][0]:
            raise ConnectionError

    writer.before = refuse
    assert kinds(deliver(batch[0], writer, batch[1], **options))[-1] in ("deferred", "unavailable")
    writer.before = lambda _: None


@pytest.mark.parametrize("returns_rows", [True, False])
@pytest.mark.parametrize("verb", ["INSERT", "INSERT OR IGNORE", "INSERT OR REPLACE"])
@pytest.mark.parametrize(
    ("values", "args"), [("?", ["mine"]), ("?", [0.5]), ("'mine'", []), (":v", {"v": "mine"})], ids=str
)
@pytest.mark.parametrize("was_offline", [True, False])
def test_no_row_is_lost_to_another_host_with_the_same_number(
    tmp_path, writer, returns_rows, verb, values, args, was_offline
):
    def other_host(stmts):
        if "INSERT" in stmts[0][0] and not writer.column():
            writer.execute("INSERT INTO t (v, outbox_seq) VALUES (7, 1)")

    writer.returns_rows, batch = returns_rows, [(f"{verb} INTO t (v) VALUES ({values})", args)]
    if was_offline:
        offline(writer, tmp_path, batch)
        other_host(batch)
    writer.before = other_host
    assert deliver(tmp_path, writer, batch) == [OK]
    assert writer.column() == [7, 0.5 if args == [0.5] else "mine"]


def test_two_hosts_keep_their_equal_rows_apart(tmp_path, writer):
    for seq in (1, 2, 3):
        offline(writer, tmp_path / "one", ["hit"], first=seq)
        assert deliver(tmp_path / "two", writer, ["hit"], first=seq) == [OK]
        assert deliver(tmp_path / "one", writer, ["hit"], first=seq) == [OK]
    theirs, *rest = writer.column("outbox_seq")
    assert rest == [1, theirs + 1, 2, theirs + 2, 3]


@pytest.mark.parametrize(("column", "outcome"), [("k", "ok"), ("note", "dead")])
def test_a_row_that_was_changed_after_a_kill_is_not_repeated(tmp_path, writer, column, outcome):
    writer.execute("ALTER TABLE t ADD COLUMN note")
    batch = [(f"INSERT INTO t (v, {column}) VALUES (?, ?)", ["new", 1])]
    kill_after(writer, 1, tmp_path, batch)
    writer.execute("UPDATE t SET v = 'processed'")
    assert kinds(deliver(tmp_path, writer, batch)) == [outcome]
    assert writer.column() == ["processed"]


def test_a_row_that_its_own_call_updated_is_recognised_alone(tmp_path, writer):
    batch = ["new", ("UPDATE t SET v = ?", ["paid"])]
    writer.after = lambda results: writer.column() == ["paid"] and kill()
    with pytest.raises(Killed):
        deliver(tmp_path, writer, batch)
    writer.after = lambda _: None
    assert deliver(tmp_path, writer, batch[:1]) == [OK]
    assert writer.column() == ["paid"]


def kill() -> None:
    raise Killed


@pytest.mark.parametrize("raises", [True, False])
@pytest.mark.parametrize(
    "error",
    [
        "bad value for jobs.timeout",
        "connection must not be empty",
        "this account is locked",
        "the line is busy",
        "the order timed out",
        "cannot parse 'connection refused by peer'",
    ],
)
def test_a_failure_of_one_row_is_no_outage_whatever_its_words(tmp_path, writer, error, raises):
    def refuse(stmts):
        if stmts[0][1][:1] == ["connection refused by peer"]:
            if raises:
                raise ValueError(error)
            return [{"ok": False, "error": error}]
        return None

    writer.before = refuse
    assert kinds(deliver(tmp_path, writer, ["connection refused by peer"])) == ["rejected"]


@pytest.mark.parametrize("raises", [True, False])
@pytest.mark.parametrize(
    "statement", [(KEYED, [1, 1]), (ADD, [1, 1]), (DELETE, [1]), ("REPLACE INTO t SELECT 1, 1, 1", [])]
)
@pytest.mark.parametrize("inject", [True, False])
def test_a_database_that_refuses_every_write_has_an_outage(tmp_path, writer, statement, raises, inject):
    def blocked(stmts):
        if not stmts[0][0].startswith("SELECT"):
            if raises:
                raise RuntimeError("over the plan's quota")
            return [{"ok": False, "error": "over the plan's quota"}] * len(stmts)
        return None

    writer.before = blocked
    assert kinds(deliver(tmp_path, writer, [statement, 2], inject=inject)) == ["unavailable"] * 2


@pytest.mark.parametrize("locked_call", range(1, 7))
def test_an_outage_during_a_takeover_repeats_nothing(tmp_path: Path, writer: Writer, locked_call: int) -> None:
    filled_by_sqloutbox(writer, {1: "a", 2: "b"})
    locked = {"ok": False, "error": "database is locked"}
    writer.before = lambda stmts: len(writer.calls) == locked_call and [locked] * len(stmts)
    assert deliver(tmp_path, writer, ["a", "b", "c"], old=True, attempts=2) == [OK] * 3
    assert writer.column() == ["a", "b", "c"]
