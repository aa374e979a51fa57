"""How many calls a writer gets, and what is sent again after a failure."""

from __future__ import annotations

import contextlib
import sqlite3
from typing import Any

import pytest

from test_writer import (
    ADD,
    ASSIGN,
    DELETE,
    IGNORE,
    KEYED,
    OK,
    REPLACE,
    UPSERT,
    Killed,
    Transactional,
    Writer,
    deliver,
    kill,
    kinds,
    offline,
    sent,
)

SCHEMA = """
CREATE TABLE t (id INTEGER PRIMARY KEY, v NOT NULL DEFAULT 0 CHECK (v >= 0), k UNIQUE, state DEFAULT 'new', at);
CREATE TABLE other (id, v);
"""
ON_CONFLICT = KEYED + " ON CONFLICT (id) DO UPDATE SET "
GUARDED = "UPDATE t SET state = 'paid', v = ? WHERE id = ? AND state = 'new'"


class Raising(Writer):
    """Commits each statement, and raises at the first that fails."""

    async def write_batch(self, stmts: list[tuple[str, Any]]) -> Any:
        self.calls.append(stmts)
        return [self.execute(sql, args) for sql, args in stmts]


class Failing(Writer):
    """Reports an error for the first statement with these arguments."""

    def __init__(self, db: Any, args: list[Any], error: str = "database is locked") -> None:
        super().__init__(db)
        self.faults, self.error = [args], error

    def execute(self, sql: str, args: Any = ()) -> dict[str, Any]:
        if args in self.faults:
            self.faults.clear()
            raise sqlite3.OperationalError(self.error)
        return super().execute(sql, args)


@pytest.fixture
def db():
    with contextlib.closing(sqlite3.connect(":memory:", isolation_level=None)) as db:
        db.executescript(SCHEMA)
        yield db


# For each load, the statements of a row ``i`` with the value ``n``.
REPEATED_ROWS = {
    "upsert": lambda i, n: [(UPSERT, [i, n])],
    "stamped upsert": lambda i, n: [(UPSERT + ", at = CURRENT_TIMESTAMP", [i, n])],
    "upsert of every column": lambda i, n: [(UPSERT + ", id = excluded.id", [i, n])],
    "upsert that binds twice": lambda i, n: [(ON_CONFLICT + "v = ?", [i, n, n])],
    "coalescing upsert": lambda i, n: [(ON_CONFLICT + "v = coalesce(excluded.v, t.v)", [i, n])],
    "adding upsert": lambda i, n: [(ON_CONFLICT + "v = t.v + excluded.v, at = datetime('now')", [i, n])],
    "counting upsert": lambda i, _: [(ON_CONFLICT + "v = v + 1", [i, 0])],
    "replace": lambda i, n: [(REPLACE, [i, n])],
    "increment": lambda i, n: [(ADD, [n, i])],
    "stamped increment": lambda i, _: [("UPDATE t SET v = coalesce(v, 0) + 1, at = unixepoch() WHERE id = ?", [i])],
    "increment of a list": lambda i, n: [("UPDATE t SET v = v + ? WHERE id IN (?, 2)", [n, i])],
    "maximum": lambda i, n: [("UPDATE t SET v = max(v, ?) WHERE id = ?", [n, i])],
    "unique column": lambda i, n: [("UPDATE t SET k = ? WHERE id = ?", [n, i])],
    "subquery": lambda i, _: [("UPDATE t SET at = (SELECT max(v) FROM other WHERE id = t.id) WHERE id = ?", [i])],
}
DIFFERENT_ROWS = {
    "guarded update": lambda i, n: [(GUARDED, [n, i])],
    "versioned update": lambda i, _: [("UPDATE t SET v = v + 1 WHERE id = ? AND v = ?", [i, 0])],
    "append": lambda i, n: [("UPDATE t SET state = state || ? WHERE id = ?", [n, i])],
    "conditional upsert": lambda i, n: [(UPSERT + " WHERE excluded.v > t.v", [i, n])],
    "insert and increment": lambda i, n: [(KEYED, [i + 100, 0]), (ADD, [n, i + 100])],
    "insert and guarded update": lambda i, n: [(KEYED, [i + 100, 0]), (GUARDED, [n, i + 100])],
    "delete and insert": lambda i, n: [(DELETE, [i]), (KEYED, [i, n])],
}


