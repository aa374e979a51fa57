"""Reads and writes the tables of sqloutbox's file format.

These tables hold a namespace's events until the relay takes them over, and for as long as the application consumes the
events itself. Callers provide the transaction. Invariants: a row leaves ``outbox_queue`` only for the sync log or the
dead log, and every ``prev_seq`` written here names a row that is in one of the three.
"""

from __future__ import annotations

from collections.abc import Iterable
from sqlite3 import Connection
from typing import Any

from ._models import DeadRow, QueueRow, iso_time
from ._payload import stored

__all__ = ["USER_VERSION_MAX", "Queue", "create", "tables"]

USER_VERSION_MAX = 5
"""The newest version of sqloutbox's tables that is known."""

_TABLES = {
    "outbox_queue": "seq INTEGER PRIMARY KEY AUTOINCREMENT, created_at TEXT NOT NULL, namespace TEXT NOT NULL, "
    "tag TEXT NOT NULL, payload TEXT NOT NULL, prev_seq INTEGER UNIQUE, synced INTEGER NOT NULL DEFAULT 0",
    "outbox_sync_log": "seq INTEGER PRIMARY KEY, namespace TEXT NOT NULL, synced_at TEXT NOT NULL",
    "outbox_dead_log": "seq INTEGER NOT NULL, namespace TEXT NOT NULL, tag TEXT NOT NULL, payload TEXT NOT NULL, "
    "prev_seq INTEGER, source TEXT, attempts INTEGER NOT NULL, last_error TEXT, last_error_class TEXT, "
    "dead_lettered_at TEXT NOT NULL, reason TEXT NOT NULL, PRIMARY KEY (namespace, seq)",
    "outbox_hwm": "namespace TEXT NOT NULL PRIMARY KEY, hwm INTEGER NOT NULL",
}
# Files from before sqloutbox 0.5 lack these.
_LATER_COLUMNS = {
    "source": "TEXT NOT NULL DEFAULT ''",
    "attempts": "INTEGER NOT NULL DEFAULT 0",
    "last_attempt_at": "TEXT",
    "last_error": "TEXT",
    "last_error_class": "TEXT",
}
_PENDING = "FROM outbox_queue WHERE namespace = ?1 AND synced = 0"


def tables(connection: Connection) -> set[str]:
    """The names of the file's tables."""
    return {name for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}


def create(connection: Connection) -> None:
    """Creates the tables and columns that are missing."""
    for name, columns in _TABLES.items():
        connection.execute(f"CREATE TABLE IF NOT EXISTS {name} ({columns})")
    present = {row[1] for row in connection.execute("PRAGMA table_info(outbox_queue)")}
    for name, definition in _LATER_COLUMNS.items():
        if name not in present:
            connection.execute(f"ALTER TABLE outbox_queue ADD COLUMN {name} {definition}")
    connection.execute("CREATE INDEX IF NOT EXISTS idx_outbox_worker ON outbox_queue (namespace, synced, seq)")


def _bytes(payload: str | bytes) -> bytes:
    return payload.encode() if isinstance(payload, str) else payload


