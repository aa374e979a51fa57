"""What a destination's writer was given and has confirmed, in a SQLite file beside the outbox.

Invariants: a row's number is on disk before the row is sent; a confirmation is recorded before the relay hears of it;
only the holder of the lock calls the writer, so a process left over from a killed relay finishes first.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import sqlite3
import time
from collections.abc import AsyncGenerator, Iterable
from dataclasses import asdict, dataclass, field
from itertools import groupby
from pathlib import Path
from typing import Any

from .entry import Entry
from .target import logger

__all__ = ["Counter", "Journal"]

_SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS statement (
  origin TEXT NOT NULL, seq INTEGER NOT NULL, id TEXT NOT NULL, number INTEGER, flags INTEGER NOT NULL,
  at INTEGER NOT NULL, PRIMARY KEY (origin, seq)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS counter (name TEXT PRIMARY KEY, state TEXT NOT NULL) WITHOUT ROWID;
"""
_DONE, _DOUBTFUL, _INHERITED, _FAILED = 1, 2, 4, 8
_PRUNE_EVERY = 5_000
# Pruned events that are still remembered: a power cut can undo the relay's last transactions.
_MARGIN = 10_000


@dataclass
class Counter:
    """The numbers of one table of the target."""

    high: int = 0
    """The highest number that is known to be taken."""
    foreign: list[list[int]] = field(default_factory=list[list[int]])
    """Ranges that somebody else has used: above the first number up to the second, and when that was noticed."""
    shared: bool = False
    """Another outbox inserts into the table, too."""


class Journal:
    """The journal of one destination. Without an outbox in ``options`` it is kept in memory."""

    def __init__(self, destination: str, options: dict[str, Any]) -> None:
        self._destination = destination
        self._db_dir: str | None = options.get("db_dir")
        self._database: str | None = options.get("database")
        self._path: str | None = None
        if self._db_dir is not None:
            self._path = str(Path(self._db_dir, f".litepost-writer-{destination}.state"))
        elif self._database is not None:
            self._path = f"{self._database}-writer-{destination}.state"
        self._connection: sqlite3.Connection | None = None
        self._counters: dict[str, Counter] = {}
        self._unpruned: dict[str, int] = {}

    @property
    def _db(self) -> sqlite3.Connection:
        # Opened by the first batch: `litepost check --connect` leaves nothing behind.
        if self._connection is None:
            connection = sqlite3.connect(self._path or ":memory:", timeout=30)
            connection.executescript(_SCHEMA)
            self._connection = connection
        return self._connection

    def close(self) -> None:
        """Closes the file."""
        if self._connection is not None:
            self._connection.close()

    @contextlib.asynccontextmanager
    async def locked(self) -> AsyncGenerator[None]:
        """Excludes other processes that deliver to this destination."""
        if self._path is None:
            yield
            return
        with Path(f"{self._path}.lock").open("ab") as lock:
            polls = 0
            while not _try_lock(lock.fileno()):
                polls += 1
                if polls == 100:
                    logger.warning("waiting for the writer of another relay, which holds %s", lock.name)
                await asyncio.sleep(0.01)
            self._counters.clear()
            try:
                yield
            finally:
                # Closing is not enough if the writer has forked.
                fcntl.flock(lock, fcntl.LOCK_UN)

    def counter(self, table: str) -> Counter:
        """The table's counter. Changes are saved with the next call."""
        if table not in self._counters:
            row = self._db.execute("SELECT state FROM counter WHERE name = ?", (table,)).fetchone()
            self._counters[table] = Counter(**json.loads(row[0])) if row else Counter()
        return self._counters[table]

    def recall(self, entries: list[Entry]) -> None:
        """Fills in what is known about the entries."""
        for _, group in groupby(entries, lambda entry: entry.part):
            part = {entry.event["seq"]: entry for entry in group}
            first = next(iter(part.values()))
            rows = self._db.execute(
                "SELECT seq, id, number, flags, at FROM statement WHERE origin = ? AND seq BETWEEN ? AND ?",
                (first.origin, min(part), max(part)),
            ).fetchall()
            if (
                not rows
                and not self._db.execute("SELECT 1 FROM statement WHERE origin = ?", (first.origin,)).fetchone()
            ):
                # The first batch of an outbox may be the last one of sqloutbox's daemon.
                for entry in part.values():
                    entry.inherited = bool(entry.sqloutbox_seq())
            rewound_at = self._last_rewind(first) if rows else 0
            for seq, id_, number, flags, at in rows:
                entry = part.get(seq)
                if entry is None or entry.event["id"] != id_ or (flags & _DONE and at < rewound_at):
                    continue
                entry.number = number
                entry.done, entry.doubtful = bool(flags & _DONE), bool(flags & _DOUBTFUL)
                entry.inherited, entry.failed = bool(flags & _INHERITED), bool(flags & _FAILED)
            self._prune(first, len(part))

    def record(self, entries: Iterable[Entry], *, sending: bool = False) -> None:
        """Saves the entries and the counters. With ``sending``, the entries are saved as doubtful."""
        now, extra = time.time_ns() // 1_000_000, _DOUBTFUL * sending
        rows = [
            (
                entry.origin,
                entry.event["seq"],
                entry.event["id"],
                entry.number,
                entry.done | entry.doubtful << 1 | entry.inherited << 2 | entry.failed << 3 | extra,
                now,
            )
            for entry in entries
        ]
        counters = [(name, json.dumps(asdict(counter))) for name, counter in self._counters.items()]
        self._db.execute(f"PRAGMA synchronous = {'FULL' if sending else 'NORMAL'}")
        with self._db:
            self._db.executemany("INSERT OR REPLACE INTO statement VALUES (?, ?, ?, ?, ?, ?)", rows)
            self._db.executemany("INSERT OR REPLACE INTO counter VALUES (?, ?)", counters)

    def _read_outbox(self, entry: Entry, sql: str, values: tuple[Any, ...] = ()) -> list[Any]:
        """The first column of a query in the outbox that the entry comes from."""
        path = self._database if self._db_dir is None else Path(self._db_dir, f"{entry.event['topic']}.db")
        if path is None:
            return []
        uri = f"{Path(path).absolute().as_uri()}?mode=ro"
        with contextlib.closing(sqlite3.connect(uri, uri=True, timeout=30)) as outbox:
            return [row[0] for row in outbox.execute(sql, values) if row[0] is not None]

    def _last_rewind(self, entry: Entry) -> int:
        sql = "SELECT max(at) FROM litepost_audit WHERE action = 'rewind' AND destination = ?"
        return max(self._read_outbox(entry, sql, (self._destination,)), default=0)

    def _prune(self, entry: Entry, count: int) -> None:
        """Now and then, forgets the events that have left the entry's outbox."""
        unpruned = self._unpruned.get(entry.origin, _PRUNE_EVERY) + count
        self._unpruned[entry.origin] = unpruned if unpruned < _PRUNE_EVERY else 0
        if unpruned < _PRUNE_EVERY or entry.event["seq"] <= _MARGIN:
            return
        oldest = min(self._read_outbox(entry, "SELECT min(seq) FROM litepost_outbox"), default=0)
        has_aside = self._read_outbox(entry, "SELECT 1 FROM sqlite_master WHERE name = 'litepost_aside'")
        aside = self._read_outbox(entry, "SELECT seq FROM litepost_aside") if has_aside else []
        with self._db:
            self._db.execute(
                "DELETE FROM statement WHERE origin = ? AND seq < ? AND seq NOT IN (SELECT value FROM json_each(?))",
                (entry.origin, oldest - _MARGIN, json.dumps(aside)),
            )


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
