"""The same calls on every PostgreSQL driver, directly and behind PgBouncer in transaction mode."""

from __future__ import annotations

import asyncio
import uuid
from contextlib import asynccontextmanager, closing
from datetime import datetime, timezone

import asyncpg
import psycopg
import psycopg2
import psycopg2.extras
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column

import litepost
import servers
from litepost import Event, aio, testing
from test_deliver import check_due_events_run_once

ORDER = "INSERT INTO orders VALUES (1)"


class Tx:
    """An open transaction, with one interface for synchronous and asynchronous drivers."""

    def __init__(self, conn, execute, api):
        self.conn, self.execute, self.api = conn, execute, api

    async def call(self, name, *args, **options):
        result = getattr(self.api, name)(self.conn, *args, **options)
        return await result if self.api is aio else result

    async def enqueue(self, *args, **options):
        return await self.call("enqueue", *args, **options)

    async def order(self):
        result = self.execute(ORDER)
        return await result if self.api is aio else result


def alchemy(url, driver):
    return url.replace("postgresql:", f"postgresql+{driver}:")


@asynccontextmanager
async def transaction(driver, url):
    """Commits at the end of the block. The row factories are not the defaults."""
    if driver in ("psycopg", "psycopg-raw"):
        cursor = psycopg.RawCursor if driver == "psycopg-raw" else psycopg.Cursor
        with psycopg.connect(url, row_factory=psycopg.rows.dict_row, cursor_factory=cursor) as conn:
            yield Tx(conn, conn.execute, litepost)
    elif driver == "psycopg-pipeline":
        with psycopg.connect(url, autocommit=True) as conn, conn.pipeline(), conn.transaction():
            yield Tx(conn, conn.execute, litepost)
    elif driver == "psycopg2":
        with closing(psycopg2.connect(url, cursor_factory=psycopg2.extras.RealDictCursor)) as conn, conn:
            yield Tx(conn, conn.cursor().execute, litepost)
    elif driver == "psycopg-async":
        async with await psycopg.AsyncConnection.connect(url, autocommit=True) as conn, conn.transaction():
            yield Tx(conn, conn.execute, aio)
    elif driver == "asyncpg":
        async with asyncpg.create_pool(url, min_size=1) as pool, pool.acquire() as conn, conn.transaction():
            yield Tx(conn, conn.execute, aio)
    elif driver.startswith("sqlalchemy+"):
        engine = sqlalchemy.create_engine(alchemy(url, driver.partition("+")[2]), poolclass=sqlalchemy.NullPool)
        with Session(engine) as session, session.begin():
            yield Tx(session, lambda sql: session.execute(sqlalchemy.text(sql)), litepost)
    else:
        # SQLAlchemy's own advice for asyncpg behind PgBouncer.
        names = {"prepared_statement_name_func": lambda: f"s{uuid.uuid4().hex}"} if "asyncpg" in driver else {}
        address = alchemy(url, driver.partition("+")[2])
        engine = create_async_engine(address, poolclass=sqlalchemy.NullPool, connect_args=names)
        async with AsyncSession(engine) as session, session.begin():
            yield Tx(session, lambda sql: session.execute(sqlalchemy.text(sql)), aio)


DRIVERS = ["psycopg", "psycopg-raw", "psycopg-pipeline", "psycopg2", "psycopg-async", "asyncpg"]
DRIVERS += ["sqlalchemy+psycopg", "sqlalchemy+psycopg2", "aio-sqlalchemy+psycopg", "aio-sqlalchemy+asyncpg"]


def sql(url, statement):
    with psycopg.connect(url, autocommit=True) as conn:
        cursor = conn.execute(statement)
        return cursor.fetchall() if cursor.description else None


@pytest.fixture(scope="module")
def shop(postgres):
    sql(postgres, "CREATE DATABASE producers")
    url = f"{postgres.rpartition('/')[0]}/producers"
    litepost.migrate(url)
    sql(url, "CREATE TABLE orders (id int); CREATE ROLE producer LOGIN")
    sql(url, "GRANT INSERT ON orders, litepost_outbox, litepost_relay_cancel TO producer")
    return url


