"""Sends the progress and the result of one tracked call to the relay.

Invariants: the job's own thread never writes to the pipe, where it could block. Nothing follows the call's outcome.
"""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Callable

from ._tracking import TrackedAttempt

_PROGRESS_INTERVAL_S = 0.2


class TrackedCall:
    def __init__(self, number: int, is_stopping: Callable[[], bool], send_line: Callable[[bytes], None]) -> None:
        self.attempt = TrackedAttempt(is_stopping, self._start_sender)
        self._number = number
        self._send_line = send_line
        # Taken by the first progress, and never released.
        self._first_progress = threading.Lock()
        # Held while progress is sent.
        self._sending = threading.Lock()
        # Held until the call ends. Waiting for a lock costs less than waiting for a threading.Event.
        self._running = threading.Lock()
        self._running.acquire()

    def finish(self, outcome: bytes) -> bytes:
        """Ends the reports, and adds what has not been sent to ``outcome``, which is a JSON object."""
        attempt = self.attempt
        with self._sending:
            attempt.end()
            self._send_progress_error()
        self._running.release()

        error = attempt.result_error and json.dumps(attempt.result_error)
        fields = {"result": attempt.result, "progress": attempt.take_progress(), "error": error}
        members = "".join(f',"{name}":{text}' for name, text in fields.items() if text is not None)
        return outcome.removesuffix(b"}") + members.encode() + b"}"

    def _start_sender(self) -> None:
        if self._first_progress.acquire(blocking=False):
            # If the process can start no more threads, the outcome still carries the last progress.
            with contextlib.suppress(RuntimeError):
                threading.Thread(target=self._send_until_end, name="litepost progress", daemon=True).start()

    def _send_until_end(self) -> None:
        # The pipe breaks when the relay ends, which the host notices by itself.
        with contextlib.suppress(OSError):
            self._send_progress()
            while not self._running.acquire(timeout=_PROGRESS_INTERVAL_S):
                self._send_progress()

    def _send_progress(self) -> None:
        with self._sending:
            if self.attempt.has_ended:
                return
            if value := self.attempt.take_progress():
                self._send_line(b'{"progress":%d,"value":%b}\n' % (self._number, value.encode()))
            self._send_progress_error()

    def _send_progress_error(self) -> None:
        if error := self.attempt.take_progress_error():
            self._send_line(b'{"progress":%d,"error":%b}\n' % (self._number, json.dumps(error).encode()))
