"""Lets the synchronous test helpers use an AsyncEngine of SQLAlchemy, from a sync or an async test.

Invariant: a connection to PostgreSQL is used only in the event loop that opened it.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, Concatenate, ParamSpec, TypeVar

from ._database import AsyncEngine, Source
from ._sqlalchemy import is_postgres

__all__ = ["accept_async_engine", "bypass_pool"]

P = ParamSpec("P")
T = TypeVar("T")


def _is_async_engine(database: object) -> bool:
    # An AsyncConnection has a `sync_engine` too.
    return hasattr(database, "sync_engine") and not hasattr(database, "run_sync")


def accept_async_engine(
    function: Callable[Concatenate[Source, P], T],
) -> Callable[Concatenate[Source | AsyncEngine, P], T]:
    """Extends a function whose first argument is a database."""

    @functools.wraps(function)
    def call(database: Any, *args: P.args, **kwargs: P.kwargs) -> T:
        if not _is_async_engine(database):
            return function(database, *args, **kwargs)

        from sqlalchemy.util import greenlet_spawn

        # In another thread, because this one may be running the test's event loop.
        with bypass_pool(database), ThreadPoolExecutor(max_workers=1) as thread:
            return thread.submit(asyncio.run, greenlet_spawn(function, database.sync_engine, *args, **kwargs)).result()

    return call


@contextmanager
def bypass_pool(database: Any) -> Generator[None]:
    """Makes an AsyncEngine for PostgreSQL open a connection for each use. Other databases need no change."""
    if not _is_async_engine(database) or not is_postgres(database):
        yield
        return

    from sqlalchemy.pool import NullPool

    engine = database.sync_engine
    pool = engine.pool
    engine.pool = NullPool(pool._creator, dialect=engine.dialect, _dispatch=pool.dispatch)
    try:
        yield
    finally:
        engine.pool = pool