@pytest.fixture
def url(shop):
    testing.reset(shop)
    litepost.set_max_pending(shop, None)
    sql(shop, "DELETE FROM orders")
    return shop


def in_transaction(driver, url, work):
    """Runs ``work`` as a role that may only insert."""

    async def main():
        async with transaction(driver, url.replace("//test@", "//producer@")) as tx:
            return await work(tx)

    return asyncio.run(main())


def payloads(url):
    return [event.payload for event in testing.events(url)]


@pytest.mark.parametrize("driver", DRIVERS)
def test_values_reach_the_log_unchanged(driver, url):
    sent = ["", b"", "\\x00", "\\x", b"\\x00", "a\\b\\\\ 'c' %s $1 ? :d é\U00010348", bytes(range(256)), b"text"]
    odd, late = "%s $1 \\ ' é", 2**63 - 1
    when = datetime(2030, 1, 1, tzinfo=timezone.utc)

    async def work(tx):
        await tx.call("enqueue_many", [Event("t", payload) for payload in sent])
        await tx.call("enqueue_statement", "orders", "DELETE FROM orders WHERE id = ?", [-(2**63)])
        fields = {"key": odd, "type": odd, "dedup_key": odd, "source": odd, "id": odd, "headers": {"h": "\0"}}
        return await tx.enqueue(odd, {"a": 1}, version=late - 1, deliver_after=when, expires_at=late, **fields)

    written = in_transaction(driver, url, work)
    assert (written, written.duplicate) == ((None, odd, late - 1), False)
    before = testing.events(url)
    sql(url, "SELECT litepost_move(100, 100000)")
    assert testing.events(url) == before
    log = sql(url, "SELECT payload, is_binary FROM litepost_log ORDER BY seq")
    assert log[:-2] == [(p, True) if isinstance(p, bytes) else (p.encode(), False) for p in sent]
    assert log[-2] == (b'{"sql":"DELETE FROM orders WHERE id = ?","args":[-9223372036854775808]}', False)
    last = before[-1]
    assert (last.topic, last.key, last.type, last.dedup_key, last.source, last.id) == (odd,) * 6
    assert (last.payload, last.headers) == ({"a": 1}, {"h": "\0"})
    assert (last.version, last.deliver_after, last.expires_at) == (late - 1, 1_893_456_000_000, late)


@pytest.mark.parametrize("driver", DRIVERS)
def test_a_scheduled_event_is_cancelled_and_rescheduled(driver, url):
    async def work(tx):
        options = {"id": "a", "dedup_key": "k", "deliver_after": datetime(2100, 1, 1, tzinfo=timezone.utc)}
        await tx.enqueue("t", "first", **options)
        assert await tx.call("cancel", "a") is True
        assert await tx.call("cancel", "a") is False
        assert not (await tx.enqueue("t", "second", **options)).duplicate
        with pytest.raises(litepost.EventRefused, match="either an id"):
            await tx.call("cancel", "")
        assert await tx.call("cancel", topic="t", dedup_key="k") is True

    in_transaction(driver, url, work)
    assert sql(url, "SELECT count(*) FROM litepost_relay_cancelled") == [(2,)]


def test_the_test_helpers_see_the_cancellation_of_an_event_whose_time_is_in_seconds(url):
    with psycopg.connect(url) as connection:
        connection.execute(
            "INSERT INTO litepost_outbox (id, topic, payload, deliver_after) VALUES ('a', 't', '', 4102444800)"
        )
        assert litepost.cancel(connection, "a") is True

    assert [event.cancelled for event in testing.events(url)] == [True]