@pytest.mark.parametrize("load", [*REPEATED_ROWS, *DIFFERENT_ROWS])
def test_everyday_statements_take_one_call(tmp_path, db, load):
    statements, rows = (REPEATED_ROWS[load], 3) if load in REPEATED_ROWS else (DIFFERENT_ROWS[load], 12)
    batch = [statement for n in range(12) for statement in statements(n % rows, n)]
    writer, query = Writer(db), "SELECT id, v, k, state FROM t"
    with contextlib.closing(sqlite3.connect(":memory:")) as model:
        model.executescript(SCHEMA)
        for database in (db, model):
            database.executemany("INSERT INTO t (id) VALUES (?)", [[n] for n in range(1, 12)])
        for statement in batch:
            model.execute(*statement)
        assert deliver(tmp_path, writer, batch) == [OK] * len(batch)
        assert (sent(writer), db.execute(query).fetchall()) == ([len(batch)], model.execute(query).fetchall())


def test_only_what_conflicts_with_a_failed_statement_is_sent_again(tmp_path, db):
    db.executemany(KEYED, [[1, 0], [2, 0], [3, 0]])
    writer = Failing(db, [5, 1])
    batch = [(ASSIGN, [5, 1]), (ASSIGN, [6, 2]), (ADD, [7, 3]), (ASSIGN, [8, 1])]
    assert deliver(tmp_path, writer, batch, attempts=2) == [OK] * 4
    assert (sent(writer), writer.column()) == ([4, 2], [8, 6, 7])


@pytest.mark.parametrize("exists", [True, False])
@pytest.mark.parametrize("insert", [IGNORE, KEYED, KEYED + " ON CONFLICT (id) DO UPDATE SET at = CURRENT_TIMESTAMP"])
def test_increments_behind_a_failed_insert_apply_once(tmp_path, db, insert, exists):
    db.executemany(KEYED, [[1, 0]] * exists)
    writer = Failing(db, [1, 0])
    outcomes = deliver(tmp_path, writer, [(insert, [1, 0]), (ADD, [1, 1]), (ADD, [2, 1])], inject=False, attempts=2)
    assert (outcomes[1:], sent(writer)[0], writer.column()) == ([OK] * 2, 3, [3])


def test_a_writer_that_raises_gets_a_call_for_each_increment(tmp_path, db):
    db.executemany(KEYED, [[1, 0], [2, 0]])
    writer = Raising(db)
    outcomes = deliver(tmp_path, writer, [(ADD, [1, 1]), (ADD, [2, 1]), (KEYED, [2, 0]), (ADD, [4, 1])])
    assert (kinds(outcomes), sent(writer), writer.column()) == (["ok", "ok", "dead", "ok"], [1] * 4, [7, 0])


def test_an_outage_does_not_pass_for_a_writer_that_raises(tmp_path, db):
    def refuse_twice(_):
        if len(writer.calls) < 3:
            raise RuntimeError("All connection attempts failed: connection refused")

    writer = Writer(db)
    writer.before = refuse_twice
    assert deliver(tmp_path, writer, [(ADD, [1, 1])] * 5, attempts=2) == [OK] * 5
    assert sent(writer) == [5]


def test_a_kill_leaves_the_increments_of_its_call_in_doubt_and_no_numbered_insert(tmp_path, db):
    writer, batch = Writer(db), [(KEYED, [1, 0]), (ADD, [1, 1]), (ADD, [2, 1]), 9]
    writer.after = lambda _: writer.column() and kill()
    with pytest.raises(Killed):
        deliver(tmp_path, writer, batch)
    writer.after = lambda _: None
    assert kinds(deliver(tmp_path, writer, batch)) == ["ok", "dead", "dead", "deferred"]
    assert deliver(tmp_path, writer, batch[3:], first=4) == [OK]
    assert writer.column() == [3, 9]


