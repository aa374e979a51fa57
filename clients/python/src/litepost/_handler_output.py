"""Tags what a handler prints or logs with its level and the event's id, for the relay's log.

Invariant: the record of a failed call reaches every logging handler except those that write to the relay's log. The
relay logs that failure itself, with the payload masked.
"""

from __future__ import annotations

import io
import json
import logging
import os
import sys
import threading
from collections.abc import Iterable
from contextvars import ContextVar
from pathlib import Path
from typing import Any, TextIO

_RECORD_START = "\x1e"
_CHARS_MAX = 8000

FAILURE_LOGGER = "litepost.handler"
# Django also logs the exception of a failed task.
_FAILURE_LOGGERS = (FAILURE_LOGGER, "django.tasks", "django_tasks")

current_event: ContextVar[str | None] = ContextVar("litepost_event", default=None)
_current_level: ContextVar[str] = ContextVar("litepost_level", default="info")
_is_muted: ContextVar[bool] = ContextVar("litepost_muted", default=False)


class TaggedOutput(io.TextIOWrapper):
    """Replaces stdout and stderr, and has their class because libraries check it. Bytes go to the real stream."""

    mode = "w"  # pyright: ignore[reportAssignmentType, reportIncompatibleMethodOverride]

    def __init__(self, stream: TextIO) -> None:
        super().__init__(stream.buffer, stream.encoding, stream.errors, line_buffering=True)
        self._stream = stream
        self._lock = threading.RLock()
        self._unfinished: dict[str | None, str] = {}
        if sys.platform != "win32":
            # Otherwise a child could inherit a lock that another thread holds.
            os.register_at_fork(
                before=self._lock.acquire, after_in_parent=self._lock.release, after_in_child=self._after_fork
            )

    def _after_fork(self) -> None:
        self._unfinished.clear()
        self._lock.release()

    def write(self, text: str) -> int:
        if _is_muted.get():
            return len(text)
        event = current_event.get()
        with self._lock:
            # Libraries probe a stream by writing bytes. That raises here, before the unfinished line is removed.
            lines, _, rest = (self._unfinished.get(event, "") + text).rpartition("\n")
            self._unfinished.pop(event, None)
            self.record(_current_level.get(), lines)
            if len(rest) >= _CHARS_MAX:
                self.record(_current_level.get(), rest)
            elif rest:
                self._unfinished[event] = rest
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def flush(self) -> None:
        """Sends the current event's unfinished line, and any bytes."""
        try:  # noqa: SIM105 - `suppress` is slower, and this runs after every call
            super().flush()
        except ValueError:  # The handler has detached or closed the stream.
            pass
        if self._unfinished:
            with self._lock:
                self.record(_current_level.get(), self._unfinished.pop(current_event.get(), ""))

    def record(self, level: str, text: str) -> None:
        for start in range(0, len(text), _CHARS_MAX):
            message = text[start : start + _CHARS_MAX].encode(errors="replace").decode()
            record = json.dumps({"level": level, "event": current_event.get(), "message": message})
            with self._lock:
                self._stream.write(f"{_RECORD_START}{record}\n")
                self._stream.flush()


def _level_name(number: int) -> str:
    levels = ((logging.ERROR, "error"), (logging.WARNING, "warn"), (logging.INFO, "info"))
    return next((name for least, name in levels if number >= least), "debug")


def _writes_to_stderr(handler: logging.Handler) -> bool:
    """Also if it has opened the stream itself, as ``FileHandler("/dev/stdout")`` does."""
    try:
        if isinstance(handler, logging.FileHandler):
            return os.path.samestat(Path(handler.baseFilename).stat(), os.fstat(2))
        stream: Any = getattr(handler, "stream", None)
        return os.path.sameopenfile(stream.fileno(), 2)
    except (AttributeError, OSError, TypeError, ValueError):
        return False


def _keep_failures_out() -> None:
    handle = logging.Handler.handle

    # Unlike a logger's methods, this also runs behind a queue or a buffer.
    def handle_muted(self: logging.Handler, record: logging.LogRecord) -> bool:
        if record.name not in _FAILURE_LOGGERS or (record.name != FAILURE_LOGGER and record.levelno < logging.ERROR):
            return handle(self, record)
        token = _is_muted.set(True)
        try:
            return not _writes_to_stderr(self) and handle(self, record)
        finally:
            _is_muted.reset(token)

    logging.Handler.handle = handle_muted


def install() -> TaggedOutput:
    """Replaces stdout and stderr. Call it before the application configures its logging."""
    output = TaggedOutput(sys.stderr)
    sys.stdout = sys.stderr = output
    call_handlers = logging.Logger.callHandlers

    # Leaves the application's logging handlers and formats alone, and works for any that writes to the streams.
    def call_handlers_with_level(self: logging.Logger, record: logging.LogRecord) -> None:
        token = _current_level.set(_level_name(record.levelno))
        try:
            call_handlers(self, record)
        finally:
            _current_level.reset(token)

    logging.Logger.callHandlers = call_handlers_with_level
    _keep_failures_out()
    return output