@pytest.mark.parametrize("driver", DRIVERS)
def test_many_events_are_written_in_order_or_not_at_all(driver, url):
    """They need several batches, by their number and by their size."""
    sent = [f"{number}{' ' * 400_000 * (number < 4)}" for number in range(2_100)]
    events = [Event("t", text, key=7, version="next", dedup_key=str(n % 2_090)) for n, text in enumerate(sent)]

    async def work(tx):
        with pytest.raises(litepost.DuplicateVersion):
            await tx.call("enqueue_many", [*events, Event("t", "stale", key=7, version=1)])
        return await tx.call("enqueue_many", events)

    results = in_transaction(driver, url, work)
    assert [result.version for result in results] == [*range(1, 2_091), *[None] * 10]
    assert [(event.id, event.payload) for event in testing.events(url)] == [
        (result.id, text) for result, text in zip(results[:2_090], sent, strict=False)
    ]


@pytest.mark.parametrize("driver", DRIVERS)
def test_a_refusal_is_typed_and_keeps_the_transaction(driver, url):
    litepost.set_max_pending(url, 3)

    async def work(tx):
        await tx.order()
        assert (await tx.enqueue("t", "1", key=7, version="next", dedup_key="d")).version == 1
        again = await tx.enqueue("t", "duplicate", key=7, version="next", dedup_key="d")
        assert (again, again.duplicate) == ((None, None, None), True)
        with pytest.raises(litepost.DuplicateVersion):
            await tx.call("enqueue_many", [Event("t", "undone", key=7, version=2), Event("t", "", key=7, version=2)])
        with pytest.raises(litepost.EventRefused, match="^topic must be[^\n]*$"):
            await tx.enqueue("", "x")
        with pytest.raises(litepost.EventRefused, match="payload has a NUL.*as bytes"):
            await tx.enqueue("t", "a\0b")
        with pytest.raises(litepost.EventRefused, match="key has a NUL"):
            await tx.enqueue("t", "x", key="a\0b")
        with pytest.raises(ValueError, match="lone surrogate"):
            await tx.enqueue("t", "\ud800")
        assert (await tx.enqueue("t", "2", key=7, version="next")).version == 2
        await tx.enqueue("t", "3")
        with pytest.raises(litepost.OutboxFull) as full:
            await tx.enqueue("t", "4")
        assert full.value.max_pending == 3

    async def abandoned(tx):
        await tx.enqueue("t", "rolled back")
        raise KeyError

    with pytest.raises(KeyError):
        in_transaction(driver, url, abandoned)
    in_transaction(driver, url, work)
    assert payloads(url) == ["1", "2", "3"]
    assert sql(url, "SELECT id FROM orders") == [(1,)]


def test_every_driver_migrates_and_enqueues_behind_pgbouncer(postgres):
    sql(postgres, "CREATE SCHEMA pooled; CREATE ROLE pooled LOGIN SUPERUSER")

    async def main(pooler):
        for driver in DRIVERS:
            async with transaction(driver, pooler) as tx:
                await tx.call("migrate")
                for _ in range(7):
                    await tx.enqueue("t", driver)
            if driver != "aio-sqlalchemy+asyncpg":
                assert sql(pooler, "SELECT statement FROM pg_prepared_statements") == [], driver

    with servers.pgbouncer(postgres, user="pooled") as pooler:
        asyncio.run(main(pooler))
        assert payloads(pooler) == [driver for driver in DRIVERS for _ in range(7)]


@pytest.mark.parametrize("driver", DRIVERS)
def test_a_missing_outbox_is_reported(driver, url):
    async def work(tx):
        with pytest.raises(litepost.NotMigrated):
            await tx.enqueue("t", "x")
        await tx.order()

    async def main():
        async with transaction(driver, url.replace("//test@", "//elsewhere@")) as tx:
            await work(tx)

    sql(url, "CREATE ROLE elsewhere LOGIN SUPERUSER; ALTER ROLE elsewhere SET search_path = own")
    sql(url, "CREATE SCHEMA own CREATE TABLE orders (id int)")
    try:
        asyncio.run(main())
        assert sql(url, "SELECT id FROM own.orders") == [(1,)]
    finally:
        sql(url, "DROP SCHEMA own CASCADE; DROP ROLE elsewhere")


