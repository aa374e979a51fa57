"""Seeded histories of statements and faults, and a writer that suffers them. The writer also runs in daemons."""

from __future__ import annotations

import contextlib
import json
import os
import random
import re
import signal
import sqlite3
import uuid
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

TABLES = ("parent", "child", "item", "log")
SCHEMA = """
CREATE TABLE parent (id INTEGER PRIMARY KEY, host, v, n DEFAULT 0, state DEFAULT 'new', at);
CREATE TABLE child (id INTEGER PRIMARY KEY, host, v, n DEFAULT 0, state DEFAULT 'new', at, parent REFERENCES parent);
CREATE TABLE item (id INTEGER PRIMARY KEY, host NOT NULL, v, n DEFAULT 0, state DEFAULT 'new', at);
CREATE TABLE log (id, host, v, n DEFAULT 0, state DEFAULT 'new', at);
"""
HABITS = ("continues", "stops", "skips", "rolls back", "raises", "rolls back and raises")
# The writer reports these, and has not executed the statement.
REPORTED = ("database is locked", "FOREIGN KEY constraint failed", "try again later")
# The statement always fails, and becomes a dead letter after some attempts.
FOR_EVER = "refused by a trigger"
UNKNOWN = ("lost before", "lost after", "killed before", "killed after")
# A call that is "still running" has timed out, and is executed just before the next call that writes.
CALL_FAULTS = ("refused", "timed out", "still running", "broken midway")

INSERT = ("INSERT INTO {t} (id, host, v) VALUES (?, ?, ?)", "id host v")
ADDING = [
    INSERT,
    INSERT,
    ("INSERT OR IGNORE INTO {t} (id, host, v) VALUES (?, ?, ?)", "id host v"),
    ("INSERT INTO {t} (id, host, v) VALUES (?, ?, ?) ON CONFLICT (id) DO NOTHING", "id host v"),
    (
        "INSERT INTO {t} (id, host, v, n) VALUES (?, ?, ?, ?) ON CONFLICT (id) DO UPDATE SET n = excluded.n",
        "id host v v",
    ),
    ("INSERT INTO {t} (id, host, n) VALUES (?, ?, ?) ON CONFLICT (id) DO UPDATE SET n = n + excluded.n", "id host v"),
    ("INSERT INTO {t} (id, host, n) VALUES (?, ?, ?) ON CONFLICT (id) DO UPDATE SET n = n + ?", "id host v v"),
    ("INSERT INTO {t} (id, host, v) VALUES (?, ?, ?) ON CONFLICT (id) DO UPDATE SET v = excluded.v", "id host v"),
    (
        "INSERT INTO {t} (id, host, v) VALUES (?, ?, ?) ON CONFLICT (id) DO UPDATE SET v = coalesce(excluded.v, v)",
        "id host maybe",
    ),
]
UPDATES = [
    ("UPDATE {t} SET v = ? WHERE id = ?", "v id"),
    ("UPDATE {t} SET n = ? WHERE id = ?", "v id"),
    ("UPDATE {t} SET state = ?, at = date('2026-01-01', '+1 day') WHERE id = ?", "state id"),
    ("UPDATE {t} SET n = n + ? WHERE id = ?", "v id"),
    ("UPDATE {t} SET state = ?, v = ? WHERE id = ? AND state = ?", "state v id state"),
    ("UPDATE {t} SET v = n + ? WHERE id = ?", "v id"),
    ("UPDATE {t} SET v = coalesce(?, v) WHERE id = ?", "maybe id"),
    ("UPDATE {t} SET n = max(n, ?) WHERE id = ?", "v id"),
    ("UPDATE {t} SET n = n + ?, state = ? WHERE id = ?", "v state id"),
]
UPDATES_OF_MANY = [
    ("UPDATE {t} SET v = ? WHERE host = ? AND state = ?", "v host state"),
    ("UPDATE {t} SET at = ? WHERE host = ? AND id > ?", "v host id"),
]
REPLACE = ("INSERT OR REPLACE INTO {t} (id, host, v) VALUES (?, ?, ?)", "id host v")
# sqloutbox takes these only without inject_outbox_seq.
UNNUMBERED = [
    ("DELETE FROM {t} WHERE id = ?", "id"),
    ("DELETE FROM {t} WHERE host = ? AND state = ?", "host state"),
    ("INSERT INTO {t} (id, host, v) VALUES (?, ?, ?), (? + 1, ?, 0)", "new host v new host"),
    ("INSERT INTO {t} (id, host, v) SELECT ?, ?, count(*) FROM {t} WHERE host = ?", "id host host"),
]
# Nothing shows whether these were executed: increments, and rows with neither a key nor a number.
INCREMENT = re.compile(r"n = n \+")
UNSAFE = re.compile(rf"{INCREMENT.pattern}|INSERT INTO \S+ log \(id, host, v\)")
# These rows exist before the first statement.
PRESENT = "INSERT INTO item (id, host, v) VALUES (100, 1, -1), (200, 2, -1);"


