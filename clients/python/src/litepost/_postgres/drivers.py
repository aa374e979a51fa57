"""Recognises PostgreSQL connections, and runs statements on them.

Invariants: a library is known by the classes of its objects and is not imported. Rows are tuples whatever the caller's
row factory. No named statement is prepared, because a pooler would leave it on a shared server connection.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any

from .._inbox_drivers import is_autocommit, unprepared
from ..errors import NoTransaction
from .steps import Driver, Rows

_PLACEHOLDER = re.compile(r"\$(\d+)")
_CONTROL = ("BEGIN", "COMMIT", "ROLLBACK")
# The drivers whose errors `steps.diagnosis` can read.
_SQLALCHEMY_DRIVERS = ("psycopg", "psycopg2", "asyncpg")
# libpq's PQTRANS_IDLE.
_IDLE = 0


def _is(conn: object, library: str, *names: str) -> bool:
    return any(kind.__module__.partition(".")[0] == library and kind.__name__ in names for kind in type(conn).__mro__)


def is_synchronous(conn: object) -> bool:
    """Whether this is a connection of psycopg or psycopg2."""
    return _is(conn, "psycopg", "Connection") or _is(conn, "psycopg2", "connection")


def is_asynchronous(conn: object) -> bool:
    """Whether this is an asynchronous connection of psycopg or asyncpg."""
    return _is(conn, "psycopg", "AsyncConnection") or _is(conn, "asyncpg", "Connection", "PoolConnectionProxy")


def is_asyncpg_pool(conn: object) -> bool:
    return _is(conn, "asyncpg", "Pool")


def is_pool(conn: object) -> bool:
    return is_asyncpg_pool(conn) or _is(conn, "psycopg_pool", "BasePool")


def no_transaction() -> NoTransaction:
    error = NoTransaction("no transaction is open on this PostgreSQL connection")
    error.hint = "write the business rows and enqueue inside conn.transaction(), or turn autocommit off"
    return error


def require_transaction(conn: Any) -> None:
    """Raises if the next statement on a driver's own connection would commit by itself."""
    # From version 2.9 on, psycopg2 begins a transaction inside `with conn` in autocommit mode too, but only at the
    # first statement. So the server decides, by refusing the savepoint.
    if not has_begun(conn) and getattr(conn, "autocommit", True) and not _is(conn, "psycopg2", "connection"):
        raise no_transaction()


def has_begun(conn: Any) -> bool:
    return conn.is_in_transaction() if hasattr(conn, "is_in_transaction") else conn.info.transaction_status != _IDLE


def _percent(sql: str, values: Sequence[Any]) -> tuple[str, tuple[Any, ...] | None]:
    """The statement with ``%s`` placeholders. Without values, the drivers leave its text alone."""
    if not values:
        return sql, None
    ordered = tuple(values[int(number) - 1] for number in _PLACEHOLDER.findall(sql))
    return _PLACEHOLDER.sub("%s", sql.replace("%", "%%")), ordered


def _control(conn: Any, sql: str) -> Callable[[], Any]:
    """The method for one of ``_CONTROL``, on a connection that sends BEGIN by itself."""
    return {"BEGIN": list, "COMMIT": conn.commit, "ROLLBACK": conn.rollback}[sql]


def synchronous(conn: Any) -> Driver:
    """For psycopg and psycopg2."""
    statement = _psycopg if _is(conn, "psycopg", "Connection") else _psycopg2

    def execute(sql: str, values: Sequence[Any]) -> Any:
        if sql in _CONTROL and not conn.autocommit:
            return _control(conn, sql)()
        return statement(conn, sql, values)

    return Driver(execute, has_begun(conn), conn.autocommit)


def _psycopg(conn: Any, sql: str, values: Sequence[Any]) -> Rows:
    psycopg: Any = sys.modules["psycopg"]
    with psycopg.Cursor(conn, row_factory=psycopg.rows.tuple_row) as cursor:
        # In a pipeline, the end of a nested block waits for the result.
        with conn.pipeline() if conn.pgconn.pipeline_status else nullcontext():
            cursor.execute(*_percent(sql, values), prepare=False)
        return cursor.fetchall() if cursor.description else []


def _psycopg2(conn: Any, sql: str, values: Sequence[Any]) -> Rows:
    with conn.cursor(cursor_factory=sys.modules["psycopg2.extensions"].cursor) as cursor:
        return _on_cursor(cursor, sql, values)


def _on_cursor(cursor: Any, sql: str, values: Sequence[Any]) -> Rows:
    cursor.execute(*_percent(sql, values))
    return cursor.fetchall() if cursor.description else []


def asynchronous(conn: Any, *, only_reads: bool = False) -> Driver:
    """For psycopg and asyncpg."""
    # Not with asyncpg: outside a transaction, a pooler may run a statement elsewhere than it has prepared it.
    autocommits = only_reads and getattr(conn, "autocommit", False)

    async def on_asyncpg(sql: str, values: Sequence[Any]) -> Any:
        if sql != "BEGIN":
            require_transaction(conn)
        if not values and not sql.startswith("SELECT"):
            return await conn.execute(sql)
        unnamed = await conn.prepare(sql, name="")
        return await unnamed.fetch(*values)

    async def on_psycopg(sql: str, values: Sequence[Any]) -> Any:
        if sql in _CONTROL and not conn.autocommit:
            return None if sql == "BEGIN" else await _control(conn, sql)()
        if sql != "BEGIN" and not only_reads:
            # Another task may have queued a rollback. A statement behind it would commit by itself.
            async with conn.lock:
                require_transaction(conn)
        psycopg: Any = sys.modules["psycopg"]
        async with psycopg.AsyncCursor(conn, row_factory=psycopg.rows.tuple_row) as cursor:
            async with conn.pipeline() if conn.pgconn.pipeline_status else nullcontext():
                await cursor.execute(*_percent(sql, values), prepare=False)
            return await cursor.fetchall() if cursor.description else None

    return Driver(on_asyncpg if hasattr(conn, "is_in_transaction") else on_psycopg, has_begun(conn), autocommits)


def django(connection: Any) -> Driver:
    """Statements go through Django's cursor, so that its query log and wrappers see them."""

    def execute(sql: str, values: Sequence[Any]) -> Rows:
        with connection.cursor() as cursor:
            return _on_cursor(cursor, sql, values)

    return Driver(execute, connection.in_atomic_block or not connection.get_autocommit(), autocommits=True)


def sqlalchemy(connection: Any) -> Driver:
    """For a Connection, including the synchronous view of an AsyncConnection."""
    if connection.dialect.driver not in _SQLALCHEMY_DRIVERS:
        raise TypeError(f"the outbox supports psycopg, psycopg2 and asyncpg, not {connection.dialect.driver}")
    autocommit = is_autocommit(connection)
    callers = connection.in_transaction()

    def statement(sql: str, values: Sequence[Any]) -> Rows:
        text, bound = (sql, tuple(values)) if connection.dialect.driver == "asyncpg" else _percent(sql, values)
        with unprepared(connection):
            result = connection.exec_driver_sql(text, bound or None, {"no_parameters": not values})
        return result.fetchall() if result.returns_rows else []

    def execute(sql: str, values: Sequence[Any]) -> Any:
        if sql not in _CONTROL:
            return statement(sql, values)
        if autocommit:
            statement(sql, values)
        return None if callers else _control(connection, sql)()

    return Driver(execute, callers and (not autocommit or has_begun(connection.connection.driver_connection)))
