"""Runs ``litepost run`` as a child process and forwards its log to the logger ``litepost.relay``.

Invariant: the relay ends when this process ends, even if this process is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import signal
from collections import deque
from pathlib import Path
from typing import Any

from . import _program

__all__ = ["Relay"]

_logger = logging.getLogger("litepost.relay")

# The shell becomes the relay. Its helper waits on a pipe: a line means that the relay has ended, and end of file
# means that this process has died.
_SUPERVISED = 'exec 3<&0; (read -r _ <&3 || kill $$) >&- 2>&- & exec "$0" "$@" 3<&- </dev/null'
# These are meant for the application. The relay would notify systemd in its name, or fetch secrets that it never uses.
_NOT_INHERITED = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID", "DOPPLER_TOKEN")
_LEVELS = {"ERROR": logging.ERROR, "WARN": logging.WARNING, "INFO": logging.INFO}

_pipes: set[int] = set()


def _close_pipes_in_child() -> None:
    """A forked worker must not keep its parent's relay alive."""
    while _pipes:
        os.close(_pipes.pop())


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_pipes_in_child)


class Relay:
    """One relay process."""

    def __init__(self, process: asyncio.subprocess.Process, pipe: int) -> None:
        self._process, self._pipe = process, pipe
        self._stopping = False
        self.output: deque[str] = deque(maxlen=40)
        """The last lines that were not log records: the reason, if the relay refused to start."""
        self.exited = asyncio.create_task(self._watch())
        """Finishes with the exit status."""

    @classmethod
    async def start(cls, config: Path) -> Relay:
        """Starts a relay. It stands by while another relay delivers the same files."""
        variables = {name: value for name, value in _program.environment().items() if name not in _NOT_INHERITED}
        command = ["/bin/sh", "-c", _SUPERVISED, _program.find(), "run", "--config", str(config)]
        reading, writing = os.pipe()
        try:
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=reading,
                stdout=asyncio.subprocess.DEVNULL,
                stderr=asyncio.subprocess.PIPE,
                env={**variables, "LOG_LEVEL": "info"},
                # Ctrl-C is for the application, which decides when delivery stops.
                start_new_session=True,
            )
        except BaseException:
            os.close(writing)
            raise
        finally:
            os.close(reading)
        _pipes.add(writing)
        return cls(process, writing)

    async def stop(self) -> None:
        """Lets the relay record the batches in flight, and waits until it has exited."""
        # systemd signals every process of a service, and a second signal would abort the relay.
        await asyncio.wait([self.exited], timeout=0.05)
        if not self._stopping:
            self._stopping = True
            self._signal(signal.SIGTERM)
        await asyncio.wait([self.exited])

    async def kill(self) -> None:
        """Ends the relay at once, if it is still running."""
        self._signal(signal.SIGKILL)
        await asyncio.wait([self.exited])

    def _signal(self, number: int) -> None:
        if self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._process.pid, number)

    async def _watch(self) -> int:
        stderr, status = self._process.stderr, None
        while status is None:
            # asyncio.run() cancels every task at its end, but this one is needed to stop the relay in good order.
            # ValueError is a line beyond the stream's limit.
            with contextlib.suppress(asyncio.CancelledError, ValueError):
                if stderr is None or stderr.at_eof():
                    status = await self._process.wait()
                else:
                    self._log((await stderr.readline()).decode(errors="replace").rstrip())
        with contextlib.suppress(OSError):
            os.write(self._pipe, b"\n")
        _pipes.discard(self._pipe)
        os.close(self._pipe)
        return status

    def _log(self, line: str) -> None:
        if not line.startswith('{"'):
            self.output.append(line)
            return
        record: dict[str, Any] = json.loads(line)
        message, level = str(record.pop("message", "")), _LEVELS.get(record.pop("level", ""), logging.DEBUG)
        self._stopping |= message.startswith(("stopping:", "stopping after"))
        fields = "".join(f" {key}={value}" for key, value in record.items() if key not in ("timestamp", "target"))
        _logger.log(level, "%s%s", message, fields)
