"""The names that applications import from ``sqloutbox._runner``."""

from __future__ import annotations

import asyncio
import logging
import signal
from pathlib import Path

from .sync import OutboxSyncService
from .toml import load_config_toml

__all__ = ["DEFAULT_CONFIG_FILE", "load_config_toml", "run_service_main"]

DEFAULT_CONFIG_FILE = "outbox.toml"

_logger = logging.getLogger("litepost.compat")

# How long a stop waits for the batch in flight, beyond one flush_interval, before it cancels the service.
_STOP_TIMEOUT_S = 5.0


async def run_service_main(config_path: Path) -> None:
    """Runs the service of a TOML file in this process until SIGTERM or SIGINT. SIGUSR1 verifies the files."""
    config, writers = load_config_toml(config_path)
    service, loop = OutboxSyncService(config, writers), asyncio.get_running_loop()
    running = asyncio.create_task(service.run())
    verifying: set[asyncio.Task[None]] = set()

    def stop() -> None:
        service.request_stop()
        loop.call_later(config.flush_interval + _STOP_TIMEOUT_S, running.cancel)

    def verify() -> None:
        task = asyncio.create_task(_verify(service))
        verifying.add(task)
        task.add_done_callback(verifying.discard)

    for number, handler in ((signal.SIGTERM, stop), (signal.SIGINT, stop), (signal.SIGUSR1, verify)):
        loop.add_signal_handler(number, handler)
    try:
        await asyncio.wait([running])
    finally:
        running.cancel()
        await asyncio.wait([running])
    if running.cancelled():
        _logger.warning("a writer did not return in time and was cancelled; its events stay pending")
    else:
        running.result()


async def _verify(service: OutboxSyncService) -> None:
    for table in (await service.request_verify()).tables:
        level = logging.INFO if table.ok else logging.ERROR
        _logger.log(level, "verified %s: %s", table.table, "; ".join(table.errors) or "no problems")
