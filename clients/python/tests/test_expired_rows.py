"""SQLModel rows as payloads, after a commit or a flush has expired their columns."""

import asyncio
import sys
from typing import Annotated

import pytest
from pydantic import BaseModel, PlainSerializer, computed_field, field_serializer, model_serializer
from sqlalchemy import Column, String, create_engine, inspect, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, defer, deferred, load_only

import litepost
from litepost import aio, testing

if sys.version_info < (3, 11):
    pytest.skip("SQLModel needs Python 3.11", allow_module_level=True)

import sqlmodel

PHOTO = Column("photo", String)
ADA = {"id": 1, "name": "Ada", "plan": "free"}


class Member(sqlmodel.SQLModel, table=True):
    __mapper_args__ = {"properties": {"photo": deferred(PHOTO)}}

    id: int = sqlmodel.Field(primary_key=True)
    name: str
    plan: str
    photo: str = sqlmodel.Field(sa_column=PHOTO)


class Team(BaseModel):
    members: dict[str, list[Member]]
    author: Member | None = sqlmodel.Field(default=None, exclude=True)


@pytest.fixture
def session(path):
    engine = create_engine(f"sqlite:///{path}")
    Member.__table__.create(engine)
    with Session(engine) as session:
        yield session
        session.rollback()
    engine.dispose()


@pytest.fixture
def member(session):
    member = Member(**ADA, photo="large")
    session.add(member)
    session.commit()
    return member


def stored(session, payload):
    session.connection()
    litepost.enqueue(session, "t", payload)
    return testing.events(session)[-1].payload


def test_an_expired_row_is_reloaded_at_any_depth_without_deferred_columns(session, member):
    for payload, expected in [
        (member, ADA),
        ({"rows": [member]}, {"rows": [ADA]}),
        (Team(members={"new": [member]}), {"members": {"new": [ADA]}}),
    ]:
        assert stored(session, payload) == expected
        session.commit()


@pytest.mark.parametrize("autoflush", [True, False])
def test_a_change_since_the_commit_is_kept(session, member, autoflush):
    session.autoflush = autoflush
    member.plan = "paid"
    assert stored(session, member) == {**ADA, "plan": "paid"}


@pytest.mark.parametrize("option", [defer(Member.plan), load_only(Member.name)])
def test_a_column_that_the_query_deferred_is_not_loaded(session, member, option):
    session.expunge_all()
    member = session.scalar(select(Member).options(option))
    for _ in range(3):
        assert stored(session, member) == {"id": 1, "name": "Ada"}
        session.commit()


def test_a_reload_does_not_hide_that_no_transaction_is_open(session, member):
    with pytest.raises(litepost.NoTransaction):
        litepost.enqueue(session, "t", member)
    with pytest.raises(litepost.NoTransaction):
        litepost.enqueue_many(session, [litepost.Event("t", member)])


class Named(sqlmodel.SQLModel):
    id: int = sqlmodel.Field(primary_key=True)
    name: str


class WithModelSerializer(Named, table=True):
    @model_serializer
    def public(self):
        return {"public": self.name}


class WithFieldSerializer(Named, table=True):
    @field_serializer("name")
    def upper(self, name):
        return name.upper()


class WithComputedField(Named, table=True):
    @computed_field
    def initial(self) -> str:
        return self.name[0]


class Bare(Named, table=True):
    pass


class Names(BaseModel):
    rows: list[Annotated[Named, PlainSerializer(lambda row: row.name)]]


class Envelope(BaseModel, extra="allow"):
    rows: tuple[Named, ...]


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize(
    ("model", "wrap", "expected"),
    [
        (WithModelSerializer, lambda row: row, {"public": "Ada"}),
        (WithModelSerializer, lambda row: {"rows": [row]}, {"rows": [{"public": "Ada"}]}),
        (WithFieldSerializer, lambda row: row, {"id": 1, "name": "ADA"}),
        (WithComputedField, lambda row: row, {"id": 1, "name": "Ada", "initial": "A"}),
        (Bare, lambda row: Names(rows=[row]), {"rows": ["Ada"]}),
    ],
)
def test_a_serializer_may_begin_the_transaction(session, model, wrap, expected, is_batch):
    model.__table__.create(session.get_bind())
    row = model(id=1, name="Ada")
    session.add(row)
    session.commit()

    if is_batch:
        litepost.enqueue_many(session, [litepost.Event("t", wrap(row))])
    else:
        litepost.enqueue(session, "t", wrap(row))
    session.commit()

    assert [event.payload for event in testing.events(session)] == [expected]


def test_a_serializer_that_reads_no_row_does_not_hide_that_no_transaction_is_open(session, member):
    with pytest.raises(litepost.NoTransaction):
        litepost.enqueue(session, "t", [WithFieldSerializer(id=1, name="Ada"), Names(rows=[]), member])


def test_a_row_is_found_behind_a_plain_annotation_and_in_an_extra_field(session, member):
    Bare.__table__.create(session.get_bind())
    row = Bare(id=1, name="Ada")
    session.add(row)
    session.commit()

    assert stored(session, Envelope(rows=(row,), extra=member)) == {"rows": [{"id": 1, "name": "Ada"}], "extra": ADA}


def test_a_detached_row_is_refused_unless_it_is_excluded(session, member):
    session.close()
    with pytest.raises(ValueError, match=r"Member .*expired.*session\.refresh"):
        stored(session, member)
    assert testing.events(session) == []
    assert stored(session, Team(members={}, author=member)) == {"members": {}}


def test_async_code_must_refresh_after_a_commit_but_not_after_a_flush(path, member):
    async def main(session):
        member = await session.get(Member, 1)
        await session.commit()
        await session.begin()
        with pytest.raises(ValueError, match=r"await session\.refresh"):
            await aio.enqueue(session, "t", member)
        assert await session.run_sync(stored, member) == ADA

        member.plan = text("'paid'")
        await session.flush()
        assert "plan" in inspect(member).expired_attributes
        await aio.enqueue(session, "t", member)
        await session.commit()

    async def in_session():
        engine = create_async_engine(f"sqlite+aiosqlite:///{path}")
        async with AsyncSession(engine) as session:
            await main(session)
        await engine.dispose()

    asyncio.run(in_session())
    assert [event.payload for event in testing.events(path)] == [ADA, {"id": 1, "name": "Ada"}]
