"""sqloutbox's ``OutboxSyncService``, its writer protocol and ``inject_outbox_seq``.

The service starts the relay as a child process and serves each writer to it on a private Unix socket. Ordering, retries
and dead letters are the relay's. Invariant: writers are awaited only in the event loop that runs ``run()``, and none is
running when ``run()`` returns.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import tempfile
import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

from .. import _inject
from . import _program, _relay_config
from ._models import QueueRow, classify_write_error
from ._relay import Relay
from ._verify import VerifyResult, verify_all
from .config import OutboxConfig
from .exceptions import SqloutboxError, UnsupportedStatementError
from .health import snapshot
from .outbox import Outbox, table_path

__all__ = ["OutboxSyncService", "OutboxWriter", "classify_write_error", "inject_outbox_seq"]

_logger = logging.getLogger("litepost.compat")

# How long a cancelled service waits for the batch in flight, and a short-lived one for its first batch.
_GRACE_S = 5.0
_RESTART_DELAY_S = 1.0
_STOP_POLL_S = 0.05
# A socket's path has at most 104 bytes.
_TEMPORARY_PATH_MAX = 70


@runtime_checkable
class OutboxWriter(Protocol):
    """Sends statements to a database."""

    async def write_batch(self, stmts: list[tuple[str, list[Any]]]) -> list[dict[str, Any]]:
        """Returns one result per statement: ``{"ok": True}``, with ``"rows"`` for a query, or ``{"ok": False}``."""
        ...


def inject_outbox_seq(sql: str, args: Sequence[Any], outbox_seq: int) -> tuple[str, list[Any]]:
    """Adds the column ``outbox_seq`` to a single-row INSERT, which becomes INSERT OR IGNORE, or to an UPDATE.

    Raises UnsupportedStatementError for any other statement.
    """
    try:
        return _inject.inject_outbox_seq(sql, args, outbox_seq)
    except _inject.Unsupported as error:
        raise UnsupportedStatementError(str(error)) from None


class OutboxSyncService:
    """Delivers the tables of every target in ``config`` through the writer with the target's name."""

    def __init__(self, config: OutboxConfig, writers: Mapping[str, OutboxWriter]) -> None:
        names = [target.name for target in config.targets]
        if missing := [name for name in names if name not in writers]:
            raise ValueError(f"no writer provided for the targets {missing}; the writers are {sorted(writers)}")
        if len(set(names)) < len(names):
            raise ValueError(f"the names of the targets must differ: {names}")
        self._config, self._writers = config, writers
        self._destinations = _relay_config.destination_names(config)
        self._stopping = False
        self._running = False
        self._target_outboxes = {
            target.name: {
                table: Outbox(
                    table_path(_relay_config.directory(config, target), table),
                    table,
                    target.get_retain_days(table),
                    target.batch_size,
                )
                for table in target.tables
            }
            for target in config.targets
        }
        self._files = {box.db_path: box for boxes in self._target_outboxes.values() for box in boxes.values()}

    def pending_count(self) -> dict[str, int]:
        """The number of pending events of each table."""
        counts: dict[str, int] = {}
        for outbox in self._files.values():
            counts[outbox.namespace] = counts.get(outbox.namespace, 0) + outbox.pending_count()
        return counts

    def total_pending(self) -> int:
        """The number of pending events of all tables."""
        return sum(self.pending_count().values())

    async def request_verify(self) -> VerifyResult:
        """Checks all files while delivery continues."""
        return await asyncio.to_thread(verify_all, {str(path): outbox for path, outbox in self._files.items()})

    def request_stop(self) -> None:
        """Makes ``run()`` return once the batches in flight are recorded, and a later ``run()`` return at once.

        Safe to call from any thread and from a signal handler.
        """
        self._stopping = True

    async def _stop_requested(self) -> None:
        # Polling also wakes the main thread, so that it runs the handler of a signal that another thread received.
        while not self._stopping:
            await asyncio.sleep(_STOP_POLL_S)

    async def run(self) -> None:
        """Delivers until it is cancelled or ``request_stop()`` is called.

        Raises SqloutboxError if the relay refuses to start, for example while sqloutbox's daemon is running.
        """
        if self._running:
            raise RuntimeError("this OutboxSyncService is already running")
        if not self._destinations:
            await self._stop_requested()
            return
        self._running = True
        try:
            async with self._serve_writers() as config:
                await self._follow_renames(config)
                while not self._stopping:
                    await self._run_relay(config)
        finally:
            self._running = False

    @contextlib.asynccontextmanager
    async def _serve_writers(self) -> AsyncGenerator[Path]:
        """Listens for the relay's connections. Yields the relay's configuration file."""
        parent = None if len(tempfile.gettempdir().encode()) <= _TEMPORARY_PATH_MAX else "/tmp"  # noqa: S108
        async with contextlib.AsyncExitStack() as stack:
            private = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="litepost-", dir=parent)))
            sockets = {name: private / f"{index}.sock" for index, name in enumerate(self._destinations)}
            for name, path in sockets.items():
                await stack.enter_async_context(_listen(self._writers[name], path))
            config = private / "litepost.toml"
            config.write_text(_relay_config.render(self._config, sockets), encoding="utf-8")
            yield config

    async def _follow_renames(self, config: Path) -> None:
        """Moves the delivery state of a table whose target has a new name, so that nothing is delivered again."""
        for path, outbox in self._files.items():
            wanted = {
                self._destinations[name]
                for name, boxes in self._target_outboxes.items()
                if outbox.namespace in boxes and boxes[outbox.namespace].db_path == path
            }
            with snapshot(path) as connection:
                known = {name for (name,) in connection.execute("SELECT destination FROM litepost_cursor")}
            if len(known - wanted) == len(wanted - known) == 1:
                (old,), (new,) = known - wanted, wanted - known
                alone = config.with_name("rename.toml")
                alone.write_text(_relay_config.render_one(new, path, config.with_name("0.sock")), encoding="utf-8")
                await asyncio.to_thread(_program.run, "rename", "--config", alone, "--", old, new)

    async def _run_relay(self, config: Path) -> None:
        """Runs one relay process until it exits or the service stops."""
        started = time.monotonic()
        heads = [(outbox, head) for outbox in self._files.values() if (head := outbox.peek_head())]
        relay = await Relay.start(config)
        stopping = asyncio.create_task(self._stop_requested())
        try:
            await asyncio.wait([relay.exited, stopping], return_when=asyncio.FIRST_COMPLETED)
            status = relay.exited.result() if relay.exited.done() else None
            if status is None:
                await self._stop(relay, started, heads)
        except asyncio.CancelledError:
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._stop(relay, started, heads), _GRACE_S)
            raise
        finally:
            stopping.cancel()
            await relay.kill()
        if status is not None and not self._stopping:
            if status > 0:
                raise SqloutboxError(f"the relay exited with status {status}: " + "\n".join(relay.output).strip())
            _logger.warning("the relay was stopped by a signal and will be restarted")
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._stop_requested(), _RESTART_DELAY_S)

    async def _stop(self, relay: Relay, started: float, heads: list[tuple[Outbox, QueueRow]]) -> None:
        # Under sqloutbox, a service that ran for one flush_interval has delivered a batch, or retried it for as long
        # as it ran. The relay starts more slowly, so a short-lived service makes up for that.
        ran = time.monotonic() - started
        deadline = started + _GRACE_S - 1 if ran >= self._config.flush_interval else started
        while time.monotonic() < deadline and not relay.exited.done():
            waiting = [outbox for outbox, head in heads if _is_untried(outbox, head)]
            if not waiting:
                break
            if all(outbox.health().is_stuck for outbox in waiting):
                deadline = min(deadline, time.monotonic() + ran)
            await asyncio.sleep(0.02)
        await relay.stop()


def _is_untried(outbox: Outbox, head: QueueRow) -> bool:
    current = outbox.peek_head()
    return current is not None and current.seq == head.seq and not current.attempts


@contextlib.asynccontextmanager
async def _listen(writer: OutboxWriter, path: Path) -> AsyncGenerator[None]:
    """Serves a writer on a socket. On exit, a ``write_batch`` that is still running is cancelled."""
    # Imported here because it needs Unix, and producers do not.
    from .._writer import LINE_LIMIT, WriterServer

    server = WriterServer(writer)
    tasks: set[asyncio.Task[None]] = set()

    def connected(reader: asyncio.StreamReader, stream: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(server.serve(reader, stream))
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        task.add_done_callback(lambda _: stream.close())

    listener = await asyncio.start_unix_server(connected, path, limit=LINE_LIMIT)
    try:
        yield
        await server.idle()
    finally:
        listener.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
