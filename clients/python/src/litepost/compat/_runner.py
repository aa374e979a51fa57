"""The names that applications import from ``sqloutbox._runner``."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

from .sync import OutboxSyncService
from .toml import load_config_toml

__all__ = ["DEFAULT_CONFIG_FILE", "load_config_toml", "run_service_main"]

DEFAULT_CONFIG_FILE = "outbox.toml"


async def run_service_main(config_path: Path) -> None:
    """Runs the service of a TOML file in this process until SIGTERM or SIGINT."""
    service = OutboxSyncService(*load_config_toml(config_path))
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, service.request_stop)
    await service.run()
