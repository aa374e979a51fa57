"""The caller's connection, whatever driver it comes from: is a transaction open, and how is a statement run in it.

Used by ``enqueue``. Invariants: nothing here begins, commits or rolls back a transaction of the caller's, and a
connection is recognised by what it can do, without importing SQLAlchemy or Django.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol, TypeAlias

from ._expired_rows import has_expired_rows, serializes_own_rows
from ._postgres import drivers
from ._postgres.steps import Driver
from ._sqlalchemy import commits_each, event_connection, is_postgres, outlast_savepoint, require_supported, unscoped
from .errors import NoTransaction

__all__ = [
    "Connection",
    "DjangoConnection",
    "PsycopgConnection",
    "SQLAlchemyConnection",
    "SQLAlchemySession",
    "Runner",
    "runner",
]


class SQLAlchemyConnection(Protocol):
    """sqlalchemy.engine.Connection."""

    def in_transaction(self) -> bool:
        """Whether a transaction is open."""
        ...

    def commit(self) -> None:
        """Commits the transaction. That of the asynchronous class returns a coroutine, so it does not match."""
        ...

    # The real signature's types are SQLAlchemy's own.
    @property
    def exec_driver_sql(self) -> Any:
        """The method that runs a statement."""
        ...

    @property
    def dialect(self) -> Any:
        """The kind of database."""
        ...

    @property
    def connection(self) -> Any:
        """The pool's connection."""
        ...


class SQLAlchemySession(Protocol):
    """sqlalchemy.orm.Session, or a scoped_session."""

    def in_transaction(self) -> bool:
        """Whether a transaction is open."""
        ...

    def commit(self) -> None:
        """Commits the transaction. That of the asynchronous class returns a coroutine, so it does not match."""
        ...

    @property
    def connection(self) -> Any:
        """The method that returns the transaction's connection."""
        ...

    @property
    def get_bind(self) -> Any:
        """The method that chooses the engine."""
        ...


class DjangoConnection(Protocol):
    """django.db.connection, or one of django.db.connections."""

    @property
    def vendor(self) -> Any:
        """The kind of database."""
        ...

    @property
    def in_atomic_block(self) -> Any:
        """Whether ``atomic`` has begun a transaction."""
        ...

    @property
    def cursor(self) -> Any:
        """The method that opens a cursor."""
        ...

    @property
    def get_autocommit(self) -> Any:
        """The method that reports autocommit mode."""
        ...


class PsycopgConnection(Protocol):
    """psycopg.Connection, or a connection of psycopg2."""

    @property
    def info(self) -> Any:
        """The state of the session."""
        ...

    def commit(self) -> None:
        """Commits the transaction."""
        ...


Connection: TypeAlias = (
    "sqlite3.Connection | PsycopgConnection | SQLAlchemyConnection | SQLAlchemySession | DjangoConnection"
)
"""What ``enqueue`` takes."""


class Written(NamedTuple):
    """What an INSERT came to."""

    rows: int
    lastrowid: int


class Runner(NamedTuple):
    """How statements run in the caller's transaction."""

    insert: Callable[[str, Sequence[Any]], Written]
    insert_returning: Callable[[str, Sequence[Any]], Sequence[Any] | None]
    """For an INSERT of one row with RETURNING: what it returned, None when nothing was added."""
    control: Callable[[str], object]
    begun: Callable[[], bool]
    """Whether SQLite itself has begun: drivers may wait for the first statement that writes."""


def runner(connection: Any) -> Runner | Driver:
    """How to write in the transaction that is open on ``connection``; raises NoTransaction when none is."""
    return runner_and_sqlalchemy_connection(connection)[0]


def runner_and_sqlalchemy_connection(connection: Any) -> tuple[Runner | Driver, Any]:
    """As :func:`runner`. The second value is the SQLAlchemy Connection that it writes on, or None."""
    if isinstance(connection, sqlite3.Connection):
        return _sqlite3(connection), None
    if hasattr(connection, "in_atomic_block") and hasattr(connection, "vendor"):
        return _django(connection), None
    connection = unscoped(connection)
    if drivers.is_synchronous(connection):
        drivers.require_transaction(connection)
        return drivers.synchronous(connection), None
    if drivers.is_pool(connection):
        raise TypeError("a pool has no transaction; pass the connection on which you write the business rows")
    if hasattr(connection, "run_sync") or drivers.is_asynchronous(connection):
        raise TypeError("this is an asynchronous connection; use `await litepost.aio.enqueue(...)`")
    if hasattr(connection, "exec_driver_sql"):
        return _sqlalchemy(connection), connection
    if hasattr(connection, "get_bind") and hasattr(connection, "in_transaction"):
        return _session(connection)
    raise TypeError(
        "conn must be a sqlite3.Connection, a SQLAlchemy Connection or Session, or a psycopg or Django connection, "
        f"not {type(connection).__module__}.{type(connection).__qualname__}"
    )


