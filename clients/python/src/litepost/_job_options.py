"""A job's own retries and uniqueness, and how they reach the relay.

Invariant: options are reported only for the event of the running call, and only once its arguments fit. So a release
that cannot run a job leaves it all the attempts of its sink.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, TypeAlias, TypedDict

from .handler import Event

Delay: TypeAlias = float | timedelta
RetryDelay: TypeAlias = Delay | Callable[[int], Delay]

_DELAY_MAX_S = 86_400
_ATTEMPTS_MAX = 2**32 - 1


class AttemptOptions(TypedDict):
    """The options for one attempt, as the relay reads them."""

    max_attempts: int | None
    retry_delay_ms: int | None
    unique: bool


report_options: ContextVar[Callable[[Event, AttemptOptions], None] | None] = ContextVar("report_options", default=None)
"""Set for each call by the handler's process."""


@dataclass(frozen=True)
class JobOptions:
    max_attempts: int | None = None
    retry_delay: RetryDelay | None = None
    unique: bool = False

    def __post_init__(self) -> None:
        attempts: Any = self.max_attempts
        if attempts is not None and not (type(attempts) is int and 1 <= attempts <= _ATTEMPTS_MAX):
            raise ValueError("max_attempts must be a positive integer; it includes the first attempt")

        delay = self.retry_delay
        if delay is not None and not callable(delay) and not 0 <= _seconds(delay) <= _DELAY_MAX_S:
            raise ValueError("retry_delay must be between zero and one day")

        if type(self.unique) is not bool:
            raise TypeError("unique must be True or False")

    def report(self, event: Event) -> None:
        """Tells the relay the options, if there are any, and if a relay has called."""
        report = report_options.get()
        if report and self != _NO_OPTIONS:
            delay_ms = self._delay_ms(event)
            report(event, {"max_attempts": self.max_attempts, "retry_delay_ms": delay_ms, "unique": self.unique})

    def _delay_ms(self, event: Event) -> int | None:
        """The delay if this attempt fails. A function's result is limited to a day."""
        is_last_attempt = self.max_attempts is not None and event.attempt >= self.max_attempts
        if self.retry_delay is None or is_last_attempt:
            return None

        try:
            delay = self.retry_delay(event.attempt) if callable(self.retry_delay) else self.retry_delay
            return math.ceil(min(max(_seconds(delay), 0), _DELAY_MAX_S) * 1000)
        except Exception:  # The job must run all the same.
            logging.getLogger("litepost").exception("retry_delay of %s failed; using the sink's backoff", event.type)
            return None


_NO_OPTIONS = JobOptions()


def _seconds(delay: object) -> float:
    if isinstance(delay, timedelta):
        return delay.total_seconds()
    if isinstance(delay, (int, float)) and not isinstance(delay, bool):
        return delay
    raise TypeError(f"retry_delay must be seconds, a timedelta or a function that returns one, not {delay!r}")
