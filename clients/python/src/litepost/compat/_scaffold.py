"""The files that ``python -m litepost.compat init`` writes: a service that is configured in Python."""

from __future__ import annotations

__all__ = ["FILES"]

_CONFIG = '''\
"""The targets and writers of the delivery service. run_service.py imports `config` and `create_writers`."""

import os
from pathlib import Path

from litepost.compat import OutboxConfig, TargetConfig, cli

# Producers must use the same db_dir.
config = OutboxConfig(
    db_dir=Path(__file__).parent / "data",
    targets=(TargetConfig(name="main", tables=("events",)),),
)


class TursoWriter:
    """Writes to Turso. For another database, replace the body of write_batch."""

    def __init__(self, db_url: str, db_token: str) -> None:
        self._client = cli.TursoWriter(db_url, db_token)

    async def write_batch(self, stmts: list[tuple[str, list]]) -> list[dict]:
        """Returns {"ok": True} or {"ok": False, "error": "..."} for each statement."""
        return await self._client.write_batch(stmts)


def create_writers() -> dict:
    """One writer for each target, by the target's name."""
    return {"main": TursoWriter(os.environ.get("TURSO_URL", ""), os.environ.get("TURSO_TOKEN", ""))}
'''

_SERVICE = '''\
"""Delivers the targets of outbox_config.py until SIGTERM or SIGINT."""

import asyncio
import json
import logging.config
import signal
from pathlib import Path

from outbox_config import config, create_writers

from litepost.compat import OutboxSyncService


async def main() -> None:
    service = OutboxSyncService(config, create_writers())
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, service.request_stop)
    await service.run()


if __name__ == "__main__":
    logging.config.dictConfig(json.loads(Path(__file__).with_name("logging.json").read_text()))
    asyncio.run(main())
'''

_LOGGING = """\
{
  "version": 1,
  "disable_existing_loggers": false,
  "root": {"level": "INFO", "handlers": ["console"]},
  "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "plain"}},
  "formatters": {"plain": {"format": "%(asctime)s %(levelname)s %(name)s: %(message)s"}}
}
"""

FILES = {"outbox_config.py": _CONFIG, "run_service.py": _SERVICE, "logging.json": _LOGGING}
