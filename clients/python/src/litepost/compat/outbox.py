"""sqloutbox's ``Outbox`` on a litepost file, and the registry that shares one per file and namespace.

Invariants: an event is written or an exception is raised, and a new event never overtakes one that is pending in
sqloutbox's queue. For that reason a file that has such a queue keeps using it until the relay has taken it over.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from .. import schema
from ..errors import ArgumentRefused, EventRefused, OutboxFull, SchemaNewer, translate
from ..outbox import Outbox as _Outbox
from ..statement import STATEMENT_TYPE, Args, check_text
from . import _log, _queue
from ._consumer import Consumer
from ._payload import Event, statement, stored, to_event, to_row
from .exceptions import QueueFullError, SchemaVersionError

__all__ = ["Outbox", "clear_registry", "shared_outbox", "table_path"]

# The column defaults make the id and the time, which is the fastest form.
_INSERT = "INSERT INTO main.litepost_outbox (topic, source, type, payload, headers) VALUES ({}, ?, ?, ?, ?)"
_INSERT_ALWAYS = _INSERT.format("?")
# Once a consumer has moved the events to the queue, the topic is NULL and the log refuses the event.
_INSERT_UNLESS_CONSUMED = _INSERT.format(
    f"(SELECT ? WHERE NOT EXISTS (SELECT 1 FROM main.litepost_meta WHERE name = '{_log.CONSUMED}'))"
)


def table_path(db_dir: Path, table: str) -> Path:
    """``{db_dir}/{table}.db``; a name that would leave the folder is refused."""
    if not isinstance(table, str):  # pyright: ignore[reportUnnecessaryIsInstance] - callers without a type checker
        raise TypeError(f"a table's name must be a str, not {type(table).__name__}")
    if not table or table.startswith(".") or any(c in table for c in "/\\\0") or table != table.strip():
        raise ValueError(f"{table!r} cannot be the name of a file in {db_dir}; use a table's plain name")
    check_text(table, "the table's name")
    return db_dir / f"{table}.db"


class Outbox(Consumer):
    """The events of one namespace in one file.

    An event whose tag is SQL, or whose payload is a JSON array, is a statement. For any other event, and for all events
    with ``statements=False``, the tag becomes the event's type.
    """

    def __init__(
        self,
        db_path: Path,
        namespace: str,
        retain_log_days: int = 30,
        batch_size: int = 50,
        cleanup_every: int = 500,
        max_pending: int | None = None,
        *,
        statements: bool = True,
    ) -> None:
        self.db_path = Path(db_path)
        self.namespace = namespace
        self.retain_log_days, self.batch_size, self.cleanup_every = retain_log_days, batch_size, cleanup_every
        self.max_pending = max_pending
        self.statements = statements
        self._shared = False
        """Whether ``shared_outbox`` returns this object."""
        self.db_path.parent.mkdir(parents=True, exist_ok=True)
        try:
            self._outbox = _Outbox(self.db_path, create=True, wal=True)
        except SchemaNewer as error:
            raise SchemaVersionError(str(self.db_path), error.found, error.known) from error
        with self._reading() as connection:
            self._uses_log = not _queue.Queue(connection, namespace).exists
            (version,) = connection.execute("PRAGMA user_version").fetchone()
            known = namespace in _log.topics(connection)
        if not self._uses_log and version > _queue.USER_VERSION_MAX:
            self.close()
            raise SchemaVersionError(str(self.db_path), version, _queue.USER_VERSION_MAX)
        if not known:
            setting = "INSERT OR IGNORE INTO main.litepost_meta (name, value) VALUES (?, '1')"
            self._outbox.run(setting, (_log.NAMESPACE + namespace,))
        if max_pending is not None:
            self._outbox.set_max_pending(max_pending)

    def push(self, sql: str, args: Args | None, source: str) -> int:
        """Writes one statement. Returns its number."""
        return self._write((STATEMENT_TYPE, statement(sql, args), None), source)

    def push_many(self, statements: Iterable[tuple[str, Args | None]], source: str) -> list[int]:
        """Writes statements in one transaction: all or none."""
        return self._write_many([Event(STATEMENT_TYPE, statement(sql, args)) for sql, args in statements], source)

    def enqueue(self, tag: str, payload: bytes | str, source: str = "") -> int:
        """Writes one event. Returns its number."""
        return self._write(self._event(tag, payload), source)

    def enqueue_batch(self, items: Sequence[tuple[str, bytes | str]], source: str = "") -> list[int]:
        """Writes events in one transaction: all or none."""
        return self._write_many([self._event(tag, payload) for tag, payload in items], source)

    def close(self) -> None:
        """Closes the file."""
        self._outbox.close()

    def _event(self, tag: str, payload: bytes | str) -> Event:
        return to_event(tag, payload) if self.statements else Event(tag, stored(payload))

    def _write(self, event: tuple[str, str | bytes, str | None], source: str) -> int:
        if self._uses_log:
            try:
                return self._outbox.run(_INSERT_UNLESS_CONSUMED, (self.namespace, source, *event))[1]
            except OutboxFull as error:
                raise QueueFullError(self.namespace, error.max_pending) from error
            except EventRefused:
                pass
        return self._write_many([Event(*event)], source)[0]

    def _write_many(self, events: list[Event], source: str) -> list[int]:
        if not events:
            return []
        try:
            with self._outbox.transaction() as connection:
                return self._append_to_queue(connection, events, source) or [
                    connection.execute(_INSERT_ALWAYS, (self.namespace, source, *event)).lastrowid or 0
                    for event in events
                ]
        except sqlite3.Error as error:
            ours = translate(error)
            if isinstance(ours, OutboxFull):
                raise QueueFullError(self.namespace, ours.max_pending) from error
            if ours is None:
                raise
            raise ours from error

    def _append_to_queue(self, connection: sqlite3.Connection, events: list[Event], source: str) -> list[int]:
        """Writes the events to sqloutbox's queue and returns their numbers, unless they belong in the log."""
        queue = _queue.Queue(connection, self.namespace)
        self._uses_log = not queue.exists or (_log.has_relay(connection) and not queue.count(at_most=1))
        if self._uses_log:
            connection.execute("DELETE FROM main.litepost_meta WHERE name = ?", (_log.CONSUMED,))
            return []
        rows = [to_row(event) for event in events]
        if not all(row.exact for row in rows):
            if _log.is_consumed(connection):
                raise ArgumentRefused(f"bind values must be JSON values while {self.db_path} is consumed directly")
            return []
        limit = schema.max_pending(connection)
        if limit is not None:
            pending = queue.count(at_most=limit) + _log.Log(connection, self.namespace).count()
            if pending + len(rows) > limit:
                raise QueueFullError(self.namespace, limit)
        _queue.create(connection)
        return [queue.append(row.tag, row.payload, source) for row in rows]


_registry: dict[tuple[str, str], Outbox] = {}


def shared_outbox(db_path: Path, namespace: str, **kwargs: Any) -> Outbox:
    """The process's one Outbox for a file and namespace."""
    key = (os.path.realpath(db_path), namespace)
    found = _registry.get(key)
    if found is not None:
        return found
    made = Outbox(db_path, namespace, **kwargs)
    made._shared = True  # pyright: ignore[reportPrivateUsage]
    # Atomic under the interpreter's lock: of two threads that come at once one is served the other's.
    kept = _registry.setdefault(key, made)
    if kept is not made:
        made.close()
    return kept


def clear_registry() -> None:
    """Forgets all shared outboxes and closes their files. One that is still used opens its file again."""
    while _registry:
        outbox = _registry.popitem()[1]
        outbox._shared = False  # pyright: ignore[reportPrivateUsage]
        file = outbox._outbox  # pyright: ignore[reportPrivateUsage]
        with file._lock:  # pyright: ignore[reportPrivateUsage]
            file._forks()  # pyright: ignore[reportPrivateUsage]
