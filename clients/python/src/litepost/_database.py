"""Runs maintenance statements on a SQLite database, given as a name, a connection, a session or an engine.

Used by migrations, ``job_status`` and test helpers. Statements go to the driver's own connection in every framework.
Invariant: a transaction of the caller's is joined, and never committed or rolled back.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Generator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias

from . import _sqlalchemy, _sqlite
from ._location import database_path
from ._postgres import drivers
from .connections import Connection

__all__ = ["AsyncEngine", "Database", "Source", "opened"]


class _Engine(Protocol):
    @property
    def raw_connection(self) -> Any: ...


class AsyncEngine(Protocol):
    """sqlalchemy.ext.asyncio.AsyncEngine."""

    @property
    def sync_engine(self) -> Any: ...


Source: TypeAlias = "str | os.PathLike[str] | Connection | _Engine"


@dataclass(frozen=True)
class Database:
    """An open database."""

    dbapi: Any
    driver: Any
    """The sqlite3 or aiosqlite connection, which knows whether SQLite has a transaction open."""
    timeout_s: float
    joined: bool = False
    """The caller has a transaction, although the driver may not have sent BEGIN yet."""
    commits: bool = False
    """The driver always has a transaction open, and the current one is not the caller's."""

    def run(self, sql: str, values: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        """Runs one statement and returns its rows."""
        with closing(self.dbapi.cursor()) as cursor:
            if isinstance(cursor, sqlite3.Cursor):
                cursor.row_factory = None
            cursor.execute(sql, values)
            return [tuple(row) for row in cursor.fetchall()] if cursor.description else []

    def column(self, sql: str) -> list[Any]:
        """The first column of a query, with text as str whatever the connection's text_factory."""
        return [row[0].decode() if isinstance(row[0], bytes) else row[0] for row in self.run(sql)]

    @contextmanager
    def atomic(self) -> Generator[None]:
        """Applies all statements of the block or none."""
        with self._savepoint() if self.driver.in_transaction else self._transaction():
            yield

    @contextmanager
    def _savepoint(self) -> Generator[None]:
        self.run("SAVEPOINT litepost_schema")
        try:
            yield
        except BaseException:
            # After a full disk, SQLite may have rolled back the savepoint too.
            if self.driver.in_transaction:
                self.run("ROLLBACK TO litepost_schema")
                self.run("RELEASE litepost_schema")
            raise
        self.run("RELEASE litepost_schema")
        if self.commits:
            self.dbapi.commit()

    @contextmanager
    def _transaction(self) -> Generator[None]:
        with closing(self.dbapi.cursor()) as cursor:
            _sqlite.patiently(cursor, "BEGIN IMMEDIATE", self.timeout_s)
            try:
                yield
                if not self.joined:
                    _sqlite.patiently(cursor, "COMMIT", self.timeout_s)
            except BaseException:
                if self.driver.in_transaction:
                    cursor.execute("ROLLBACK")
                raise


@contextmanager
def opened(source: Any, *, create: bool = False, timeout_s: float = _sqlite.BUSY_TIMEOUT_S) -> Generator[Database]:
    """Opens a database by name, or borrows the caller's connection."""
    source = _sqlalchemy.unscoped(source)
    if hasattr(source, "render_as_string"):
        source = source.render_as_string()
    if isinstance(source, (str, os.PathLike)):
        path = database_path(source)  # pyright: ignore[reportUnknownArgumentType]
        with closing(_sqlite.connect(path, create=create, timeout_s=timeout_s)) as connection:
            yield Database(connection, connection, timeout_s)
    elif isinstance(source, sqlite3.Connection):
        yield Database(source, source, timeout_s)
    elif hasattr(source, "in_atomic_block") and hasattr(source, "vendor"):
        if source.vendor != "sqlite":
            raise TypeError(f"the outbox requires SQLite or PostgreSQL, but this Django connection is {source.vendor}")
        source.ensure_connection()
        yield Database(source.connection, source.connection, timeout_s, joined=not source.get_autocommit())
    elif is_asynchronous(source) or drivers.is_asynchronous(source):
        raise TypeError(
            "this connection is asynchronous; await litepost.aio.migrate or aio.job_status, or use run_sync()"
        )
    elif any(hasattr(source, name) for name in ("get_bind", "exec_driver_sql", "raw_connection")):
        with _sqlalchemy.pooled(source) as (pooled, in_transaction):
            driver = pooled.driver_connection
            joined = in_transaction and not _sqlalchemy.commits_each(driver)
            commits = not in_transaction and getattr(driver, "autocommit", None) is False
            yield Database(pooled.dbapi_connection, driver, timeout_s, joined, commits)
    else:
        raise TypeError(
            "the database must be a path, a URL, a sqlite3, psycopg or Django connection, or a SQLAlchemy Engine, "
            f"Connection or Session, not {type(source).__module__}.{type(source).__qualname__}"
        )


def is_asynchronous(source: Any) -> bool:
    """Whether this is an asynchronous object of SQLAlchemy or aiosqlite."""
    return hasattr(source, "run_sync") or hasattr(source, "sync_engine") or type(source).__module__ == "aiosqlite.core"
