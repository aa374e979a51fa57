"""Does for jobs in ``deliver`` what a relay does: it writes their statuses, and calls the hooks of dead ones.

Invariant: a hook that waits for its call is a row of ``litepost_meta``, like the other records of ``deliver``.
"""

from __future__ import annotations

import json
import time
from contextlib import suppress
from dataclasses import asdict

from . import _delivery
from ._async_engine import accept_async_engine
from ._database import AsyncEngine, Source
from ._delivery import Caller, Row, execute
from ._handler_failure import describe
from ._job_hooks import HOOK_HEADER, HOOK_SUFFIX, HOOK_TOPIC, DeadJob
from ._job_status import job_status
from ._jobs import hooked_jobs, runs_jobs
from ._tracking import TRACK_HEADER, TrackedAttempt, current_attempt
from .event import make_id
from .handler import Permanent

_HOOK_PREFIX = "tested_hook:"
_WAITING_HOOKS = f"SELECT name, value FROM litepost_meta WHERE substr(name, 1, {len(_HOOK_PREFIX)}) = '{_HOOK_PREFIX}'"  # noqa: S608
_ADD_RECORD = "INSERT INTO litepost_meta (name, value) VALUES ($1, $2)"
_DELETE_RECORD = "DELETE FROM litepost_meta WHERE name = $1"
_WRITE_STATUS = """
    INSERT INTO litepost_relay_job (id, state, attempt, progress, result, reason, error, updated_at)
    VALUES ($1, $2, $3, $4, $5, $6, $7, $8)
    ON CONFLICT (id) DO UPDATE SET state = excluded.state, attempt = excluded.attempt, progress = excluded.progress,
        result = excluded.result, reason = excluded.reason, error = excluded.error, stopping = 0,
        updated_at = excluded.updated_at
""".strip()

_job_status = accept_async_engine(job_status)


class Relay:
    """Delivers single events to one handler. Only a handler that runs jobs gets tracked calls and hooks."""

    def __init__(self, database: Source | AsyncEngine, caller: Caller) -> None:
        self._database = database
        self._caller = caller
        self._runs_jobs = runs_jobs(caller.handler)

    def waiting_hooks(self, rows: list[Row]) -> list[Row]:
        """The events that call this handler's hooks for the dead jobs among ``rows``."""
        hooked = hooked_jobs(self._caller.handler)
        if not hooked:
            return []

        records = {name: json.loads(value) for name, value in _delivery.select(self._database, _WAITING_HOOKS)}
        return [
            _hook_row(row, **records[_hook_record(row)])
            for row in rows
            if row["type"] in hooked and _hook_record(row) in records
        ]

    def deliver(self, row: Row) -> bool:
        """Raises what the handler raises. False if the event is a job that has been cancelled."""
        try:
            was_called = self._call_tracked(row) if self._is_tracked(row) else self._call(row)
        except Permanent as error:
            self._settle(row)
            self._add_hook(row, DeadJob(row["id"], "permanent", describe(error), attempts=1))
            raise
        self._settle(row)
        return was_called

    def expire(self, row: Row) -> None:
        """Ends an expired job that has a status or a hook. Other events are left as they are."""
        if self._is_tracked(row):
            status = _job_status(self._database, row["id"])
            if status and status.finished:
                return
            self._write_status(row, "dead", attempt=0, reason="expired")
        elif row["type"] not in hooked_jobs(self._caller.handler):
            return

        self._settle(row)
        self._add_hook(row, DeadJob(row["id"], "expired", None, attempts=0))

    def _is_tracked(self, row: Row) -> bool:
        return self._runs_jobs and _delivery.has_track_header(row)

    def _call(self, row: Row) -> bool:
        self._caller.call(_delivery.handler_event(row))
        return True

    def _call_tracked(self, row: Row) -> bool:
        status = _job_status(self._database, row["id"])
        if status and status.state in ("done", "cancelled"):
            return False
        self._write_status(row, "running")

        # An event loop may not use the test's connection, so an async job is not interrupted.
        attempt = TrackedAttempt(lambda: self._caller.can_use_database() and self._is_stopping(row))
        token = current_attempt.set(attempt)
        try:
            attempt.report_result(self._caller.call(_delivery.handler_event(row)))
        except BaseException as error:
            # The job may have left the transaction unusable, and its own error is the one to report.
            with suppress(Exception):
                if self._record_failure(row, attempt, error) == "cancelled":
                    return True
            raise
        finally:
            attempt.end()
            current_attempt.reset(token)

        message = attempt.result_error or attempt.take_progress_error()
        self._write_status(row, "done", progress=attempt.take_progress(), result=attempt.result, error=message)
        return True

    def _is_stopping(self, row: Row) -> bool:
        status = _job_status(self._database, row["id"])
        return status is not None and status.stopping

    def _record_failure(self, row: Row, attempt: TrackedAttempt, error: BaseException) -> str:
        """Returns the job's new state."""
        progress = attempt.take_progress()
        if self._is_stopping(row):
            self._write_status(row, "cancelled", progress=progress)
            return "cancelled"

        state = "dead" if isinstance(error, Permanent) else "retrying"
        reason = "permanent" if state == "dead" else None
        self._write_status(row, state, progress=progress, reason=reason, error=describe(error))
        return state

    def _write_status(
        self,
        row: Row,
        state: str,
        *,
        attempt: int = 1,
        progress: str | None = None,
        result: str | None = None,
        reason: str | None = None,
        error: str | None = None,
    ) -> None:
        # PostgreSQL cannot store this character.
        error = error and error.replace("\0", "\ufffd")
        now = time.time_ns() // 1_000_000
        execute(self._database, _WRITE_STATUS, row["id"], state, attempt, progress, result, reason, error, now)

    def _settle(self, row: Row) -> None:
        if row["topic"] == HOOK_TOPIC:
            execute(self._database, _DELETE_RECORD, _hook_record(row))
        else:
            execute(self._database, _ADD_RECORD, f"tested:{row['seq']}", str(row["seq"]))

    def _add_hook(self, row: Row, dead: DeadJob) -> None:
        if row["topic"] != HOOK_TOPIC and row["type"] in hooked_jobs(self._caller.handler):
            record = json.dumps({"id": make_id()[0], "dead": asdict(dead)})
            execute(self._database, _ADD_RECORD, _hook_record(row), record)


def _hook_record(row: Row) -> str:
    return f"{_HOOK_PREFIX}{row['seq']}"


def _hook_row(job: Row, id: str, dead: dict[str, object]) -> Row:
    """The event that a relay would append. It has its job's position, because it is not in the log."""
    headers = {name: value for name, value in json.loads(job["headers"] or "{}").items() if name != TRACK_HEADER}
    return {
        **job,
        **dict.fromkeys(("key", "version", "dedup_key", "deliver_after", "expires_at")),
        "id": id,
        "topic": HOOK_TOPIC,
        "type": job["type"] + HOOK_SUFFIX,
        "headers": json.dumps({**headers, HOOK_HEADER: dead}),
    }
