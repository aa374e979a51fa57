"""What a function of a ``handler`` destination receives and can raise."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

__all__ = ["Event", "Permanent", "Retry", "Unavailable"]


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
    attempt: int = 1
    """One more than the number of failed attempts."""


class Permanent(Exception):
    """The event can never succeed: it becomes a dead letter without further attempts."""


class Retry(Exception):
    """The attempt has failed, and the next one is due ``after`` this time: a ``timedelta`` or seconds, up to a day."""

    def __init__(self, after: timedelta | float, message: str | None = None) -> None:
        super().__init__(after, message)
        self.after = after if isinstance(after, timedelta) else timedelta(seconds=after)
        self._message = message
        if not timedelta(0) <= self.after <= timedelta(days=1):
            raise ValueError("the delay of a retry must be between zero and one day")

    def __str__(self) -> str:
        return self._message or f"the handler asked for a retry after {self.after.total_seconds():g} s"


class Unavailable(Exception):
    """A service that the handler needs is down: delivery pauses, and no attempt is counted."""
