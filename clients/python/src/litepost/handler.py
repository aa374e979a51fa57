"""What a function of a ``handler`` destination receives and can raise."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

__all__ = ["Event", "Permanent", "Unavailable"]


@dataclass(frozen=True, kw_only=True)
class Event:
    """The argument of a handler."""

    id: str = ""
    """The same in every delivery of the event."""
    seq: int = 0
    topic: str = ""
    key: str | None = None
    type: str = ""
    payload: Any = None
    """Parsed JSON, a ``str`` for other text, or ``bytes``."""
    headers: dict[str, Any] = field(default_factory=dict[str, Any])
    version: int | None = None
    source: str | None = None
    created_at: int = 0
    """Milliseconds since the Unix epoch."""


class Permanent(Exception):
    """The event can never succeed: it becomes a dead letter without further attempts."""


class Unavailable(Exception):
    """A service that the handler needs is down: delivery pauses, and no attempt is counted."""
