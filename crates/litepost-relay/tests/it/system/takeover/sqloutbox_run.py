"""Runs the real sqloutbox and stops it with unconfirmed rows: `python sqloutbox_run.py TARGET ENDING EVENTS`.

ENDING is `killed` (after the first batch is applied), `stopped` (after the first failure) or `never` (no daemon).
"""

import asyncio
import json
import os
import sqlite3
import sys
from pathlib import Path

import sqloutbox

TARGET, ENDING, EVENTS = sys.argv[1:]


class Writer:
    """Executes each statement by itself."""

    async def write_batch(self, stmts: list[tuple[str, list[object]]]) -> list[dict[str, object]]:
        db = sqlite3.connect(TARGET, isolation_level=None)
        db.execute("PRAGMA synchronous = OFF")
        results: list[dict[str, object]] = []
        for sql, args in stmts:
            try:
                results.append({"ok": True, "rows": db.execute(sql, args).fetchall()})
            except sqlite3.Error as error:
                results.append({"ok": False, "error": str(error)})
        if ENDING == "killed" and stmts[0][1]:
            os._exit(0)
        return results


async def main() -> None:
    outbox = sqloutbox.Outbox(Path("data/stock.db"), "stock")
    for sql, args in json.loads(EVENTS):
        outbox.enqueue(sql, json.dumps(args).encode())
    if ENDING == "never":
        return
    # As the daemon does at its start.
    Path("data/.sqloutbox.lock").write_text("")
    target = sqloutbox.TargetConfig(name="copy", tables=("stock",))
    config = sqloutbox.OutboxConfig(
        db_dir=Path("data"), targets=(target,), flush_interval=0.01, table_flush_threshold=1
    )
    service = sqloutbox.OutboxSyncService(config, {"copy": Writer()})
    running = asyncio.create_task(service.run())
    while outbox.health().head_attempts == 0:
        assert outbox.pending_count() > 0, "no row failed"
        await asyncio.sleep(0.01)
    service.request_stop()
    await running


Path("data").mkdir()
asyncio.run(main())
