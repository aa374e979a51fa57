"""Runs the event loop of a process that takes one call at a time, also between calls, and ends any process's tasks.

Invariant: the loop runs only in the main thread, and never while a sync function is called there.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Coroutine
from typing import Any

from ._handler_fork import exit_if_child

# How long the loop may be paused during a backlog of sync calls. Running it more often slows short calls.
_CATCH_UP_S = 0.05
# How long cancelled tasks may delay the exit.
_CLOSE_TIMEOUT_S = 1.0


class LoopRunner:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._has_run = False
        self._is_running = False
        self._stopped_at = 0.0

    def is_needed_between_calls(self) -> bool:
        """Whether a call has been async."""
        return self._has_run and self._can_run()

    def complete(self, coroutine: Coroutine[Any, Any, object]) -> object:
        """Returns or raises as the coroutine does. It has then ended, whatever other tasks did meanwhile."""
        task = self._loop.create_task(coroutine)
        task.add_done_callback(self._stop)
        self.run_until(task.done)
        return task.result()

    def catch_up(self) -> None:
        """Handles due timers and closed connections, which a backlog of sync calls would otherwise postpone."""
        if time.monotonic() - self._stopped_at > _CATCH_UP_S:
            # A background task may cancel all others.
            with contextlib.suppress(asyncio.CancelledError):
                self.complete(asyncio.sleep(0))

    def run_until(self, is_done: Callable[[], bool]) -> None:
        """A thread that makes the condition true must then call :meth:`wake`."""
        self._has_run = self._is_running = True
        try:
            while not is_done():
                try:
                    self._loop.run_forever()
                except SystemExit as error:
                    exit_if_child(error)
                    # As in a call, it ends only its own task. Ending the process could cost another event an attempt.
                    if not is_done():
                        self._loop.call_exception_handler({"message": "a task called sys.exit", "exception": error})
        finally:
            self._is_running = False
            self._stopped_at = time.monotonic()

    def wake(self) -> None:
        if self._is_running:
            with contextlib.suppress(RuntimeError):  # The loop has just been closed.
                self._loop.call_soon_threadsafe(self._stop)

    def close(self) -> None:
        """Cancels the background tasks, as ``asyncio.run`` does, and lets Python free all that the loop refers to."""
        if self._can_run() and (tasks := asyncio.all_tasks(self._loop)):
            for task in tasks:
                task.cancel()
            self._loop.run_until_complete(asyncio.wait(tasks, timeout=_CLOSE_TIMEOUT_S))

        asyncio.set_event_loop(None)

    def _can_run(self) -> bool:
        """A sync function may have closed the loop, or given it to a thread."""
        return not self._loop.is_closed() and not self._loop.is_running()

    def _stop(self, _task: object = None) -> None:
        # This can be late, when a sync function is running the loop for its own purposes.
        if self._is_running:
            self._loop.stop()
