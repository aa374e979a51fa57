"""sqlalchemy-inbox's API: ``from litepost.compat.sqlalchemy_inbox import Inbox``.

For SQLAlchemy's asyncio extension on PostgreSQL. Invariants: statements are built from the caller's ``Table``, so
its schema, session binds and ``schema_translate_map`` apply; ``Inbox`` never begins or ends a transaction.
"""

# Annotations are not postponed: dependency-injection containers read them from the constructors.
import logging
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, TypeAlias

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from .. import _inbox_drivers as drivers
from ..errors import NoTransaction

__all__ = ["CleanupResult", "Inbox", "InboxCleaner", "SessionOrConnection", "make_inbox_table"]

SessionOrConnection: TypeAlias = AsyncSession | AsyncConnection

_KEY = ("scope", "message_id")
_KEY_CHARS_MAX = 255
# PostgreSQL truncates longer identifiers.
_NAME_BYTES_MAX = 63
# Existing logging configurations refer to this name.
_log = logging.getLogger("sqlalchemy_inbox.cleaner")


def make_inbox_table(metadata: sa.MetaData, table_name: str = "inbox") -> sa.Table:
    """Defines the inbox table in ``metadata``. Create it with your own migrations."""
    index = sa.Index(_checked_index_name(table_name), "processed_at")
    key = [sa.Column(name, sa.String(_KEY_CHARS_MAX), nullable=False) for name in _KEY]
    date = sa.Column("processed_at", sa.DateTime(timezone=True), nullable=False, server_default=sa.func.now())
    return sa.Table(table_name, metadata, *key, date, sa.PrimaryKeyConstraint(*_KEY, name=f"{table_name}_pkey"), index)


class Inbox:
    """Claims messages in the transaction that is open on ``session``."""

    def __init__(self, session: SessionOrConnection, table: sa.Table) -> None:
        _require_type("session", session, AsyncSession, AsyncConnection)
        _checked_index_name(table.name)
        self._session, self._table = session, table

    async def claim(self, *, scope: str, message_id: str) -> bool:
        """True if this transaction should handle the message, False if it was already claimed.

        Waits for another transaction that holds the same key. Raises ``ValueError`` for an empty or overlong key, and
        ``NoTransaction``, a ``RuntimeError``, without an open transaction.
        """
        key = dict(zip(_KEY, (scope, message_id), strict=True))
        for name, value in key.items():
            if not value or len(value) > _KEY_CHARS_MAX:
                raise ValueError(f"{name} must not be empty and must be at most {_KEY_CHARS_MAX} characters long")
        if not self._session.in_transaction():
            raise NoTransaction("a claim requires an open transaction, shared with the handler's writes")
        insert = postgresql.insert(self._table).values(key).on_conflict_do_nothing(index_elements=_KEY)
        await self._session.run_sync(self._refuse_autocommit, insert)
        return await self._session.scalar(insert.returning(self._table.c.scope)) is not None

    @staticmethod
    def _refuse_autocommit(session: Session | sa.Connection, insert: sa.Insert) -> None:
        """A marker that commits by itself would hide a message whose handler then fails."""
        bound = session.connection(bind_arguments={"clause": insert}) if isinstance(session, Session) else session
        if drivers.is_autocommit(bound):
            raise NoTransaction("a claim requires an open transaction, but the connection is in AUTOCOMMIT mode")


@dataclass(frozen=True, kw_only=True, slots=True)
class CleanupResult:
    """The time before which markers were deleted, and how many were."""

    cutoff: datetime
    deleted_count: int


class InboxCleaner:
    """Deletes markers older than ``retention`` through ``engine``, which it never disposes of."""

    def __init__(self, *, engine: AsyncEngine, table: sa.Table, retention: timedelta, batch_size: int = 1000) -> None:
        _require_type("engine", engine, AsyncEngine)
        _checked_index_name(table.name)
        if retention <= timedelta(0):
            raise ValueError(f"retention must be positive, not {retention}")
        if batch_size < 1:
            raise ValueError(f"batch_size must be positive, not {batch_size}")
        self._engine, self._table, self._retention, self._batch_size = engine, table, retention, batch_size

    async def cleanup(self) -> CleanupResult:
        """Deletes in batches until one is empty, skipping locked markers. Batches committed before an error remain."""
        cutoff: datetime = (await self._commit(sa.select(sa.func.now() - self._retention))).scalar_one()
        key = [self._table.c[name] for name in _KEY]
        batch = sa.select(*key).where(self._table.c.processed_at < cutoff).limit(self._batch_size)
        delete = self._table.delete().where(sa.tuple_(*key).in_(batch.with_for_update(skip_locked=True)))
        total = 0
        while (count := (await self._commit(delete)).rowcount) > 0:
            total += count
            _log.debug("Inbox cleanup batch deleted %d markers (%d so far)", count, total)
        _log.info("Inbox cleanup deleted %d markers older than %s", total, cutoff.isoformat())
        return CleanupResult(cutoff=cutoff, deleted_count=total)

    async def _commit(self, statement: sa.Executable) -> sa.CursorResult[Any]:
        """Runs one statement in a transaction of its own."""
        async with self._engine.connect() as connection:
            await connection.execution_options(isolation_level="READ COMMITTED")
            result: sa.CursorResult[Any] = await connection.execute(statement)
            await connection.commit()
        return result


def _checked_index_name(table_name: str) -> str:
    """The longest name derived from the table's."""
    name = f"{table_name}_processed_at_idx"
    if len(name.encode()) > _NAME_BYTES_MAX:
        raise ValueError(f"table_name {table_name!r} too long: the index name {name!r} exceeds {_NAME_BYTES_MAX} bytes")
    return name


def _require_type(name: str, value: object, *kinds: type) -> None:
    if not isinstance(value, kinds):
        expected = " or ".join(kind.__name__ for kind in kinds)
        raise TypeError(f"{name} must be an {expected}, not {type(value).__name__}")
