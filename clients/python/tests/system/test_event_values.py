"""Dataclasses, enums and Pydantic models as payloads, and a timedelta as a time."""

from __future__ import annotations

import asyncio
import enum
import subprocess
import sys
import time
from dataclasses import dataclass, field
from datetime import date, timedelta
from decimal import Decimal
from typing import Any, ClassVar
from uuid import UUID

import aiosqlite
import pydantic
import pytest
import sqlalchemy

import litepost
from conftest import log
from litepost import Event, aio, testing
from test_postgres_enqueue import DRIVERS, transaction

HOUR = timedelta(hours=1)
HOUR_MS = 3_600_000


class Status(enum.Enum):
    PAID = "paid"
    DUE = date(2030, 1, 2)
    UNKNOWN = 0


@dataclass(frozen=True, slots=True)
class Line:
    price: Decimal
    currency: ClassVar[str] = "EUR"


@dataclass
class Box:
    content: Any = None


class Customer(pydantic.BaseModel):
    id: UUID
    credit: Decimal
    status: Status = Status.PAID
    password: str = pydantic.Field(default="secret", exclude=True)


class Model(pydantic.BaseModel):
    content: Any = None
    ratio: float = 0.5


CUSTOMER = Customer(id=UUID(int=1), credit=Decimal("0.10"))
CUSTOMER_JSON = '{"id":"00000000-0000-0000-0000-000000000001","credit":"0.10","status":"paid"}'


@pytest.mark.parametrize(
    ("payload", "stored"),
    [
        (Line(Decimal("49.90")), '{"price":"49.90"}'),
        (Box([Line(Decimal(1)), Status.DUE]), '{"content":[{"price":"1"},"2030-01-02"]}'),
        (Box({date(2030, 1, 2): Box({Status.PAID: 1})}), '{"content":{"2030-01-02":{"content":{"paid":1}}}}'),
        ({Status.DUE: Status.UNKNOWN, Status.UNKNOWN: None}, '{"2030-01-02":0,"0":null}'),
        (Status.PAID, "paid"),
        (CUSTOMER, CUSTOMER_JSON),
        ([Box(CUSTOMER)], f'[{{"content":{CUSTOMER_JSON}}}]'),
        (Model(content=Line(Decimal("1.0"))), '{"content":{"price":"1.0"},"ratio":0.5}'),
        (pydantic.RootModel[list[int]]([1, 2]), "[1,2]"),
    ],
)
def test_objects_are_stored_as_json(tx, payload, stored):
    litepost.enqueue(tx, "t", payload, headers={"status": Status.PAID})
    assert tx.execute("SELECT payload, headers FROM litepost_outbox").fetchall() == [(stored, '{"status":"paid"}')]
    testing.assert_enqueued(tx, "t", payload)
    testing.assert_enqueued(tx, "t", Box("another"), count=0)


def test_subclasses_of_json_types_keep_their_encoding():
    class Price(Decimal, enum.Enum):
        LOW = "1.50"

    class Size(str, enum.Enum):
        def __new__(cls, text, number):
            member = str.__new__(cls, text)
            member._value_ = number
            return member

        SMALL = ("s", 1)

    @dataclass
    class Tagged(dict):
        tag: str = field(default="ignored")

    document = [Price.LOW, {Size.SMALL: Size.SMALL}, Tagged()]
    stored = f'"{Price.LOW!s}",{{"s":"s"}},{{}}'
    assert Event("t", document).row()[4] == f"[{stored}]"
    # A date as a key takes the slower path, which rewrites the document.
    assert Event("t", [*document, {date(2030, 1, 2): 1}]).row()[4] == f'[{stored},{{"2030-01-02":1}}]'
    assert Event("t", Size.SMALL).row()[4] == "s"
    assert Event("t", Tagged()).row()[4] == "{}"


def circular() -> Box:
    box = Box()
    box.content = box
    return box


@pytest.mark.parametrize(
    ("payload", "error", "message"),
    [
        (Box, TypeError, "payload must be"),
        (Customer, TypeError, "payload must be"),
        (Status.UNKNOWN, TypeError, "payload must be"),
        ([Box], TypeError, "payload: Object of type type"),
        (Box({1}), TypeError, "payload: Object of type set"),
        (Box(float("nan")), ValueError, "payload: Out of range"),
        (Model(ratio=float("inf")), ValueError, "payload: Out of range"),
        (Model(content=b"\xff"), ValueError, "payload: Model: .*utf-8"),
        (Model(content=object()), ValueError, "payload: Model: Unable to serialize"),
        (circular(), ValueError, "payload: Circular reference"),
        ({Status.PAID: 1, "paid": 2}, ValueError, "payload: two keys"),
    ],
)
def test_what_json_cannot_hold_is_refused(payload, error, message):
    with pytest.raises(error, match=message):
        Event("t", payload).row()


def test_pydantic_is_not_imported():
    code = "import litepost, sys; litepost.Event('t', {}).row(); assert 'pydantic' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_timedelta_counts_from_the_call_in_every_entry_point(path, conn):
    times = {"deliver_after": HOUR, "expires_at": 2 * HOUR}
    event = Event("t", "x", **times)
    with conn:
        conn.execute("BEGIN")
        litepost.enqueue(conn, "t", "x", **times)
        litepost.enqueue_statement(conn, "t", "DELETE FROM t", **times)
        litepost.enqueue_many(conn, [event])
    with litepost.Outbox(path) as outbox:
        outbox.enqueue("t", "x", **times)
    with sqlalchemy.create_engine(f"sqlite:///{path}", poolclass=sqlalchemy.NullPool).begin() as connection:
        litepost.enqueue(connection, "t", "x", **times)

    async def write():
        async with aiosqlite.connect(path) as db:
            await db.execute("BEGIN")
            await aio.enqueue(db, "t", "x", **times)
            await aio.enqueue_many(db, [event])
            await db.commit()

    asyncio.run(write())
    assert log(path, "deliver_after - created_at, expires_at - created_at") == [(HOUR_MS, 2 * HOUR_MS)] * 7


def test_a_timedelta_in_postgres(empty_postgres):
    async def write(driver):
        async with transaction(driver, empty_postgres) as tx:
            await tx.enqueue("t", Box(Status.PAID), deliver_after=HOUR)

    litepost.migrate(empty_postgres)
    before_ms = time.time_ns() // 1_000_000
    for driver in DRIVERS:
        asyncio.run(write(driver))
    for event in testing.assert_enqueued(empty_postgres, "t", {"content": "paid"}, count=len(DRIVERS)):
        assert before_ms <= event.deliver_after - HOUR_MS <= time.time() * 1000


def test_a_timedelta_may_be_negative_but_not_beyond_the_calendar():
    *_, created_at, deliver_after, _ = Event("t", "x", deliver_after=-HOUR).row()
    assert deliver_after == created_at - HOUR_MS
    # The database would read so large a number as microseconds.
    with pytest.raises(OverflowError):
        Event("t", "x", deliver_after=timedelta(days=365 * 60_000)).row()
