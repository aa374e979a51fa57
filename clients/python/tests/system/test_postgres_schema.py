"""Migrations, Alembic and the test helpers on PostgreSQL."""

from __future__ import annotations

import asyncio
import io
import os
import re
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import asyncpg
import psycopg
import psycopg2
import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

import litepost
import litepost.alembic
from conftest import ROOT
from litepost import aio, testing
from test_postgres_enqueue import alchemy, sql

OBJECTS = "SELECT relname FROM pg_class WHERE relname ~ 'litepost' UNION SELECT proname FROM pg_proc WHERE proname ~ 'litepost'"


def test_the_copies_of_the_schema_are_current():
    wanted = b"".join(path.read_bytes() for path in sorted((ROOT / "crates/litepost-postgres/sql").glob("*.sql")))
    for copy in ("clients/python/src/litepost/_postgres/schema.sql", "clients/node/postgres.sql"):
        if os.environ.get("LITEPOST_UPDATE"):
            (ROOT / copy).write_bytes(wanted)
        current = (ROOT / copy).read_bytes() == wanted
        assert current, f"{copy}: run this test with LITEPOST_UPDATE=1"


def enqueue(url, payload, **options):
    with psycopg.connect(url) as conn:
        return litepost.enqueue(conn, "t", payload, **options)


def test_one_of_several_processes_migrates(empty_postgres):
    url = f"{empty_postgres}?options=-c%20default_transaction_isolation%3Dserializable"
    with ThreadPoolExecutor(4) as pool:
        results = list(pool.map(litepost.migrate, [url] * 4))
    assert sorted(results, key=str) == [(2, 2), (2, 2), (2, 2), (None, 2)]


def test_a_migration_commits_itself_unless_a_transaction_is_open(empty_postgres):
    url = empty_postgres

    def check(result):
        assert result == (None, 2)
        litepost.require_current(url)
        sql(url, "DROP SCHEMA public CASCADE; CREATE SCHEMA public")

    async def main():
        async with asyncpg.create_pool(url, min_size=1) as pool:
            check(await aio.migrate(pool))
        async with await psycopg.AsyncConnection.connect(url) as conn:
            check(await aio.migrate(conn))
        check(await aio.migrate(create_async_engine(alchemy(url, "asyncpg"), poolclass=sqlalchemy.NullPool)))

    asyncio.run(main())
    engine = sqlalchemy.create_engine(alchemy(url, "psycopg2"), poolclass=sqlalchemy.NullPool)
    for source in (engine.url, Session(engine), engine.execution_options(isolation_level="AUTOCOMMIT")):
        check(litepost.migrate(source))
    with closing(psycopg2.connect(url)) as conn:
        check(litepost.migrate(conn))
    with psycopg.connect(url, autocommit=True) as conn, conn.transaction(force_rollback=True):
        assert litepost.migrate(conn) == (None, 2)
    assert sql(url, OBJECTS) == []


def test_an_unusable_schema_is_reported(empty_postgres):
    url = empty_postgres
    with pytest.raises(litepost.NotMigrated):
        litepost.require_current(url)
    sql(url, "CREATE TABLE litepost_outbox (mine int)")
    with pytest.raises(litepost.ForeignObject, match="litepost_outbox"):
        litepost.migrate(url)
    sql(url, f"DROP TABLE litepost_outbox; {litepost.ddl('postgres')}")
    for change, error in [
        ("UPDATE litepost_schema SET version = 9 WHERE version = 2", litepost.SchemaNewer),
        ("DROP TABLE litepost_skip", litepost.SchemaDamaged),
        ("ALTER TABLE litepost_outbox DISABLE TRIGGER USER", litepost.SchemaDamaged),
    ]:
        with psycopg.connect(url) as conn, conn.transaction(force_rollback=True):
            conn.execute(change)
            with pytest.raises(error):
                litepost.migrate(conn)


def test_errors_name_an_outbox_in_another_schema(empty_postgres):
    url = empty_postgres
    sql(url, f'CREATE SCHEMA "Odd one"; SET search_path = "Odd one"; {litepost.ddl("postgres")}')
    engine = sqlalchemy.create_engine(alchemy(url, "psycopg2"), poolclass=sqlalchemy.NullPool)

    def hint(function, *args):
        with pytest.raises(litepost.NotMigrated, match='but there is one in "Odd one"') as caught:
            function(*args)
        return re.search("`(.*?)`", caught.value.hint)[1]

    async def enqueue_with_asyncpg():
        async with asyncpg.create_pool(url, min_size=1) as pool, pool.acquire() as conn, conn.transaction():
            await aio.enqueue(conn, "t", "x")

    with psycopg.connect(url) as conn, Session(binds={sqlalchemy.table("orders"): engine}) as session:
        session.begin()
        (statement,) = {
            hint(litepost.enqueue, conn, "t", "x"),
            hint(litepost.cancel, conn, "id"),
            hint(litepost.enqueue, session, "t", "x"),
            hint(asyncio.run, enqueue_with_asyncpg()),
        }
        conn.execute(statement)
        litepost.enqueue(conn, "t", "found")
        assert conn.execute("SELECT current_schema()").fetchone() == ("public",)
        hint(litepost.migrate, conn)

    (option,) = {hint(function, url) for function in (litepost.require_current, testing.events, testing.reset)}
    assert [event.payload for event in testing.events(url + option)] == ["found"]


