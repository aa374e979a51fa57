"""Shows litepost's log as sqloutbox's rows, and hands its events to an application that consumes them itself.

Callers provide the transaction. Invariants: the relay's cursors are only read here, and events leave the log only in a
file that no relay has opened, in the transaction that writes them to the queue.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from sqlite3 import Connection
from typing import Any, NamedTuple

from . import _queue
from ._models import DeadRow, QueueRow, classify_write_error, iso_time
from ._payload import ORIGINAL_HEADER, Event, to_row
from .exceptions import SqloutboxError

__all__ = ["CONSUMED", "MARKED", "NAMESPACE", "Letter", "Log", "has_relay", "is_consumed", "move_to_queue", "topics"]

CONSUMED = "compat_consumer"
"""The setting that marks a file whose events the application consumes itself."""
NAMESPACE = "compat_namespace:"
"""The prefix of the settings that list a file's namespaces."""
MARKED = "mark_synced"
"""The audit reason of events that the relay skips because the application has delivered them."""

_REASONS = {"skipped": "manual_skip", "malformed": "undecodable", "permanent": "unsupported_stmt"}
_OLD_NUMBER = "json_extract(nullif(headers, ''), '$.\"sqloutbox-seq\"')"
# Events keep the number they had in the queue. A replay is a new event.
_NUMBER = f"coalesce(iif(coalesce(only_for, '') = '', {_OLD_NUMBER}, NULL), seq)"
_NEEDED_BY_C = (
    "coalesce(nullif(e.only_for, ''), c.destination) = c.destination "
    "AND NOT EXISTS (SELECT 1 FROM litepost_skip s WHERE s.destination = c.destination AND s.seq = e.seq) "
    "AND (e.seq > c.acked OR EXISTS (SELECT 1 FROM litepost_blocked b WHERE b.destination = c.destination "
    "AND b.lane = c.lane AND b.first_seq <= e.seq AND (b.first_seq = e.seq OR b.line IN (e.topic, e.key))))"
)
_FIRST_UNSETTLED = (
    "SELECT coalesce(min(acked), 0) AS seq FROM litepost_cursor UNION ALL SELECT min(first_seq) FROM litepost_blocked"
)
_BACKLOG = (
    "SELECT max(0, max(behind)) FROM (SELECT (SELECT coalesce(max(seq), 0) FROM litepost_outbox) - min(acked) "
    "+ (SELECT coalesce(sum(waiting), 0) FROM litepost_blocked b WHERE b.destination = c.destination) "
    "- (SELECT count(*) FROM litepost_skip s WHERE s.destination = c.destination AND s.seq > 0) AS behind "
    "FROM litepost_cursor c GROUP BY destination)"
)
_OLDEST = "SELECT min(seq) FROM litepost_outbox"
_LENGTH = f"SELECT (SELECT max(seq) FROM litepost_outbox) - ({_OLDEST}) + 1"


def millis(column: str) -> str:
    """SQL for a time column in milliseconds. Like the relay, it converts Unix seconds, microseconds and nanoseconds."""
    return (
        f"CASE WHEN {column} BETWEEN 1e9 AND 1e11 - 1 THEN {column} * 1000 "
        f"WHEN {column} >= 1.2e15 AND {column} < 4e15 THEN {column} / 1000 "
        f"WHEN {column} >= 1.2e18 AND {column} < 4e18 THEN {column} / 1000000 ELSE {column} END"
    )


class Letter(NamedTuple):
    """A dead letter of one destination. ``dead_id`` is None while the event is only marked to be skipped."""

    row: DeadRow
    dead_id: int | None
    position: int


def _has_setting(connection: Connection, name: str) -> bool:
    return connection.execute("SELECT 1 FROM litepost_meta WHERE name = ?", (name,)).fetchone() is not None


def has_relay(connection: Connection) -> bool:
    """Whether a relay has ever opened the file."""
    registered = connection.execute("SELECT 1 FROM litepost_cursor").fetchone() is not None
    return registered or _has_setting(connection, "file_mark")


def is_consumed(connection: Connection) -> bool:
    """Whether the application consumes the file's events itself."""
    return _has_setting(connection, CONSUMED) and not has_relay(connection)


def topics(connection: Connection) -> set[str]:
    """The namespaces that were opened in the file, and the topics at both ends of its log."""
    found = connection.execute(
        "SELECT substr(name, length(?1) + 1) FROM litepost_meta WHERE name GLOB ?1 || '*' UNION SELECT topic "
        "FROM litepost_outbox WHERE seq IN ((SELECT min(seq) FROM litepost_outbox), "
        "(SELECT max(seq) FROM litepost_outbox))",
        (NAMESPACE,),
    )
    return {name for (name,) in found}


