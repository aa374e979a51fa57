"""SQLModel rows as payloads, after a commit or a flush has expired their columns."""

import asyncio
import sys

import pytest
from pydantic import BaseModel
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
