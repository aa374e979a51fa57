"""A job's arguments arrive equal, or the enqueue raises TypeError."""

from __future__ import annotations

import collections
import dataclasses
import enum
import json
import sqlite3
from collections.abc import Mapping, Sequence
from contextlib import closing
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Any, Literal, NewType, Optional, TypedDict
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic.alias_generators import to_camel

import litepost
from litepost import testing
from litepost.handler import Event

if TYPE_CHECKING:
    from uuid import UUID as OnlyForTypeCheckers

OrderId = NewType("OrderId", UUID)


class Status(str, enum.Enum):
    PAID = "paid"
    ONE = "1"


class Priority(enum.IntEnum):
    LOW = 1
    HIGH = 2


class Parcel(enum.Enum):
    SMALL = (1, 2)
    LARGE = Decimal("9.5")


class Access(enum.Flag):
    READ = 1
    WRITE = 2


@dataclasses.dataclass(frozen=True)
class Line:
    product: UUID
    price: Decimal
    parts: tuple[Line, ...] = ()
    cents: Decimal = dataclasses.field(init=False, default=Decimal(0))


@dataclasses.dataclass(frozen=True)
class GiftLine(Line):
    pass


@dataclasses.dataclass
class Note:
    text: str
    hidden: Any = dataclasses.field(default=None, compare=False)


class Customer(pydantic.BaseModel, alias_generator=to_camel):
    customer_id: UUID
    joined_on: date
    status: Status


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class Window(TypedDict):
    start: datetime


BERLIN = ZoneInfo("Europe/Berlin")
ZONES = st.sampled_from([None, timezone.utc, timezone(timedelta(hours=5, minutes=30)), BERLIN])
DECIMALS = st.decimals(allow_nan=False, allow_infinity=False)
LINES = st.builds(Line, st.uuids(), DECIMALS)
# Each annotation, with the values that it stands for.
KEYS = [
    (str, st.text()),
    (int, st.integers()),
    (UUID, st.uuids()),
    (OrderId, st.uuids()),
    (date, st.dates()),
    (Status, st.sampled_from(Status)),
    (Priority, st.sampled_from(Priority)),
]
LEAVES = [
    *KEYS,
    (bool, st.booleans()),
    (float, st.floats(allow_nan=False, allow_infinity=False)),
    (Decimal, DECIMALS),
    (datetime, st.datetimes(datetime(1900, 1, 1), datetime(2200, 1, 1), timezones=ZONES)),
    (time, st.times()),
    (Literal["a", 1], st.sampled_from(["a", 1])),
    (Annotated[UUID, "a remark"], st.uuids()),
    (Parcel, st.sampled_from(Parcel)),
    (Access, st.sampled_from([Access.READ, Access.READ | Access.WRITE])),
    (Line, st.builds(Line, st.uuids(), DECIMALS, st.tuples(LINES))),
    (Customer, st.builds(Customer, customerId=st.uuids(), joinedOn=st.dates(), status=st.sampled_from(Status))),
    (Window, st.fixed_dictionaries({"start": st.datetimes()})),
]


def containers(inner, key):
    (hint, values), (key_hint, keys) = inner, key
    return st.sampled_from(
        [
            (Optional[hint], st.none() | values),  # noqa: UP045
            (list[hint], st.lists(values, max_size=3)),
            (Sequence[hint], st.lists(values, max_size=3)),
            (tuple[hint, ...], st.lists(values, max_size=3).map(tuple)),
            (tuple[key_hint, hint], st.tuples(keys, values)),
            (dict[key_hint, hint], st.dictionaries(keys, values, max_size=3)),
            (Mapping[key_hint, hint], st.dictionaries(keys, values, max_size=3)),
        ]
    )


ANNOTATIONS = st.recursive(
    st.sampled_from(LEAVES),
    lambda inner: st.tuples(inner, st.sampled_from(KEYS)).flatmap(lambda pair: containers(*pair)),
    max_leaves=3,
)


@pytest.fixture(scope="module")
def db():
    with closing(sqlite3.connect(":memory:")) as connection:
        litepost.migrate(connection)
        yield connection


def job_with(hint):
    """A job whose parameter has this annotation, its handler, and the values that it has received."""
    jobs, received = litepost.Jobs(), []

    def work(item):
        received.append(item)

    work.__annotations__ = {} if hint is None else {"item": hint}
    return jobs.job(work), jobs, received


def round_trip(db, hint, value):
    job, jobs, received = job_with(hint)
    db.execute("BEGIN")
    try:
        job.enqueue(db, value)
        testing.deliver(db, jobs)
    finally:
        db.rollback()

    [arrived] = received
    return arrived


def exact(value):
    """The value with the type of each part, so that `==` tells 1 from True, and a member from its value."""
    if isinstance(value, dict):
        return [(exact(key), exact(item)) for key, item in value.items()], dict
    if isinstance(value, (list, tuple)):
        return [exact(item) for item in value], type(value)
    return value.isoformat() if isinstance(value, (datetime, time)) else repr(value), type(value)


@settings(max_examples=300, deadline=None, derandomize=True)
@given(st.data())
def test_a_value_of_the_annotated_type_arrives_exactly(db, data):
    hint, values = data.draw(ANNOTATIONS)
    value = data.draw(values)
    assert exact(round_trip(db, hint, value)) == exact(value)


