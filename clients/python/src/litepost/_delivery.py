"""Calls a handler as a relay would, and records in a test database which events are done.

Invariant: the records are rows of ``litepost_meta``, so a reset removes them, as does their transaction's rollback.
"""

from __future__ import annotations

import asyncio
import contextvars
import importlib
import inspect
import json
import re
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

from . import _migration
from ._async_engine import accept_async_engine
from ._database import Source, opened
from ._greenlet import is_in_greenlet
from ._handler_result import await_result, check_result, run_generator
from ._jobs import serving_handler
from ._postgres import schema as postgres_schema
from ._postgres.source import apply, is_postgres
from ._postgres.steps import Rows, Steps, query
from ._sqlalchemy import is_unchanged_engine_session
from ._tracking import TRACK_HEADER
from .errors import LitepostError
from .event import to_millis
from .handler import Event

Row = dict[str, Any]

_HAS_RELAY = "SELECT 1 FROM litepost_cursor LIMIT 1"
_DONE = "SELECT value FROM litepost_meta WHERE substr(name, 1, 7) = 'tested:'"
_CANCELLED_IN_POSTGRES = (
    "SELECT id, created_at, deliver_after FROM litepost_relay_scheduled JOIN litepost_relay_cancelled USING (arrival)"
)


def unhandled(database: Source, rows: list[Row]) -> list[Row]:
    """The rows that are neither done nor cancelled. Refuses a database that a relay has used."""
    if is_postgres(database):
        has_relay, done = apply(database, _postgres_state())
    else:
        with opened(database) as db:
            has_relay, done = bool(db.run(_HAS_RELAY)), {int(seq) for seq in db.column(_DONE)}
    if has_relay:
        error = LitepostError("a relay has used this database, so its events may have been delivered")
        error.hint = "if this is a test database, call litepost.testing.reset(database) before the test enqueues"
        raise error
    done |= cancelled(database, rows)
    return [row for row in rows if row["seq"] not in done]


@accept_async_engine
def change_mark(database: Source) -> tuple[object, int]:
    """Changes when an event is enqueued, or a scheduled one is cancelled."""
    if is_postgres(database):
        newest = apply(database, query("SELECT max(arrival) FROM litepost_outbox"))
        return newest[0][0], len(apply(database, _cancelled_in_postgres()))
    return select(database, "SELECT max(seq) FROM main.litepost_outbox")[0][0], len(cancelled(database, []))


def cancelled(database: Source, rows: list[Row]) -> set[int]:
    """The positions of the cancelled events among ``rows``, and perhaps of others."""
    if is_postgres(database):
        marks = apply(database, _cancelled_in_postgres())
        # The marks are in milliseconds, and a row in the intake is as its producer wrote it.
        return {
            row["seq"]
            for row in rows
            if (row["id"], to_millis(row["created_at"]), to_millis(row["deliver_after"])) in marks
        }
    with opened(database) as db:
        if "litepost_relay_cancelled" not in _migration.tables(_migration.installed(db) or 1):
            return set()
        return set(db.column("SELECT seq FROM main.litepost_relay_cancelled"))


def _cancelled_in_postgres() -> Steps[set[tuple[Any, ...]]]:
    if (yield from postgres_schema.require_installed()) < 2:
        return set()
    return {tuple(row) for row in (yield from query(_CANCELLED_IN_POSTGRES))}


def _postgres_state() -> Steps[tuple[bool, set[int]]]:
    done = {int(row[0]) for row in (yield from query(_DONE))}
    return bool((yield from query(_HAS_RELAY))), done


def cancelled_jobs(database: Source, rows: list[Row]) -> set[int]:
    """The positions of the tracked jobs among ``rows`` that are cancelled. Other sinks still get their events."""
    tracked = list(filter(has_track_header, rows))
    if not tracked or not _has_job_objects(database):
        return set()

    ids = {id for (id,) in select(database, "SELECT id FROM litepost_relay_job WHERE state = 'cancelled'")}
    return {row["seq"] for row in tracked if row["id"] in ids}