def move_to_queue(connection: Connection) -> None:
    """Moves all events to the queue, where they can be confirmed one by one. Only for files without a relay."""
    _queue.create(connection)
    connection.execute("INSERT OR IGNORE INTO litepost_meta (name, value) VALUES (?, '1')", (CONSUMED,))
    queues: dict[str, _queue.Queue] = {}
    events = connection.execute(
        f"SELECT seq, topic, source, {millis('created_at')}, "
        "coalesce(key, version, dedup_key, deliver_after, expires_at), "
        "type, payload, headers FROM litepost_outbox ORDER BY seq"
    )
    for seq, topic, source, created_at, option, kind, payload, headers in events:
        row = to_row(Event(kind, payload, headers))
        if not row.exact or option is not None or set(json.loads(headers or "{}")) - {ORIGINAL_HEADER}:
            events.close()
            raise SqloutboxError(
                f"event {seq} of {topic!r} has values or options that a QueueRow cannot hold; "
                "deliver this file with OutboxSyncService or `litepost run`"
            )
        if topic not in queues:
            queues[topic] = _queue.Queue(connection, topic)
        queues[topic].append(row.tag, row.payload, source or "", at_least=seq, created_at=iso_time(created_at))
    if queues:
        # The trigger protects positions that a relay may have seen, and none has.
        (guard,) = connection.execute("SELECT sql FROM sqlite_master WHERE name = 'litepost_outbox_delete'").fetchone()
        connection.execute("DROP TRIGGER litepost_outbox_delete")
        connection.execute("DELETE FROM litepost_outbox")
        connection.execute(guard)


