"""Decides whether a call that failed by chance is made again, when, and in what size.

Invariant: only a call that is harmless to repeat, or that the marker has cancelled, is resent, and only a few times in
a row. After that, the failure is examined like any other, so that an outage is reported and a bad statement uses its
attempts.
"""

from __future__ import annotations

import logging
import math
import time
from typing import NamedTuple

from .entry import Entry
from .errors import bind_values, is_timeout, is_transient

__all__ = ["Resend", "ResendPolicy", "pause_after"]

logger = logging.getLogger("litepost.writer")

_MAX_FAILURES = 8
_MAX_FAILING_S = 15.0
_MAX_WHOLE_RESENDS = 3
_PAUSE_S = 0.25
# A call that has timed out may still be executed, and would then undo the later ones. sqloutbox waits this long.
_PAUSE_AFTER_TIMEOUT_S = 1.0
_QUERY_PAUSE_STEP_S = 0.02
_MAX_SUSPECTS = 10_000
_LOG_EVERY_S = 60.0


def pause_after(error: str) -> float:
    """Seconds to wait after a call that has failed with this error."""
    return _PAUSE_AFTER_TIMEOUT_S if is_timeout(error) else _PAUSE_S


class Resend(NamedTuple):
    """How the statements of a failed call are sent again."""

    pause_s: float
    restarts_at_one: bool
    """Whether the next call has one statement, instead of all of them."""


class _Streak:
    """Failures in a row."""

    def __init__(self) -> None:
        self.length = 0
        self.is_over_limit = False
        self.is_recurring = False
        """Whether the previous streak began shortly before this one."""
        self._began_at = -math.inf

    def extend(self) -> None:
        now = time.monotonic()
        if not self.length:
            self.is_recurring = now - self._began_at < _MAX_FAILING_S
            self._began_at = now

        self.length += 1
        self.is_over_limit = self.length > _MAX_FAILURES or now - self._began_at >= _MAX_FAILING_S

    def end(self) -> None:
        self.length = 0
        self.is_over_limit = False


class ResendPolicy:
    """Counts the failed calls of one writer."""

    def __init__(self) -> None:
        self._calls = _Streak()
        """The failed calls with events, since one was last delivered or rejected."""
        self._unanswered = _Streak()
        """The failed calls, also those with our own statements, since the writer last confirmed anything."""
        self._suspect_ids: set[str] = set()
        """The events whose call has failed too often. They are not resent again, also after other events succeed."""
        self._max_whole_size = math.inf
        """A larger call is not resent whole, until one has succeeded."""
        self._logged_at = -math.inf
        self.continues_outage: bool | None = None
        """Whether the process may have started during an outage that has not ended. ``None`` before its first call."""

    @property
    def may_be_outage(self) -> bool:
        """Whether the last call failed, except once or twice on a link that has just failed and recovered."""
        return self._calls.length > (2 if self._calls.is_recurring else 0)

    @property
    def needs_extra_call(self) -> bool:
        """Whether to spend a call before the resend. If every second call fails, a lookup takes each good one."""
        return self._calls.length > 0 and self._calls.length % 2 == 0

    def after_failed_call(self, sent: list[Entry], error: str, is_cancelled: bool) -> Resend | None:
        """Counts an exception of the writer. ``None`` if the call is not simply sent again."""
        values = [value for entry in sent for value in bind_values(entry.args)]
        is_harmless = is_cancelled or all(entry.is_harmless_to_repeat for entry in sent)
        if not is_transient(error, values) or not is_harmless:
            return None

        self._calls.extend()
        self._unanswered.extend()
        ids = {entry.event["id"] for entry in sent}
        if sent[0].failed or not ids.isdisjoint(self._suspect_ids):
            return None
        if self._calls.is_over_limit:
            self._suspect_ids = ids.union(self._suspect_ids if len(self._suspect_ids) < _MAX_SUSPECTS else ())
        if self._calls.is_over_limit or self._unanswered.is_over_limit:
            return None

        # The call may be too large, or contain the cause.
        restarts_at_one = len(sent) > self._max_whole_size
        if not restarts_at_one and self._calls.length > _MAX_WHOLE_RESENDS:
            restarts_at_one = True
            self._max_whole_size = len(sent) // 2

        self._log_resend(error)
        return Resend(pause_after(error), restarts_at_one)

    def after_failed_query(self, error: str) -> float | None:
        """Counts an exception for our own statements. Returns the seconds before they are repeated, if they are."""
        if not is_transient(error):
            return None

        self._unanswered.extend()
        return None if self._unanswered.is_over_limit else _QUERY_PAUSE_STEP_S * self._unanswered.length

    def note_answer(self) -> None:
        """The writer has confirmed a statement, which may be a query."""
        self._unanswered.end()

    def note_progress(self) -> None:
        """An event was delivered or rejected."""
        self._calls.end()
        self.continues_outage = False

    def note_confirmed_call(self, size: int) -> None:
        """A call with this many events has succeeded as a whole."""
        if size > self._max_whole_size:
            self._max_whole_size = math.inf

    def _log_resend(self, error: str) -> None:
        if time.monotonic() - self._logged_at > _LOG_EVERY_S:
            self._logged_at = time.monotonic()
            # The text after the exception's class may contain a row's values.
            logger.warning("a call of the writer failed with %s; sending it again", error.partition(":")[0])