def test_a_refused_connection_does_not_end_batching(tmp_path, db):
    writer, batch = Writer(db), [(KEYED, [n, n]) for n in range(9)]
    offline(writer, tmp_path, batch, inject=False)
    assert deliver(tmp_path, writer, batch, inject=False) == [OK] * 9
    assert sent(writer) == [9, 9]


@pytest.mark.parametrize("habit", [Writer, Raising, Transactional])
@pytest.mark.parametrize("ids", [range(20), range(30), range(29, -1, -1), [30, 30, 31, 3, 31, 32] * 5], ids=str)
def test_repeated_keys_do_not_end_batching(tmp_path, db, habit, ids):
    class Counting:
        async def write_batch(self, stmts):
            calls.append(stmts)
            return await habit(db).write_batch(stmts)

    calls: list[Any] = []
    db.executemany(KEYED, [[n, 0] for n in range(20)])
    outcomes = deliver(tmp_path, Counting(), [(KEYED, [key, at + 1]) for at, key in enumerate(ids)])
    new = {key: list(ids).index(key) + 1 for key in ids if key >= 20}
    assert kinds(outcomes) == ["ok" if at + 1 in new.values() else "dead" for at in range(len(ids))]
    assert dict(db.execute("SELECT id, v FROM t WHERE v > 0")) == new
    assert sum(call[0][0].startswith("INSERT") for call in calls) <= 3


def test_the_first_insert_of_a_key_wins_although_it_fails_once(tmp_path, db):
    writer = Failing(db, [1, 5])
    outcomes = deliver(tmp_path, writer, [(KEYED, [1, 5]), (KEYED, [1, 6])], inject=False, attempts=2)
    assert (kinds(outcomes), writer.column()) == (["ok", "dead"], [5])


def test_a_writer_that_fails_a_whole_group_loses_no_row_to_one_repeated_key(tmp_path, db):
    db.execute(KEYED, [2, 0])
    outcomes = deliver(tmp_path, Transactional(db), [(KEYED, [n, n]) for n in range(4)])
    assert kinds(outcomes) == ["ok", "ok", "dead", "ok"]


@pytest.mark.parametrize(
    ("statement", "inject", "outcome"),
    [
        ((KEYED, [1, None]), True, "dead"),
        ((KEYED, [1, -1]), True, "dead"),
        ((KEYED, [1, None]), False, "rejected"),
        ((KEYED, ["text", 1]), True, "rejected"),
        ((ASSIGN, [None, 9]), True, "rejected"),
    ],
)
def test_a_row_that_sqloutbox_ignored_is_a_dead_letter_at_once(tmp_path, db, statement, inject, outcome):
    assert kinds(deliver(tmp_path, Writer(db), [(KEYED, [9, 0]), statement], inject=inject)) == ["ok", outcome]


def test_a_held_table_sends_nothing_after_its_dead_letter(tmp_path, db):
    writer, batch = Writer(db), [(KEYED, [1, None]), ("UPDATE t SET v = (SELECT count(*) FROM t)", [])]
    assert kinds(deliver(tmp_path, writer, batch, layout={"holding": ["t"]})) == ["dead", "deferred"]


def test_a_dead_letter_that_the_relay_has_not_recorded_is_not_executed_again(tmp_path, db):
    db.execute(KEYED, [1, 0])
    writer, batch = Writer(db), [(KEYED, [1, 5]), (DELETE, [1])]
    first = deliver(tmp_path, writer, batch)
    assert (kinds(first), deliver(tmp_path, writer, batch), writer.column()) == (["dead", "ok"], first, [])
    with contextlib.closing(sqlite3.connect(tmp_path / "t.db")) as outbox, outbox:
        outbox.execute("INSERT INTO litepost_audit (at, action) VALUES (1 << 60, 'replay in order')")
    assert (deliver(tmp_path, writer, batch[:1]), writer.column()) == ([OK], [5])
