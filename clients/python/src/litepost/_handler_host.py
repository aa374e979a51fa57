"""The program that the relay starts for a Python ``handler``. It speaks the exec protocol, one event per batch.

With a relay of revision 2, batches carry the attempt number, can be cancelled, and may be answered in any order.
Invariant: the handler cannot reach the protocol through stdin or stdout; what it prints goes to the relay's log.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import dataclasses
import json
import logging
import math
import os
import queue
import re
import sys
import threading
import time
import traceback
from collections.abc import Callable
from types import TracebackType
from typing import IO, Any

from . import _handler_fork, _handler_output
from ._handler_function import Cancellation, Function
from ._handler_outage import is_connect_failure
from ._handler_output import current_event
from .handler import Event, Permanent, Retry, Unavailable

_PROTOCOL = 1
_REVISION = 2
# How long the process may take to end after the relay has closed stdin.
_GRACE_S = 5.0
# The same if calls are running. The relay has then crashed, and its successor is about to repeat them.
_CRASH_GRACE_S = 0.1
_MESSAGE_CHARS_MAX = 2000
_TRACEBACK_CHARS_MAX = 7990
_FIELDS = {field.name for field in dataclasses.fields(Event)}
# Read without parsing the line, which Python may be unable to do.
_NUMBER = re.compile(rb'\{"(batch|cancel)": ?(\d+)')


@dataclasses.dataclass
class _Call:
    number: int
    line: bytes
    cancellation: Cancellation


def _describe(error: BaseException) -> str:
    text = "".join(traceback.format_exception_only(error)).strip()
    # The relay refuses unpaired surrogates.
    return text[:_MESSAGE_CHARS_MAX].encode(errors="replace").decode()


def _handler_frames(error: BaseException) -> TracebackType | None:
    """The traceback from the handler's first frame on."""
    start = frames = error.__traceback__
    while frames:
        if frames.tb_frame.f_globals.get("__name__") in (__name__, Function.__module__) and frames.tb_next:
            start = frames.tb_next
        frames = frames.tb_next
    return start


def _traceback(error: BaseException) -> str:
    """The traceback with its causes. A long one loses its middle."""
    text = "".join(traceback.format_exception(type(error), error, _handler_frames(error))).strip()
    if len(text) > _TRACEBACK_CHARS_MAX:
        half = _TRACEBACK_CHARS_MAX // 2
        text = f"{text[:half]}\n...\n{text[-half:]}"
    return text.encode(errors="replace").decode()


def _log(error: BaseException, name: str) -> None:
    """Gives the exception to the application's error tracking."""
    level = logging.WARNING if isinstance(error, Retry | Unavailable) else logging.ERROR
    details = (type(error), error, _handler_frames(error))
    # A broken logging handler must not change the outcome.
    with contextlib.suppress(Exception):
        # Not created earlier, because `dictConfig` disables the loggers that exist.
        logger = logging.getLogger(_handler_output.FAILURE_LOGGER)
        logger.log(level, "the handler %s failed", name, exc_info=details, extra={"event_id": current_event.get()})


def _read_event(line: bytes) -> Event:
    try:
        batch = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise Permanent(f"Python cannot parse the event: {error}") from None
    [event] = batch["events"]
    current_event.set(event.get("id"))
    if "payload_base64" in event:
        event["payload"] = base64.b64decode(event["payload_base64"])
    return Event(attempt=batch.get("attempt", 1), **{name: value for name, value in event.items() if name in _FIELDS})


