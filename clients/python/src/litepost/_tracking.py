"""What one attempt of a tracked job reports: its progress and its result.

Invariant: a value that cannot be stored becomes an error message. An exception would repeat the job.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextvars import ContextVar

from ._json import dumps
from .errors import Cancelled
from .handler import Event

__all__ = ["progress"]

TRACK_HEADER = "litepost-track"
ID_BYTES_MAX = 200
RESULT_BYTES_MAX = 65_536
_PROGRESS_BYTES_MAX = 4_096
_CAUSE_CHARS_MAX = 500


class Unstorable(Exception):
    """A progress or a result is too large, or cannot be encoded."""


def _do_nothing() -> None:
    pass


class TrackedAttempt:
    """Keeps the newest reports until they are taken. A job may report from any thread, and be interrupted anywhere."""

    def __init__(self, is_stopping: Callable[[], bool], on_progress: Callable[[], None] = _do_nothing) -> None:
        self._is_stopping = is_stopping
        self._on_progress = on_progress
        # These change atomically, so an interrupted job leaves no lock held.
        self._progress: deque[str] = deque(maxlen=1)
        self._progress_error: deque[str] = deque(maxlen=1)
        self.result: str | None = None
        self.result_error: str | None = None
        self.has_ended = False

    def report_progress(self, value: object) -> None:
        if self._is_stopping():
            raise Cancelled("the application has stopped the job")

        try:
            self._progress.append(encode(value, "progress", _PROGRESS_BYTES_MAX))
        except Unstorable as error:
            self._progress_error.append(str(error))
        self._on_progress()

    def report_result(self, value: object) -> None:
        try:
            self.result = None if value is None else encode(value, "result", RESULT_BYTES_MAX)
        except Unstorable as error:
            self.result_error = str(error)

    def end(self) -> None:
        """Later reports, as from a task that outlives the job, do nothing."""
        self.has_ended = True
        # Its owner refers to this object, and a cycle would keep the result until the next garbage collection.
        self._on_progress = _do_nothing

    def take_progress(self) -> str | None:
        """The newest progress as JSON, unless it has been taken."""
        return self._progress.pop() if self._progress else None

    def take_progress_error(self) -> str | None:
        """Why the newest unstorable progress was dropped, unless that has been taken."""
        return self._progress_error.pop() if self._progress_error else None


current_attempt: ContextVar[TrackedAttempt | None] = ContextVar("current_attempt", default=None)
"""Set for a tracked call, by the handler's process or by ``deliver``."""


def progress(value: object) -> None:
    """Sets the progress in a tracked job's status. It never waits, and does nothing outside such a job.

    Raises :class:`Cancelled` once the job has been told to stop. A value above 4,096 bytes of JSON, or one that cannot
    be encoded, is reported in the status's ``error`` instead. Another thread needs the job's context, which
    ``asyncio.to_thread`` and ``contextvars.copy_context().run`` pass on.
    """
    attempt = current_attempt.get()
    if attempt is not None and not attempt.has_ended:
        attempt.report_progress(value)


def require_tracking(event: Event) -> None:
    """Raises if a tracked event has come in an untracked call, where nothing has checked its cancellation."""
    if TRACK_HEADER in event.headers and current_attempt.get() is None:
        # Not `Permanent`, because the job can run once the deployment is corrected.
        raise RuntimeError(
            f"the job {event.type!r} is tracked, but this call is not: the relay is older than 0.2.0, "
            "or the sink names a wrapper instead of the jobs object"
        )


def encode(value: object, subject: str, max_bytes: int) -> str:
    """The value as JSON, or raises :class:`Unstorable`."""
    try:
        text = dumps(value)
        size = len(text.encode())
    except Exception as error:  # Serializers are the application's code.
        cause = "it has a lone surrogate" if isinstance(error, UnicodeEncodeError) else str(error)
        cause = cause[:_CAUSE_CHARS_MAX].encode(errors="replace").decode()
        raise Unstorable(f"the {subject} was not stored: it cannot be encoded as JSON: {cause}") from None

    if size > max_bytes:
        raise Unstorable(f"the {subject} was not stored: it has {size} bytes of JSON, and the limit is {max_bytes}")
    return text
