"""Replayed events, and sqloutbox's queue and sequence, in an outbox file.

Invariant: the sequence only grows, and nothing else is written.
"""

from __future__ import annotations

import contextlib
import sqlite3
from pathlib import Path

__all__ = ["advance_sequence", "has_pending", "replayed"]


def _open(path: Path, mode: str) -> contextlib.closing[sqlite3.Connection]:
    return contextlib.closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode={mode}", uri=True, timeout=30))


def _tables(outbox: sqlite3.Connection) -> set[str]:
    return {name for (name,) in outbox.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}


def advance_sequence(path: Path, number: int, seeds: bool) -> bool:
    """Keeps sqloutbox's producers from reusing numbers up to ``number``: its daemon would drop their rows.

    With ``seeds``, a file without a queue gets the table from which sqloutbox seeds a new one. False if rows are
    queued: sqloutbox would link its next batch wrongly after a jump.
    """
    with _open(path, "rw") as outbox, outbox:
        outbox.execute("PRAGMA synchronous = NORMAL")
        if "outbox_queue" in _tables(outbox):
            outbox.execute("BEGIN IMMEDIATE")
            if outbox.execute("SELECT 1 FROM outbox_queue WHERE synced = 0 LIMIT 1").fetchall():
                return False
            outbox.execute("DELETE FROM sqlite_sequence WHERE name = 'outbox_queue' AND seq < ?", (number,))
            outbox.execute(
                "INSERT INTO sqlite_sequence (name, seq) SELECT 'outbox_queue', ? "
                "WHERE NOT EXISTS (SELECT 1 FROM sqlite_sequence WHERE name = 'outbox_queue')",
                (number,),
            )
        elif seeds:
            outbox.execute(
                "CREATE TABLE IF NOT EXISTS outbox_hwm (namespace TEXT NOT NULL PRIMARY KEY, hwm INTEGER NOT NULL)"
            )
            outbox.execute(
                "INSERT INTO outbox_hwm (namespace, hwm) VALUES (?, ?) "
                "ON CONFLICT (namespace) DO UPDATE SET hwm = max(hwm, excluded.hwm)",
                (path.stem, number),
            )
    return True


def has_pending(outbox: sqlite3.Connection, namespace: str) -> bool:
    """Whether sqloutbox's queue has rows that the relay has yet to import."""
    sql = "SELECT 1 FROM outbox_queue WHERE synced = 0 AND namespace = ? LIMIT 1"
    return "outbox_queue" in _tables(outbox) and bool(outbox.execute(sql, (namespace,)).fetchall())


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
