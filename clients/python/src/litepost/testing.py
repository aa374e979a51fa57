"""Helpers for an application's tests: read events, assert on them, run them through a handler, and reset the outbox.

``database`` is anything that ``litepost.migrate`` takes, or an AsyncEngine of SQLAlchemy. A connection or session also
sees its uncommitted events. For the fixtures, put ``pytest_plugins = ["litepost.testing"]`` in ``conftest.py``.

PYTEST_DONT_REWRITE
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Any

from . import _delivery, _migration
from ._async_engine import accept_async_engine, bypass_pool
from ._compatibility import require_known
from ._database import AsyncEngine, Database, Source, opened
from ._delivery_jobs import Relay
from ._postgres import schema as postgres_schema
from ._postgres import testing as postgres
from ._postgres.source import apply, is_postgres
from .errors import NotMigrated, not_a_test_database
from .event import Event, Key, Payload, to_millis
from .handler import Event as HandlerEvent

__all__ = ["OutboxFixture", "StoredEvent", "assert_enqueued", "deliver", "events", "reset"]

_KEPT_SETTINGS = "'dedup_window_ms', 'max_pending'"
# How often a handler's own events are followed. A task that always schedules itself again has no end.
_ROUNDS_MAX = 1000
# Outboxes that this process has emptied: all their events come from its tests.
_own_origins: set[str] = set()


@dataclass(frozen=True)
class StoredEvent:
    """An event in the outbox. Times are milliseconds since the Unix epoch."""

    seq: int
    """On PostgreSQL, this is provisional until a relay has moved the event to the log."""
    id: str
    topic: str
    key: str | None
    type: str
    payload: Any
    """A dict or list if the event holds a JSON object or array; otherwise the str or bytes."""
    headers: dict[str, Any]
    version: int | None
    dedup_key: str | None
    source: str | None
    created_at: int
    deliver_after: int | None
    expires_at: int | None
    cancelled: bool = field(default=False, compare=False)
    """A cancelled event is still listed and counted."""


def events(
    database: Source | AsyncEngine, topic: str | None = None, *, key: Key | None = None, type: str | None = None
) -> list[StoredEvent]:
    """The events that match every given argument, oldest first. Delivered events remain until a relay prunes them."""
    wanted = {"topic": topic, "key": Event("", "", key).row()[2], "type": type}
    return _matching_events(database, wanted)


@accept_async_engine
def _matching_events(database: Source, wanted: dict[str, str | None]) -> list[StoredEvent]:
    rows = _rows(database)
    cancelled = _delivery.cancelled(database, rows) | _delivery.cancelled_jobs(database, rows)
    return [
        _stored({**row, "cancelled": row["seq"] in cancelled})
        for row in rows
        if all(value is None or row[name] == value for name, value in wanted.items())
    ]


def _rows(database: Source) -> list[dict[str, Any]]:
    return apply(database, postgres.events()) if is_postgres(database) else _sqlite_events(database)


def _stored(row: dict[str, Any]) -> StoredEvent:
    return StoredEvent(**{**row, "payload": _decoded(row["payload"]), "headers": json.loads(row["headers"] or "{}")})


def _sqlite_events(database: Source) -> list[dict[str, Any]]:
    columns = [name for name in StoredEvent.__dataclass_fields__ if name != "cancelled"]
    with opened(database) as db:
        sources = ["litepost_outbox", "litepost_aside"] if _version(db) > 1 else ["litepost_outbox"]
        query = " UNION ".join(f"SELECT {', '.join(columns)} FROM main.{table}" for table in sources)
        return [dict(zip(columns, row, strict=True)) for row in db.run(f"{query} ORDER BY seq")]


def assert_enqueued(
    database: Source | AsyncEngine,
    topic: str | None = None,
    payload: Payload | None = None,
    *,
    key: Key | None = None,
    type: str | None = None,
    count: int = 1,
) -> list[StoredEvent]:
    """Asserts that exactly ``count`` events match every given argument, and returns them."""
    __tracebackhide__ = True
    found = events(database, topic, key=key, type=type)
    if payload is not None:
        expected = _decoded(Event("", payload).row()[4])
        found = [event for event in found if event.payload == expected]
    if len(found) != count:
        stored = "".join(f"\n  {_describe(e.topic, e.key, e.type, e.payload)}" for e in events(database))
        raise AssertionError(
            f"expected {count} event(s) with {_describe(topic, key, type, payload) or 'any topic'}, "
            f"found {len(found)}; the outbox holds:{stored or ' nothing'}"
        )
    return found


def deliver(
    database: Source | AsyncEngine,
    handler: Callable[[HandlerEvent], object],
    topic: str = "*",
    *,
    now: datetime | None = None,
) -> list[StoredEvent]:
    """Calls ``handler`` once for each pending event whose topic matches, and returns these events.

    That includes the events which the handler enqueues, and scheduled ones that are due by ``now``. An exception is
    raised to the caller, and leaves its event pending unless it is ``Permanent``. For Django's tasks, pass
    ``litepost.django.tasks.run`` and ``"tasks.*"``.

    Tracked jobs get their statuses. The ``on_dead`` hook of a job that has raised ``Permanent`` runs in the next call.
    """
    delivered: list[StoredEvent] = []
    with bypass_pool(database), closing(_delivery.Caller(handler)) as caller:
        relay = Relay(database, caller)
        rows = _pending(database, relay, topic, now)
        for _ in range(len(rows) + _ROUNDS_MAX):
            if not rows:
                return delivered
            mark = _delivery.change_mark(database)
            for row in rows:
                # An earlier call may have cancelled a scheduled event, or enqueued one that precedes it.
                if to_millis(row["deliver_after"]) > time.time() * 1000 and _delivery.change_mark(database) != mark:
                    break
                if relay.deliver(row):
                    delivered.append(_stored(row))
            rows = _pending(database, relay, topic, now)
    raise RuntimeError("the handler keeps enqueuing events; pass a topic, or an earlier `now`")


def _pending(database: Source | AsyncEngine, relay: Relay, topic: str, now: datetime | None) -> list[dict[str, Any]]:
    """The events that a relay would deliver by ``now``: those of hooks first, and scheduled ones last."""
    # Rounded up, as a stored `deliver_after` may be.
    present = time.time() * 1000 + 1
    until = max(present, now.timestamp() * 1000 + 1) if now else present

    def sent_at(row: dict[str, Any]) -> float:
        return max(present, to_millis(row["deliver_after"]))

    def has_expired(row: dict[str, Any]) -> bool:
        return 0 < to_millis(row["expires_at"]) <= sent_at(row)

    rows, unhandled = _rows_of_topic(database, topic)
    due = [row for row in unhandled if sent_at(row) <= until]
    for row in filter(has_expired, due):
        relay.expire(row)
    return relay.waiting_hooks(rows) + sorted((row for row in due if not has_expired(row)), key=sent_at)


@accept_async_engine
def _rows_of_topic(database: Source, topic: str) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """All of them, and those that are neither done nor cancelled."""
    rows = [row for row in _rows(database) if _delivery.matches(topic, row["topic"])]
    return rows, _delivery.unhandled(database, rows)


def reset(database: Source | AsyncEngine, *, force: bool = False) -> None:
    """Deletes all events, versions and delivery state, in the caller's transaction if one is open.

    The outbox gets a new origin, so no destination mistakes new events for delivered ones. Raises while a relay is
    running. Without ``force``, it also raises if a relay has used the file and undelivered events are left from before
    this process first reset it: that file may not be a test database.
    """
    _reset(database, force=force)


@accept_async_engine
def _reset(database: Source, *, force: bool) -> None:
    if is_postgres(database):
        _own_origins.add(apply(database, postgres.reset(_KEPT_SETTINGS, _own_origins, force=force)))
        return
    with opened(database) as db, db.atomic():
        version = _version(db)
        require_known(version, _migration.VERSION)
        _migration.require_no_relay(db)
        has_destinations = db.run("SELECT 1 FROM main.litepost_cursor LIMIT 1")
        if (
            has_destinations
            and not force
            and _origin(db) not in _own_origins
            and _migration.has_undelivered(db, version)
        ):
            raise not_a_test_database()
        _empty(db, version)
        _own_origins.add(_origin(db))


@accept_async_engine
def _install_outbox(database: Source) -> None:
    if is_postgres(database):
        apply(database, postgres_schema.migrate(upgrade=False))
    else:
        with opened(database, create=True) as db:
            _migration.migrate(db, upgrade=False)


def _empty(db: Database, version: int) -> None:
    tables = [name for name in _migration.tables(version) if name not in ("litepost_schema", "litepost_meta")]
    tables += _migration.job_tables(db)
    names = ", ".join(f"'{name}'" for name in tables)
    triggers = f"FROM main.sqlite_master WHERE type = 'trigger' AND lower(tbl_name) IN ({names}) ORDER BY rowid"
    definitions = db.column(f"SELECT sql {triggers}")
    for name in db.column(f"SELECT printf('\"%w\"', name) {triggers}"):
        db.run(f"DROP TRIGGER main.{name}")
    for table in tables:
        db.run(f"DELETE FROM main.{table}")
    db.run(f"DELETE FROM main.litepost_meta WHERE name NOT IN ({_KEPT_SETTINGS})")
    for statement in _migration.statements():
        if statement.startswith("INSERT INTO litepost_meta"):
            db.run(statement.replace("INSERT", "INSERT OR IGNORE", 1))
    for definition in definitions:
        db.run(definition)


def _origin(db: Database) -> str:
    return "".join(db.column("SELECT value FROM main.litepost_meta WHERE name = 'origin'"))


def _version(db: Database) -> int:
    version = _migration.installed(db)
    if version is None:
        raise NotMigrated("the database has no litepost tables")
    return version


def _decoded(payload: Any) -> Any:
    if isinstance(payload, str) and payload.lstrip().startswith(("{", "[")):
        with suppress(ValueError):
            return json.loads(payload)
    return payload


def _describe(topic: object, key: object, type: object, payload: object) -> str:
    fields = {"topic": topic, "key": key, "type": type, "payload": payload}
    return ", ".join(f"{name}={value!r}" for name, value in fields.items() if value is not None)


@dataclass(frozen=True)
class OutboxFixture:
    """The helpers, bound to one database."""

    database: Any

    def events(self, topic: str | None = None, *, key: Key | None = None, type: str | None = None) -> list[StoredEvent]:
        """See :func:`events`."""
        return events(self.database, topic, key=key, type=type)

    def assert_enqueued(
        self,
        topic: str | None = None,
        payload: Payload | None = None,
        *,
        key: Key | None = None,
        type: str | None = None,
        count: int = 1,
    ) -> list[StoredEvent]:
        """See :func:`assert_enqueued`."""
        __tracebackhide__ = True
        return assert_enqueued(self.database, topic, payload, key=key, type=type, count=count)

    def deliver(
        self, handler: Callable[[HandlerEvent], object], topic: str = "*", *, now: datetime | None = None
    ) -> list[StoredEvent]:
        """See :func:`deliver`."""
        return deliver(self.database, handler, topic, now=now)

    def reset(self) -> None:
        """See :func:`reset`."""
        reset(self.database)


if TYPE_CHECKING or "pytest" in sys.modules:
    import pytest

    @pytest.fixture
    def litepost_database(request: pytest.FixtureRequest) -> Any:
        """The database of ``litepost_outbox``: Django's under pytest-django, else a temporary file. Override it."""
        django_conf = sys.modules.get("django.conf")
        if request.config.pluginmanager.has_plugin("django") and django_conf and django_conf.settings.configured:
            from django.db import connection

            request.getfixturevalue("db")
            return connection
        return request.getfixturevalue("tmp_path") / "litepost.db"

    @pytest.fixture
    def litepost_outbox(litepost_database: Any) -> OutboxFixture:
        """An empty outbox in ``litepost_database``."""
        _install_outbox(litepost_database)
        reset(litepost_database)
        return OutboxFixture(litepost_database)
