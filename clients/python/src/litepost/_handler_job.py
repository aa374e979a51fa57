"""What the handler's process does with the options of the job in one call.

A current relay gets them before the job runs. For an earlier one, they change the answer to an exception.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable
from typing import Any

from ._job_options import AttemptOptions
from .handler import Event


class JobCall:
    """``send`` is None if the relay does not take a job's options."""

    def __init__(
        self, number: int, argument: Event | list[Event], send: Callable[[dict[str, Any]], None] | None
    ) -> None:
        self._number = number
        self._argument = argument
        self._send = send
        self._options_for_exception: AttemptOptions | None = None

    def report(self, event: Event, options: AttemptOptions) -> None:
        # The relay would apply them to all that the call does.
        called = self._argument
        if not isinstance(called, Event) or (called.id, called.type) != (event.id, event.type):
            _warn_once("a job's retries and uniqueness are ignored, because the handler was called for something else")
        elif self._send:
            self._send({"starts": self._number, "options": options})
        else:
            self._options_for_exception = options
            _warn_once(
                "this relay runs every enqueue of a unique job, and applies a job's own retries only to exceptions "
                "and within the sink's max_attempts; upgrade it"
            )

    def apply_retries(self, rejection: dict[str, Any], error_class: str) -> None:
        """Expresses the job's retries in the terms of an earlier relay."""
        options = self._options_for_exception
        if options is None or not isinstance(self._argument, Event) or rejection["permanent"]:
            return

        max_attempts = options["max_attempts"]
        delay_ms = options["retry_delay_ms"]
        if rejection["code"] == "connect_failed" and (max_attempts is not None or delay_ms is not None):
            rejection["code"] = error_class

        if max_attempts is not None and self._argument.attempt >= max_attempts:
            rejection["permanent"] = True
        elif delay_ms is not None and "retry_after_ms" not in rejection:
            rejection.update(code="retry_requested", retry_after_ms=delay_ms)


@functools.cache
def _warn_once(message: str) -> None:
    logging.getLogger("litepost").warning(message)
