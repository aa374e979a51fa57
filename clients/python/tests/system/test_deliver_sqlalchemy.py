"""The test helpers with SQLAlchemy's sessions and asynchronous engines."""

from __future__ import annotations

import asyncio

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

import litepost
from litepost import aio, testing
from litepost.testing import litepost_outbox as litepost_outbox
from test_postgres_enqueue import alchemy

ADD_ORDER = text("INSERT INTO orders (total) VALUES (1)")
COUNT_ORDERS = text("SELECT count(*) FROM orders")


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    total: Mapped[int]


@pytest.fixture
def engine(path):
    engine = create_engine(f"sqlite:///{path}")
    with engine.begin() as connection:
        litepost.enqueue_many(connection, [litepost.Event("t", "a"), litepost.Event("t", "b")])
    yield engine
    engine.dispose()


@pytest.mark.parametrize("open_session", [Session, lambda engine: scoped_session(sessionmaker(engine))])
def test_a_session_that_has_read_does_not_lock_the_handler_out(engine, open_session):
    def handler(_):
        with engine.begin() as connection:
            connection.execute(ADD_ORDER)

    session = open_session(engine)
    assert session.scalar(COUNT_ORDERS) == 0
    testing.deliver(session, handler)
    assert session.scalar(COUNT_ORDERS) == 2

    session.close()
    assert testing.deliver(engine, handler) == []


def test_a_session_that_has_written_commits_nothing(engine):
    for _ in range(2):
        with Session(engine) as session:
            assert len(testing.deliver(session, lambda _: session.execute(ADD_ORDER))) == 2
            assert session.scalar(COUNT_ORDERS) == 2


@pytest.mark.parametrize("open_session", [Session, lambda engine: scoped_session(sessionmaker(engine))])
@pytest.mark.parametrize(
    "change",
    [
        lambda session, _: session.add(Order(total=2)),
        lambda _, order: setattr(order, "total", 2),
        lambda session, order: session.delete(order),
    ],
    ids=["new", "changed", "deleted"],
)
def test_the_record_shares_the_transaction_of_unflushed_changes(engine, open_session, change):
    with engine.begin() as connection:
        connection.execute(ADD_ORDER)
    session = open_session(engine)

    for end_transaction, totals_are_kept in [(session.rollback, True), (session.commit, False)]:
        order = session.get(Order, 1)
        assert len(testing.deliver(session, lambda _, order=order: change(session, order))) == 2
        end_transaction()
        assert (session.scalars(text("SELECT total FROM orders")).all() == [1]) == totals_are_kept

    session.close()
    assert testing.deliver(engine, print) == []


@pytest.mark.parametrize("wrap", [Session, lambda connection: connection])
def test_the_rollback_of_a_connection_forgets_what_was_delivered(engine, wrap):
    for _ in range(2):
        with engine.connect() as connection:
            connection.begin()
            database = wrap(connection)
            database.execute(COUNT_ORDERS)
            assert len(testing.deliver(database, print)) == 2


@pytest.fixture
def run():
    """Runs coroutines in one event loop, as the application does."""
    loop = asyncio.new_event_loop()
    yield loop.run_until_complete
    loop.close()


@pytest.fixture(params=["file", "memory", "asyncpg", "psycopg"])
def litepost_database(request, tmp_path, run):
    """An asynchronous engine whose pool has a connection of the application's loop."""
    sqlite_urls = {"file": f"sqlite+aiosqlite:///{tmp_path}/shop.db", "memory": "sqlite+aiosqlite://"}
    url = sqlite_urls.get(request.param) or alchemy(request.getfixturevalue("empty_postgres"), request.param)
    engine = create_async_engine(url)
    run(execute(engine, text("CREATE TABLE orders (total INTEGER)")))
    yield engine
    run(engine.dispose())


async def execute(engine, statement):
    async with engine.begin() as connection:
        result = await connection.execute(statement)
        return result.scalar() if result.returns_rows else None


async def enqueue_two(engine):
    async with engine.begin() as connection:
        await aio.enqueue_many(connection, [litepost.Event("t", "a"), litepost.Event("t", "b")])


def test_run_sync_awaits_the_handler_in_the_loop_of_the_test(litepost_database, run):
    async def test():
        loop = asyncio.get_running_loop()

        async def handler(_):
            assert asyncio.get_running_loop() is loop
            await execute(litepost_database, ADD_ORDER)

        async with AsyncSession(litepost_database) as session:
            assert await session.scalar(COUNT_ORDERS) == 0
            await session.run_sync(testing.deliver, handler)
            assert await session.scalar(COUNT_ORDERS) == 2

    run(aio.migrate(litepost_database))
    run(enqueue_two(litepost_database))
    run(test())


@pytest.mark.parametrize("is_test_async", [False, True])
def test_the_fixture_takes_an_async_engine(litepost_outbox, litepost_database, run, is_test_async):
    async def handler(_):
        await execute(litepost_database, ADD_ORDER)

    def test():
        litepost_outbox.assert_enqueued("t", count=2)
        with pytest.raises(ZeroDivisionError):
            litepost_outbox.deliver(lambda _: 1 / 0)
        assert [event.payload for event in litepost_outbox.deliver(handler)] == ["a", "b"]
        assert litepost_outbox.deliver(handler) == []
        litepost_outbox.reset()
        assert litepost_outbox.events() == []

    async def async_test():
        test()

    pool = litepost_database.pool
    run(enqueue_two(litepost_database))
    if is_test_async:
        run(async_test())
    else:
        test()

    assert litepost_database.pool is pool
    assert run(execute(litepost_database, COUNT_ORDERS)) == 2
