"""Cancels a scheduled event or a tracked job in the caller's own transaction.

Invariant: the database decides. The same INSERT reports one row on SQLite and PostgreSQL if it has cancelled anything.
"""

from __future__ import annotations

from typing import TypeAlias
from uuid import UUID

from ._postgres import enqueue as postgres
from ._postgres import steps
from .connections import Connection, Runner, runner
from .errors import translate

__all__ = ["cancel"]

Columns: TypeAlias = tuple[str | None, str | None, str | None]
"""The id, the topic and the dedup_key."""

_INSERT = "INSERT INTO main.litepost_relay_cancel (id, topic, dedup_key) VALUES (?, ?, ?)"
_INSERT_FOR_JOB = "INSERT INTO main.litepost_relay_job_cancel (id, stop) VALUES (?, ?)"


def cancel(
    conn: Connection,
    id: str | UUID | None = None,
    *,
    topic: str | None = None,
    dedup_key: str | None = None,
    stop: bool = False,
) -> bool:
    """Cancels a scheduled event in the transaction that is open on ``conn``, by id or by topic and ``dedup_key``.

    If it returns True and the caller commits, no destination receives the event, and its ``dedup_key`` is free. False
    means that there is no such event, or that it is due or cancelled already.

    By its id, a tracked job can also be cancelled while it is due or retrying: no further attempt then starts. With
    ``stop``, the result is also True for one that is running, and a later :func:`litepost.progress` raises in it.
    """
    selected = columns(id, topic, dedup_key, stop)
    return write(runner(conn), selected, stop)


def columns(id: str | UUID | None, topic: str | None, dedup_key: str | None, stop: bool) -> Columns:
    """Checks the arguments of ``cancel``."""
    values = (str(id) if isinstance(id, UUID) else id, topic, dedup_key)
    given: dict[str, object] = {
        name: value for name, value in zip(("id", "topic", "dedup_key"), values, strict=True) if value is not None
    }
    if list(given) not in (["id"], ["topic", "dedup_key"]):
        raise TypeError("a cancellation needs either an id, or a topic and a dedup_key")
    if type(stop) is not bool:
        raise TypeError("stop must be True or False")
    if stop and id is None:
        raise TypeError("stop=True needs the job's id")
    for name, value in given.items():
        if not isinstance(value, str):
            raise TypeError(f"{name} must be a str, not {type(value).__name__}")
    return values


def write(run: Runner | steps.Driver, selected: Columns, stop: bool) -> bool:
    """Runs the INSERTs in a caller's transaction."""
    if isinstance(run, steps.Driver):
        return steps.run(run, postgres.cancel(selected, stop))
    try:
        return run.insert(_INSERT, selected).rows > 0 or _cancel_job(run, selected[0], stop)
    except Exception as error:
        ours = translate(error)
        if ours is None:
            raise
        raise ours from error


def _cancel_job(run: Runner, id: str | None, stop: bool) -> bool:
    """False in an outbox without the objects for tracked jobs."""
    try:
        return id is not None and run.insert(_INSERT_FOR_JOB, (id, stop)).rows > 0
    except Exception as error:
        if "no such table: main.litepost_relay_job_cancel" in str(error):
            return False
        raise
