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


@jobs.job(track=True)
def import_file(upload_id: int, *, strict: bool = False) -> dict[str, int]:
    litepost.progress({"percent": 40})
    return {"rows": 212}


@import_file.on_dead
def import_died(dead: litepost.DeadJob, upload_id: int, *, strict: bool = False) -> None:
    print(dead.id.upper(), dead.reason.upper(), dead.error, dead.attempts + 1)


@send_survey.on_dead
async def survey_died(dead: litepost.DeadJob, email: str) -> None: ...


@charge.on_dead
def charge_died(dead: litepost.DeadJob, cents: int) -> None: ...


def hook_with_another_type(dead: litepost.DeadJob, cents: str) -> None: ...
def hook_with_another_name(dead: litepost.DeadJob, euros: int) -> None: ...
def hook_without_arguments(dead: litepost.DeadJob) -> None: ...
def hook_without_dead_job(cents: int) -> None: ...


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

    job_id = import_file.enqueue(db, 7).id
    status = litepost.job_status(session, job_id) or await litepost.aio.job_status(async_session, job_id)
    if status and not status.finished and status.state != "running":
        litepost.cancel(db, job_id, stop=True)
    litepost.cancel(db, topic=import_file.topic, dedup_key=f"{import_file.name}:7")
    await survey_died(litepost.DeadJob("7", "expired", None, 0), "ada@example.com")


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
    jobs.job(track="yes")  # type: ignore[call-overload]
    charge.on_dead(hook_with_another_type)  # type: ignore[arg-type]
    charge.on_dead(hook_with_another_name)  # type: ignore[arg-type]
    charge.on_dead(hook_without_arguments)  # type: ignore[arg-type]
    charge.on_dead(hook_without_dead_job)  # type: ignore[arg-type]
    litepost.job_status(session, 7)  # type: ignore[arg-type]
    charge(1)  # type: ignore[arg-type, call-arg]
