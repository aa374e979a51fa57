"""Jobs with ORMs: their sessions enqueue, and their rows are refused as arguments."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pydantic
import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, Session, mapped_column

import litepost
from litepost import testing


class Base(MappedAsDataclass, DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "job_orders"
    id: Mapped[int] = mapped_column(primary_key=True, init=False)


class Basket(pydantic.BaseModel):
    content: object


jobs = litepost.Jobs()
receipts = []


@jobs.job
def send_receipt(order_id: int) -> None:
    receipts.append(order_id)


@jobs.job
def archive(order: Order) -> None:
    raise AssertionError("a row is never an argument")


@pytest.mark.parametrize("is_postgres", [False, True])
def test_sessions_enqueue_with_their_own_method(request, path, is_postgres):
    if is_postgres:
        url = async_url = "postgresql+psycopg://" + request.getfixturevalue("empty_postgres").partition("://")[2]
    else:
        url, async_url = f"sqlite:///{path}", f"sqlite+aiosqlite:///{path}"
    engine = create_engine(url)
    litepost.migrate(engine)
    Base.metadata.create_all(engine)
    receipts.clear()

    with Session(engine) as session, session.begin():
        session.add(order := Order())
        with pytest.raises(TypeError, match="'order_id' is None.*flush the session"):
            send_receipt.enqueue(session, order.id)
        session.flush()
        with pytest.raises(TypeError, match=r"use enqueue\("):
            asyncio.run(send_receipt.aenqueue(session, order.id))
        send_receipt.enqueue(session, order.id)

    async def enqueue_async():
        async_engine = create_async_engine(async_url)
        async with AsyncSession(async_engine) as session, session.begin():
            with pytest.raises(TypeError, match=r"aenqueue\("):
                send_receipt.enqueue(session, 2)
            await send_receipt.aenqueue(session, 2)
        await async_engine.dispose()

    asyncio.run(enqueue_async())
    testing.deliver(engine, jobs)
    engine.dispose()
    assert receipts == [1, 2]


@pytest.mark.parametrize("wrap", [lambda row: row, lambda row: {"rows": [row]}, lambda row: Basket(content=row)])
def test_a_sqlalchemy_row_is_refused(tx, wrap):
    with pytest.raises(TypeError, match="'order' has a row of Order; pass its id"):
        archive.enqueue(tx, wrap(Order()))


DJANGO_ROW = """
import django, django.conf
django.conf.settings.configure(INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"])
django.setup()
from django.contrib.auth.models import User
from django.utils.functional import SimpleLazyObject
row = SimpleLazyObject(User)
"""
SQLMODEL_ROW = """
from sqlmodel import Field, SQLModel
class User(SQLModel, table=True):
    id: int = Field(primary_key=True)
row = User(id=1)
"""
ENQUEUE = """
import litepost, sqlite3
@litepost.Jobs().job
def greet(user: User): pass
greet.enqueue(sqlite3.connect(":memory:"), row)
"""
ROWS = {"django": DJANGO_ROW, "sqlmodel": SQLMODEL_ROW}


# SQLModel is not installed on Python 3.10.
@pytest.mark.parametrize("orm", ROWS if sys.version_info >= (3, 11) else ["django"])
def test_the_rows_of_other_orms_are_refused(orm):
    result = subprocess.run([sys.executable, "-c", ROWS[orm] + ENQUEUE], capture_output=True, text=True)
    assert "TypeError: greet: the argument 'user' has a row of User; pass its id" in result.stderr