@dataclass
class History:
    """What the hosts push, how their writer behaves, and the result of executing it all in order."""

    seed: int
    inject: bool
    habit: str
    returns_rows: bool
    batch_size: int
    pushes: dict[int, list[tuple[str, str, list[Any]]]]
    faults: dict[int, list[str]]
    expected: dict[str, list[Any]]
    dead: set[int]
    """The statements that fail in order, and become dead letters."""
    call_failure_rate: float = 0
    """The share of calls that fail in one of the ways in ``CALL_FAULTS``, whatever their statements."""

    @property
    def loses_answers(self) -> bool:
        is_lost = (fault in UNKNOWN for faults in self.faults.values() for fault in faults)
        return self.call_failure_rate > 0 or any(is_lost)

    def prepare(self, folder: Path) -> None:
        """Creates the remote database, with the faults that are still to come."""
        folder.mkdir()
        with contextlib.closing(connect(folder)) as remote:
            remote.executescript(f"PRAGMA journal_mode = WAL; {SCHEMA} {PRESENT}")
        (folder / "writer.json").write_text(json.dumps([self.habit, self.returns_rows]))
        (folder / "link.json").write_text(json.dumps([self.seed, self.call_failure_rate]))
        for tag, faults in self.faults.items():
            (folder / f"fault-{tag}").write_text(json.dumps(faults))

    def push(self, library: Any, host: int, db_dir: Path) -> None:
        for table in TABLES:
            statements = [(sql, json.dumps(args).encode()) for name, sql, args in self.pushes[host] if name == table]
            library.Outbox(db_dir / f"{table}.db", table).enqueue_batch(statements)

    def __str__(self) -> str:
        lines = [f"seed {self.seed}: inject={self.inject}, {self.habit}, rows={self.returns_rows}, {self.batch_size}"]
        for host, pushes in self.pushes.items():
            for _, sql, args in sorted(pushes, key=lambda push: TABLES.index(push[0])):
                lines.append(f"{host}: {sql} {args} {self.faults.get(tag_of(sql), '')}")
        return "\n".join(lines)


def tag_of(sql: str) -> int | None:
    found = re.search(r"/\*(\d+)\*/", sql)
    return int(found[1]) if found else None


def connect(folder: Path) -> sqlite3.Connection:
    db = sqlite3.connect(folder / "remote.sqlite", isolation_level=None, timeout=60)
    db.executescript("PRAGMA synchronous = OFF; PRAGMA foreign_keys = ON")
    return db


def contents(db: sqlite3.Connection) -> dict[str, list[Any]]:
    return {table: sorted(db.execute(f"SELECT id, host, v, n, state, at FROM {table}"), key=repr) for table in TABLES}


def is_applied(folder: Path, sql: str, args: list[Any]) -> bool:
    """What an operator finds who looks at the row of an increment, or of an ``INSERT … SELECT``."""
    table = next(table for table in TABLES if f"*/ {table}" in sql)
    with contextlib.closing(connect(folder)) as remote:
        row_id = args[-1] if sql.startswith("UPDATE") else args[0]
        counters = [counter for (counter,) in remote.execute(f"SELECT n FROM {table} WHERE id = ?", [row_id])]
    return any(counter >> (tag_of(sql) or 0) & 1 for counter in counters) if INCREMENT.search(sql) else bool(counters)


