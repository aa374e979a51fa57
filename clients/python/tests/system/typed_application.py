"""Passes every documented connection to litepost. test_mypy.py checks its types, and nothing runs it."""

from __future__ import annotations

import sqlite3
from pathlib import Path

import aiosqlite
import asyncpg
import psycopg
import psycopg2.extensions
from django.db import connection as django_connection
from django.db import connections as django_connections
from sqlalchemy import Connection, Engine
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session

import litepost
from litepost import testing


def write(
    driver: sqlite3.Connection | psycopg.Connection | psycopg2.extensions.connection,
    orm: Connection | Session | scoped_session[Session],
) -> None:
    litepost.enqueue(driver, "orders", {"id": 1})
    litepost.enqueue(orm, "orders", {"id": 1})
    litepost.enqueue(django_connection, "orders", {"id": 1})
    litepost.cancel(django_connections["other"], "id")


async def write_async(
    driver: aiosqlite.Connection | psycopg.AsyncConnection | asyncpg.Connection,
    orm: AsyncConnection | AsyncSession | async_scoped_session[AsyncSession],
    pool: asyncpg.Pool,
) -> None:
    await litepost.aio.enqueue(driver, "orders", {"id": 1})
    await litepost.aio.enqueue(orm, "orders", {"id": 1})
    await litepost.aio.migrate(pool)
    async with pool.acquire() as pooled:
        await litepost.aio.enqueue(pooled, "orders", {"id": 1})


async def prepare_tests(database: Engine | Session | Path | str, engine: AsyncEngine, session: AsyncSession) -> None:
    litepost.migrate(database)
    testing.deliver(database, print)
    await litepost.aio.migrate(engine)
    testing.deliver(engine, print)
    await session.run_sync(testing.deliver, print)


async def mistakes(engine: Engine, session: Session) -> None:
    """In strict mode, mypy reports a comment that has no error to ignore."""
    litepost.enqueue(engine, "orders", {})  # type: ignore[arg-type]
    await litepost.aio.enqueue(session, "orders", {})  # type: ignore[arg-type]
