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
from collections.abc import AsyncGenerator, Collection, Iterable
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

from .entry import Entry
from .target import logger

__all__ = ["Counter", "Journal", "State"]

_SCHEMA = """
PRAGMA journal_mode = WAL;
-- The state of some events of one outbox, as JSON arrays. Later rows override earlier ones.
CREATE TABLE IF NOT EXISTS record (
  origin TEXT NOT NULL, last INTEGER NOT NULL, first INTEGER NOT NULL, digest BLOB NOT NULL, at INTEGER NOT NULL,
  seqs TEXT NOT NULL, ids TEXT NOT NULL, numbers TEXT NOT NULL, flags TEXT NOT NULL,
  UNIQUE (origin, last, first, digest)
);
-- The outcomes of the events that have the flag _DROPPED.
CREATE TABLE IF NOT EXISTS rejection (origin TEXT, seq INTEGER, outcome TEXT NOT NULL, PRIMARY KEY (origin, seq));
-- The marked call whose outcome is not recorded yet, and by the rowid of each of its records, the flags before it.
CREATE TABLE IF NOT EXISTS open_call (
  marker TEXT NOT NULL, number INTEGER NOT NULL, probe TEXT NOT NULL, flags TEXT NOT NULL
);
CREATE TABLE IF NOT EXISTS counter (name TEXT PRIMARY KEY, state TEXT NOT NULL) WITHOUT ROWID;
-- The topics that this destination takes, and those that another one has ever taken at the same time.
CREATE TABLE IF NOT EXISTS topic (destination TEXT, name TEXT, PRIMARY KEY (destination, name)) WITHOUT ROWID;
"""
_RECORDS = (
    "SELECT rowid, origin = :origin, at, seqs, ids, numbers, flags FROM record WHERE last >= :first AND first <= :last"
)
_REJECTIONS = "SELECT seq, outcome FROM rejection WHERE origin = :origin AND seq BETWEEN :first AND :last"
# Version 0.1.2 also wrote 64.
_DONE, _DOUBTFUL, _INHERITED, _FAILED, _UPDATED, _REBUILDS, _DROPPED = 1, 2, 4, 8, 16, 32, 128
# With _DOUBTFUL, _ANSWERED says that an increment is not in doubt. Version 0.1.8 and earlier wrote none of these.
_ANSWERED, _PRECEDES_DOUBT, _REPORTED = 256, 512, 1024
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
    own: int = 0
    """The last number given out; 0 if the next one starts a new range."""
    updated: list[str] = field(default_factory=list[str])
    """The columns that statements have changed in the same call as an INSERT."""

    @classmethod
    def load(cls, state: str) -> Counter:
        """Reads its JSON. That of version 0.1.1 has ``shared`` and lacks ``own``."""
        fields: dict[str, Any] = json.loads(state)
        is_shared = fields.pop("shared", False)
        fields.setdefault("own", 0 if is_shared else fields["high"])
        return cls(**fields)

    def taken_up_to(self, entry: Entry) -> int:
        """If sqloutbox may have applied the entry, the highest number it may have written then; otherwise 0."""
        if entry.history == "fresh":
            return 0
        old, created_at = entry.sqloutbox_seq(), entry.event.get("created_at", 0)
        return next((high for low, high, at in self.foreign if low < old <= high and created_at <= at), 0)


class State(NamedTuple):
    """A journal's last record of one event."""

    at: int
    number: int | None
    flags: int
    outcome: str | None = None
    """The rejection as JSON, if later statements have not waited for it. Executing it now could undo them."""

    @classmethod
    def done(cls, at: int) -> State:
        """An event that needs no delivery."""
        return cls(at, None, _DONE)

    @property
    def has_failed(self) -> bool:
        """Whether the event was rejected."""
        return bool(self.flags & _FAILED)

    @property
    def is_reported(self) -> bool:
        """Whether the event was rejected because it is in doubt."""
        return bool(self.flags & _REPORTED)

    def as_of(self, rewound_at: int) -> State:
        """The state after a rewind at that time."""
        return State(self.at, None, 0) if self.flags & _DONE and self.at < rewound_at else self

    def restore(self, entry: Entry) -> None:
        """Gives the entry this state."""
        flags, entry.number = self.flags, self.number
        entry.done, entry.doubtful = bool(flags & _DONE), bool(flags & _DOUBTFUL)
        entry.inherited, entry.failed = bool(flags & _INHERITED), bool(flags & _FAILED)
        entry.updated, entry.rebuilds = bool(flags & _UPDATED), bool(flags & _REBUILDS)
        entry.is_in_doubt = entry.doubtful and not flags & _ANSWERED
        entry.precedes_doubt, entry.is_reported = bool(flags & _PRECEDES_DOUBT), self.is_reported
        if self.outcome:
            entry.dropped, entry.failure = True, json.loads(self.outcome)