class Log:
    """One namespace of the log."""

    def __init__(self, connection: Connection, namespace: str) -> None:
        self._connection, self._namespace = connection, namespace
        self._has_aside = "litepost_aside" in _queue.tables(connection)
        self._stored = ["FROM litepost_outbox e WHERE topic = ?1"]
        unrouted, starts = "", _FIRST_UNSETTLED
        if self._has_aside:
            self._stored.insert(0, f"FROM litepost_aside e WHERE topic = ?1 AND seq < ({_OLDEST})")
            unrouted = "SELECT seq FROM litepost_unrouted WHERE topic = ?1 AND taken = 0"
            starts += f" UNION ALL {unrouted}"
        self.pending = [
            f"{stored} AND seq >= (SELECT min(seq) FROM ({starts})) AND (NOT EXISTS (SELECT 1 FROM litepost_cursor) "
            f"OR EXISTS (SELECT 1 FROM litepost_cursor c WHERE {_NEEDED_BY_C}) OR seq IN ({unrouted}))"
            for stored in self._stored
        ]
        """FROM clauses for the pending events of the namespace ``?1``, one per table, older events first."""

    def select(self, sql: str, *values: Any) -> list[Any]:
        """Runs a query with the namespace as ``?1``."""
        return self._connection.execute(sql, (self._namespace, *values)).fetchall()

    def _union(self, columns: str, sources: list[str], condition: str) -> str:
        return " UNION ALL ".join(f"SELECT {columns} {source} AND {condition}" for source in sources)

    def oldest(self, columns: str, limit: int) -> list[Any]:
        """Columns of the oldest pending events. Each table is read alone, because SQLite would sort a whole union."""
        rows: list[Any] = []
        for source in self.pending:
            rows += self.select(f"SELECT {columns} {source} ORDER BY seq LIMIT ?2", limit - len(rows))
        return rows

    def unrouted(self) -> int:
        """The number of events that no destination takes."""
        if not self._has_aside:
            return 0
        return self.select("SELECT count(*) FROM litepost_unrouted WHERE topic = ?1 AND taken = 0")[0][0]

    def count(self) -> int:
        """The number of pending events. The events are scanned only if the file has several namespaces."""
        if topics(self._connection) - {self._namespace}:
            return sum(self.select(f"SELECT count(*) {source}")[0][0] for source in self.pending)
        (backlog,) = self._connection.execute(_BACKLOG).fetchone()
        if backlog is None:
            (backlog,) = self._connection.execute(_LENGTH).fetchone()
        return (backlog or 0) + self.unrouted()

    def failure(self) -> tuple[int, int, str, int] | None:
        """Position, attempts, error and time of the failed event with the most attempts."""
        found = self.select(
            "SELECT first_seq, attempts, coalesce(error, 'held; see `litepost status`'), blocked_at "
            "FROM litepost_blocked b WHERE (attempts > 0 OR state = 'held') "
            f"AND (line = ?1 OR EXISTS ({self._union('1', self._stored, 'seq = b.first_seq')})) "
            "ORDER BY attempts DESC, first_seq LIMIT 1"
        )
        return found[0] if found else None

    def fetch(self, limit: int) -> list[QueueRow]:
        """The oldest pending events."""
        failure = self.failure()
        rows: list[QueueRow] = []
        for seq, number, source, *columns in self.oldest(f"seq, {_NUMBER}, source, type, payload, headers", limit):
            row = to_row(Event(*columns))
            failed: tuple[Any, ...] = ()
            if failure and failure[0] == seq:
                failed = (failure[1], iso_time(failure[3]), failure[2], classify_write_error(failure[2]))
            rows.append(QueueRow(number, row.tag, row.payload, rows[-1].seq if rows else None, source or "", *failed))
        return rows

    def lost(self, before: int) -> list[int]:
        """The first position of each gap in the log, unless an operator has accepted it."""
        found = self._connection.execute(
            "SELECT seq + 1 FROM litepost_outbox e WHERE seq < min(?, (SELECT max(seq) FROM litepost_outbox)) "
            "AND NOT EXISTS (SELECT 1 FROM litepost_outbox WHERE seq = e.seq + 1) "
            "AND NOT EXISTS (SELECT 1 FROM litepost_hole WHERE e.seq + 1 BETWEEN first_seq AND last_seq)",
            (before,),
        )
        return [seq for (seq,) in found]

    def cancel_skip(self, position: int) -> None:
        """Withdraws a skip that the relay has not carried out yet."""
        self._connection.execute("DELETE FROM litepost_skip WHERE seq = ?", (position,))

    def positions(self, numbers: Collection[int]) -> dict[int, int]:
        """The log positions of the pending events with these numbers."""
        wanted = f"{_NUMBER} IN (SELECT value FROM json_each(?2))"
        found = self.select(self._union(f"{_NUMBER}, seq", self.pending, wanted), json.dumps(list(numbers)))
        if len(dict(found)) < len(found):
            raise SqloutboxError("two pending events have the same number; use `litepost tail` and `litepost skip`")
        return dict(found)

    def destinations(self, position: int) -> list[str]:
        """The destinations that have not settled an event."""
        needed = self._union("1", self._stored, f"e.seq = ?2 AND {_NEEDED_BY_C}")
        found = self.select(f"SELECT DISTINCT destination FROM litepost_cursor c WHERE EXISTS ({needed})", position)
        return [name for (name,) in found]

    def dead(self, number: int | None = None) -> list[Letter]:
        """The dead letters that were neither replayed nor discarded, or those with this number."""
        skips = {
            seq: (reason or "manual_skip", at)
            for reason, at, detail in self._connection.execute(
                "SELECT reason, at, detail FROM litepost_audit WHERE action = 'skip' ORDER BY audit_id"
            )
            for seq in json.loads(detail).get("seqs", ())
        }
        failed = "FROM litepost_blocked WHERE first_seq = e.seq AND attempts > 0 ORDER BY attempts DESC"
        marked = self._union(
            f"NULL, seq, {_NUMBER}, 'skipped', NULL, source, coalesce((SELECT attempts {failed}), 0), "
            f"(SELECT error {failed}), type, payload, headers",
            self._stored,
            "seq IN (SELECT seq FROM litepost_skip)",
        )
        letters: list[Letter] = []
        for dead_id, seq, given, reason, at, source, attempts, error, *columns in self.select(
            f"SELECT * FROM (SELECT dead_id, seq, coalesce({_OLD_NUMBER}, seq) AS number, "
            "iif(error_code IN ('malformed', 'undecodable'), 'malformed', reason), dead_at, source, attempts, "
            "error, type, payload, headers FROM litepost_dead "
            "WHERE topic = ?1 AND replayed_at IS NULL AND discarded_at IS NULL "
            f"UNION ALL {marked}) WHERE number = coalesce(?2, number)",
            number,
        ):
            name: str = _REASONS.get(reason) or reason
            if reason == "skipped" and seq in skips:
                name, at = skips[seq]
            if name != MARKED:
                tag, payload, _ = to_row(Event(*columns))
                kind = classify_write_error(error) if error else None
                facts = (source, attempts, error, kind, iso_time(at), name)
                letters.append(Letter(DeadRow(given, self._namespace, tag, payload, None, *facts), dead_id, seq))
        return letters
