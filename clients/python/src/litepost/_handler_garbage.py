"""Closes the connections that a failed call has abandoned. They are in reference cycles, and may hold a write lock.

Invariant: a full collection follows every failure, but full collections take at most a tenth of the time.
"""

from __future__ import annotations

import gc
import threading
import time

# The pause after a full collection, as a multiple of its duration.
_PAUSE_FACTOR = 9


class GarbageCollector:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pause_until = time.monotonic()
        self._timer: threading.Timer | None = None

    def collect_after_failure(self) -> None:
        """The caller must have dropped the exception, which refers to the call's frames."""
        with self._lock:
            if self._timer is None:
                pause = self._pause_until - time.monotonic()
                if pause <= 0:
                    self._collect_all()
                    return

                # In a thread, because the next call may block the main thread while it waits for the write lock.
                self._timer = threading.Timer(pause, self._collect_postponed)
                self._timer.daemon = True
                self._timer.start()

            # Finds the connection unless it has reached the oldest generation.
            gc.collect(1)

    def close(self) -> None:
        """Python skips its collection at exit if another thread is in the middle of one."""
        if timer := self._timer:
            timer.cancel()
            timer.join()

    def _collect_postponed(self) -> None:
        with self._lock:
            self._collect_all()
            self._timer = None

    def _collect_all(self) -> None:
        started_at = time.monotonic()
        gc.collect()
        ended_at = time.monotonic()
        self._pause_until = ended_at + _PAUSE_FACTOR * (ended_at - started_at)
