"""The same for asynchronous drivers: SQLAlchemy's asynchronous classes, aiosqlite, psycopg and asyncpg.

Called by applications: ``from litepost import aio`` and ``await aio.enqueue(session, ...)``. Invariant: everything is
decided by the synchronous code, which SQLAlchemy runs where its driver can be awaited; nothing is decided twice.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol
from uuid import UUID

from . import _sqlite, schema
from ._caller import caller_line
from ._cancel import columns as cancel_columns
from ._cancel import write as write_cancel
from ._database import AsyncEngine, is_asynchronous
from ._enqueue import write_many_watched
from ._job_status import JobStatus, postgres_status
from ._job_status import job_status as sync_job_status
from ._postgres import drivers
from ._postgres import enqueue as postgres
from ._postgres import schema as postgres_schema
from ._postgres.source import aapply, aread
from ._postgres.steps import Steps, T
from ._sqlalchemy import unscoped
from .connections import NoTransaction, runner
from .event import Enqueued, Event, Key, Payload, Row, Time, Version, statement_event
from .statement import Args

__all__ = ["AsyncConnection", "cancel", "enqueue", "enqueue_many", "enqueue_statement", "job_status", "migrate"]


class _SQLAlchemy(Protocol):
    @property
    def run_sync(self) -> Any: ...


class _Scoped(Protocol):
    @property
    def registry(self) -> Any: ...


class _AioSqlite(Protocol):
    @property
    def execute(self) -> Any: ...

    @property
    def in_transaction(self) -> bool: ...


class _Psycopg(Protocol):
    async def set_autocommit(self, value: bool) -> None: ...


class _Asyncpg(Protocol):
    def is_in_transaction(self) -> bool: ...


class _AsyncpgPool(Protocol):
    def get_idle_size(self) -> int: ...


AsyncConnection = _SQLAlchemy | _Scoped | _AioSqlite | _Psycopg | _Asyncpg
"""SQLAlchemy's AsyncConnection, AsyncSession or async_scoped_session; a connection of aiosqlite, psycopg or asyncpg."""


async def enqueue(
    conn: AsyncConnection,
    topic: str,
    payload: Payload,
    *,
    key: Key | None = None,
    type: str = "",
    headers: Mapping[str, Any] | None = None,
    version: Version | None = None,
    dedup_key: str | None = None,
    source: str | None = None,
    deliver_after: Time | None = None,
    expires_at: Time | None = None,
    id: str | UUID | None = None,
) -> Enqueued:
    """Writes one event in the transaction that is open on ``conn``; see :func:`litepost.enqueue`."""
    event = Event(topic, payload, key, type, headers, version, dedup_key, source, deliver_after, expires_at, id)
    return (await _write(conn, [event.row()]))[0]


async def enqueue_statement(
    conn: AsyncConnection,
    table: str,
    sql: str,
    args: Args | None = None,
    *,
    key: Key | None = None,
    headers: Mapping[str, Any] | None = None,
    version: Version | None = None,
    dedup_key: str | None = None,
    source: str | None = None,
    deliver_after: Time | None = None,
    expires_at: Time | None = None,
    id: str | UUID | None = None,
) -> Enqueued:
    """Writes a statement event; see :func:`litepost.enqueue_statement`."""
    event = statement_event(
        table,
        sql,
        args,
        key=key,
        headers=headers,
        version=version,
        dedup_key=dedup_key,
        source=source,
        deliver_after=deliver_after,
        expires_at=expires_at,
        id=id,
    )
    return (await _write(conn, [event.row()]))[0]


async def enqueue_many(conn: AsyncConnection, events: Iterable[Event]) -> list[Enqueued]:
    """Writes events in the transaction, all or none; see :func:`litepost.enqueue_many`."""
    return await _write(conn, [event.row() for event in events])


async def cancel(
    conn: AsyncConnection,
    id: str | UUID | None = None,
    *,
    topic: str | None = None,
    dedup_key: str | None = None,
    stop: bool = False,
) -> bool:
    """Cancels an event or a job in the transaction that is open on ``conn``; see :func:`litepost.cancel`."""
    selected = cancel_columns(id, topic, dedup_key, stop)
    return await _run(conn, postgres.cancel(selected, stop), lambda sync: write_cancel(runner(sync), selected, stop))


async def job_status(conn: AsyncConnection | AsyncEngine | _AsyncpgPool, id: str | UUID | None) -> JobStatus | None:
    """The status of a tracked job; see :func:`litepost.job_status`. Also takes an engine or asyncpg pool."""
    source = unscoped(conn)
    if drivers.is_asynchronous(source) or drivers.is_asyncpg_pool(source):
        return await aread(source, postgres_status(id))
    if not is_asynchronous(source):
        raise TypeError("this is not an asynchronous connection or engine; use litepost.job_status(...)")
    return await _on_sync_side(source, lambda sync: sync_job_status(sync, id))


async def migrate(
    database: AsyncConnection | AsyncEngine | _AsyncpgPool, *, busy_timeout: float = _sqlite.BUSY_TIMEOUT_S
) -> schema.Migrated:
    """Brings the litepost tables up to date; see :func:`litepost.migrate`. Also takes an engine or asyncpg pool."""
    source = unscoped(database)
    if drivers.is_asynchronous(source) or drivers.is_asyncpg_pool(source):
        return schema.Migrated(*await aapply(source, postgres_schema.migrate()))
    if not is_asynchronous(source):
        raise TypeError("this is not an asynchronous connection or engine; use litepost.migrate(...)")
    return await _on_sync_side(source, lambda sync: schema.migrate(sync, busy_timeout=busy_timeout))


async def _on_sync_side(source: Any, work: Callable[[Any], T]) -> T:
    """Calls ``work`` with the synchronous object behind one of SQLAlchemy or aiosqlite."""
    if hasattr(source, "run_sync"):
        return await source.run_sync(work)
    if hasattr(source, "sync_engine"):
        from sqlalchemy.util import greenlet_spawn

        return await greenlet_spawn(work, source.sync_engine)
    return await source._execute(work, source._conn)


async def _write(conn: Any, rows: list[Row]) -> list[Enqueued]:
    # The synchronous part runs on another stack.
    line = caller_line()
    return await _run(conn, postgres.write(rows), lambda sync: write_many_watched(sync, rows, line))


async def _run(conn: Any, steps: Steps[T], write: Callable[[Any], T]) -> T:
    """Runs ``steps`` on an asynchronous PostgreSQL driver, and ``write`` on the synchronous side of any other."""
    conn = unscoped(conn)
    if drivers.is_asynchronous(conn):
        return await postgres.run_in_turn(conn, steps)
    if hasattr(conn, "run_sync"):
        written: T = await conn.run_sync(write)
        return written
    if hasattr(conn, "in_transaction") and type(conn).__module__.partition(".")[0] == "aiosqlite":
        return await _aiosqlite(conn, write)
    # Not asynchronous, or unknown: the synchronous side names what it accepts.
    found = runner(conn)
    raise TypeError(f"this connection is synchronous ({found.__class__.__name__}); use litepost.enqueue(...)")


async def _aiosqlite(conn: Any, write: Callable[[Any], T]) -> T:
    if not conn.in_transaction:
        error = NoTransaction("no transaction is open on this aiosqlite connection")
        error.hint = "run BEGIN IMMEDIATE, write the business rows, enqueue, then commit"
        raise error
    # In one go, in the thread that has the connection: what other tasks write meanwhile would be undone with a refused
    # event.
    written: T = await conn._execute(lambda: write(conn._conn))
    return written
