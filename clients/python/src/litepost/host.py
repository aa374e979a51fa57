"""The program that lets a Python class be a destination: ``python -m litepost.host package.module:Class``.

Started by the relay for ``writer_class``, never by hand. It makes the class with the ``connection`` table as keyword
arguments and serves it on stdin and stdout (see ``litepost._writer``). ``litepost.host:socket`` instead forwards to a
writer in another process. Invariants: stdout carries only the protocol (the writer's ``print`` goes to the relay's
log); when the relay is gone, the process finishes its batch if that takes a bounded time, and ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import importlib
import json
import logging
import os
import queue
import signal
import socket
import sys
import threading
import time
import traceback
from typing import IO, Any

from ._startup import is_mistake
from ._writer import WriterServer
from ._writer.server import read_hello
from ._writer.target import logger

__all__ = ["main"]

_FORWARD = "litepost.host:socket"
# How long a batch may go on without a relay. A relay that is asked to stop first waits ten seconds, so a batch of that
# age may belong to an orderly stop, and is given time to finish.
_GRACE_S = 5.0
_OLD_BATCH_S = 9.0
_OLD_BATCH_GRACE_S = 300.0


class _Pipes:
    """The relay's side of the process. Reads in a thread, which notices the end even if the writer blocks the loop."""

    def __init__(self) -> None:
        # The protocol gets descriptors of its own; whatever the writer or its libraries print goes to stderr.
        self.out: IO[bytes] = os.fdopen(os.dup(1), "wb")
        self.source: IO[bytes] = os.fdopen(os.dup(0), "rb", 1 << 16)
        self._null = os.open(os.devnull, os.O_RDWR)
        os.dup2(2, 1)
        os.dup2(self._null, 0)
        self._lines: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self._busy_since: float | None = None

    def send(self, message: dict[str, Any]) -> None:
        self._busy_since = None
        with contextlib.suppress(BrokenPipeError):
            self.out.write(json.dumps(message).encode() + b"\n")
            self.out.flush()

    async def receive(self) -> bytes:
        line = await asyncio.to_thread(self._lines.get)
        self._busy_since = time.monotonic() if line else None
        return line

    def finish(self, *_: object) -> None:
        """Ends the input after the current batch."""
        self._lines.put(b"")

    def watch(self) -> None:
        for line in self.source:
            self._lines.put(line)
        self.finish()
        if self._busy_since is not None:
            # Nobody reads the log any more, and a broken pipe would interrupt the writer.
            os.dup2(self._null, 1)
            os.dup2(self._null, 2)
        ended = time.monotonic()
        time.sleep(_GRACE_S)
        while (since := self._busy_since) and ended - since > _OLD_BATCH_S:
            if time.monotonic() - ended > _OLD_BATCH_GRACE_S:
                break
            time.sleep(_GRACE_S)
        os._exit(1)


def _import(dotted: str, options: dict[str, Any]) -> Any:
    folder = options.get("folder")
    # As `python -m sqloutbox`: the working folder first; the configuration's own folder last.
    if isinstance(folder, str) and folder not in sys.path:
        sys.path.append(folder)
    module, _, name = dotted.rpartition(":")
    found: Any = importlib.import_module(module)
    for part in name.split("."):
        found = getattr(found, part)
    return found


def _construct(found: Any, dotted: str, options: dict[str, Any]) -> object:
    arguments: dict[str, Any] = options.get("connection") or {}
    writer: object = found(**arguments)
    if not callable(getattr(writer, "write_batch", None)):
        raise TypeError(f"{dotted} has no write_batch")
    return writer


async def _serve(pipes: _Pipes, dotted: str, hello: dict[str, Any]) -> int:
    # A service manager sends SIGTERM to all processes of the service.
    signal.signal(signal.SIGTERM, pipes.finish)
    # A batch makes thousands of objects that all stay alive, and the default would scan them again and again.
    gc.set_threshold(100_000)
    threading.Thread(target=pipes.watch, daemon=True).start()
    # The relay recognises a warning by this prefix, whatever format the writer gives the root logger.
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(levelname)s: %(message)s"))
    logger.addHandler(handler)
    logger.propagate = False
    options: dict[str, Any] = hello.get("options") or {}
    found = None
    try:
        found = _import(dotted, options)
        writer = _construct(found, dotted, options)
    except Exception as error:
        traceback.print_exc()
        # This prefix is part of the protocol: the relay reads it as the kind of the error.
        verdict = "invalid writer_class " if is_mistake(error, imported=found is not None) else ""
        pipes.send({"error": f"{verdict}{dotted}: {type(error).__name__}: {error}"})
        return 1
    try:
        await WriterServer(writer).converse(hello, pipes.receive, pipes.send)
    finally:
        pipes.finish()
    return 0


def _forward(pipes: _Pipes, first: bytes, path: str) -> int:
    """Connects the relay to a ``WriterServer`` that listens on a Unix socket."""
    with socket.socket(socket.AF_UNIX) as peer:
        try:
            peer.connect(path)
        except OSError as error:
            pipes.send({"error": f"cannot connect to {path}: {error}"})
            return 1

        def upstream() -> None:
            with contextlib.suppress(OSError):
                peer.sendall(first)
                for line in pipes.source:
                    peer.sendall(line)
                peer.shutdown(socket.SHUT_RDWR)

        threading.Thread(target=upstream, daemon=True).start()
        with contextlib.suppress(OSError):
            for line in peer.makefile("rb"):
                pipes.out.write(line)
                pipes.out.flush()
    return 0


def main(argv: list[str] | None = None) -> int:
    """Runs until stdin is closed. Returns the exit code."""
    arguments = sys.argv[1:] if argv is None else argv
    if len(arguments) != 1 or ":" not in arguments[0]:
        print("usage: python -m litepost.host package.module:Class", file=sys.stderr)
        return 2
    pipes = _Pipes()
    first = pipes.source.readline()
    try:
        hello = read_hello(first)
    except ValueError as error:
        pipes.send({"error": str(error)})
        return 1
    if arguments[0] == _FORWARD:
        return _forward(pipes, first, hello["options"]["connection"]["path"])
    return asyncio.run(_serve(pipes, arguments[0], hello))


if __name__ == "__main__":
    sys.exit(main())
