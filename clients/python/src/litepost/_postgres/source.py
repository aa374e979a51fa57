"""Runs a maintenance operation or a query on a URL, a connection, a session or an engine.

Invariant: a transaction of the caller's is joined, and never committed or rolled back.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing, contextmanager
from typing import Any

from .. import _sqlalchemy
from . import drivers, url
from .steps import Driver, Steps, T, arun, atomic, reading, run


def is_postgres(source: Any) -> bool:
    """Whether this is a PostgreSQL URL, or a synchronous connection, session or engine for PostgreSQL."""
    source = _sqlalchemy.unscoped(source)
    if url.is_url(_url(source)) or drivers.is_synchronous(source):
        return True
    if hasattr(source, "in_atomic_block"):
        return source.vendor == "postgresql"
    if hasattr(source, "run_sync") or hasattr(source, "sync_engine"):
        return False
    bind = _sqlalchemy.main_bind(source) if hasattr(source, "get_bind") else source
    return hasattr(bind, "dialect") and _sqlalchemy.is_postgres(bind)


def apply(source: Any, steps: Steps[T]) -> T:
    """Applies all of ``steps`` or none, on a source for which ``is_postgres`` is true."""
    with _opened(_sqlalchemy.unscoped(source)) as driver:
        return run(driver, atomic(driver, steps))


async def aapply(source: Any, steps: Steps[T]) -> T:
    """The same for an asynchronous connection of psycopg or asyncpg, or a pool of asyncpg."""
    if drivers.is_asyncpg_pool(source):
        async with source.acquire() as conn:
            return await aapply(conn, steps)
    driver = drivers.asynchronous(source)
    return await arun(driver, atomic(driver, steps))


def read(source: Any, steps: Steps[T]) -> T:
    """Runs a single query, on a source for which ``is_postgres`` is true."""
    with _opened(_sqlalchemy.unscoped(source)) as driver:
        return run(driver, reading(driver, steps))


async def aread(source: Any, steps: Steps[T]) -> T:
    """The same for the sources of :func:`aapply`."""
    if drivers.is_asyncpg_pool(source):
        async with source.acquire() as conn:
            return await aread(conn, steps)
    driver = drivers.asynchronous(source, only_reads=True)
    return await arun(driver, reading(driver, steps))


def _url(source: Any) -> Any:
    return source.render_as_string(hide_password=False) if hasattr(source, "render_as_string") else source


@contextmanager
def _opened(source: Any) -> Generator[Driver]:
    if hasattr(source, "get_bind"):
        source = _sqlalchemy.main_connection(source)
    if url.is_url(_url(source)):
        with closing(url.connect(_url(source))) as conn:
            yield drivers.synchronous(conn)
    elif drivers.is_synchronous(source):
        yield drivers.synchronous(source)
    elif hasattr(source, "in_atomic_block"):
        yield drivers.django(source)
    elif hasattr(source, "exec_driver_sql"):
        yield drivers.sqlalchemy(source)
    else:
        with source.connect() as connection:
            yield drivers.sqlalchemy(connection)