class _Host:
    def __init__(self, source: IO[bytes], out: IO[bytes], options: dict[str, Any]) -> None:
        self._source = source
        self._out = out
        self._options = options
        # Whether the relay has ended during a call.
        self._is_abandoned = False
        self._output = _handler_output.install() if options.get("revision", 0) >= _REVISION else None
        self._open: dict[int, Cancellation] = {}
        # ``None`` follows the last call.
        self._calls: queue.SimpleQueue[_Call | None] = queue.SimpleQueue()
        self._take: Callable[[_Call | None], object] = self._calls.put
        threading.Thread(target=self._read_lines, daemon=True).start()

    def send(self, message: dict[str, Any]) -> None:
        self._out.write(json.dumps(message).encode() + b"\n")
        self._out.flush()

    def serve(self, function: Function) -> None:
        """Runs one call at a time, until stdin is closed."""
        self._send_ready()
        for call in iter(self._calls.get, None):
            try:
                function.call(_read_event(call.line), call.cancellation)
            except BaseException as error:  # Including SystemExit and CancelledError.
                self._answer(call, error)
            else:
                self._answer(call, None)

    async def serve_concurrently(self, function: Function) -> None:
        """Runs each call in its own task, until stdin is closed."""
        calls: asyncio.Queue[_Call | None] = asyncio.Queue()
        self._take = lambda call: function.loop.call_soon_threadsafe(calls.put_nowait, call)
        self._send_ready()
        tasks: set[asyncio.Task[None]] = set()
        while call := await calls.get():
            task = asyncio.create_task(self._run(function, call))
            tasks.add(task)
            task.add_done_callback(tasks.discard)
        await asyncio.gather(*tasks)

    def kill_if_abandoned(self) -> None:
        """The children of an abandoned call must not run beside its repetition."""
        if self._is_abandoned:
            _handler_fork.kill_process_group()

    async def _run(self, function: Function, call: _Call) -> None:
        try:
            await function.call_concurrently(_read_event(call.line), call.cancellation)
        except BaseException as error:
            self._answer(call, error)
        else:
            self._answer(call, None)

    def _send_ready(self) -> None:
        self.send({"ready": {"protocol": _PROTOCOL, "revision": _REVISION}})

    def _answer(self, call: _Call, error: BaseException | None) -> None:
        _handler_fork.exit_if_child(error)
        del self._open[call.number]
        if self._output:
            self._output.flush()
            if error is not None:
                _log(error, self._options["handler"])
        outcome = {"ok": True} if error is None else self._failure(error)
        current_event.set(None)
        self.send({"batch": call.number, "outcomes": [outcome]})

    def _failure(self, error: BaseException) -> dict[str, Any]:
        if isinstance(error, Unavailable):
            return {"unavailable": _describe(error)}
        outcome: dict[str, Any] = {"rejected": _describe(error), "code": type(error).__name__}
        outcome["permanent"] = isinstance(error, Permanent)
        if isinstance(error, Retry):
            outcome.update(code="retry_requested", retry_after_ms=math.ceil(error.after.total_seconds() * 1000))
        elif self._options.get("detect_outages") and not outcome["permanent"]:
            # Inspecting an application's exception runs its code.
            with contextlib.suppress(Exception):
                if is_connect_failure(error):
                    outcome["code"] = "connect_failed"
        if self._output:
            outcome["traceback"] = _traceback(error)
        else:
            traceback.print_exception(error)
        return outcome

    def _read_lines(self) -> None:
        """Runs in a thread, so that a call that hangs can be cancelled, and does not outlive the relay."""
        try:
            for line in self._source:
                start = _NUMBER.match(line)
                if start and start[1] == b"batch":
                    number = int(start[2])
                    self._open[number] = cancellation = Cancellation()
                    self._take(_Call(number, line, cancellation))
                elif start and (cancellation := self._open.get(int(start[2]))):
                    cancellation.request()
            self._take(None)
        finally:
            running = self._open.copy()
            self._is_abandoned = bool(running)
            with contextlib.suppress(Exception):
                for cancellation in running.values():
                    cancellation.request()
            time.sleep(_CRASH_GRACE_S if running else _GRACE_S)
            self.kill_if_abandoned()
            os._exit(1)


def main() -> int:
    """Runs until stdin is closed. Returns the exit code."""
    source, out = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    sys.stdout = sys.stderr
    options = json.loads(source.readline())["hello"]["options"]
    host = _Host(source, out, options)
    _handler_fork.release_in_children([source.fileno(), out.fileno()])
    try:
        function = Function(options["handler"])
    except Exception as error:
        sys.stderr.write(traceback.format_exc())
        host.send({"error": f"{options['handler']}: {_describe(error)}"})
        return 1
    try:
        if options.get("concurrent"):
            function.loop.run_until_complete(host.serve_concurrently(function))
        else:
            host.serve(function)
    finally:
        host.kill_if_abandoned()
    return 0


if __name__ == "__main__":
    sys.exit(main())
