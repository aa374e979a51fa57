"""The consumer methods of ``Outbox``.

In a file that no relay has opened, the first change moves the events from the log to the queue (see ``_queue``), and a
later relay takes over what is still pending. In a relay's file, changes go through the program's operator commands.
Invariant: an event that was confirmed one way is not delivered the other way.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager
from pathlib import Path
from sqlite3 import Connection

from ..outbox import Outbox as File
from ..schema import VERSION
from . import _log, _program, _queue
from ._log import Log
from ._models import DeadRow, NamespaceHealth, QueueRow
from ._queue import Queue
from ._verify import TableVerifyResult, verify_db_path
from .exceptions import SchemaVersionError, SqloutboxError
from .health import of_file

__all__ = ["Consumer"]

_logger = logging.getLogger("litepost.compat")


class Consumer:
    """The base class of ``Outbox``. All methods are safe to call from any thread."""

    db_path: Path
    namespace: str
    retain_log_days: int
    batch_size: int
    max_pending: int | None
    _outbox: File

    @contextmanager
    def _reading(self) -> Generator[Connection]:
        """One snapshot, because the relay may move rows from the queue to the log at any time."""
        with self._outbox._exclusive(patient=True) as connection:  # pyright: ignore[reportPrivateUsage]
            connection.execute("BEGIN")
            try:
                yield connection
            finally:
                connection.rollback()

    @contextmanager
    def _changing(self, seqs: Sequence[int] = ()) -> Generator[tuple[Queue, Log]]:
        """A transaction that changes the pending events ``seqs``."""
        with self._outbox.transaction() as connection:
            self._require_known(connection)
            queue, log = Queue(connection, self.namespace), Log(connection, self.namespace)
            if queue.exists:
                _queue.create(connection)
                # A producer that still uses sqloutbox numbers its rows by itself.
                if seqs and any(map(queue.is_pending, log.positions(seqs))):
                    raise SqloutboxError(f"two pending events of {self.namespace!r} have one number; fetch them again")
            if not _log.has_relay(connection):
                _log.move_to_queue(connection)
            yield Queue(connection, self.namespace), log

    def _require_known(self, connection: Connection) -> None:
        """A consumer changes delivery state, so like a relay it refuses every newer schema."""
        (found,) = connection.execute("SELECT max(version) FROM main.litepost_schema").fetchone()
        if found > VERSION:
            raise SchemaVersionError(str(self.db_path), found, VERSION)

    def pending_count(self) -> int:
        """The number of pending events in this namespace."""
        with self._reading() as connection:
            return Log(connection, self.namespace).count() + Queue(connection, self.namespace).count()

    def health(self, max_pending: int | None = None) -> NamespaceHealth:
        """The delivery status of this namespace."""
        with self._reading() as connection:
            return of_file(connection, self.namespace, self.max_pending if max_pending is None else max_pending)

    def fetch_unsynced(self, limit: int | None = None) -> list[QueueRow]:
        """The oldest pending events, at most ``limit`` or else ``batch_size``."""
        limit = limit or self.batch_size
        if limit < 0:
            limit = sys.maxsize
        with self._reading() as connection:
            rows, queue = Log(connection, self.namespace).fetch(limit), Queue(connection, self.namespace)
            if not rows or not queue.exists or _log.has_relay(connection):
                return rows + queue.fetch(limit - len(rows))
        # The log and the queue number their events separately, so they are merged before numbers are handed out.
        with self._changing() as (queue, _):
            return queue.fetch(limit)

    def peek_head(self) -> QueueRow | None:
        """The oldest pending event."""
        return next(iter(self.fetch_unsynced(1)), None)

    def verify_chain(self, rows: Sequence[QueueRow]) -> tuple[bool, list[int]]:
        """Whether no event is missing before or between ``rows``, and the numbers of those that are."""
        if not rows:
            return True, []
        seqs = [row.seq for row in rows]
        with self._reading() as connection:
            log = Log(connection, self.namespace)
            lost = Queue(connection, self.namespace).lost(min(seqs), max(seqs)) + log.lost(max(seqs))
        if lost:
            _logger.error("events %s of %r are missing from %s", lost, self.namespace, self.db_path)
        return not lost, lost

    def verify_full(self) -> TableVerifyResult:
        """Checks the whole namespace without changing it."""
        return verify_db_path(self._outbox.path, self.namespace)

    def mark_synced(self, seqs: Iterable[int]) -> None:
        """Marks events as delivered. A relay will not deliver them."""
        if seqs := list(seqs):
            with self._changing(seqs) as (queue, log):
                skips = self._in_log(log, seqs)
                queue.mark(seqs)
            self._skip(skips, _log.MARKED)

    def delete_synced(self, seqs: Iterable[int]) -> None:
        """Deletes events that ``mark_synced`` has marked. Others are kept."""
        if seqs := list(seqs):
            with self._changing() as (queue, _):
                queue.delete_marked(seqs)
                if pending := [seq for seq in seqs if queue.is_pending(seq)]:
                    _logger.error("events %s of %r are not marked as synced and were kept", pending, self.namespace)

    def prune_sync_log(self) -> None:
        """Deletes the records of ``delete_synced`` that are older than ``retain_log_days``."""
        with self._outbox.transaction() as connection:
            Queue(connection, self.namespace).prune(self.retain_log_days)

    def record_attempt(self, seq: int, error: str, error_class: str) -> int:
        """Records a failed delivery. Returns the event's number of attempts, or 0 if there is no such event."""
        with self._changing([seq]) as (queue, log):
            if self._in_log(log, [seq]):
                raise SqloutboxError(f"a relay delivers {self.db_path} and counts the attempts itself")
            return queue.record_attempt(seq, error, error_class)

    def dead_letter(self, seq: int, reason: str) -> bool:
        """Turns a pending event into a dead letter. Returns False if there is no such event."""
        with self._changing([seq]) as (queue, log):
            skips = self._in_log(log, [seq])
            moved = queue.dead_letter(seq, reason)
        self._skip(skips, reason)
        return moved or bool(skips)

    def list_dead(self) -> list[DeadRow]:
        """The dead letters of this namespace, ordered by number."""
        return self._dead(None)

    def get_dead(self, seq: int) -> DeadRow | None:
        """The dead letter with this number."""
        return next(iter(self._dead(seq)), None)

    def replay(self, seq: int) -> int | None:
        """Enqueues a dead letter again. Returns its new number, or None if there is no such dead letter."""
        with self._changing() as (queue, log):
            for row in queue.dead(seq):
                return queue.replay(row)
            letters = log.dead(seq)
            ids = [letter.dead_id for letter in letters if letter.dead_id is not None]
            if letters and not ids:
                log.cancel_skip(letters[0].position)
                return seq
        if not ids:
            return None
        done = _program.run("dead", "replay", *ids, "--database", self._outbox.path, "--json")
        return json.loads(done.stdout)["replayed"][0]["replayed_as"]

    def seed_sequence(self, min_seq: int) -> bool:
        """Makes later numbers greater than ``min_seq``.

        Returns False if they already were, and in a relay's file, where the relay seeds ``outbox_seq`` itself.
        """
        with self._outbox.transaction() as connection:
            if _log.has_relay(connection):
                return False
            self._require_known(connection)
            _log.move_to_queue(connection)
            return Queue(connection, self.namespace).seed(min_seq)

    def record_hwm(self, seq: int) -> None:
        """Records that numbers up to ``seq`` are in use."""
        self.seed_sequence(seq)

    def _dead(self, seq: int | None) -> list[DeadRow]:
        with self._reading() as connection:
            rows = [letter.row for letter in Log(connection, self.namespace).dead(seq)]
            return sorted(rows + Queue(connection, self.namespace).dead(seq), key=lambda row: row.seq)

    def _in_log(self, log: Log, seqs: list[int]) -> dict[str, list[int]]:
        """The positions of those events that are pending in the log, by destination."""
        found: dict[str, list[int]] = {}
        for seq, position in log.positions(seqs).items():
            destinations = log.destinations(position)
            if not destinations:
                raise SqloutboxError(
                    f"a relay has opened {self.db_path}, but no destination takes event {seq}; "
                    f"add {self.namespace!r} to the relay's configuration and run it"
                )
            for destination in destinations:
                found.setdefault(destination, []).append(position)
        return found

    def _skip(self, positions: dict[str, list[int]], reason: str) -> None:
        for destination, seqs in positions.items():
            _program.run("skip", "--database", self._outbox.path, f"--reason={reason}", "--", destination, *seqs)