def no_transaction(connection: sqlite3.Connection) -> NoTransaction:
    """The error for a bare sqlite3 connection, with what its mode asks for."""
    error = NoTransaction("no transaction is open on this sqlite3 connection")
    if connection.isolation_level is None:
        error.hint = (
            "isolation_level=None is autocommit: run BEGIN IMMEDIATE, write the business rows, enqueue, then COMMIT"
        )
    elif getattr(connection, "autocommit", -1) is True:
        error.hint = "autocommit=True: run BEGIN IMMEDIATE, write the business rows, enqueue, then COMMIT"
    else:
        error.hint = (
            "Python begins one at the first INSERT, UPDATE or DELETE: write the business rows first, or run "
            "BEGIN IMMEDIATE"
        )
    return error


def _sqlite3(connection: sqlite3.Connection) -> Runner:
    if not connection.in_transaction:
        raise no_transaction(connection)

    def insert(sql: str, row: Sequence[Any]) -> Written:
        cursor = connection.execute(sql, row)
        return Written(cursor.rowcount, cursor.lastrowid or 0)

    def insert_returning(sql: str, row: Sequence[Any]) -> Sequence[Any] | None:
        # A cursor of its own: the connection's row_factory may be the application's.
        cursor = connection.cursor()
        cursor.row_factory = None
        return _first(cursor.execute(sql, row).fetchall())

    return Runner(insert, insert_returning, connection.execute, lambda: connection.in_transaction)


def _django(connection: Any) -> Runner | Driver:
    if connection.vendor not in ("sqlite", "postgresql"):
        raise TypeError(f"the outbox requires SQLite or PostgreSQL, but this Django connection is {connection.vendor}")
    if not connection.in_atomic_block and connection.get_autocommit():
        error = NoTransaction("no transaction is open on this Django connection")
        error.hint = "write the business rows and enqueue in `with transaction.atomic():`"
        raise error
    if connection.vendor == "postgresql":
        return drivers.django(connection)

    def insert(sql: str, row: Sequence[Any]) -> Written:
        with connection.cursor() as cursor:
            cursor.execute(sql.replace("?", "%s"), row)
            return Written(cursor.rowcount, cursor.lastrowid or 0)

    def insert_returning(sql: str, row: Sequence[Any]) -> Sequence[Any] | None:
        with connection.cursor() as cursor:
            cursor.execute(sql.replace("?", "%s"), row)
            return _first(cursor.fetchall())

    def control(sql: str) -> None:
        with connection.cursor() as cursor:
            cursor.execute(sql)

    def begun() -> bool:
        return bool(connection.connection.in_transaction)

    return Runner(insert, insert_returning, control, begun)


def require_transaction_before_reload(connection: Any, payload: object) -> None:
    """Raises NoTransaction if reloading a payload's rows could begin one, which the caller would not commit.

    A row's serializer is the application's own code, so it may begin the transaction like any other read.
    """
    session = unscoped(connection)
    if not hasattr(session, "identity_map") or session.in_transaction():
        return
    if has_expired_rows(session) and not serializes_own_rows(payload, session):
        raise _no_session_transaction()


def _no_session_transaction() -> NoTransaction:
    error = NoTransaction("no transaction is open on this SQLAlchemy Session")
    error.hint = "enqueue after adding the business rows and before their commit, or use `with session.begin():`"
    return error


def _session(session: Any) -> tuple[Runner | Driver, Any]:
    if not session.in_transaction():
        raise _no_session_transaction()
    connection = event_connection(session)
    run = _sqlalchemy(connection)
    # Events keep their order only if the aggregate's row is locked first. A flush hook may enqueue, but not flush.
    if is_postgres(connection) and session.autoflush and not session._flushing:
        session.flush()
    return run, connection


def _sqlalchemy(connection: Any) -> Runner | Driver:
    require_supported(connection)
    if not connection.in_transaction():
        error = NoTransaction("no transaction is open on this SQLAlchemy Connection")
        error.hint = "use `with connection.begin():` or `with engine.begin() as connection:`"
        raise error
    if is_postgres(connection):
        return _sqlalchemy_postgres(connection)
    driver = connection.connection.driver_connection
    if not driver.in_transaction and commits_each(driver):
        error = NoTransaction("this SQLAlchemy connection is in AUTOCOMMIT mode")
        error.hint = "use the default isolation level, or begin the transaction with the statement BEGIN IMMEDIATE"
        raise error
    outlast_savepoint(connection)

    def insert(sql: str, row: Sequence[Any]) -> Written:
        # Without the option SQLAlchemy forgets the number of rows of an INSERT.
        result = connection.exec_driver_sql(sql, tuple(row), execution_options={"preserve_rowcount": True})
        return Written(result.rowcount, result.lastrowid or 0)

    def insert_returning(sql: str, row: Sequence[Any]) -> Sequence[Any] | None:
        return _first(connection.exec_driver_sql(sql, tuple(row)).fetchall())

    return Runner(insert, insert_returning, connection.exec_driver_sql, lambda: bool(driver.in_transaction))


def _sqlalchemy_postgres(connection: Any) -> Driver:
    driver = drivers.sqlalchemy(connection)
    if not driver.joined:
        error = NoTransaction("this SQLAlchemy connection is in AUTOCOMMIT mode")
        error.hint = "use another isolation level"
        raise error
    return driver


def _first(rows: Sequence[Any]) -> Sequence[Any] | None:
    # All of them were fetched, so that the statement has run to its end.
    return rows[0] if rows else None
