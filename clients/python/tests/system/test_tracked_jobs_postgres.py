"""Tracked jobs on PostgreSQL, and through the drivers of both stores."""

import asyncio
import contextlib
import uuid
from datetime import timedelta

import aiosqlite
import asyncpg
import psycopg
import psycopg2
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import litepost
from litepost import aio, testing
from litepost._postgres import schema
from litepost._postgres.source import apply
from test_tracked_jobs import *  # noqa: F403

shop = litepost.Jobs()
export = shop.job(name="export", track=True)(lambda: 212)


@pytest.fixture(scope="module")
def url(postgres):
    name = f"jobs_{uuid.uuid4().hex}"
    with psycopg.connect(postgres, autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {name}")
    url = f"{postgres.rpartition('/')[0]}/{name}"
    litepost.migrate(url)
    return url


@pytest.fixture
def db(url):
    """The tests of ``test_tracked_jobs`` run again on this connection, whose transaction is never committed."""
    with contextlib.closing(psycopg.connect(url)) as connection:
        testing.reset(connection)
        connection.execute("SELECT 1")
        yield connection


def enqueue_two(database):
    testing.reset(database)
    with Session(sqlalchemy.create_engine(database, poolclass=sqlalchemy.NullPool)) as session, session.begin():
        return [export.enqueue(session).id for _ in range(2)]


@pytest.mark.parametrize("connect", [psycopg.connect, psycopg2.connect])
@pytest.mark.parametrize("autocommit", [False, True])
def test_reading_leaves_no_transaction_open(url, connect, autocommit):
    id, _ = enqueue_two(url.replace("postgresql", "postgresql+psycopg"))
    with contextlib.closing(connect(url)) as connection:
        connection.autocommit = autocommit
        assert litepost.job_status(connection, id).state == "waiting"
        assert connection.info.transaction_status == 0

        connection.autocommit = False
        assert litepost.cancel(connection, id, stop=True) is True
        assert litepost.job_status(connection, id).state == "cancelled"
        connection.rollback()
        assert litepost.job_status(connection, id).state == "waiting"


@pytest.mark.parametrize("driver", ["aiosqlite", "asyncpg"])
def test_sqlalchemy_reads_cancels_and_delivers(url, path, driver):
    sync_url = f"sqlite:///{path}" if driver == "aiosqlite" else url.replace("postgresql", "postgresql+psycopg")
    async_url = f"sqlite+aiosqlite:///{path}" if driver == "aiosqlite" else sync_url.replace("psycopg", "asyncpg")
    cancelled, done = enqueue_two(sync_url)
    engine = create_async_engine(async_url, poolclass=sqlalchemy.NullPool)

    async def view():
        async with AsyncSession(engine) as session:
            assert (await aio.job_status(session, cancelled)).state == "waiting"
            async with session.begin():
                assert await aio.cancel(session, cancelled, stop=True) is True
                assert (await aio.job_status(session, cancelled)).state == "cancelled"
        assert [event.id for event in testing.deliver(engine, shop)] == [done]
        assert (await aio.job_status(engine, done)).result == 212

    asyncio.run(view())
    sync_engine = sqlalchemy.create_engine(sync_url, poolclass=sqlalchemy.NullPool)
    for source in (Session(sync_engine), sync_engine.connect()):
        with source:
            assert litepost.job_status(source, done).result == 212
            assert not source.in_transaction()


def test_asynchronous_drivers_read_and_cancel(url, path):
    first, second = enqueue_two(url.replace("postgresql", "postgresql+psycopg"))
    third, _ = enqueue_two(f"sqlite:///{path}")

    async def states(connection, transaction, id):
        before = await aio.job_status(connection, id)
        async with transaction():
            answers = [await aio.cancel(connection, id) for _ in range(2)]
        return before.state, answers, (await aio.job_status(connection, id)).state

    async def main():
        async with asyncpg.create_pool(url, min_size=1) as pool:
            async with pool.acquire() as connection:
                seen = [await states(connection, connection.transaction, first)]
            assert (await aio.job_status(pool, first)).finished
        for autocommit in (True, False):
            async with await psycopg.AsyncConnection.connect(url, autocommit=autocommit) as connection:
                if autocommit:
                    seen.append(await states(connection, connection.transaction, second))
                assert (await aio.job_status(connection, second)).finished
                assert connection.info.transaction_status == 0
        async with aiosqlite.connect(path) as connection:
            seen.append(await states(connection, lambda: connection.execute("BEGIN"), third))
        return seen

    assert asyncio.run(main()) == [("waiting", [True, False], "cancelled")] * 3


def test_a_role_that_may_not_cancel_jobs_keeps_its_transaction(db):
    role = f"producer_{uuid.uuid4().hex}"
    db.execute(f"CREATE ROLE {role}; GRANT INSERT ON litepost_outbox, litepost_relay_cancel TO {role}; SET ROLE {role}")
    id = export.enqueue(db).id
    assert litepost.cancel(db, id) is False

    db.execute(f"RESET ROLE; GRANT INSERT ON litepost_relay_job_cancel TO {role}; SET ROLE {role}")
    assert litepost.cancel(db, id) is True


def test_an_outbox_without_the_objects_is_sound_until_migrate_adds_them(empty_postgres):
    with psycopg.connect(empty_postgres) as db:
        db.execute(litepost.ddl("postgres").partition("-- Tracked jobs:")[0])
        litepost.require_current(db)
        testing.reset(db)
        due = export.enqueue(db).id
        later = export.using(deliver_after=timedelta(hours=1)).enqueue(db).id
        assert [litepost.cancel(db, due), litepost.cancel(db, later)] == [False, True]
        db.commit()
        with pytest.raises(litepost.NotMigrated, match="no tables for tracked jobs"):
            litepost.job_status(db, due)

        assert litepost.migrate(db) == (2, 2)
        assert litepost.job_status(db, due).state == "waiting"
        testing.reset(db)
        apply(db, schema.uninstall())
        left = "SELECT relname FROM pg_class WHERE relname ~ '^litepost' UNION SELECT proname FROM pg_proc WHERE proname ~ '^litepost'"
        assert db.execute(left).fetchall() == []


@pytest.mark.parametrize(
    "damage",
    [
        "DROP INDEX litepost_relay_job_log",
        "DROP TRIGGER litepost_relay_job_cancel_insert ON litepost_relay_job_cancel",
        "ALTER TABLE litepost_dead DISABLE TRIGGER litepost_relay_job_dead",
    ],
)
def test_migrate_locks_tables_only_if_an_object_is_missing(db, damage):
    litepost.migrate(db)
    locks = "SELECT count(*) FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'ShareRowExclusiveLock'"
    assert db.execute(locks).fetchall() == [(0,)]

    db.execute(damage)
    assert apply(db, schema.has_job_objects()) is False
    litepost.migrate(db)
    assert apply(db, schema.has_job_objects()) is True