def generate(seed: int) -> History:
    """Each host has rows of its own, so that the result does not depend on how the hosts interleave."""
    chance = random.Random(seed)
    inject, hosts = chance.random() < 0.6, range(1, chance.choice([2, 2, 3]))
    item = [*ADDING, REPLACE, REPLACE, *UPDATES, UPDATES[3], UPDATES[3]]
    if not inject or chance.random() < 0.3:
        item += UNNUMBERED + UPDATES_OF_MANY + UNNUMBERED[:1] * 2
    # INSERTs compete for a key if the host cannot see it: in a list of rows, or because the writer returns no rows.
    returns_rows = chance.random() < 0.8
    item = [shape for shape in item if returns_rows or "OR IGNORE" not in shape[0]]
    shapes = {
        "parent": [INSERT, INSERT, *UPDATES[:4]],
        "child": [("INSERT INTO {t} (id, host, v, parent) VALUES (?, ?, ?, ?)", "id host v id")] * 2 + UPDATES[:4],
        "item": chance.sample(item, chance.choice([2, 3, 4, 6, len(item)])),
        "log": [INSERT] * 3 + ([] if inject else [UNNUMBERED[0]]),
    }
    pushes: dict[int, list[tuple[str, str, list[Any]]]] = {host: [] for host in hosts}
    tags: list[int] = []
    dead: set[int] = set()
    faults: dict[int, list[str]] = {}
    with contextlib.closing(sqlite3.connect(":memory:", isolation_level=None)) as db:
        db.executescript(f"PRAGMA foreign_keys = ON; {SCHEMA} {PRESENT}")
        for tag in range(chance.randint(8, 50)):
            host, table = chance.choice(hosts), chance.choice([*TABLES, "item", "item", "item"])
            template, names = chance.choice(shapes[table])
            sql = template.replace("{t}", f"/*{tag}*/ {table}", 1).replace("{t}", table)
            args = [value_of(name, host, tag, chance) for name in names.split()]
            if inject and table == "item" and (template, names) == INSERT and chance.random() < 0.2:
                args[1] = None
            if table == "item" and chance.random() < 0.02:
                faults[tag] = [FOR_EVER] * 1000
            try:
                db.execute("SELECT no_such_column" if tag in faults else sql, [] if tag in faults else args)
            except sqlite3.Error as error:
                if "FOREIGN KEY" in str(error) or ("UNIQUE" in str(error) and not returns_rows):
                    continue
                dead.add(tag)
            pushes[host].append((table, sql, args))
            tags += [] if tag in faults else [tag]
        expected = contents(db)
    kinds = REPORTED if chance.random() < 0.6 else REPORTED + UNKNOWN * 2
    for tag in chance.sample(tags, min(len(tags), chance.randrange(5))):
        faults[tag] = [chance.choice(kinds) for _ in range(chance.choice([1, 1, 1, 2]))]
    habit, batch_size = chance.choice([*HABITS, "continues", "continues"]), chance.choice([500, 500, 4])
    return History(seed, inject, habit, returns_rows, batch_size, pushes, faults, expected, dead)


def generate_on_bad_link(seed: int) -> History:
    return replace(generate(seed), call_failure_rate=[0.3, 0.1, 0.5][seed % 3])


def value_of(name: str, host: int, tag: int, chance: random.Random) -> Any:
    """No sum of the values of ``v`` equals another, so that a repeat cannot go unnoticed."""
    choices = {"id": range(host * 100, host * 100 + 3), "host": [host], "v": [2**tag], "maybe": [2**tag, None]}
    choices["new"] = [1000 + 2 * tag]
    return chance.choice(choices.get(name, ["new", "paid"]))


class Killed(BaseException):
    """Ends a delivery in this process as a kill does."""