def test_no_transaction_is_refused(url):
    def refused(conn):
        with pytest.raises(litepost.NoTransaction):
            litepost.enqueue(conn, "t", "x")

    async def arefused(conn):
        with pytest.raises(litepost.NoTransaction):
            await aio.enqueue(conn, "t", "x")
        with pytest.raises(TypeError, match="asynchronous"):
            litepost.enqueue(conn, "t", "x")

    async def main():
        async with await psycopg.AsyncConnection.connect(url, autocommit=True) as conn:
            await arefused(conn)
        async with asyncpg.create_pool(url, min_size=1) as pool, pool.acquire() as conn:
            await arefused(conn)
            with pytest.raises(TypeError, match="a pool has no transaction"):
                await aio.enqueue(pool, "t", "x")
        engine = create_async_engine(alchemy(url, "asyncpg"), isolation_level="AUTOCOMMIT")
        async with engine.begin() as conn:
            await arefused(conn)
        await engine.dispose()

    asyncio.run(main())
    with psycopg.connect(url, autocommit=True) as conn:
        refused(conn)
        with conn.pipeline():
            conn.execute("SELECT 1")
            refused(conn)
    with closing(psycopg2.connect(url)) as conn:
        conn.autocommit = True
        refused(conn)
    engine = sqlalchemy.create_engine(alchemy(url, "psycopg"), poolclass=sqlalchemy.NullPool)
    with engine.connect() as conn, engine.execution_options(isolation_level="AUTOCOMMIT").begin() as automatic:
        refused(conn)
        refused(automatic)
        refused(Session(engine))
    assert payloads(url) == []


@pytest.mark.parametrize("driver", ["psycopg-async", "asyncpg"])
def test_tasks_may_share_a_connection(driver, url):
    async def work(tx):
        calls = [tx.enqueue(topic, str(at)) for at, topic in enumerate(["t", "", "t", "t"])]
        return await asyncio.gather(*calls, return_exceptions=True)

    assert isinstance(in_transaction(driver, url, work)[1], litepost.EventRefused)
    assert payloads(url) == ["0", "2", "3"]


def test_a_task_that_outlives_the_rollback_writes_nothing(url):
    async def main():
        async with await psycopg.AsyncConnection.connect(url, autocommit=True) as conn:
            tasks = [asyncio.ensure_future(aio.enqueue(conn, topic, "x")) for topic in ("", "t")]
            with pytest.raises(litepost.EventRefused):
                async with conn.transaction():
                    await asyncio.gather(*tasks)
            with pytest.raises(litepost.NoTransaction):
                await tasks[1]

    asyncio.run(main())
    assert payloads(url) == []


def test_a_session_writes_its_pending_rows_before_the_event(url):
    class Base(DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        id = mapped_column(sqlalchemy.Integer, primary_key=True)

    engine = sqlalchemy.create_engine(alchemy(url, "psycopg"), poolclass=sqlalchemy.NullPool)
    with Session(engine) as session, session.begin():
        sqlalchemy.event.listen(session, "after_flush", lambda *_: litepost.enqueue(session, "t", "flushed"))
        session.add(Order(id=1))
        litepost.enqueue(session, "t", "after the row")
    assert payloads(url) == ["flushed", "after the row"]


def test_a_session_with_several_binds_uses_the_one_it_changed(url, path):
    orders = sqlalchemy.Table("orders", sqlalchemy.MetaData(), sqlalchemy.Column("id", sqlalchemy.Integer))
    engine = sqlalchemy.create_engine(alchemy(url, "psycopg"), poolclass=sqlalchemy.NullPool)
    default = sqlalchemy.create_engine(f"sqlite:///{path}", poolclass=sqlalchemy.NullPool)
    with Session(default, binds={orders: engine}) as session, session.begin():
        session.execute(orders.insert().values(id=1))
        litepost.enqueue(session, "t", "x")
    assert (payloads(url), payloads(path)) == (["x"], [])


def test_deliver_runs_each_due_event_once(url):
    with psycopg.connect(url) as conn:
        conn.execute("SELECT 1")
        check_due_events_run_once(conn)