@settings(max_examples=300, deadline=None, derandomize=True)
@given(st.data())
def test_any_value_with_any_annotation_arrives_equal_or_is_refused(db, data):
    hint = data.draw(st.sampled_from([None, Any, UUID | str, "Missing"]) | ANNOTATIONS.map(lambda pair: pair[0]))
    odd_values = st.floats() | st.decimals() | st.binary() | st.sets(st.integers()) | st.timedeltas()
    value = data.draw(odd_values | ANNOTATIONS.flatmap(lambda pair: pair[1]))

    try:
        arrived = round_trip(db, hint, value)
    except TypeError as error:
        assert str(error).startswith("work: the argument 'item' ")  # noqa: PT017
    else:
        assert arrived == value or exact(arrived) == exact(value)


def looped():
    items = []
    items.append(items)
    return items


@pytest.mark.parametrize(
    ("hint", "value", "problem"),
    [
        (None, uuid4(), "UUID would become str; the annotation must name"),
        (None, Status.PAID, "Status would become str"),
        (dict[str, Any], {"at": date(2030, 1, 1)}, "date would become str"),
        (dict, {1: "a"}, "int would become str"),
        (list[int], (1, 2), "tuple would become list"),
        (UUID, str(uuid4()), "str would become UUID"),
        (date, datetime(2030, 1, 1, 12), "does not fit its annotation, datetime.date"),
        (Line, GiftLine(uuid4(), Decimal(1)), "GiftLine would become Line"),
        (Note, Note("a", hidden=uuid4()), "UUID would become str"),
        (Login, Login(password="hunter2"), "SecretStr changes"),
        ("OnlyForTypeCheckers", uuid4(), "outside `if TYPE_CHECKING`"),
        (int, None, "flush the session"),
        (float, float("nan"), "cannot be stored as JSON"),
        (bytes, b"hunter2", "cannot be stored as JSON"),
        (str, "hunter2\ud800", "lone surrogate"),
        (list, looped(), "cannot be stored as JSON"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_refusal_says_what_would_change(db, hint, value, problem):
    with pytest.raises(TypeError, match=f"work: the argument 'item' .*{problem}") as refusal:
        round_trip(db, hint, value)
    assert "hunter2" not in str(refusal.value)


@pytest.mark.parametrize(
    ("hint", "value"),
    [(str, Status.PAID), (Decimal, 0), (float, 1), (dict[str, int], collections.Counter("aab")), (int | str, "a")],
)
def test_a_value_that_arrives_equal_may_have_another_type(db, hint, value):
    assert round_trip(db, hint, value) == value


@pytest.mark.parametrize("fold", [0, 1])
def test_a_time_in_the_repeated_hour_keeps_its_instant(db, fold):
    moment = datetime(2030, 10, 27, 2, 30, tzinfo=BERLIN, fold=fold)
    assert round_trip(db, datetime, moment).timestamp() == moment.timestamp()


def test_an_annotation_that_cannot_be_resolved_leaves_the_others_usable(tx):
    jobs, received = litepost.Jobs(), []

    @jobs.job
    def work(first: OnlyForTypeCheckers | None, second: date, **others: Decimal):
        received.append((first, second, others))

    work.enqueue(tx, None, date(2030, 1, 1), others=Decimal("1.10"))
    testing.deliver(tx, jobs)
    assert received == [(None, date(2030, 1, 1), {"others": Decimal("1.10")})]


@pytest.mark.parametrize(
    ("hint", "stored", "expected"),
    [
        (datetime, '"2030-01-02T03:04:05.000Z"', datetime(2030, 1, 2, 3, 4, 5, tzinfo=timezone.utc)),
        (Decimal, "49.9", Decimal("49.9")),
    ],
)
def test_other_producers_forms_are_restored(hint, stored, expected):
    _, jobs, received = job_with(hint)
    jobs(Event(type="work", payload={"item": json.loads(stored)}))
    assert received == [expected]


class Order(pydantic.BaseModel):
    customers: list[Customer]


class OpenOrder(pydantic.BaseModel, extra="allow"):
    pass


CUSTOMER = {"customer_id": str(UUID(int=1)), "joined_on": "2030-01-01", "status": "paid"}


@pytest.mark.parametrize(
    ("hint", "stored"),
    [
        (Note, {"text": "a", "country": "DE"}),
        (Customer, {**CUSTOMER, "country": "DE"}),
        (Order, {"customers": [CUSTOMER, {**CUSTOMER, "country": "DE"}]}),
    ],
)
def test_a_field_of_a_newer_release_is_not_dropped(hint, stored):
    _, jobs, received = job_with(hint)
    with pytest.raises(TypeError, match=f"'item' does not fit .* the field 'country' in a {hint.__name__}"):
        jobs(Event(type="work", payload={"item": stored}))
    assert received == []


@pytest.mark.parametrize(
    ("hint", "stored"), [(Customer, {to_camel(name): item for name, item in CUSTOMER.items()}), (OpenOrder, CUSTOMER)]
)
def test_a_model_takes_its_aliases_and_the_extra_fields_that_it_allows(hint, stored):
    _, jobs, received = job_with(hint)
    jobs(Event(type="work", payload={"item": stored}))
    assert received[0].model_dump(mode="json") == CUSTOMER