class Queue:
    """One namespace. Reading works on any file; writing needs ``create`` first."""

    def __init__(self, connection: Connection, namespace: str) -> None:
        self._connection, self._namespace = connection, namespace
        self._tables = tables(connection)
        self.exists = "outbox_queue" in self._tables

    def _select(self, sql: str, *values: Any) -> list[Any]:
        return self._connection.execute(sql, (self._namespace, *values)).fetchall() if self.exists else []

    def _records(self, sql: str, *values: Any) -> list[dict[str, Any]]:
        cursor = self._connection.execute(sql, (self._namespace, *values))
        names = [column[0] for column in cursor.description]
        return [dict(zip(names, row, strict=True)) for row in cursor]

    def _change(self, sql: str, *values: Any) -> int:
        return self._connection.execute(sql, (self._namespace, *values)).rowcount if self.exists else 0

    def count(self, at_most: int = -1) -> int:
        """The number of pending rows."""
        return sum(n for (n,) in self._select(f"SELECT count(*) FROM (SELECT 1 {_PENDING} LIMIT ?2)", at_most))

    def is_pending(self, seq: int) -> bool:
        """Whether the row is pending."""
        return bool(self._select(f"SELECT 1 {_PENDING} AND seq = ?2", seq))

    def fetch(self, limit: int) -> list[QueueRow]:
        """The oldest pending rows."""
        if not self.exists:
            return []
        return [
            QueueRow(
                row["seq"],
                row["tag"],
                _bytes(row["payload"]),
                row["prev_seq"],
                **{name: row[name] for name in _LATER_COLUMNS if name in row},
            )
            for row in self._records(f"SELECT * {_PENDING} ORDER BY seq LIMIT ?2", limit)
        ]

    def idle_seconds(self) -> float:
        """How long rows have been pending without any delivery."""
        found = self._select(
            "SELECT 86400 * (julianday('now') - max(julianday(created_at), coalesce((SELECT julianday(synced_at) "
            f"FROM outbox_sync_log WHERE namespace = ?1 ORDER BY seq DESC LIMIT 1), 0))) {_PENDING} "
            "ORDER BY seq LIMIT 1"
        )
        return (found[0][0] or 0.0) if found else 0.0

    def lost(self, first: int, last: int) -> list[int]:
        """The predecessors of the pending rows ``first`` to ``last`` that are recorded nowhere.

        Two faults of sqloutbox look the same but lose nothing: it linked batches to numbers that it never assigned, and
        it pruned sync log entries that old rows still referred to.
        """
        stores = [name for name in ("outbox_queue", "outbox_sync_log", "outbox_dead_log") if name in self._tables]

        def recorded(condition: str, imported: str) -> str:
            tests = [f"EXISTS (SELECT 1 FROM {name} WHERE {condition})" for name in stores]
            if "litepost_receipt_imported" in self._tables:
                tests.append(f"EXISTS (SELECT 1 FROM litepost_receipt_imported WHERE {imported})")
            return "(" + " OR ".join(tests) + ")"

        predecessor = recorded("seq = q.prev_seq", "q.prev_seq BETWEEN first_seq AND last_seq")
        adjacent = recorded("seq = q.seq - 1 AND namespace = ?1", "last_seq = q.seq - 1 AND namespace = ?1")
        older = recorded("seq < q.prev_seq AND namespace = ?1", "first_seq < q.prev_seq AND namespace = ?1")
        if "litepost_meta" in self._tables:
            # The relay has moved an older row to the log, or has stopped at this gap.
            reached = "SELECT CAST(value AS INTEGER) FROM litepost_meta WHERE name = 'sqloutbox_reached:' || ?1"
            older += f" OR ({reached}) < q.prev_seq"
        found = self._select(
            "SELECT prev_seq FROM outbox_queue AS q WHERE namespace = ?1 AND synced = 0 AND seq BETWEEN ?2 AND ?3 "
            f"AND prev_seq IS NOT NULL AND NOT {predecessor} AND NOT {adjacent} "
            f"AND ({older} OR julianday(created_at) > julianday('now', '-1 day')) ORDER BY seq",
            first,
            last,
        )
        return [seq for (seq,) in found]

    def last_number(self) -> int:
        """The highest number that was assigned in the file."""
        found = self._connection.execute("SELECT seq FROM sqlite_sequence WHERE name = 'outbox_queue'").fetchone()
        return found[0] if found else 0

    def append(self, tag: str, payload: bytes, source: str, *, at_least: int = 0, created_at: str | None = None) -> int:
        """Adds a row and returns its number."""
        seq = max(self.last_number() + 1, at_least)
        self._change(
            "INSERT INTO outbox_queue (namespace, seq, created_at, source, tag, payload, prev_seq) "
            f"VALUES (?1, ?2, ?3, ?4, ?5, ?6, (SELECT seq {_PENDING} ORDER BY seq DESC LIMIT 1))",
            seq,
            created_at or iso_time(),
            source,
            tag,
            stored(payload),
        )
        return seq

    def seed(self, min_seq: int) -> bool:
        """Makes later numbers greater than ``min_seq``. Returns False if they already were."""
        if self.last_number() >= min_seq:
            return False
        self._connection.execute("DELETE FROM sqlite_sequence WHERE name = 'outbox_queue'")
        self._connection.execute("INSERT INTO sqlite_sequence (name, seq) VALUES ('outbox_queue', ?)", (min_seq,))
        self._change("INSERT OR REPLACE INTO outbox_hwm (namespace, hwm) VALUES (?1, ?2)", min_seq)
        return True

    def mark(self, seqs: Iterable[int]) -> None:
        """Marks rows as delivered."""
        for seq in seqs:
            self._change("UPDATE outbox_queue SET synced = 1 WHERE namespace = ?1 AND seq = ?2", seq)

    def delete_marked(self, seqs: Iterable[int]) -> None:
        """Replaces the delivered rows among ``seqs`` with entries in the sync log."""
        marked, now = "FROM outbox_queue WHERE namespace = ?1 AND seq = ?2 AND synced = 1", iso_time()
        for seq in seqs:
            self._change(
                f"INSERT OR IGNORE INTO outbox_sync_log (namespace, seq, synced_at) SELECT ?1, ?2, ?3 {marked}",
                seq,
                now,
            )
            self._change(f"DELETE {marked}", seq)

    def prune(self, days: int) -> None:
        """Deletes sync log entries older than ``days``, except those that a row refers to."""
        self._change(
            "DELETE FROM outbox_sync_log WHERE namespace = ?1 AND julianday(synced_at) <= julianday('now') - ?2 "
            "AND NOT EXISTS (SELECT 1 FROM outbox_queue WHERE prev_seq = outbox_sync_log.seq)",
            days,
        )

    def record_attempt(self, seq: int, error: str, error_class: str) -> int:
        """Records a failure. Returns the row's number of attempts, or 0 if there is no such row."""
        found = self._select(
            "UPDATE outbox_queue SET attempts = attempts + 1, last_attempt_at = ?3, last_error = ?4, "
            "last_error_class = ?5 WHERE namespace = ?1 AND seq = ?2 RETURNING attempts",
            seq,
            iso_time(),
            error,
            error_class,
        )
        return found[0][0] if found else 0

    def dead_letter(self, seq: int, reason: str) -> bool:
        """Moves a pending row to the dead log."""
        columns = "seq, namespace, tag, payload, prev_seq, source, attempts, last_error, last_error_class"
        self._change(
            f"INSERT INTO outbox_dead_log ({columns}, dead_lettered_at, reason) "
            f"SELECT {columns}, ?3, ?4 {_PENDING} AND seq = ?2",
            seq,
            iso_time(),
            reason,
        )
        return bool(self._change(f"DELETE {_PENDING} AND seq = ?2", seq))

    def dead(self, seq: int | None = None) -> list[DeadRow]:
        """All dead letters, or the one with this number."""
        if "outbox_dead_log" not in self._tables:
            return []
        found = self._records("SELECT * FROM outbox_dead_log WHERE namespace = ?1 AND seq = coalesce(?2, seq)", seq)
        return [DeadRow(payload=_bytes(row.pop("payload")), **row) for row in found]

    def replay(self, letter: DeadRow) -> int:
        """Moves a dead letter to the end of the queue. Returns its new number."""
        self._change("DELETE FROM outbox_dead_log WHERE namespace = ?1 AND seq = ?2", letter.seq)
        # The old number no longer exists, so a link to it would look like a lost row.
        self._change("UPDATE outbox_queue SET prev_seq = NULL WHERE namespace = ?1 AND prev_seq = ?2", letter.seq)
        return self.append(letter.tag, letter.payload, letter.source or "")
