"""The error or warning for events in a SQLAlchemy transaction that ends with neither a commit nor a rollback."""

import asyncio
import contextlib
import gc
import inspect
import subprocess
import sys
import weakref

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import litepost
from litepost import _uncommitted, aio

jobs = litepost.Jobs()


@jobs.job
def export(): ...


@pytest.fixture
def engine(path):
    engine = create_engine(f"sqlite:///{path}")
    yield engine
    engine.dispose()


@pytest.fixture
def async_url(path):
    return f"sqlite+aiosqlite:///{path}"


@pytest.fixture
def logged(caplog, monkeypatch):
    """A function that returns the warnings so far."""
    gc.collect()
    monkeypatch.setattr(_uncommitted, "_reported_lines", set())

    def messages():
        gc.collect()
        return [record.getMessage() for record in caplog.records if record.name == "litepost"]

    return messages


def enqueue(conn):
    if isinstance(conn, (Session, scoped_session)):
        conn.connection()
    elif not conn.in_transaction():
        conn.begin()
    export.enqueue(conn)


def stored(engine):
    with engine.connect() as connection:
        return connection.scalar(text("SELECT count(*) FROM litepost_outbox"))


def closed_session(engine):
    with pytest.raises(litepost.NoTransaction), Session(engine) as session:
        enqueue(session)


def removed_scoped_session(engine):
    session = scoped_session(sessionmaker(engine))
    enqueue(session)
    with pytest.raises(litepost.NoTransaction):
        session.remove()


def closed_connection(engine):
    with engine.connect() as connection:
        enqueue(connection)


def closed_connection_behind_a_proxy(engine):
    with engine.connect() as connection:
        enqueue(weakref.proxy(connection))


def abandoned_session(engine):
    enqueue(Session(engine))


def invalidated_session(engine):
    session = Session(engine)
    enqueue(session)
    session.invalidate()


def committed_session_in_closed_connection(engine):
    with engine.connect() as connection:
        connection.begin()
        with Session(connection) as session:
            enqueue(session)
            session.commit()


def released_savepoint_in_closed_session(engine):
    with Session(engine) as session, session.begin_nested():
        enqueue(session)


def open_savepoint_in_closed_session(engine):
    with Session(engine) as session:
        session.begin_nested()
        enqueue(session)


def enqueue_before_a_rolled_back_savepoint(engine):
    with pytest.raises(litepost.NoTransaction), Session(engine) as session:
        enqueue(session)
        savepoint = session.begin_nested()
        enqueue(session)
        savepoint.rollback()


def second_transaction_of_a_connection(engine):
    with engine.connect() as connection:
        enqueue(connection)
        connection.rollback()
        enqueue(connection)


LOSSES = [
    closed_session,
    removed_scoped_session,
    closed_connection,
    closed_connection_behind_a_proxy,
    abandoned_session,
    invalidated_session,
    committed_session_in_closed_connection,
    released_savepoint_in_closed_session,
    open_savepoint_in_closed_session,
    enqueue_before_a_rolled_back_savepoint,
    second_transaction_of_a_connection,
]


@pytest.mark.parametrize("program", LOSSES)
def test_a_lost_job_is_reported_once_with_its_line(engine, logged, program):
    program(engine)
    [warning] = logged()
    program(engine)

    lines, first = inspect.getsourcelines(enqueue)
    assert f"{__file__}:{first + len(lines) - 1}," in warning
    assert "'export' in the topic 'jobs' was not stored" in warning
    assert (logged(), stored(engine)) == ([warning], 0)


def committed(engine):
    with Session(engine) as session:
        enqueue(session)
        session.commit()
        session.execute(text("SELECT 1"))


def closed_session_in_committed_connection(engine):
    with engine.begin() as connection, Session(connection) as session:
        enqueue(session)


def committed_with_sql(engine):
    with engine.connect() as connection:
        enqueue(connection)
        connection.exec_driver_sql("COMMIT")


def enqueued_by_a_commit_listener(engine):
    for _ in range(2):
        with engine.begin() as connection:
            event.listen(connection, "commit", export.enqueue)


def enqueued_before_and_by_a_commit_listener(engine):
    with engine.begin() as connection:
        enqueue(connection)
        event.listen(connection, "commit", export.enqueue)


