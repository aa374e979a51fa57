"""Keeps the tables of a ``db_dir`` in their configured order, although the relay reads each file on its own.

Invariant: a table's statements are sent after those that an earlier table had pending at the time, up to one batch of
them. An earlier table that fails, is paused or does not come holds up no other. A wait ends only when the
statements are settled: a call that is merely planned can fail, or end early.
"""

from __future__ import annotations

import contextlib
import math
import sqlite3
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from . import old_queue
from .entry import Entry

__all__ = ["TableOrder"]

# Well above the relay's longest pause after an outage.
_ABSENT_AFTER_S = 60.0
# No table can come while a batch runs, so a call that hangs counts as only this long.
_COUNTED_BATCH_S = 5.0
# A file that was written this recently may be written again within the same modification time.
_MTIME_STEP_S = 2.0
# The stored error of a stop that needs an operator.
_STOP_PATTERN = "%. Delivery has stopped. %"
_PROGRESS = (
    "SELECT (SELECT coalesce(max(seq), 0) FROM litepost_outbox), coalesce(min(acked), 0), "
    "coalesce(max(state = 'stalled'), 0) OR EXISTS "
    "(SELECT 1 FROM litepost_pause WHERE destination = ?1 AND kind = 'destination'), "
    "total(beat * (owner IS NOT NULL AND coalesce(state_error, '') NOT LIKE ?2)) "
    "FROM litepost_cursor WHERE destination = ?1"
)


@dataclass
class _Ticket:
    """What a table's statements up to ``last`` wait for: a position in each earlier table, once it is known."""

    last: int
    targets: dict[str, float | None]
    since: float
    complete_before: int
    """The targets include everything that was committed before this Unix time, in milliseconds."""


