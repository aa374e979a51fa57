"""The event that follows a job's dead letter, and calls its ``on_dead`` hook."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Any

from .handler import Event

__all__ = ["DeadJob"]

HOOK_TOPIC = "$litepost.dead"
HOOK_SUFFIX = ":dead"
"""Follows the job's name in the event's type."""
HOOK_HEADER = "litepost-dead"


@dataclass(frozen=True)
class DeadJob:
    """The first argument of an ``on_dead`` hook."""

    id: str
    """The id that the job's enqueue returned."""
    reason: str
    """The dead letter's: ``permanent``, ``max_attempts``, ``max_age`` or ``expired``."""
    error: str | None
    """The message of the last failure, without a traceback."""
    attempts: int


def dead_job(event: Event) -> DeadJob:
    """What a hook's event says about its job. A newer relay may send more members."""
    members: dict[str, Any] = event.headers[HOOK_HEADER]
    known: dict[str, Any] = {field.name: members.get(field.name) for field in fields(DeadJob)}
    return DeadJob(**known)
