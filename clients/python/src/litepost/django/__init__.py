"""The Django app: add ``"litepost.django"`` to ``INSTALLED_APPS``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any
from uuid import UUID

from django.db import DEFAULT_DB_ALIAS, connections

from .._cancel import cancel as _cancel
from .._enqueue import enqueue as _enqueue
from .._enqueue import enqueue_many as _enqueue_many
from .._job_status import JobStatus
from .._job_status import job_status as _job_status
from ..event import Enqueued, Event, Key, Payload, Time, Version

__all__ = ["cancel", "enqueue", "enqueue_many", "job_status"]


def enqueue(
    topic: str,
    payload: Payload,
    *,
    using: str | None = None,
    key: Key | None = None,
    type: str = "",
    headers: Mapping[str, Any] | None = None,
    version: Version | None = None,
    dedup_key: str | None = None,
    source: str | None = None,
    deliver_after: Time | None = None,
    expires_at: Time | None = None,
    id: str | UUID | None = None,
) -> Enqueued:
    """Writes one event in the open ``transaction.atomic(using=using)`` block; see :func:`litepost.enqueue`."""
    return _enqueue(
        _connection(using),
        topic,
        payload,
        key=key,
        type=type,
        headers=headers,
        version=version,
        dedup_key=dedup_key,
        source=source,
        deliver_after=deliver_after,
        expires_at=expires_at,
        id=id,
    )


def enqueue_many(events: Iterable[Event], *, using: str | None = None) -> list[Enqueued]:
    """Writes all events or none; see :func:`litepost.enqueue_many`."""
    return _enqueue_many(_connection(using), events)


def cancel(
    id: str | UUID | None = None,
    *,
    topic: str | None = None,
    dedup_key: str | None = None,
    stop: bool = False,
    using: str | None = None,
) -> bool:
    """Cancels an event or a job in the open ``transaction.atomic(using=using)`` block; see :func:`litepost.cancel`."""
    return _cancel(_connection(using), id, topic=topic, dedup_key=dedup_key, stop=stop)


def job_status(id: str | UUID | None, *, using: str | None = None) -> JobStatus | None:
    """The status of a tracked job; see :func:`litepost.job_status`."""
    return _job_status(_connection(using), id)


def _connection(using: str | None) -> Any:
    return connections[using or DEFAULT_DB_ALIAS]