def committed_behind_a_proxy(engine):
    with engine.begin() as connection:
        enqueue(weakref.proxy(connection))


def enqueued_by_a_rollback_listener(engine):
    with engine.connect() as connection:
        event.listen(connection, "rollback", export.enqueue)
        connection.begin()
        connection.rollback()


def enqueued_by_a_savepoint_listener(engine):
    with engine.begin() as connection:
        enqueue(connection)
        event.listen(connection, "rollback_savepoint", lambda connection, *_: export.enqueue(connection))
        connection.begin_nested().rollback()


def detached_and_committed_with_sql(engine):
    with engine.connect() as connection:
        enqueue(connection)
        connection.exec_driver_sql("COMMIT")
        connection.detach()


def rolled_back(engine):
    with Session(engine) as session:
        enqueue(session)
        session.rollback()


def failed_block(engine):
    with pytest.raises(ZeroDivisionError), Session(engine) as session, session.begin():
        enqueue(session)
        raise ZeroDivisionError


def rolled_back_with_an_open_savepoint(engine):
    with Session(engine) as session:
        outer = session.begin()
        session.begin_nested()
        enqueue(session)
        outer.rollback()


def released_savepoint_in_a_rolled_back_one(engine):
    with Session(engine) as session:
        outer = session.begin_nested()
        with session.begin_nested():
            enqueue(session)
        outer.rollback()


def duplicate(engine):
    with engine.begin() as connection:
        export.using(dedup_key="once").enqueue(connection)
    with engine.connect() as connection:
        connection.begin()
        export.using(dedup_key="once").enqueue(connection)


@pytest.mark.parametrize(
    ("program", "count"),
    [
        (committed, 1),
        (closed_session_in_committed_connection, 1),
        (committed_with_sql, 1),
        (enqueued_by_a_commit_listener, 2),
        (enqueued_before_and_by_a_commit_listener, 2),
        (committed_behind_a_proxy, 1),
        (enqueued_by_a_rollback_listener, 0),
        (enqueued_by_a_savepoint_listener, 1),
        (detached_and_committed_with_sql, 1),
        (duplicate, 1),
        (rolled_back, 0),
        (failed_block, 0),
        (rolled_back_with_an_open_savepoint, 0),
        (released_savepoint_in_a_rolled_back_one, 0),
    ],
)
def test_a_transaction_that_is_ended_on_purpose_is_not_reported(engine, logged, program, count):
    program(engine)

    assert (logged(), stored(engine)) == ([], count)


def test_each_line_and_each_kind_of_enqueue_is_reported(engine, logged):
    with pytest.raises(litepost.NoTransaction), Session(engine) as session:
        session.connection()
        litepost.enqueue(session, "one", "secret")
        litepost.enqueue_many(session, [litepost.Event("many", "secret")])
        litepost.enqueue_statement(session, "rows", "DELETE FROM secret")

    assert [warning.split("topic ")[1].split()[0] for warning in logged()] == ["'one'", "'many'", "'rows'"]
    assert "secret" not in str(logged())


@pytest.mark.parametrize(("ending", "count"), [("close", 2), ("rollback", 0), ("commit", 0)])
def test_an_asynchronous_session_is_watched_too(async_url, logged, ending, count):
    async def request():
        engine = create_async_engine(async_url)
        with pytest.raises(litepost.NoTransaction) if count else contextlib.nullcontext():
            async with AsyncSession(engine) as session:
                await session.connection()
                await export.aenqueue(session)
                await aio.enqueue(session, "orders", "x")
                await getattr(session, ending)()
        await engine.dispose()

    asyncio.run(request())

    assert [__file__ in warning for warning in logged()] == [True] * count


SCRIPT = """
import os, sys, litepost, sqlalchemy
connection = sqlalchemy.create_engine(sys.argv[1]).connect()
connection.begin()
litepost.enqueue(connection, "orders", "x")
"""


def test_a_transaction_that_is_open_at_exit_is_reported(engine):
    url = engine.url.render_as_string(hide_password=False)
    done = subprocess.run([sys.executable, "-c", SCRIPT, url], capture_output=True, text=True, check=True)

    assert done.stderr.count("an event in the topic 'orders' was not stored") == 1
