"""What an outbox file shows of sqloutbox's daemon, and sqloutbox's sequence in that file.

Invariants: missing evidence never counts as evidence; the sequence only grows, and nothing else is written.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
import sys
import time
from pathlib import Path

__all__ = ["advance_sequence", "daemon_has_run", "replayed"]

# sqloutbox links a batch wrongly if the sequence jumps while rows are queued. Those rows lead to another delivery.
_BEHIND = "name = 'outbox_queue' AND seq < ?1 AND NOT EXISTS (SELECT 1 FROM outbox_queue WHERE synced = 0)"


def _open(path: Path, mode: str) -> contextlib.closing[sqlite3.Connection]:
    return contextlib.closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode={mode}", uri=True, timeout=30))


def _tables(outbox: sqlite3.Connection) -> set[str]:
    return {name for (name,) in outbox.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}


def advance_sequence(path: Path, number: int) -> None:
    """Keeps sqloutbox's producers from reusing numbers up to ``number``: its daemon would drop their rows."""
    with _open(path, "rw") as outbox:
        if "outbox_queue" not in _tables(outbox):
            return
        if outbox.execute(f"SELECT 1 FROM sqlite_sequence WHERE {_BEHIND}", (number,)).fetchall():
            outbox.execute("PRAGMA synchronous = NORMAL")
            with outbox:
                outbox.execute(f"UPDATE sqlite_sequence SET seq = ?1 WHERE {_BEHIND}", (number,))


def replayed(path: Path, first: int, last: int) -> set[int]:
    """The positions in a range that hold replayed dead letters."""
    with _open(path, "ro") as outbox:
        return {
            seq
            for table in _tables(outbox) & {"litepost_outbox", "litepost_aside"}
            for (seq,) in outbox.execute(
                f"SELECT seq FROM {table} WHERE seq BETWEEN ? AND ? AND only_for IS NOT NULL", (first, last)
            )
        }


def daemon_has_run(path: Path) -> bool:
    """Whether sqloutbox's daemon is known to have started since the file was created.

    The daemon truncates its lock file at each start. litepost creates that file too, so the time counts only if it is
    before the start of this relay, and this relay is the first to open the outbox.
    """
    try:
        with _open(path, "ro") as outbox:
            mark, opened_ms = outbox.execute(
                "SELECT value, (SELECT min(applied_at) FROM litepost_schema) "
                "FROM litepost_meta WHERE name = 'file_mark'"
            ).fetchone()
        created = int(str(mark).partition(":")[2]) / 1e9
        locked = path.with_name(".sqloutbox.lock").stat().st_mtime
        return 0 < created <= locked < _parent_started() <= opened_ms / 1e3
    except (sqlite3.Error, OSError, ValueError, TypeError):
        return False


def _parent_started() -> float:
    """When the parent process started, rounded down by more than the error of file times; 0 if that is unknown."""
    if sys.platform != "linux":
        return 0.0
    ticks = int(Path(f"/proc/{os.getppid()}/stat").read_bytes().rpartition(b")")[2].split()[19])
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + ticks / os.sysconf("SC_CLK_TCK") - 0.02