class Writer:
    """Executes statements on the remote database in a folder, and suffers each of that folder's faults once."""

    def __init__(self, folder: str | Path, kills: str = "") -> None:
        self._folder, self._kills = Path(folder), kills
        self._habit, self._returns_rows = json.loads((self._folder / "writer.json").read_text())

    async def write_batch(self, stmts: list[tuple[str, list[Any]]]) -> list[dict[str, Any]]:
        """Leaves a file ``unanswered-*`` if it has committed an unsafe statement and does not return."""
        self._unanswered = self._folder / f"unanswered-{uuid.uuid4()}"
        results = self._execute(stmts)
        self._unanswered.unlink(missing_ok=True)
        return results

    def _execute(self, stmts: list[tuple[str, list[Any]]]) -> list[dict[str, Any]]:
        results: list[dict[str, Any]] = []
        with contextlib.closing(connect(self._folder)) as db:
            # sqloutbox sends ALTER TABLE and CREATE INDEX in one call, and expects the first to fail.
            is_schema = stmts[0][0].startswith(("ALTER", "DROP"))
            habit = "continues" if is_schema else self._habit
            if habit.startswith("rolls back"):
                db.execute("BEGIN IMMEDIATE")
            for sql, args in stmts:
                self._interrupt(sql, "before")
                try:
                    if fault := self._take_fault(sql, (*REPORTED, FOR_EVER)):
                        raise sqlite3.OperationalError(fault)
                    cursor = db.execute(sql, args)
                    rows = {"rows": cursor.fetchall()} if self._returns_rows else {}
                    results.append({"ok": True, "rows_affected": cursor.rowcount, **rows})
                except sqlite3.Error as error:
                    failure = {"ok": False, "error": str(error)}
                    if habit.endswith("raises"):
                        raise
                    if habit == "rolls back":
                        return [failure] * len(stmts)
                    results.append(failure)
                    if habit == "skips":
                        results += [{"ok": False, "error": "not executed"}] * (len(stmts) - len(results))
                    if habit != "continues":
                        return results
                if not db.in_transaction:
                    self._committed([sql])
            if db.in_transaction:
                db.commit()
                self._committed([sql for sql, _ in stmts])
        return results

    def _committed(self, statements: list[str]) -> None:
        if any(map(UNSAFE.search, statements)):
            self._unanswered.touch()
        for sql in statements:
            self._interrupt(sql, "after")

    def _take_fault(self, sql: str, kinds: tuple[str, ...]) -> str:
        path = self._folder / f"fault-{tag_of(sql)}"
        faults = json.loads(path.read_text()) if path.exists() else []
        if not faults or faults[0] not in kinds:
            return ""
        path.write_text(json.dumps(faults[1:]))
        return faults[0]

    def _interrupt(self, sql: str, moment: str) -> None:
        fault = self._take_fault(sql, (f"lost {moment}", f"killed {moment}"))
        if fault.startswith("lost"):
            raise ConnectionResetError("the connection is gone")
        if fault:
            if self._kills == "relay too":
                os.kill(os.getppid(), signal.SIGKILL)
            if self._kills:
                os.kill(os.getpid(), signal.SIGKILL)
            raise Killed


class ReadTimeout(Exception):
    """As in httpx, it is no ``TimeoutError``."""


class BadLinkWriter(Writer):
    """Also suffers the failures of whole calls. ``host`` tells the links of one folder apart."""

    def __init__(self, folder: str | Path, host: int | str, kills: str = "") -> None:
        super().__init__(folder, kills)
        self._seed, self._failure_rate = json.loads((self._folder / "link.json").read_text())
        self._host = host
        # These outlive the process.
        self._calls = self._folder / f"calls-{host}"
        self._running = self._folder / f"running-{host}"

    async def write_batch(self, stmts: list[tuple[str, list[Any]]]) -> list[dict[str, Any]]:
        with self._calls.open("a") as calls:
            calls.write(".")
            chance = random.Random(f"{self._seed} {self._host} {calls.tell()}")
        fault = chance.choice(CALL_FAULTS) if chance.random() < self._failure_rate else ""
        if fault == "refused":
            raise ConnectionRefusedError("connection refused")

        is_write = not stmts[0][0].startswith("SELECT")
        if is_write:
            self.finish_running_call()

        if not fault:
            return await super().write_batch(stmts)
        if fault == "broken midway":
            self._execute_unanswered(stmts[: chance.randint(1, len(stmts))])
            raise ConnectionResetError("connection reset by peer")
        if fault == "timed out":
            self._execute_unanswered(stmts)
        elif is_write:
            self._running.write_text(json.dumps(stmts))
        raise ReadTimeout

    def finish_running_call(self) -> None:
        if self._running.exists():
            earlier_call = json.loads(self._running.read_text())
            self._running.unlink()
            self._execute_unanswered(earlier_call)

    def _execute_unanswered(self, stmts: list[tuple[str, list[Any]]]) -> None:
        self._unanswered = self._folder / f"unanswered-{uuid.uuid4()}"
        with contextlib.suppress(sqlite3.Error):
            self._execute(stmts)
