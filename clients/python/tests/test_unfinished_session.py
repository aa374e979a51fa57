"""The error for a Session that has only read and enqueued, and is closed without a commit."""

import asyncio
import contextlib

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import litepost
from test_uncommitted import async_url, engine, export, logged, stored  # noqa: F401

# ruff: noqa: F811


def with_block(engine, work):
    with Session(engine) as session:
        work(session)


def finally_block(engine, work):
    session = Session(engine)
    try:
        work(session)
    finally:
        session.close()


def dependency(engine, work):
    @contextlib.contextmanager
    def get_session():
        with Session(engine) as session:
            yield session

    with get_session() as session:
        work(session)


async def async_with_block(engine, work):
    async with AsyncSession(engine) as session:
        await work(session)


async def async_finally_block(engine, work):
    session = AsyncSession(engine)
    try:
        await work(session)
    finally:
        await session.close()


async def async_dependency(engine, work):
    @contextlib.asynccontextmanager
    async def get_session():
        async with AsyncSession(engine) as session:
            yield session

    async with get_session() as session:
        await work(session)


errors = pytest.mark.parametrize("own_error", [None, KeyError])


@errors
@pytest.mark.parametrize("request_with", [with_block, finally_block, dependency])
def test_a_lost_job_raises_unless_the_application_does(engine, logged, request_with, own_error):
    def work(session):
        session.execute(text("SELECT 1"))
        export.enqueue(session)
        export.enqueue(session)
        if own_error:
            raise own_error

    with pytest.raises(own_error or litepost.NoTransaction) as caught:
        request_with(engine, work)

    assert own_error or f"'export' in the topic 'jobs', enqueued at {__file__}:" in str(caught.value)
    assert (len(logged()), stored(engine), engine.pool.checkedout()) == (2, 0, 0)


@errors
@pytest.mark.parametrize("request_with", [async_with_block, async_finally_block, async_dependency])
def test_an_asynchronous_session_follows_the_same_rule(async_url, request_with, own_error):
    async def work(session):
        await session.execute(text("SELECT 1"))
        await export.aenqueue(session)
        if own_error:
            raise own_error

    async def request():
        engine = create_async_engine(async_url)
        try:
            with pytest.raises(own_error or litepost.NoTransaction):
                await request_with(engine, work)
            assert engine.pool.checkedout() == 0
        finally:
            await engine.dispose()

    asyncio.run(request())


@pytest.mark.parametrize("writes_first", [True, False])
def test_a_job_that_is_discarded_with_the_application_s_own_rows_is_only_logged(engine, logged, writes_first):
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE drafts (id integer)"))

    with Session(engine) as session:
        session.execute(text("INSERT INTO drafts VALUES (1)" if writes_first else "SELECT 1"))
        export.enqueue(session)
        session.execute(text("SELECT 1" if writes_first else "INSERT INTO drafts VALUES (1)"))

    assert (len(logged()), stored(engine)) == (1, 0)


def test_the_session_is_usable_after_the_error(engine):
    session = Session(engine)
    for _ in range(2):
        session.connection()
        export.enqueue(session)
        with pytest.raises(litepost.NoTransaction):
            session.close()

        session.connection()
        export.enqueue(session)
        session.commit()
        session.close()

    assert stored(engine) == 2
