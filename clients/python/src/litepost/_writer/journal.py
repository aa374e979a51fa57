"""What a destination's writer was given and has confirmed, in a SQLite file beside the outbox.

Invariants: a row's number is on disk before the row is sent; a confirmation is recorded before the relay hears of it;
only the holder of the lock calls the writer, so a process left over from a killed relay finishes first. The relay reads
``record`` when a built-in type replaces the writer (``writer_journal.rs``).
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sqlite3
import time
from collections.abc import AsyncGenerator, Iterable
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Any

from .entry import Entry
from .target import logger

__all__ = ["Counter", "Journal"]

_SCHEMA = """
PRAGMA journal_mode = WAL;
-- The state of some events of one outbox, as JSON arrays. Later rows override earlier ones.
CREATE TABLE IF NOT EXISTS record (
  origin TEXT NOT NULL, last INTEGER NOT NULL, first INTEGER NOT NULL, digest BLOB NOT NULL, at INTEGER NOT NULL,
  seqs TEXT NOT NULL, ids TEXT NOT NULL, numbers TEXT NOT NULL, flags TEXT NOT NULL,
  UNIQUE (origin, last, first, digest)
);
CREATE TABLE IF NOT EXISTS counter (name TEXT PRIMARY KEY, state TEXT NOT NULL) WITHOUT ROWID;
"""
_DONE, _DOUBTFUL, _INHERITED, _FAILED = 1, 2, 4, 8
_PART = attrgetter("part")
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

    def taken_up_to(self, entry: Entry) -> int:
        """If sqloutbox may have applied the entry, the highest number it may have written then; otherwise 0."""
        if entry.history == "fresh":
            return 0
        old, created_at = entry.sqloutbox_seq(), entry.event.get("created_at", 0)
        return next((high for low, high, at in self.foreign if low < old <= high and created_at <= at), 0)


class Journal:
    """The journal of one destination. Without an outbox in ``options`` it is kept in memory."""

    def __init__(self, destination: str, options: dict[str, Any]) -> None:
        self._destination = destination
        self._db_dir: str | None = options.get("db_dir")
        self._database: str | None = options.get("database")
        self._path = self._path_of(destination)
        self._connection: sqlite3.Connection | None = None
        self._counters: dict[str, Counter] = {}
        self._unpruned: dict[str, int] = {}

    def _path_of(self, destination: str) -> str | None:
        if self._db_dir is not None:
            return str(Path(self._db_dir, f".litepost-writer-{destination}.state"))
        return None if self._database is None else f"{self._database}-writer-{destination}.state"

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
        # SQLite's lock works on every system, and a process that the writer forks does not inherit it.
        path = f"{self._path}.lock"
        with contextlib.closing(sqlite3.connect(path, timeout=0, isolation_level=None)) as lock:
            polls = 0
            while not _try_lock(lock):
                polls += 1
                if polls == 100:
                    logger.warning("waiting for the writer of another relay, which holds %s", path)
                await asyncio.sleep(0.01)
            self._counters.clear()
            yield

    def counter(self, table: str) -> Counter:
        """The table's counter. Changes are saved with the next call."""
        if table not in self._counters:
            row = self._db.execute("SELECT state FROM counter WHERE name = ?", (table,)).fetchone()
            self._counters[table] = Counter(**json.loads(row[0])) if row else Counter()
        return self._counters[table]

    def recall(self, entries: list[Entry]) -> None:
        """Fills in what is known about the entries."""
        for _, group in groupby(entries, _PART):
            part = list(group)
            seqs, origin = [entry.event["seq"] for entry in part], part[0].origin
            if not self._knows(origin) and not self._adopt(part[0]):
                # The first batch of an outbox may be the last one of sqloutbox's daemon.
                for entry in part:
                    entry.inherited = bool(entry.sqloutbox_seq())
            records = self._db.execute(
                "SELECT at, seqs, ids, numbers, flags FROM record WHERE origin = ? AND last >= ? AND first <= ? "
                "ORDER BY +rowid",
                (origin, min(seqs), max(seqs)),
            ).fetchall()
            if records:
                self._restore(dict(zip(seqs, part, strict=True)), records, self._last_rewind(part[0]))
            self._prune(part[0], len(part))

    def _knows(self, origin: str) -> bool:
        return bool(self._db.execute("SELECT 1 FROM record WHERE origin = ? LIMIT 1", (origin,)).fetchall())

    def _adopt(self, entry: Entry) -> bool:
        """Takes over the records of the entry's outbox from before a rename. True if there are any."""
        for path in map(self._path_of, self._former_names(entry)):
            if path is None or path == self._path or not Path(path).exists():
                continue
            self._db.execute("ATTACH ? AS former", (path,))
            try:
                self._db.execute("PRAGMA synchronous = FULL")
                with self._db:
                    copy = (
                        "INSERT OR REPLACE INTO main.record SELECT * FROM former.record WHERE origin = ? ORDER BY rowid"
                    )
                    self._db.execute(copy, (entry.origin,))
                    self._db.execute("INSERT OR IGNORE INTO main.counter SELECT * FROM former.counter")
                with self._db:
                    self._db.execute("DELETE FROM former.record WHERE origin = ?", (entry.origin,))
            finally:
                self._db.execute("DETACH former")
        return self._knows(entry.origin)

    @staticmethod
    def _restore(part: dict[int, Entry], records: list[Any], rewound_at: int) -> None:
        for at, *columns in records:
            for seq, id_, number, flags in zip(*map(json.loads, columns), strict=True):
                entry = part.get(seq)
                if entry is None or entry.event["id"] != id_:
                    continue
                entry.number, state = (None, 0) if flags & _DONE and at < rewound_at else (number, flags)
                entry.done, entry.doubtful = bool(state & _DONE), bool(state & _DOUBTFUL)
                entry.inherited, entry.failed = bool(state & _INHERITED), bool(state & _FAILED)

    def record(self, entries: Iterable[Entry], *, sending: bool = False) -> None:
        """Saves the entries and the counters. With ``sending``, the entries are saved as doubtful."""
        now, extra = time.time_ns() // 1_000_000, _DOUBTFUL * sending
        records: list[tuple[Any, ...]] = []
        for _, group in groupby(entries, _PART):
            part = list(group)
            seqs, ids = [entry.event["seq"] for entry in part], [entry.event["id"] for entry in part]
            flags = [
                _DONE
                if entry.done
                else entry.doubtful * _DOUBTFUL + entry.inherited * _INHERITED + entry.failed * _FAILED | extra
                for entry in part
            ]
            columns = [json.dumps(column) for column in (seqs, ids, [entry.number for entry in part], flags)]
            digest = blake2b(columns[0].encode(), digest_size=16).digest()
            records.append((part[0].origin, max(seqs), min(seqs), digest, now, *columns))
        counters = [(name, json.dumps(vars(counter))) for name, counter in self._counters.items()]
        self._db.execute(f"PRAGMA synchronous = {'FULL' if sending else 'NORMAL'}")
        with self._db:
            self._db.executemany("INSERT OR REPLACE INTO record VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", records)
            self._db.executemany("INSERT OR REPLACE INTO counter VALUES (?, ?)", counters)

    @property
    def has_db_dir(self) -> bool:
        """Whether each topic has an outbox file of its own, as under sqloutbox."""
        return self._db_dir is not None

    def outbox_of(self, entry: Entry) -> Path | None:
        """The file that the entry comes from."""
        if self._db_dir is not None:
            return Path(self._db_dir, f"{entry.event['topic']}.db")
        return None if self._database is None else Path(self._database)

    def _read_outbox(self, entry: Entry, sql: str, values: tuple[Any, ...] = ()) -> list[Any]:
        """The first column of a query in the outbox that the entry comes from."""
        path = self.outbox_of(entry)
        if path is None:
            return []
        uri = f"{path.absolute().as_uri()}?mode=ro"
        with contextlib.closing(sqlite3.connect(uri, uri=True, timeout=30)) as outbox:
            return [row[0] for row in outbox.execute(sql, values) if row[0] is not None]

    def _former_names(self, entry: Entry) -> list[str]:
        names = [self._destination]
        sql = "SELECT detail FROM litepost_audit WHERE action = 'finish-rename' ORDER BY rowid DESC"
        for rename in map(json.loads, self._read_outbox(entry, sql)):
            if rename["to"] == names[-1]:
                names.append(rename["from"])
        return names[1:]

    def _last_rewind(self, entry: Entry) -> int:
        names = json.dumps([self._destination, *self._former_names(entry)])
        sql = "SELECT max(at) FROM litepost_audit, json_each(?) WHERE action = 'rewind' AND destination = value"
        return max(self._read_outbox(entry, sql, (names,)), default=0)

    def _prune(self, entry: Entry, count: int) -> None:
        """Now and then, forgets the events that have left the entry's outbox."""
        unpruned = self._unpruned.get(entry.origin, _PRUNE_EVERY) + count
        self._unpruned[entry.origin] = unpruned if unpruned < _PRUNE_EVERY else 0
        if unpruned < _PRUNE_EVERY or entry.event["seq"] <= _MARGIN:
            return
        if self._path is None:
            # There is one outbox, which cannot be asked. Its origin differs with each lease.
            self._db.execute("DELETE FROM record WHERE last < ?", (entry.event["seq"] - _MARGIN,))
            self._db.commit()
            return
        oldest = min(self._read_outbox(entry, "SELECT min(seq) FROM litepost_outbox"), default=0)
        has_aside = self._read_outbox(entry, "SELECT 1 FROM sqlite_master WHERE name = 'litepost_aside'")
        aside = self._read_outbox(entry, "SELECT seq FROM litepost_aside") if has_aside else []
        with self._db:
            self._db.execute(
                "DELETE FROM record WHERE origin = ? AND last < ? "
                "AND NOT EXISTS (SELECT 1 FROM json_each(?) WHERE value BETWEEN first AND last)",
                (entry.origin, oldest - _MARGIN, json.dumps(aside)),
            )


def _try_lock(lock: sqlite3.Connection) -> bool:
    try:
        lock.executescript("PRAGMA journal_mode = MEMORY; BEGIN IMMEDIATE")
    except sqlite3.OperationalError as error:
        if "locked" not in str(error):
            raise
        return False
    return True
