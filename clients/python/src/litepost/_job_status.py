"""Reads a tracked job's status.

Invariant: it takes one statement, so a job is found even while the relay moves its event or writes its first row.
"""

from __future__ import annotations

import json
import time
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias
from uuid import UUID

from ._database import Source, opened
from ._postgres import source as postgres
from ._postgres.steps import Rows, Steps, diagnosis, query
from .errors import cannot_track
from .event import to_millis

__all__ = ["JobStatus", "job_status"]

JobState: TypeAlias = Literal["scheduled", "waiting", "running", "retrying", "done", "dead", "cancelled"]

IS_TRACKED_IN_SQLITE = """instr(headers, '"litepost-track":')"""
"""SQLite uses the indexes by id only for a query that repeats their condition."""

# The job's row, if it has one, sorts before its stored event. The last column is a stored event's `deliver_after`.
_ROW = "SELECT 0, state, attempt, progress, result, reason, error, stopping, updated_at, NULL"
_EVENT = "SELECT 1, 'waiting', 0, NULL, NULL, NULL, NULL, 0, created_at, deliver_after"
_SQLITE = f"""
    {_ROW} FROM main.litepost_relay_job WHERE id = ?
    UNION ALL {_EVENT} FROM main.litepost_outbox WHERE id = ? AND {IS_TRACKED_IN_SQLITE}
    UNION ALL {_EVENT} FROM main.litepost_aside WHERE id = ? AND {IS_TRACKED_IN_SQLITE}
    ORDER BY 1 LIMIT 1
""".strip()
_POSTGRES = f"""
    {_ROW} FROM litepost_relay_job WHERE id = $1::text
    UNION ALL {_EVENT} FROM litepost_relay_job_event WHERE id = $1::text
    ORDER BY 1 LIMIT 1
""".strip()
_UNDEFINED_TABLE = "42P01"


@dataclass(frozen=True)
class JobStatus:
    """What has become of a tracked job."""

    state: JobState
    attempt: int
    """The number of the latest attempt, or 0 before the first."""
    progress: Any
    """What the latest attempt has last passed to :func:`litepost.progress`, as parsed JSON."""
    result: Any
    """What the job has returned, as parsed JSON."""
    reason: str | None
    """The reason of a dead job's dead letter."""
    error: str | None
    """The message of the last failure, or why a progress or the result was not stored."""
    stopping: bool
    """The job is running, and has been told to stop."""
    updated_at: int
    """Milliseconds since the Unix epoch."""

    @property
    def finished(self) -> bool:
        """Whether the job is done, dead or cancelled."""
        return self.state in ("done", "dead", "cancelled")


def job_status(conn: Source, id: str | UUID | None) -> JobStatus | None:
    """The status of the tracked job whose enqueue returned ``id``. It needs no transaction, and leaves none open.

    None means that the job is untracked, not committed, or older than ``retain_jobs``.
    """
    if postgres.is_postgres(conn):
        return postgres.read(conn, postgres_status(id))

    text = _id_text(id)
    with opened(conn) as database:
        try:
            return _status(database.run(_SQLITE, (text, text, text)))
        except Exception as error:
            if str(error).startswith("no such table: main.litepost_"):
                raise cannot_track() from error
            raise


def postgres_status(id: str | UUID | None) -> Steps[JobStatus | None]:
    text = _id_text(id)
    # PostgreSQL would fail the caller's transaction for this character, which no id has.
    if text is not None and "\0" in text:
        return None

    try:
        return _status((yield from query(_POSTGRES, text)))
    except Exception as error:
        if diagnosis(error)[0] == _UNDEFINED_TABLE:
            raise cannot_track() from error
        raise


def _id_text(id: object) -> str | None:
    """None is the id of an enqueue that was a duplicate."""
    if id is not None and not isinstance(id, str | UUID):
        raise TypeError(f"id must be a str or a UUID, not {type(id).__name__}; pass the `id` of the enqueue's result")
    return str(id) if isinstance(id, UUID) else id


def _status(rows: Rows) -> JobStatus | None:
    if not rows:
        return None

    # A sqlite3 connection may have any text_factory.
    columns: list[Any] = [column.decode() if isinstance(column, bytes) else column for column in rows[0]]
    _, state, attempt, progress, result, reason, error, stopping, updated_at, deliver_after = columns
    is_scheduled = to_millis(deliver_after) > time.time() * 1000
    return JobStatus(
        state="scheduled" if is_scheduled else state,
        attempt=attempt,
        progress=None if progress is None else json.loads(progress),
        result=None if result is None else json.loads(result),
        reason=reason,
        error=error,
        stopping=bool(stopping),
        updated_at=to_millis(updated_at),
    )