class TableOrder:
    """The order of one destination's tables. Without a ``db_dir`` there is one log, which is in order already."""

    def __init__(self, destination: str, options: dict[str, Any]) -> None:
        layout: dict[str, Any] = options.get("layout") or {}
        self._destination, self._folder = destination, options.get("db_dir")
        self._tables: list[str] = layout.get("order", []) if self._folder else []
        self._ranks = {table: rank for rank, table in enumerate(self._tables)}
        self._batch_size: int = layout.get("batch_size", 500)
        self._tickets: dict[str, _Ticket] = {}
        self._positions: dict[str, int] = {}
        self._seen_at: dict[str, float] = {}
        self._absent: set[str] = set()
        self._heads: dict[str, int | None] = {}
        self._began_at = 0
        self._clock_limit = math.inf
        self._uncounted_s = 0.0
        self._unchanged: dict[str, tuple[object, int, int]] = {}
        self._heartbeats: dict[str, float] = {}
        self.outage = ""
        """The error of the last batch that reached the writer, if it was an outage. Waiting tables report it."""

    def begin(self, parts: list[list[Entry]]) -> list[list[Entry]]:
        """Starts a batch. Returns its parts in the order of their tables."""
        self._heads.clear()
        self._began_at = time.time_ns() // 1_000_000
        self._clock_limit = time.monotonic() - self._uncounted_s + _COUNTED_BATCH_S
        for part in parts:
            table = part[0].event["topic"]
            if table in self._ranks:
                self._positions[table] = part[0].event["seq"] - 1
                self._note_presence(table)
        return sorted(parts, key=lambda part: self._ranks.get(part[0].event["topic"], 0))

    def end(self, parts: list[list[Entry]]) -> None:
        """Notes how far each table has come."""
        self._uncounted_s = max(self._uncounted_s, time.monotonic() - self._clock_limit)

        for part in parts:
            table = part[0].event["topic"]
            if table in self._ranks:
                first = next((entry.event["seq"] for entry in part if not entry.is_settled), part[-1].event["seq"] + 1)
                self._positions[table] = first - 1

    def admitted(self, pending: Entry, last: Entry, reached: Mapping[str, float], finished: Collection[str]) -> float:
        """The highest position that may be sent now, of a part that is unsent from ``pending`` to ``last``.

        ``reached`` has the positions of the batch's earlier tables after the call that is being planned. The
        ``finished`` tables have ended their drain, and the relay has withheld the statements that must follow them.
        """
        table = pending.event["topic"]
        if not (rank := self._ranks.get(table)):
            return math.inf
        ticket = self._tickets.get(table)
        if ticket is None or ticket.last < pending.event["seq"]:
            targets: dict[str, float | None] = dict.fromkeys(self._tables[:rank])
            ticket = self._tickets[table] = _Ticket(last.event["seq"], targets, self._now(), self._began_at)
        elif ticket.targets and last.event.get("created_at", math.inf) < ticket.complete_before:
            # The relay has read more of a backlog meanwhile.
            ticket.last = last.event["seq"]

        is_admitted = True
        for earlier in list(ticket.targets):
            planned = reached.get(earlier, 0)
            has_failed = planned == math.inf
            if has_failed or earlier in finished or self._is_wait_over(earlier, ticket):
                del ticket.targets[earlier]
            elif planned < self._target(earlier, ticket):
                is_admitted = False
        return ticket.last if is_admitted else 0

    def pause(self) -> float:
        """Seconds to wait before answering a batch of which nothing was admitted."""
        since = max((ticket.since for ticket in self._tickets.values() if ticket.targets), default=math.inf)
        return max(0.002, min((self._now() - since) / 4, 0.25))

    def _now(self) -> float:
        """Monotonic seconds, without the time by which batches have exceeded their share."""
        return min(time.monotonic() - self._uncounted_s, self._clock_limit)

    def _note_presence(self, table: str) -> None:
        self._seen_at[table] = self._now()
        self._absent.discard(table)

    def _target(self, table: str, ticket: _Ticket) -> float:
        """The position that the table must reach. While its rows are imported, that is a whole batch."""
        target = ticket.targets[table]
        return self._positions.get(table, 0) + self._batch_size if target is None else target

    def _is_wait_over(self, table: str, ticket: _Ticket) -> bool:
        head = self._head(table)
        position = self._positions.get(table, 0)
        if ticket.targets[table] is None and head is not None:
            ticket.targets[table] = min(head, position + self._batch_size)
        if head == 0 or position >= self._target(table, ticket):
            return True

        if self._now() - max(ticket.since, self._seen_at.get(table, 0)) > _ABSENT_AFTER_S:
            self._absent.add(table)
        return table in self._absent

    def _head(self, table: str) -> int | None:
        """The table's newest position: 0 if it cannot be delivered, ``None`` while sqloutbox's rows are imported."""
        if table not in self._heads:
            try:
                self._heads[table] = self._read_head(table, Path(self._folder or "", f"{table}.db"))
            except (OSError, sqlite3.Error):
                self._heads[table] = 0
        return self._heads[table]

    def _read_head(self, table: str, path: Path) -> int | None:
        files = [path.stat(), *(wal.stat() for wal in [path.with_name(f"{path.name}-wal")] if wal.exists())]
        stamp = [(file.st_ino, file.st_size, file.st_mtime_ns) for file in files]
        known, head, acked = self._unchanged.get(table, (None, 0, 0))
        if known != stamp:
            uri = f"{path.absolute().as_uri()}?mode=ro"
            with contextlib.closing(sqlite3.connect(uri, uri=True, timeout=30)) as outbox:
                if old_queue.has_pending(outbox, table):
                    return None
                progress = outbox.execute(_PROGRESS, (self._destination, _STOP_PATTERN)).fetchone()
            head, acked, is_stopped, heartbeat = progress

            # Another relay may deliver the table, which is then never offered here.
            if heartbeat and heartbeat != self._heartbeats.get(table):
                self._heartbeats[table] = heartbeat
                self._note_presence(table)

            head = 0 if is_stopped else head
            if time.time() - max(file.st_mtime for file in files) > _MTIME_STEP_S:
                self._unchanged[table] = stamp, head, acked
        self._positions[table] = max(self._positions.get(table, 0), acked)
        return head