def _has_job_objects(database: Source) -> bool:
    if is_postgres(database):
        return apply(database, postgres_schema.has_job_objects())
    with opened(database) as db:
        return _migration.has_job_objects(db)


def has_track_header(row: Row) -> bool:
    """By the same test as the relay's."""
    return f'"{TRACK_HEADER}":' in (row["headers"] or "")


@accept_async_engine
def select(database: Source, sql: str) -> Rows:
    """Runs a query that both stores understand."""
    if is_postgres(database):
        return apply(database, query(sql))
    with opened(database) as db:
        return db.run(sql)


@accept_async_engine
def execute(database: Source, sql: str, *values: object) -> None:
    """Writes in the caller's transaction if one is open. ``sql`` has ``$1``, ``$2`` and so on, once and in order."""
    if is_postgres(database):
        apply(database, query(sql, *values))
        return

    with opened(database) as db:
        # A session that has only read has no transaction in SQLite, and beginning one would lock the next handler out.
        # But a rollback of its unflushed changes, or of the Connection that it is bound to, must undo the record too.
        joins_caller = db.joined and not is_unchanged_engine_session(database)
        with replace(db, joined=joins_caller).atomic():
            db.run(re.sub(r"\$\d+", "?", sql), values)


def matches(pattern: str, topic: str) -> bool:
    """Whether a destination with this entry in ``topics`` takes the topic."""
    expression = ".*".join(map(re.escape, pattern.split("*")))
    return not topic.startswith("$litepost.") and re.fullmatch(expression, topic, re.DOTALL) is not None


def handler_event(row: Row) -> Event:
    """The argument that a relay would pass."""
    plain = {name: row[name] for name in ("id", "seq", "topic", "key", "type", "version", "source", "created_at")}
    return Event(payload=_payload(row["payload"]), headers=json.loads(row["headers"] or "{}"), **plain)


def _payload(stored: str | bytes) -> Any:
    def refuse(constant: str) -> None:
        raise ValueError(f"{constant} is not JSON")

    try:
        return json.loads(stored, parse_constant=refuse) if isinstance(stored, str) else stored
    except ValueError:
        return stored


class Caller:
    """Calls a handler to its end. The calls of an async handler share one event loop."""

    def __init__(self, handler: Callable[[Event], object]) -> None:
        if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
            raise TypeError("a generator cannot be a handler")
        self.handler = serving_handler(handler)
        self._thread = threading.current_thread()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_waiting = False

    def call(self, event: Event) -> object:
        """Returns the call's result. Raises what the handler raises, or the error that it returns."""
        result = run_generator(self.handler(event))
        return self._wait(result) if check_result(result) else result

    def can_use_database(self) -> bool:
        """Whether the running code may use the test's connection: it is in the test's thread, and no coroutine."""
        return threading.current_thread() is self._thread and not self._is_waiting

    def close(self) -> None:
        """Closes the event loop."""
        if self._loop:
            self._loop.close()

    def _wait(self, result: object) -> object:
        self._is_waiting = True
        try:
            return self._run_in_loop(result)
        finally:
            self._is_waiting = False

    def _run_in_loop(self, result: object) -> object:
        if is_in_greenlet():
            # The handler may use the test's engine, whose connections belong to the test's event loop.
            return importlib.import_module("sqlalchemy.util").await_only(await_result(result))

        is_in_loop = _has_running_loop()
        if "django.db" in sys.modules and not is_in_loop:
            # The async ORM then runs in this thread, whose connection has the test's transaction.
            return importlib.import_module("asgiref.sync").async_to_sync(await_result)(result)
        self._loop = self._loop or asyncio.new_event_loop()
        if is_in_loop:
            with ThreadPoolExecutor(max_workers=1) as thread:
                # The copy lets a tracked job report its progress.
                run = contextvars.copy_context().run
                return thread.submit(run, self._loop.run_until_complete, await_result(result)).result()
        return self._loop.run_until_complete(await_result(result))


def _has_running_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
