"""Finds what Django's ``TaskResult`` needs beside a job's status: the task and its arguments.

They come from the event while it is stored. The relay soon prunes that, so a task that succeeds repeats them in its
result, and one that fails has them in its dead letter.
"""

from __future__ import annotations

import json
import logging
from typing import Any, NamedTuple

from .._job_status import IS_TRACKED_IN_SQLITE, JobStatus, job_status
from .._tracking import ID_BYTES_MAX, RESULT_BYTES_MAX, Unstorable, encode
from ..event import to_millis
from ..handler import Event

_COLUMNS = "topic, type, created_at"
_TEXT_PAYLOAD = f"{_COLUMNS}, payload"
_BYTES_PAYLOAD = f"{_COLUMNS}, convert_from(payload, 'UTF8')"
_IS_TRACKED_IN_POSTGRES = f"""strpos(headers, '"litepost-track":') > 0 AND octet_length(id) <= {ID_BYTES_MAX}"""
_IS_TASK = "id = %(id)s AND substr(topic, 1, 6) = 'tasks.'"
_EVENT = {
    "sqlite": " UNION ALL ".join(
        f"SELECT {_TEXT_PAYLOAD} FROM main.{table} WHERE {_IS_TASK} AND {IS_TRACKED_IN_SQLITE}"
        for table in ("litepost_outbox", "litepost_aside")
    ),
    "postgresql": " UNION ALL ".join(
        f"SELECT {columns} FROM {table} WHERE {_IS_TASK} AND {_IS_TRACKED_IN_POSTGRES}"
        for table, columns in (
            ("litepost_outbox", _TEXT_PAYLOAD),
            ("litepost_log", _BYTES_PAYLOAD),
            ("litepost_aside", _BYTES_PAYLOAD),
        )
    ),
}
# Dead letters have no index by id. The search begins with the newest, which are those that pages ask for.
_DEAD_LETTER = {
    "sqlite": f"SELECT {_TEXT_PAYLOAD} FROM main.litepost_dead WHERE {_IS_TASK} ORDER BY dead_id DESC",
    "postgresql": f"SELECT {_BYTES_PAYLOAD} FROM litepost_dead WHERE {_IS_TASK} ORDER BY dead_id DESC",
}
_MARKER = "django_task"


class TaskRecord(NamedTuple):
    event: Event
    """It has the topic, the type, the payload and the time of the enqueue."""
    status: JobStatus
    started_at: int | None = None
    """Known once the task has succeeded."""
    return_value: Any = None
    error: str | None = None
    """Why the return value was not stored."""


def job_result(event: Event, started_at: int, return_value: object) -> dict[str, Any]:
    """What to store for a task that has succeeded. If it is too large, the arguments go first, and then the value."""
    task = {"topic": event.topic, "type": event.type, "created_at": event.created_at, "payload": event.payload}
    result = {"return_value": return_value, "started_at": started_at, _MARKER: task}
    if _storage_error(result) is None:
        return result

    short_task: dict[str, Any] = {**task, "payload": {**event.payload, "args": [], "kwargs": {}}}
    if (error := _storage_error({**result, _MARKER: short_task})) is None:
        return {**result, _MARKER: short_task}

    logging.getLogger("litepost").warning("%s: %s", event.type, error)
    result = {**result, "return_value": None, "error": error}
    return result if _storage_error(result) is None else {**result, _MARKER: short_task}


def _storage_error(result: dict[str, Any]) -> str | None:
    try:
        encode(result, "result", RESULT_BYTES_MAX)
    except Unstorable as error:
        return str(error)
    return None


def find_record(connection: Any, id: str) -> TaskRecord | None:
    """None if the id is not that of a tracked task, or if the task was cancelled and its event has been pruned."""
    if "\0" in id:
        return None

    # The event is read first: if it is gone by then, the status has the task's end.
    event = _find_event(connection, _EVENT, id)
    status = job_status(connection, id)
    if status is None:
        return None

    result: Any = status.result
    if status.state == "done" and isinstance(status.result, dict) and _MARKER in result:
        event = event or Event(id=id, **result[_MARKER])
        return TaskRecord(event, status, result["started_at"], result["return_value"], result.get("error"))

    if event is None and status.state != "done":
        event = _find_event(connection, _DEAD_LETTER, id)
    return event and TaskRecord(event, status)


def _find_event(connection: Any, queries: dict[str, str], id: str) -> Event | None:
    with connection.cursor() as cursor:
        cursor.execute(f"{queries[connection.vendor]} LIMIT 1", {"id": id})
        rows = cursor.fetchall()
    if not rows:
        return None

    [(topic, type, created_at, payload)] = rows
    return Event(id=id, topic=topic, type=type, created_at=to_millis(created_at), payload=json.loads(payload))
