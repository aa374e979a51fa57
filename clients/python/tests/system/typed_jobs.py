"""Uses jobs rightly and wrongly. test_mypy.py and the linters' pyright check its types, and nothing runs it.

Both report a comment that has no error to ignore.
"""
# pyright: strict, reportUnnecessaryTypeIgnoreComment=true

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import AsyncGenerator
from datetime import timedelta
from uuid import UUID

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import litepost
from litepost import testing
from litepost.handler import Event

jobs = litepost.Jobs()


@jobs.job
def send_receipt(order_id: UUID, *, copies: int = 1) -> str:
    return f"{copies} for {order_id}"


@jobs.job(name="survey", topic="slow")
@jobs.job
async def send_survey(email: str) -> int:
    return len(email)


@jobs.job(takes_event=True)
def charge(event: Event, cents: int) -> None:
    print(event.id, cents)


@jobs.job(name="bill")
@jobs.job(takes_event=True, max_attempts=3, retry_delay=lambda attempt: timedelta(seconds=2**attempt), unique=True)
def invoice(event: Event, cents: int) -> None:
    print(event.id, cents)


@contextlib.asynccontextmanager
async def traced(event: Event) -> AsyncGenerator[str]:
    yield event.id


jobs.around = lambda event: contextlib.nullcontext(event.id)
jobs.around = traced


async def use(db: sqlite3.Connection, session: Session, async_session: AsyncSession, order_id: UUID) -> None:
    send_receipt.enqueue(db, order_id)
    send_receipt.using(key=order_id, deliver_after=timedelta(hours=1)).enqueue(session, order_id=order_id, copies=2)
    await send_survey.using(dedup_key="7").aenqueue(async_session, "ada@example.com")
    invoice.enqueue(session, 1)
    jobs.job(retry_delay=60)
    jobs.job(retry_delay=lambda attempt: attempt * 0.5)
    print(charge.enqueue(session, cents=1).duplicate)

    send_receipt(order_id).upper()
    (await send_survey("ada@example.com")).bit_length()
    charge(Event(), 1)
    testing.deliver(db, jobs)


async def mistakes(session: Session, async_session: AsyncSession, order_id: UUID) -> None:
    send_receipt.enqueue(session, 7)  # type: ignore[arg-type]
    send_receipt.enqueue(session)  # type: ignore[call-arg]
    send_receipt.enqueue(session, order_id, copy=2)  # type: ignore[call-arg]
    send_receipt.using(key=1).enqueue(session, order_id, copies="2")  # type: ignore[arg-type]
    send_receipt.using(delay=1)  # type: ignore[call-arg]
    send_receipt(7)  # type: ignore[arg-type]
    send_survey.enqueue(async_session, "ada@example.com")  # type: ignore[arg-type]
    await send_survey.aenqueue(session, "ada@example.com")  # type: ignore[arg-type]
    await send_survey.aenqueue(async_session, 7)  # type: ignore[arg-type]
    charge.enqueue(session, Event())  # type: ignore[arg-type]
    invoice.enqueue(session, "1")  # type: ignore[arg-type]
    jobs.job(max_attempts="3")  # type: ignore[call-overload]
    jobs.job(retry_delay="1m")  # type: ignore[call-overload]
    jobs.job(unique="yes")  # type: ignore[call-overload]
    jobs.around = contextlib.nullcontext()  # type: ignore[assignment]
    charge(1)  # type: ignore[arg-type, call-arg]
