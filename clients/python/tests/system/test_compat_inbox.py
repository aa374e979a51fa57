"""``litepost.compat.sqlalchemy_inbox`` on a PostgreSQL table that sqlalchemy-inbox's migration would have created."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from datetime import timedelta

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine

from litepost.compat.sqlalchemy_inbox import CleanupResult, Inbox, InboxCleaner, make_inbox_table

TABLE = make_inbox_table(sa.MetaData())
DAY = timedelta(days=1)
EXISTING = """
    DROP SCHEMA IF EXISTS {0} CASCADE; CREATE SCHEMA {0};
    CREATE TABLE {0}.inbox (scope varchar(255) NOT NULL, message_id varchar(255) NOT NULL,
        processed_at timestamptz NOT NULL DEFAULT now(), CONSTRAINT inbox_pkey PRIMARY KEY (scope, message_id));
    CREATE INDEX inbox_processed_at_idx ON {0}.inbox (processed_at);
    INSERT INTO {0}.inbox SELECT 's', 'old' || n, now() - interval '2 days' FROM generate_series(1, 4) AS n;
"""


@pytest.fixture
def db(postgres: str) -> Iterator[sa.Connection]:
    url = postgres.replace("postgresql", "postgresql+psycopg")
    with sa.create_engine(
        url, poolclass=sa.NullPool, connect_args={"options": "-c search_path=north"}
    ).connect() as conn:
        conn.exec_driver_sql(EXISTING.format("north") + EXISTING.format("south"))
        conn.commit()
        yield conn


@pytest.fixture(params=["asyncpg", "psycopg"])
def engine(request: pytest.FixtureRequest, db: sa.Connection) -> AsyncEngine:
    engine = create_async_engine(db.engine.url.set(drivername=f"postgresql+{request.param}"), poolclass=sa.NullPool)
    return in_schema(engine, "north")


def in_schema(engine: AsyncEngine, schema: str) -> AsyncEngine:
    return engine.execution_options(schema_translate_map={None: schema})


def claim(engine: AsyncEngine, message_id: str, *, commit: bool = True) -> bool:
    async def run() -> bool:
        async with AsyncSession(binds={TABLE: engine}) as session:
            await session.begin()
            first = await Inbox(session, TABLE).claim(scope="s", message_id=message_id)
            if commit:
                await session.commit()
            return first

    return asyncio.run(run())


def test_alembic_finds_no_difference_to_an_existing_table(db: sa.Connection) -> None:
    context = MigrationContext.configure(db, opts={"compare_type": True, "compare_server_default": True})
    assert compare_metadata(context, TABLE.metadata) == []
    assert TABLE.primary_key.name == "inbox_pkey"
    db.exec_driver_sql("DROP INDEX inbox_processed_at_idx")
    assert [change[0] for change in compare_metadata(context, TABLE.metadata)] == ["add_index"]


def test_a_claim_lasts_only_if_its_transaction_commits(engine: AsyncEngine) -> None:
    assert not claim(engine, "old1")
    assert [claim(engine, "m", commit=False), claim(engine, "m"), claim(engine, "m")] == [True, True, False]
    assert claim(in_schema(engine, "south"), "m")


def test_a_claim_outside_a_transaction_is_a_runtime_error(engine: AsyncEngine) -> None:
    async def run() -> None:
        async with engine.connect() as conn:
            with pytest.raises(RuntimeError, match="open transaction"):
                await Inbox(session=conn, table=TABLE).claim(scope="s", message_id="m")
            assert not conn.in_transaction()

    asyncio.run(run())
    with pytest.raises(RuntimeError, match="AUTOCOMMIT"):
        claim(engine.execution_options(isolation_level="AUTOCOMMIT"), "m")
    assert claim(engine, "m")


def test_the_cleaner_skips_locked_markers_and_logs_each_batch(
    engine: AsyncEngine, db: sa.Connection, caplog: pytest.LogCaptureFixture
) -> None:
    assert claim(engine, "new")
    db.exec_driver_sql("SELECT FROM inbox WHERE message_id = 'old2' FOR UPDATE")
    with caplog.at_level(logging.DEBUG, logger="sqlalchemy_inbox"):
        result = asyncio.run(InboxCleaner(engine=engine, table=TABLE, retention=DAY, batch_size=2).cleanup())
    assert result == CleanupResult(cutoff=result.cutoff, deleted_count=3)
    assert [(record.levelname, record.args) for record in caplog.records] == [
        ("DEBUG", (2, 2)),
        ("DEBUG", (1, 3)),
        ("INFO", (3, result.cutoff.isoformat())),
    ]
    assert db.exec_driver_sql("SELECT message_id FROM inbox ORDER BY 1").scalars().all() == ["new", "old2"]
    assert db.exec_driver_sql("SELECT count(*) FROM south.inbox").scalar() == 4


def test_invalid_arguments_are_refused(engine: AsyncEngine) -> None:
    for message_id in ["", None, "x" * 256]:
        with pytest.raises(ValueError, match="message_id"):
            claim(engine, message_id)
    assert claim(engine, "é" * 255)
    make_inbox_table(sa.MetaData(), "t" * 46)
    with pytest.raises(ValueError, match="63 bytes"):
        make_inbox_table(sa.MetaData(), "t" * 45 + "é")
    with pytest.raises(TypeError, match="AsyncSession or AsyncConnection"):
        Inbox(engine, TABLE)
    valid = {"engine": engine, "table": TABLE, "retention": DAY}
    for name, value, error in [
        ("engine", engine.sync_engine, TypeError),
        ("retention", 0 * DAY, ValueError),
        ("batch_size", 0, ValueError),
    ]:
        with pytest.raises(error, match=name):
            InboxCleaner(**{**valid, name: value})
