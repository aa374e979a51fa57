"""What the handler's process does with the options of the job in one call."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable
from typing import Any

from ._job_options import AttemptOptions
from .handler import Event


class JobCall:
    """Sends a job's options to the relay before the job runs."""

    def __init__(self, number: int, argument: Event | list[Event], send: Callable[[dict[str, Any]], None]) -> None:
        self._number = number
        self._argument = argument
        self._send = send

    def report(self, event: Event, options: AttemptOptions) -> None:
        # The relay would apply them to all that the call does.
        called = self._argument
        if not isinstance(called, Event) or (called.id, called.type) != (event.id, event.type):
            _warn_once("a job's retries and uniqueness are ignored, because the handler was called for something else")
        else:
            self._send({"starts": self._number, "options": options})


@functools.cache
def _warn_once(message: str) -> None:
    logging.getLogger("litepost").warning(message)
