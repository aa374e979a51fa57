"""sqloutbox's health report, read from litepost's tables and from sqloutbox's.

Polled by applications. Invariants: it only reads, and ``is_stuck`` is True whenever delivery is stalled, whether or not
an event has failed.
"""

from __future__ import annotations

import ctypes
import os
import sqlite3
import struct
import time
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

from .. import schema
from ..errors import SchemaError
from . import _log, _queue
from ._models import NamespaceHealth, classify_write_error, iso_time

__all__ = ["NamespaceHealth", "health_all"]

# How long events may be pending without any progress. The longer limit is the default of the relay's `freshness`.
_IDLE_MAX_S = 300
_IDLE_WITHOUT_RELAY_MAX_S = 60


class _Stall(NamedTuple):
    error: str
    attempts: int = 0
    at: str | None = None
    error_class: str | None = None


def health_all(db_dir: Path, max_pending: int | None = None) -> list[NamespaceHealth]:
    """The health of every namespace in a directory, ordered by name. Databases that are no outbox are left out."""
    found: list[NamespaceHealth] = []
    for path in sorted(Path(db_dir).glob("*.db")):
        try:
            with snapshot(path) as connection:
                found += [of_file(connection, name, max_pending) for name in namespaces(connection, path)]
        except (sqlite3.Error, SchemaError) as error:
            found.append(_report(path.stem, 0, _Stall(f"{path.name} cannot be read: {error}"), max_pending))
    return sorted(found, key=lambda health: health.namespace)


@contextmanager
def snapshot(path: Path) -> Generator[sqlite3.Connection]:
    """A read-only transaction on an existing file."""
    # mode=rw and query_only: a read-only open of a WAL file fails when its -shm is gone.
    with closing(sqlite3.connect(f"file:{quote(str(path.absolute()))}?mode=rw", uri=True, timeout=10)) as connection:
        connection.execute("PRAGMA query_only = ON")
        connection.execute("BEGIN")
        yield connection


def namespaces(connection: sqlite3.Connection, path: Path) -> list[str]:
    """The namespaces of a file. An unused outbox is named after its file; other databases have none."""
    tables = _queue.tables(connection)
    names: set[str] = set()
    if "litepost_outbox" in tables:
        schema.require_current(connection)
        names |= _log.topics(connection)
    if "outbox_queue" in tables:
        names |= {name for (name,) in connection.execute("SELECT DISTINCT namespace FROM outbox_queue")}
    return sorted(names or {path.stem}) if tables & {"litepost_outbox", "outbox_queue"} else []


def of_file(connection: sqlite3.Connection, namespace: str, max_pending: int | None) -> NamespaceHealth:
    """The health of one namespace in the file that ``connection`` has open."""
    queue = _queue.Queue(connection, namespace)
    depth, stall = queue.count(), None
    if "litepost_outbox" in _queue.tables(connection):
        log = _log.Log(connection, namespace)
        depth += log.count()
        stall = _stall_of_log(connection, log, depth)
    return _report(namespace, depth, stall or _stall_of_queue(queue), max_pending)


def _report(namespace: str, depth: int, stall: _Stall | None, max_pending: int | None) -> NamespaceHealth:
    capacity = depth / max_pending if max_pending is not None and max_pending > 0 else None
    if stall is None:
        return NamespaceHealth(namespace, depth, 0, False, None, None, None, capacity)
    error_class = stall.error_class or classify_write_error(stall.error)
    return NamespaceHealth(namespace, depth, stall.attempts, True, stall.error, error_class, stall.at, capacity)


def _stall_of_queue(queue: _queue.Queue) -> _Stall | None:
    for head in queue.fetch(1):
        if head.attempts:
            return _Stall(head.last_error or "", head.attempts, head.last_attempt_at, head.last_error_class)
        if lost := queue.lost(head.seq, head.seq):
            return _Stall(f"event {lost[0]} is missing before event {head.seq}; run `litepost verify`")
        if queue.idle_seconds() > _IDLE_MAX_S:
            return _Stall(f"nothing was delivered for {_IDLE_MAX_S} seconds; check that a consumer or relay runs")
    return None