def test_migrate_names_other_outboxes_only_when_it_creates_one(empty_postgres, caplog):
    url = empty_postgres
    sql(url, "CREATE SCHEMA litepost")
    litepost.migrate(f"{url}?options=-csearch_path%3Dlitepost")
    assert caplog.messages == []

    assert [litepost.migrate(url), litepost.migrate(url)] == [(None, 2), (2, 2)]
    (message,) = caplog.messages
    assert "but there is one in litepost" in message
    assert "?schema=litepost" in message


def test_a_url_may_name_the_tls_mode_as_asyncpg_does(empty_postgres):
    url = empty_postgres.replace("@", ":a?ssl=require&b@")
    for options in ("ssl=disable", "ssl=allow&connect_timeout=60", "connect_timeout=60&ssl=prefer"):
        assert litepost.migrate(alchemy(f"{url}?{options}", "asyncpg")).to_version == 2

    # The server has no certificate that a client trusts.
    for options in ("ssl=verify-ca", "ssl=verify-full", "ssl=verify_full"):
        with pytest.raises(psycopg.OperationalError, match=r"SSL|certificate"):
            litepost.migrate(f"{url}?{options}")
    for options in ("ssl=sometimes", "ssl=require&sslmode=disable"):
        with pytest.raises(ValueError, match="check its options"):
            litepost.migrate(f"{url}?{options}")


def test_no_error_shows_the_password(postgres):
    server = postgres.partition("@")[2].partition("/")[0]
    password = "hunter2"
    for attempt, url in [
        (litepost.migrate, f"postgres://test:{password}@{server}/missing"),
        (litepost.migrate, f"postgres://test:{password}%zz@{server}/postgres"),
        (litepost.migrate, f"postgres://test:a@{password}@{server}/postgres"),
        (litepost.migrate, f"postgres://test:{password}/a@{server}/postgres"),
        (litepost.migrate, f"postgres://test@{server}/postgres?password=a&{password}"),
        (litepost.Outbox, f"postgres://test:{password}@{server}/postgres"),
    ]:
        with pytest.raises((ValueError, psycopg.OperationalError)) as caught:
            attempt(url)
        assert password not in "".join(traceback.format_exception(caught.value))


def test_reset_empties_everything_but_protects_a_database_in_use(empty_postgres):
    url = empty_postgres
    litepost.migrate(url)
    origin = sql(url, "SELECT value FROM litepost_meta WHERE name = 'origin'")
    enqueue(url, "sequenced", key=1, version=1, dedup_key="d")
    sql(url, "SELECT litepost_move(100, 1000)")
    enqueue(url, b"in the intake")
    assert [(event.seq, event.payload) for event in testing.events(url)] == [(1, "sequenced"), (2, b"in the intake")]
    columns = "destination, lane, lanes, start_after, acked, updated_at, owner"
    sql(url, f"INSERT INTO litepost_cursor ({columns}) VALUES ('d', 0, 1, 0, 1, 0, 'relay')")
    with pytest.raises(litepost.LitepostError, match="a relay is delivering"):
        testing.reset(url, force=True)
    sql(url, "UPDATE litepost_cursor SET owner = NULL")
    with pytest.raises(litepost.LitepostError, match="undelivered events"):
        testing.reset(url)
    testing.reset(url, force=True)
    assert not enqueue(url, "new", key=1, version=1, dedup_key="d").duplicate
    sql(url, "SELECT litepost_move(100, 1000)")
    assert sql(url, "SELECT seq, payload FROM litepost_log") == [(1, b"new")]
    assert sql(url, "SELECT value FROM litepost_meta WHERE name = 'origin'") not in (origin, [])


def test_alembic_installs_hides_and_removes_the_outbox(empty_postgres):
    url = empty_postgres
    engine = sqlalchemy.create_engine(alchemy(url, "psycopg"), poolclass=sqlalchemy.NullPool)

    def revision(operation):
        with engine.begin() as conn, Operations.context(MigrationContext.configure(conn)):
            operation()

    revision(litepost.alembic.install)
    installed = sorted(sql(url, OBJECTS))
    enqueue(url, "x")
    for _ in ("in the intake", "in the log"):
        with pytest.raises(litepost.LitepostError, match="undelivered events"):
            revision(litepost.alembic.uninstall)
        sql(url, "SELECT litepost_move(100, 1000)")
    with engine.connect() as conn:
        context = MigrationContext.configure(conn, opts={"include_object": litepost.alembic.include_object})
        assert compare_metadata(context, sqlalchemy.MetaData()) == []
    sql(url, "UPDATE litepost_head SET pruned = seq")
    revision(litepost.alembic.uninstall)
    assert sql(url, OBJECTS) == []

    script = io.StringIO()
    offline = MigrationContext.configure(dialect_name="postgresql", opts={"as_sql": True, "output_buffer": script})
    with Operations.context(offline):
        litepost.alembic.install()
    sql(url, script.getvalue())
    assert sorted(sql(url, OBJECTS)) == installed
