"""The records that sqloutbox's API returns, and its classification of errors."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import datetime, timezone

__all__ = ["DeadRow", "NamespaceHealth", "QueueRow", "classify_write_error", "iso_time"]


@dataclass(frozen=True)
class QueueRow:
    """A pending event. ``prev_seq`` is the event before it in its namespace, or None."""

    seq: int
    tag: str
    payload: bytes
    prev_seq: int | None
    source: str = ""
    attempts: int = 0
    last_attempt_at: str | None = None
    last_error: str | None = None
    last_error_class: str | None = None


@dataclass(frozen=True)
class DeadRow:
    """A dead letter. ``Outbox.replay(seq)`` enqueues it again."""

    seq: int
    namespace: str
    tag: str
    payload: bytes
    prev_seq: int | None
    source: str | None
    attempts: int
    last_error: str | None
    last_error_class: str | None
    dead_lettered_at: str
    reason: str


@dataclass(frozen=True)
class NamespaceHealth:
    """The delivery status of one namespace."""

    namespace: str
    depth: int
    """Pending events, at the destination that has the most."""
    head_attempts: int
    """Failed attempts of the event that blocks the others."""
    is_stuck: bool
    """Whether delivery is stalled for any reason; ``last_error`` gives the reason."""
    last_error: str | None
    last_error_class: str | None
    """TRANSIENT, DETERMINISTIC, ALREADY_APPLIED or UNKNOWN."""
    last_attempt_at: str | None
    """ISO 8601 in UTC. Under the relay, this is the time of the first failure."""
    capacity_pct: float | None = None


_CLASSES = {
    "ALREADY_APPLIED": re.compile("unique constraint|duplicate key|already exists", re.I),
    "TRANSIENT": re.compile(
        "time(d )?out|connection|reset|temporarily unavailable|50[234]|database is locked|busy", re.I
    ),
    "DETERMINISTIC": re.compile("foreign key|not null|no such (column|table)|syntax error|constraint failed", re.I),
}


def classify_write_error(error: str | None) -> str:
    """The class that sqloutbox gives an error message. It is only reported and never decides about delivery."""
    return next((name for name, pattern in _CLASSES.items() if pattern.search(error or "")), "UNKNOWN")


def iso_time(milliseconds: int | None = None) -> str:
    """A time since the Unix epoch, or the current time, as ISO 8601 in UTC."""
    if milliseconds is None:
        return datetime.now(timezone.utc).isoformat()
    return datetime.fromtimestamp(milliseconds / 1000, timezone.utc).isoformat()