def _stall_of_log(connection: sqlite3.Connection, log: _log.Log, depth: int) -> _Stall | None:
    if _is_copy(connection):
        return _Stall(
            "the file was copied or restored, and the relay does not deliver copies; "
            "run `litepost adopt` if it replaces the original"
        )
    if failure := log.failure():
        return _Stall(failure[2], failure[1], iso_time(failure[3]))
    for destination, state, error, since in connection.execute(
        "SELECT destination, state, state_error, state_since FROM litepost_cursor WHERE state <> 'closed' "
        "ORDER BY state_since"
    ).fetchall():
        error_class = "DETERMINISTIC" if state == "stalled" else "TRANSIENT"
        message = error and error.partition(" (next attempt at Unix ms ")[0]
        return _Stall(message or f"{destination} is unavailable", 0, iso_time(since), error_class)
    if not depth:
        return None
    for (destination,) in log.select("SELECT destination FROM litepost_pause WHERE kind <> 'topic' OR name = ?1"):
        return _Stall(f"delivery to {destination} is paused; run `litepost resume {destination}`")
    if log.unrouted():
        return _Stall("no destination takes some of the events; add one to the relay's configuration")
    return _stall_without_progress(connection, log)


def _stall_without_progress(connection: sqlite3.Connection, log: _log.Log) -> _Stall | None:
    """Detects the stalls that leave no error in the file, such as a stopped relay or a hung writer."""
    oldest = log.oldest(f"max({_log.millis('created_at')}, coalesce({_log.millis('deliver_after')}, 0))", 1)
    if not oldest:
        return None
    slowest = connection.execute(
        "SELECT destination, updated_at, iif(owner IS NULL, 0, coalesce(renewed_at + lease_ms, 0)) "
        "FROM litepost_cursor ORDER BY acked LIMIT 1"
    ).fetchone()
    destination, progress_at, leased_until = slowest or ("any destination", 0, 0)
    now = time.time() * 1000
    idle_s = (now - max(oldest[0][0], progress_at)) / 1000
    if now > leased_until and idle_s > _IDLE_WITHOUT_RELAY_MAX_S:
        return _Stall(f"no relay is delivering to {destination}; start one, or see `litepost status`")
    if idle_s > _IDLE_MAX_S:
        return _Stall(f"nothing was delivered to {destination} for {_IDLE_MAX_S} seconds; see the relay's log")
    return None


def _is_copy(connection: sqlite3.Connection) -> bool:
    """Compares the file with the inode and creation time that the first relay recorded in it."""
    mark = connection.execute("SELECT value FROM litepost_meta WHERE name = 'file_mark'").fetchone()
    if mark is None:
        return False
    inode, _, created_ns = mark[0].partition(":")
    path = connection.execute("PRAGMA database_list").fetchall()[0][2]
    try:
        status = Path(path).stat()
    except FileNotFoundError:
        return False
    created = getattr(status, "st_birthtime", None) or _linux_creation_time(path)
    return str(status.st_ino) != inode or (created is not None and abs(created - int(created_ns) / 1e9) > 1e-5)


def _linux_creation_time(path: str) -> float | None:
    """Python does not expose it, and inode numbers alone are reused. See statx(2) for the constants."""
    at_fdcwd, statx_btime, btime_offset = -100, 0x800, 80
    statx, result = getattr(ctypes.CDLL(None), "statx", None), ctypes.create_string_buffer(256)
    if statx is None or statx(at_fdcwd, os.fsencode(path), 0, statx_btime, result) != 0:
        return None
    seconds, nanoseconds = struct.unpack_from("qI", result, btime_offset)
    return seconds + nanoseconds / 1e9 if struct.unpack_from("I", result)[0] & statx_btime else None