def _flags(entry: Entry) -> int:
    if entry.done:
        return _DONE

    flags = (
        entry.inherited * _INHERITED + entry.failed * _FAILED + entry.updated * _UPDATED + entry.rebuilds * _REBUILDS
    )
    if entry.is_in_doubt:
        return flags + _DOUBTFUL + entry.precedes_doubt * _PRECEDES_DOUBT + entry.is_reported * _REPORTED
    return flags + (entry.doubtful or entry.may_arrive_late) * (_DOUBTFUL + _ANSWERED) + entry.dropped * _DROPPED


def _flags_while_sending(entry: Entry) -> int:
    return _flags(entry) & ~_ANSWERED | _DOUBTFUL | entry.precedes_doubt * _PRECEDES_DOUBT


def _is_withdrawn(entry: Entry, flags: int) -> bool:
    """Whether a record from an earlier lease no longer counts.

    A rewind may have ended the lease, which withdraws confirmations. So may a replay at the event's own position, after
    which it comes out of order.
    """
    return bool(flags & _DONE or (flags & _REPORTED and entry.is_out_of_order))


class Journal:
    """The journal of one destination. Without an outbox in ``options`` it is kept in memory."""

    def __init__(self, destination: str, options: dict[str, Any]) -> None:
        self.destination, self._options = destination, options
        self._db_dir: str | None = options.get("db_dir")
        self._database: str | None = options.get("database")
        self._prefix = None if self._database is None else Path(f"{self._database}-writer-")
        if self._db_dir is not None:
            self._prefix = Path(self._db_dir, ".litepost-writer-")
        self._path = None if self._prefix is None else f"{self._prefix}{destination}.state"
        self._connection: sqlite3.Connection | None = None
        self._counters: dict[str, Counter] = {}
        self._unpruned: dict[str, int] = {}

    def siblings(self) -> list[Journal]:
        """The journals of the outbox's other writers."""
        if self._prefix is None:
            return []
        files = [file.name for file in self._prefix.parent.iterdir() if file.suffix == ".state"]
        names = [name[len(self._prefix.name) : -len(".state")] for name in files if name.startswith(self._prefix.name)]
        return [Journal(name, self._options) for name in sorted(names) if name != self.destination]

    @property
    def is_in_memory(self) -> bool:
        """Whether the records end with the process. They are of one outbox, whose origin differs with each lease."""
        return self._path is None

    @property
    def _db(self) -> sqlite3.Connection:
        # Opened by the first batch: `litepost check --connect` leaves nothing behind.
        if self._connection is None:
            connection = sqlite3.connect(self._path or ":memory:", timeout=30)
            connection.executescript(_SCHEMA)
            if self.is_in_memory:
                connection.execute("CREATE INDEX record_last ON record (last)")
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
            self._counters[table] = Counter.load(row[0]) if row else Counter()
        return self._counters[table]

    def adopt_counters(self, other: Journal, tables: set[str]) -> None:
        """Continues the numbers of another journal, for tables that have none here."""
        rows = [row for row in other._db.execute("SELECT name, state FROM counter") if row[0] in map(str.lower, tables)]
        with self._db:
            self._db.executemany("INSERT OR IGNORE INTO counter VALUES (?, ?)", rows)

    def topics(self, destination: str) -> set[str]:
        """The topics that are recorded for a destination."""
        return {name for (name,) in self._db.execute("SELECT name FROM topic WHERE destination = ?", (destination,))}

    def add_topics(self, topics: dict[str, list[str]]) -> None:
        """Records topics, by destination."""
        rows = [(destination, name) for destination, names in topics.items() for name in names]
        with self._db:
            self._db.executemany("INSERT OR IGNORE INTO topic VALUES (?, ?)", rows)

    def remove_topics(self, topics: set[str]) -> None:
        """Records that the destination no longer takes these."""
        with self._db:
            sql = "DELETE FROM topic WHERE destination = ? AND name = ?"
            self._db.executemany(sql, [(self.destination, name) for name in topics])

    def knows(self, origin: str) -> bool:
        """Whether there are records of an outbox."""
        if self.is_in_memory:
            return bool(self._db.execute("SELECT 1 FROM record LIMIT 1").fetchall())
        return bool(self._db.execute("SELECT 1 FROM record WHERE origin = ? LIMIT 1", (origin,)).fetchall())

    def states(self, entries: list[Entry]) -> dict[Entry, State]:
        """The last record of each entry that has one. The entries are from one outbox."""
        by_seq = {entry.event["seq"]: entry for entry in entries}
        scope = {"origin": entries[0].origin, "first": min(by_seq), "last": max(by_seq)}
        sql = _RECORDS if self.is_in_memory else f"{_RECORDS} AND origin = :origin"
        records = self._db.execute(sql, scope).fetchall()
        outcomes: dict[int, str] = dict(self._db.execute(_REJECTIONS, scope))
        return {
            by_seq[seq]: State(at, number, flags, outcomes.get(seq) if flags & _DROPPED else None)
            if is_current or not _is_withdrawn(by_seq[seq], flags)
            else State(at, None, 0)
            for _, is_current, at, *columns in sorted(records)
            for seq, id_, number, flags in zip(*map(json.loads, columns), strict=True)
            if seq in by_seq and by_seq[seq].event["id"] == id_
        }

    def positions_of(self, origin: str, ids: Collection[str], first: int, last: int) -> list[tuple[str, int]]:
        """The events with these ids, as id and position, among the records that overlap a range of positions."""
        sql = "SELECT ids, seqs FROM record WHERE origin = ? AND last >= ? AND first <= ?"
        records = self._db.execute(sql, (origin, first, last))
        return [pair for record in records for pair in zip(*map(json.loads, record), strict=True) if pair[0] in ids]

    def record(
        self, entries: Iterable[Entry], *, sending: bool = False, open_call: tuple[str, int, str] | None = None
    ) -> None:
        """Saves the entries and the counters. With ``sending``, the entries are saved as doubtful.

        ``open_call`` has the marker's row and number, and a probe. It is kept until the next entries are saved.
        """
        now = time.time_ns() // 1_000_000
        flags_before: dict[int | None, list[int]] = {}
        counters = [(name, json.dumps(vars(counter))) for name, counter in self._counters.items()]

        self._db.execute(f"PRAGMA synchronous = {'FULL' if sending else 'NORMAL'}")
        with self._db:
            for _, group in groupby(entries, _PART):
                part = list(group)
                rowid = self._insert_record(part, now, list(map(_flags_while_sending if sending else _flags, part)))
                flags_before[rowid] = list(map(_flags, part)) if open_call else []

            if flags_before:
                self._db.execute("DELETE FROM open_call")
            if open_call:
                self._db.execute("INSERT INTO open_call VALUES (?, ?, ?, ?)", (*open_call, json.dumps(flags_before)))
            self._db.executemany("INSERT OR REPLACE INTO counter VALUES (?, ?)", counters)

    def _insert_record(self, part: list[Entry], now: int, flags: list[int]) -> int | None:
        rejections = [(entry.origin, entry.event["seq"], json.dumps(entry.failure)) for entry in part if entry.dropped]
        self._db.executemany("INSERT OR REPLACE INTO rejection VALUES (?, ?, ?)", rejections)

        seqs = [entry.event["seq"] for entry in part]
        ids = [entry.event["id"] for entry in part]
        columns = [json.dumps(column) for column in (seqs, ids, [entry.number for entry in part], flags)]
        digest = blake2b(columns[0].encode(), digest_size=16).digest()
        record = (part[0].origin, max(seqs), min(seqs), digest, now, *columns)
        return self._db.execute("INSERT OR REPLACE INTO record VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", record).lastrowid

    def open_call(self) -> tuple[str, int, str] | None:
        """The marked call whose outcome is not recorded yet, as it was given to ``record``."""
        return self._db.execute("SELECT marker, number, probe FROM open_call").fetchone()

    def close_call(self, *, has_ended: bool, is_cancelled: bool) -> None:
        """Records the outcome of the open call. If it has neither ended nor is cancelled, its entries stay doubtful."""
        (flags_before,) = self._db.execute("SELECT flags FROM open_call").fetchone()
        with self._db:
            for rowid, flags in json.loads(flags_before).items() if has_ended or is_cancelled else ():
                new_flags = [_DONE] * len(flags) if has_ended else flags
                self._db.execute("UPDATE record SET flags = ? WHERE rowid = ?", (json.dumps(new_flags), int(rowid)))
            self._db.execute("DELETE FROM open_call")

    @property
    def has_db_dir(self) -> bool:
        """Whether each topic has an outbox file of its own, as under sqloutbox."""
        return self._db_dir is not None

    def outbox_of(self, entry: Entry) -> Path | None:
        """The file that the entry comes from."""
        if self._db_dir is not None:
            return Path(self._db_dir, f"{entry.event['topic']}.db")
        return None if self._database is None else Path(self._database)

    def read_outbox(self, entry: Entry, sql: str, values: tuple[Any, ...] = ()) -> list[Any]:
        """The first column of a query in the outbox that the entry comes from."""
        path = self.outbox_of(entry)
        if path is None:
            return []
        uri = f"{path.absolute().as_uri()}?mode=ro"
        with contextlib.closing(sqlite3.connect(uri, uri=True, timeout=30)) as outbox:
            return [row[0] for row in outbox.execute(sql, values) if row[0] is not None]

    def prune(self, entry: Entry, count: int) -> None:
        """Now and then, forgets the events that have left the entry's outbox."""
        unpruned = self._unpruned.get(entry.origin, _PRUNE_EVERY) + count
        self._unpruned[entry.origin] = unpruned if unpruned < _PRUNE_EVERY else 0
        if unpruned < _PRUNE_EVERY or entry.event["seq"] <= _MARGIN:
            return
        if self.is_in_memory:
            # The outbox cannot be asked.
            self._db.execute("DELETE FROM record WHERE last < ?", (entry.event["seq"] - _MARGIN,))
            self._db.commit()
            return
        oldest = min(self.read_outbox(entry, "SELECT min(seq) FROM litepost_outbox"), default=0)
        # A replay may be followed by copies of the held events, whose originals come after its dead letter.
        replayed = "SELECT min(seq) FROM litepost_dead WHERE replayed_as > max(seq, ?)"
        oldest = min([oldest, *self.read_outbox(entry, replayed, (oldest - _MARGIN,))])
        has_aside = self.read_outbox(entry, "SELECT 1 FROM sqlite_master WHERE name = 'litepost_aside'")
        aside = self.read_outbox(entry, "SELECT seq FROM litepost_aside") if has_aside else []
        with self._db:
            self._db.execute(
                "DELETE FROM record WHERE origin = ? AND last < ? "
                "AND NOT EXISTS (SELECT 1 FROM json_each(?) WHERE value BETWEEN first AND last)",
                (entry.origin, oldest - _MARGIN, json.dumps(aside)),
            )
            self._db.execute("DELETE FROM rejection WHERE origin = ? AND seq < ?", (entry.origin, oldest - _MARGIN))


def _try_lock(lock: sqlite3.Connection) -> bool:
    try:
        lock.executescript("PRAGMA journal_mode = MEMORY; BEGIN IMMEDIATE")
    except sqlite3.OperationalError as error:
        if "locked" not in str(error):
            raise
        return False
    return True
