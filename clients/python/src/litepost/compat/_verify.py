"""sqloutbox's integrity reports.

Invariants: files are only read, and only a lost event or a damaged file fails. A clock that was set back is reported
in ``timestamps_monotonic`` alone.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from ..errors import SchemaError
from . import _log, _program, _queue
from ._models import iso_time
from .health import namespaces, snapshot

if TYPE_CHECKING:
    from .outbox import Outbox

__all__ = ["TableVerifyResult", "VerifyResult", "verify_all", "verify_db_path", "verify_outbox"]

_LAST = 2**63 - 1


@dataclass(frozen=True)
class TableVerifyResult:
    """The findings for one namespace. ``sync_log_rows`` counts its recorded deliveries."""

    table: str
    db_path: str
    ok: bool
    pending_count: int
    total_rows: int
    sync_log_rows: int
    chain_ok: bool
    chain_gaps: tuple[int, ...] = ()
    seq_continuous: bool = True
    seq_range: tuple[int, int] | None = None
    timestamps_monotonic: bool = True
    orphan_sync_log: int = 0
    errors: tuple[str, ...] = ()


@dataclass(frozen=True)
class VerifyResult:
    """The findings for several namespaces."""

    ok: bool
    tables: tuple[TableVerifyResult, ...] = ()
    checked_at: str = ""
    duration_ms: float = 0.0


def verify_outbox(outbox: Outbox) -> TableVerifyResult:
    """Checks one outbox."""
    return outbox.verify_full()


def verify_all(outboxes: Mapping[str, Outbox]) -> VerifyResult:
    """Checks several outboxes."""
    started = time.monotonic()
    tables = tuple(verify_outbox(outbox) for outbox in outboxes.values())
    duration_ms = round((time.monotonic() - started) * 1000, 1)
    return VerifyResult(all(table.ok for table in tables), tables, iso_time(), duration_ms)


def verify_db_path(db_path: Path, namespace: str | None = None) -> TableVerifyResult:
    """Checks a namespace of a file, by default the first. A relay's file is also checked by ``litepost verify``."""
    path = Path(db_path)
    unreadable = TableVerifyResult(namespace or path.stem, str(path), False, 0, 0, 0, False)
    try:
        with snapshot(path) as connection:
            names = namespaces(connection, path)
            if not names:
                return replace(unreadable, errors=(f"{path} is not an outbox",))
            has_log = "litepost_outbox" in _queue.tables(connection)
            result = _inspect(connection, path, namespace or names[0], has_log=has_log)
            if not has_log or not _log.has_relay(connection):
                return result
    except (sqlite3.Error, SchemaError) as error:
        return replace(unreadable, errors=(f"{path} cannot be read: {error}",))
    done = _program.run("verify", "--database", path.absolute(), check=False)
    if done.returncode == 0:
        return result
    findings = [line[2:] for line in done.stdout.splitlines() if line.startswith("- ")] or [done.stderr.strip()]
    return replace(result, ok=False, errors=(*result.errors, *findings))


def _inspect(connection: sqlite3.Connection, path: Path, namespace: str, *, has_log: bool) -> TableVerifyResult:
    queue = _queue.Queue(connection, namespace)
    pending, lost = queue.count(), queue.lost(0, _LAST)
    sources: list[str] = []
    deliveries: list[str] = []
    if queue.exists:
        sources.append("FROM outbox_queue WHERE namespace = ?1")
        deliveries.append("SELECT count(*) FROM outbox_sync_log WHERE namespace = ?1")
    if has_log:
        log = _log.Log(connection, namespace)
        pending, lost = pending + log.count(), lost + log.lost(_LAST)
        sources += log.pending
        deliveries.append("SELECT max(delivered) FROM litepost_tally WHERE topic = ?1")
        deliveries.append("SELECT sum(events) FROM litepost_receipt_imported WHERE namespace = ?1")
    rows = " UNION ALL ".join(
        f"SELECT seq, created_at < lag(created_at) OVER (ORDER BY seq) AS earlier {source}" for source in sources
    )
    total, first, last, clock_went_back = connection.execute(
        f"SELECT count(*), min(seq), max(seq), max(earlier) FROM ({rows})", (namespace,)
    ).fetchone()
    beyond = "SELECT count(*) FROM outbox_sync_log WHERE namespace = ? AND seq > ?"
    return TableVerifyResult(
        table=namespace,
        db_path=str(path),
        ok=not lost,
        pending_count=pending,
        total_rows=total,
        sync_log_rows=sum(connection.execute(sql, (namespace,)).fetchone()[0] or 0 for sql in deliveries),
        chain_ok=not lost,
        chain_gaps=tuple(lost),
        seq_continuous=not lost,
        seq_range=(first, last) if total else None,
        timestamps_monotonic=not clock_went_back,
        orphan_sync_log=connection.execute(beyond, (namespace, last or 0)).fetchone()[0] if queue.exists else 0,
        errors=tuple(f"seq gap: event {seq} is missing" for seq in lost),
    )
