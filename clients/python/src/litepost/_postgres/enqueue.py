"""Writes and cancels events in the caller's PostgreSQL transaction.

Invariant: every call is one savepoint. Without it a refused event would abort the transaction, and a caller who
handles the error and commits would silently lose the business rows.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from weakref import WeakValueDictionary

from ..errors import EventRefused, LitepostError, NotMigrated, cannot_cancel, from_guard
from ..event import Enqueued, Row
from . import drivers, other_schemas
from .steps import Steps, T, arun, diagnosis, in_savepoint, query

_ENQUEUE = (
    "SELECT event_id, event_version FROM litepost_enqueue($1::text, $2::bytea, $3::boolean, $4::text, $5::text, "
    "$6::text, $7::bigint, $8::boolean, $9::text, $10::text, $11::bigint, $12::bigint, $13::text)"
)
# Takes the same values for many events, as a JSON array of arrays with the payloads in hexadecimal.
# Every driver can send that.
_ENQUEUE_MANY = (
    "SELECT event_id, event_version FROM jsonb_array_elements($1::text::jsonb) WITH ORDINALITY AS events (v, n), "
    "litepost_enqueue(v->>0, decode(v->>1, 'hex'), (v->>2)::boolean, v->>3, v->>4, v->>5, (v->>6)::bigint, "
    "(v->>7)::boolean, v->>8, v->>9, (v->>10)::bigint, (v->>11)::bigint, v->>12) ORDER BY n"
)
_BATCH_EVENTS_MAX = 1000
_BATCH_BYTES_MAX = 1 << 20
# Drivers differ in how they report a row count. RETURNING a constant needs no SELECT privilege.
_CANCEL = "INSERT INTO litepost_relay_cancel (id, topic, dedup_key) VALUES ($1::text, $2::text, $3::text) RETURNING 1"
_CANCEL_JOB = "INSERT INTO litepost_relay_job_cancel (id, stop) VALUES ($1::text, $2::boolean) RETURNING 1"
# NULL in an outbox without the objects for tracked jobs.
_MAY_CANCEL_JOBS = "SELECT has_any_column_privilege(to_regclass('litepost_relay_job_cancel'), 'INSERT')"
_NO_ACTIVE_TRANSACTION = "25P01"
_UNDEFINED = ("42883", "42P01")

# By the connection's id, because asyncpg's connections have no weak references. An entry lives while a call uses it.
_locks: WeakValueDictionary[int, Any] = WeakValueDictionary()


def write(rows: list[Row]) -> Steps[list[Enqueued]]:
    """Writes all rows or none."""
    if not rows:
        return []
    return (yield from _translated(_insert([_values(row) for row in rows])))


def cancel(columns: tuple[str | None, ...], stop: bool) -> Steps[bool]:
    """Takes the id, the topic and the dedup_key. True if an event was cancelled, or a job told to stop."""
    if any("\0" in value for value in columns if value is not None):
        raise EventRefused("a value has a NUL character, which PostgreSQL cannot store in text")
    return (yield from _translated(_cancel(columns, stop)))


def _cancel(columns: tuple[str | None, ...], stop: bool) -> Steps[bool]:
    if (yield from query(_CANCEL, *columns)):
        return True

    id = columns[0]
    if id is None or not (yield from query(_MAY_CANCEL_JOBS))[0][0]:
        return False
    return len((yield from query(_CANCEL_JOB, id, stop))) > 0


def _translated(steps: Steps[T]) -> Steps[T]:
    try:
        return (yield from in_savepoint(steps))
    except Exception as error:
        ours = _translate(error)
        if ours is None:
            raise
        if isinstance(ours, NotMigrated):
            # If the search fails, the first error is the one to report.
            with suppress(Exception):
                ours = (yield from in_savepoint(other_schemas.producer_error())) or ours
        raise ours from error


async def run_in_turn(conn: Any, steps: Steps[T]) -> T:
    """Tasks that share a connection take turns, so that their savepoints do not overlap."""
    # Not at the top, where every synchronous program would pay for it.
    import asyncio

    async with _locks.setdefault(id(conn), asyncio.Lock()):
        drivers.require_transaction(conn)
        return await arun(drivers.asynchronous(conn), steps)


def _insert(events: list[tuple[Any, ...]]) -> Steps[list[Enqueued]]:
    written: list[Enqueued] = []
    for batch in _batches(events):
        if len(batch) == 1:
            rows = yield from query(_ENQUEUE, *batch[0])
        else:
            arrays = [(topic, payload.hex(), *others) for topic, payload, *others in batch]
            rows = yield from query(_ENQUEUE_MANY, json.dumps(arrays, ensure_ascii=False))
        written += [Enqueued(None, id, version) for id, version in rows]
    return written


def _batches(events: list[tuple[Any, ...]]) -> Iterator[list[tuple[Any, ...]]]:
    """Divides the events among statements. One whose payload alone is above the limit gets its own."""
    batch: list[tuple[Any, ...]] = []
    payload_bytes = 0
    for values in events:
        payload_bytes += len(values[1])
        if batch and (len(batch) == _BATCH_EVENTS_MAX or payload_bytes > _BATCH_BYTES_MAX):
            yield batch
            batch, payload_bytes = [], len(values[1])
        batch.append(values)
    yield batch


def _values(row: Row) -> tuple[Any, ...]:
    # The server supplies created_at, so that the clocks of producers need not agree.
    id, topic, key, type, payload, headers, version, dedup_key, source, _, deliver_after, expires_at = row
    texts = {"id": id, "topic": topic, "key": key, "type": type, "dedup_key": dedup_key, "source": source}
    for name, value in {**texts, "payload": payload}.items():
        if isinstance(value, str) and "\0" in value:
            error = EventRefused(f"{name} has a NUL character, which PostgreSQL cannot store in text")
            error.hint = "pass the payload as bytes" if name == "payload" else "remove or escape the character"
            raise error
    data = payload if isinstance(payload, bytes) else payload.encode()
    versions = (None, True) if version == "next" else (version, False)
    content = (topic, data, isinstance(payload, bytes), key, type, headers)
    return (*content, *versions, dedup_key, source, deliver_after, expires_at, id)


def _translate(error: Exception) -> LitepostError | None:
    sqlstate, message = diagnosis(error)
    if sqlstate == _NO_ACTIVE_TRANSACTION:
        return drivers.no_transaction()
    if sqlstate in _UNDEFINED and "litepost_" in message:
        return cannot_cancel() if "litepost_relay_cancel" in message else not_migrated()
    return from_guard(message)


def not_migrated() -> NotMigrated:
    error = NotMigrated("no schema in search_path has litepost's tables")
    error.hint = "run `litepost migrate --database URL`, or litepost.migrate(...) in Python"
    return error
