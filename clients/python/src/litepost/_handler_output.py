"""Tags what a handler prints or logs with its level and the event's id, for the relay's log."""

from __future__ import annotations

import contextlib
import io
import json
import logging
import sys
import threading
from collections.abc import Iterable
from contextvars import ContextVar
from typing import TextIO

_RECORD_START = "\x1e"
_CHARS_MAX = 8000

current_event: ContextVar[str | None] = ContextVar("litepost_event", default=None)
_current_level: ContextVar[str] = ContextVar("litepost_level", default="info")


class TaggedOutput(io.TextIOWrapper):
    """Replaces stdout and stderr, and has their class because libraries check it. Bytes go to the real stream."""

    mode = "w"  # pyright: ignore[reportAssignmentType, reportIncompatibleMethodOverride]

    def __init__(self, stream: TextIO) -> None:
        super().__init__(stream.buffer, stream.encoding, stream.errors, line_buffering=True)
        self._stream = stream
        self._lock = threading.RLock()
        self._unfinished: dict[str | None, str] = {}

    def write(self, text: str) -> int:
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
        with contextlib.suppress(ValueError):  # The handler has detached or closed the stream.
            super().flush()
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
    return output
