"""``litepost.inbox`` under SQLAlchemy's ``schema_translate_map``: each tenant has its own table."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from litepost.inbox import Inbox, InboxCleaner, InboxError, TableRefused

TENANTS = ("tenant_a", "tenant_b")
DAY = timedelta(days=1)


@pytest.fixture(params=["sqlite", "postgres", "mysql"])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[sa.Engine]:
    if request.param == "sqlite":
        engine = sa.create_engine(f"sqlite:///{tmp_path}/main.db")

        @sa.event.listens_for(engine, "connect")
        def attach(db: sqlite3.Connection, _: object) -> None:
            for tenant in TENANTS:
                db.execute(f"ATTACH ? AS {tenant}", [str(tmp_path / tenant)])
    elif request.param == "postgres":
        engine = sa.create_engine(request.getfixturevalue("postgres").replace("postgresql", "postgresql+psycopg"))
    else:
        engine = sa.create_engine(f"mysql+pymysql://test:test@127.0.0.1:{request.getfixturevalue('mariadb')}/test")
    with engine.begin() as conn:
        for tenant in TENANTS:
            if request.param != "sqlite":
                conn.exec_driver_sql(f"CREATE SCHEMA IF NOT EXISTS {tenant}")
            conn.exec_driver_sql(f"DROP TABLE IF EXISTS {tenant}.seen")
            for statement in Inbox(f"{tenant}.seen", results=True).schema(request.param).split(";\n")[:-1]:
                conn.exec_driver_sql(statement)
    yield engine
    engine.dispose()


def counts(engine: sa.Engine) -> list[int]:
    with engine.connect() as conn:
        return [conn.exec_driver_sql(f"SELECT count(*) FROM {tenant}.seen").scalar_one() for tenant in TENANTS]


@pytest.mark.parametrize("schema", [None, "placeholder"])
def test_each_tenant_claims_and_records_in_its_own_table(engine: sa.Engine, schema: str | None) -> None:
    inbox = Inbox(f"{schema}.seen" if schema else "seen", results=True)
    for tenant in TENANTS:
        with Session(engine.execution_options(schema_translate_map={schema: tenant})) as session, session.begin():
            assert inbox.claim(session, "s", "1")
            inbox.record(session, "s", "1", tenant.encode())
    for tenant in TENANTS:
        with engine.connect().execution_options(schema_translate_map={schema: tenant}) as conn, conn.begin():
            assert inbox.claim_or_answer(conn, "s", "1") == (False, tenant.encode())
    assert counts(engine) == [1, 1]


@pytest.mark.parametrize("kind", ["engine", "connection", "session"])
def test_the_cleaner_deletes_only_its_tenants_markers(engine: sa.Engine, kind: str) -> None:
    old = "1000" if engine.name == "sqlite" else "'2001-01-01'"
    with engine.begin() as conn:
        for tenant in TENANTS:
            conn.exec_driver_sql(f"INSERT INTO {tenant}.seen (scope, message_id) VALUES ('s', 'new')")
            for n in range(3):
                conn.exec_driver_sql(
                    f"INSERT INTO {tenant}.seen (scope, message_id, processed_at) VALUES ('s', '{n}', {old})"
                )
    cleaner = InboxCleaner(Inbox("seen"), DAY, redelivery=DAY, batch_size=2)
    translated = engine.execution_options(schema_translate_map={None: "tenant_b"})
    with translated.connect() as conn, Session(translated) as session:
        assert cleaner.run({"engine": translated, "connection": conn, "session": session}[kind]).deleted_count == 3
        assert not conn.in_transaction()
        conn.begin()
        with pytest.raises(InboxError, match="a transaction is open"):
            cleaner.run(conn)
    assert counts(engine) == [4, 1]


@pytest.mark.parametrize("engine", ["postgres"], indirect=True)
def test_async_sessions_follow_the_map_and_each_table_is_checked(engine: sa.Engine) -> None:
    inbox = Inbox("seen")

    async def claim(tenant: str, message_id: str) -> bool:
        base = create_async_engine(engine.url.set(drivername="postgresql+asyncpg"), poolclass=sa.NullPool)
        async with AsyncSession(base) as session, session.begin():
            await session.connection(execution_options={"schema_translate_map": {None: tenant}})
            return await inbox.aclaim(session, "s", message_id)

    with engine.begin() as conn:
        conn.exec_driver_sql("ALTER TABLE tenant_b.seen SET UNLOGGED")
    assert [asyncio.run(claim("tenant_a", "1")) for _ in range(2)] == [True, False]
    with pytest.raises(TableRefused, match="tenant_b.seen"):
        asyncio.run(claim("tenant_b", "1"))
    with pytest.raises(InboxError, match="schema_translate_map"):
        asyncio.run(claim("what?", "1"))
