"""The inbox behind PgBouncer in transaction mode: it leaves no prepared statement on a shared server connection."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from datetime import timedelta

import asyncpg
import psycopg
import pytest
import sqlalchemy

import servers
from litepost.inbox import Inbox, InboxCleaner

INBOX = Inbox("pooled_inbox")
# psycopg prepares a statement once it has run five times.
IDS = [str(number) for number in range(8)]


@pytest.fixture
def url(postgres: str) -> Iterator[str]:
    with psycopg.connect(postgres, autocommit=True) as db:
        db.execute("DROP TABLE IF EXISTS pooled_inbox")
        db.execute(INBOX.schema("postgres"))
    with servers.pgbouncer(postgres) as pooled:
        yield pooled


def prepared(url: str) -> list[tuple[str]]:
    with psycopg.connect(url) as db:
        return db.execute("SELECT statement FROM pg_prepared_statements").fetchall()


def test_psycopg_claims_and_cleans(url: str) -> None:
    with psycopg.connect(url, autocommit=True) as db:
        for message in IDS:
            with db.transaction():
                assert INBOX.claim(db, "s", message)
        assert prepared(url) == []
        assert InboxCleaner(INBOX, timedelta(0), redelivery=timedelta(0), batch_size=1).run(db).deleted_count == len(
            IDS
        )
        assert prepared(url) == []


def test_sqlalchemy_with_psycopg(url: str) -> None:
    engine = sqlalchemy.create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
    with engine.connect() as connection:
        for message in IDS:
            with connection.begin():
                assert INBOX.claim(connection, "s", message)
        assert prepared(url) == []
    engine.dispose()


def test_asyncpg_and_asynchronous_psycopg(url: str) -> None:
    async def run() -> None:
        first, second = await asyncpg.connect(url), await psycopg.AsyncConnection.connect(url, autocommit=True)
        for message in IDS:
            async with first.transaction():
                assert await INBOX.aclaim(first, "s", message)
            async with second.transaction():
                assert not await INBOX.aclaim(second, "s", message)
        await first.close()
        await second.close()

    asyncio.run(run())
    assert prepared(url) == []
