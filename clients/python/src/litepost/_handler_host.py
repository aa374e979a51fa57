"""The program that the relay starts for a Python ``handler``. It speaks the exec protocol, one event per batch.

Invariant: the handler cannot reach the protocol through stdin or stdout; what it prints goes to the relay's log.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import dataclasses
import importlib
import inspect
import json
import os
import queue
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from typing import IO, Any

from .handler import Event, Permanent, Unavailable

_PROTOCOL = 1
# How long a call may continue after the relay has gone.
_GRACE_S = 5.0
_MESSAGE_CHARS_MAX = 2000
_FIELDS = {field.name for field in dataclasses.fields(Event)}


class _Handler:
    """A function and what it runs in. A sync function runs outside the event loop, as Django's ORM requires."""

    def __init__(self, name: str) -> None:
        self._loop = asyncio.new_event_loop()
        asyncio.set_event_loop(self._loop)
        self._django_db: Any = None
        if os.environ.get("DJANGO_SETTINGS_MODULE"):
            importlib.import_module("django").setup()
            self._django_db = importlib.import_module("django.db")
        module, _, path = name.rpartition(":")
        found: Any = importlib.import_module(module)
        for part in path.split("."):
            found = getattr(found, part)
        # Raises TypeError unless it is callable with one argument.
        inspect.signature(found, follow_wrapped=False).bind(Event())
        if inspect.isgeneratorfunction(found) or inspect.isasyncgenfunction(found):
            raise TypeError("a generator cannot be a handler")
        self._function: Callable[[Event], object] = found

    def call(self, event: Event) -> None:
        self._reset_django()
        try:
            result = self._function(event)
            if inspect.isawaitable(result):
                self._loop.run_until_complete(self._await(result))
        finally:
            self._reset_django()

    async def _await(self, result: Any) -> None:
        await self._reset_django_thread()
        try:
            await result
        finally:
            await self._reset_django_thread()

    def _reset_django(self) -> None:
        """Does what Django does around a request."""
        if self._django_db:
            # A failure to close must not change the outcome of a call.
            with contextlib.suppress(self._django_db.Error):
                self._django_db.reset_queries()
                self._django_db.close_old_connections()

    async def _reset_django_thread(self) -> None:
        """The async ORM has its own connections, in another thread."""
        if self._django_db:
            await importlib.import_module("asgiref.sync").sync_to_async(self._reset_django)()


def _describe(error: BaseException) -> str:
    text = "".join(traceback.format_exception_only(error)).strip()
    # The relay refuses unpaired surrogates.
    return text[:_MESSAGE_CHARS_MAX].encode(errors="replace").decode()


def _read_event(line: bytes) -> Event:
    try:
        [event] = json.loads(line)["events"]
    except (ValueError, RecursionError) as error:
        raise Permanent(f"Python cannot parse the event: {error}") from None
    if "payload_base64" in event:
        event["payload"] = base64.b64decode(event["payload_base64"])
    return Event(**{name: value for name, value in event.items() if name in _FIELDS})


def _outcome(handler: _Handler, line: bytes) -> dict[str, Any]:
    try:
        handler.call(_read_event(line))
    except Unavailable as error:
        return {"unavailable": _describe(error)}
    except BaseException as error:  # Including SystemExit and CancelledError.
        traceback.print_exc()
        return {"rejected": _describe(error), "code": type(error).__name__, "permanent": isinstance(error, Permanent)}
    return {"ok": True}


def _read_lines(source: IO[bytes], lines: queue.SimpleQueue[bytes]) -> None:
    """Runs in a thread, so that a handler that hangs does not outlive the relay."""
    for line in source:
        lines.put(line)
    lines.put(b"")
    time.sleep(_GRACE_S)
    os._exit(1)


def main() -> int:
    """Runs until stdin is closed. Returns the exit code."""
    source, out = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    sys.stdout = sys.stderr
    # A service manager signals every process of the service. The relay stops this one after the current call.
    signal.signal(signal.SIGTERM, lambda _signal, _frame: None)
    lines: queue.SimpleQueue[bytes] = queue.SimpleQueue()
    threading.Thread(target=_read_lines, args=(source, lines), daemon=True).start()

    def send(message: dict[str, Any]) -> None:
        out.write(json.dumps(message).encode() + b"\n")
        out.flush()

    hello = json.loads(lines.get())["hello"]
    name = hello["options"]["handler"]
    try:
        handler = _Handler(name)
    except Exception as error:
        traceback.print_exc()
        send({"error": f"{name}: {_describe(error)}"})
        return 1
    send({"ready": {"protocol": _PROTOCOL}})
    # Counted here, because a line may be unparsable.
    for batch, line in enumerate(iter(lines.get, b""), start=1):
        send({"batch": batch, "outcomes": [_outcome(handler, line)]})
    return 0


if __name__ == "__main__":
    sys.exit(main())
