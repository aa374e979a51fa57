"""migrate on every kind of name and connection, inside and outside the caller's transaction."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path

import aiosqlite
import pytest
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlalchemy.pool import SingletonThreadPool, StaticPool

import litepost
from litepost import aio, testing


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "name",
    ["sqlite:///a.db", "sqlite:a.db", "sqlite+aiosqlite:///{}/a.db?timeout=5", "file:a.db?mode=rwc", "file://{}/%61.db",
     "sqlite:///file:a.db?uri=true"],
)  # fmt: skip
def test_sqlite_urls(tmp_path, name):
    name = name.format(tmp_path)
    assert litepost.migrate(name) == (None, 3)
    assert litepost.migrate(make_url("sqlite:///a.db")) == (3, 3)
    litepost.Outbox(name).close()
    assert [path.name for path in tmp_path.iterdir()] == ["a.db"]


@pytest.mark.parametrize(
    "name",
    [":memory:", Path(":memory:"), "", "sqlite://", "sqlite:///:memory:", "file::memory:?cache=shared", "*.db",
     "file:memorydb_default?mode=memory&cache=shared", "sqlite:///file:x?mode=memory&uri=true", "sqlite://host/a.db",
     "mysql://user:secret@host/shop", Path("postgres://user:secret@host/shop"), Path("sqlite:///a.db"),
     "sqlite3:///a.db", "jdbc:sqlite:a.db", "host=db password=secret", " postgres://user:secret@host/shop"],
)  # fmt: skip
def test_other_names_make_no_file(tmp_path, name):
    for attempt in (litepost.migrate, lambda name: litepost.Outbox(name, create=True)):
        with pytest.raises(ValueError) as caught:
            attempt(name)
        assert "secret" not in str(caught.value)
    assert list(tmp_path.iterdir()) == []


def test_an_open_transaction_is_joined():
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute("CREATE TABLE t (x)")
        connection.execute("INSERT INTO t VALUES (1)")
        assert litepost.migrate(connection) == (None, 3)
        litepost.enqueue(connection, "t", "x")
        connection.rollback()
        assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)
        assert litepost.migrate(connection) == (None, 3)


@pytest.mark.parametrize("url", ["sqlite://", "sqlite:///a.db"])
@pytest.mark.parametrize("open_", [lambda e: e.connect(), Session, lambda e: scoped_session(sessionmaker(e))])
def test_sqlalchemy(url, open_):
    engine = create_engine(url)
    with closing(open_(engine)) as connection:
        # SQLAlchemy has begun, and the driver has not.
        connection.execute(text("SELECT 1"))
        assert litepost.migrate(connection) == (None, 3)
        connection.rollback()
        assert litepost.migrate(connection) == (None, 3)
        connection.rollback()
    assert litepost.migrate(engine) == (3, 3)
    engine.dispose()


def test_autocommit_mode():
    engine = create_engine("sqlite:///a.db", isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        connection.execute(text("SELECT 1"))
        litepost.migrate(connection)
        assert litepost.migrate("a.db") == (3, 3)
    engine.dispose()


@pytest.mark.parametrize("pool", [StaticPool, SingletonThreadPool])
@pytest.mark.parametrize(("end", "rows"), [("commit", 1), ("rollback", 0)])
def test_an_engine_that_shares_its_connection_leaves_the_sessions_work_open(pool, end, rows):
    engine = create_engine("sqlite://", poolclass=pool)
    with Session(engine) as session:
        session.execute(text("CREATE TABLE t (x)"))
        session.execute(text("INSERT INTO t VALUES (1)"))
        litepost.migrate(engine)
        assert testing.events(engine) == []
        getattr(session, end)()
        assert session.scalar(text("SELECT count(*) FROM t")) == rows
    engine.dispose()


def test_asynchronous():
    async def work():
        engine = create_async_engine("sqlite+aiosqlite://")
        with pytest.raises(TypeError, match=r"aio\.migrate"):
            litepost.migrate(engine)
        async with engine.connect() as connection, connection.begin() as transaction:
            assert await aio.migrate(connection) == (None, 3)
            await transaction.rollback()
        assert await aio.migrate(engine) == (None, 3)
        session = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
        assert await aio.migrate(session) == (3, 3)
        async with session.begin():
            await aio.enqueue(session, "t", "x")
        await session().run_sync(testing.assert_enqueued, "t")
        await session.remove()
        await engine.dispose()
        async with aiosqlite.connect(":memory:") as connection:
            assert await aio.migrate(connection) == (None, 3)

    asyncio.run(work())


@pytest.mark.parametrize(
    "damage",
    ["DROP TABLE litepost_schema", "DELETE FROM litepost_schema", "DELETE FROM litepost_meta", "DROP TABLE litepost_outbox"],
)  # fmt: skip
def test_damage_is_left_to_the_program(conn, damage):
    conn.executescript(damage)
    with pytest.raises(litepost.SchemaDamaged, match="`litepost migrate "):
        litepost.migrate(conn)
    assert not conn.in_transaction
