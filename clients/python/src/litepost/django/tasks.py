"""A backend for Django's tasks API, and the handler that runs its tasks.

Invariant: the handler calls nothing but the function of a ``Task``, whatever an event names.
"""

from __future__ import annotations

import builtins
import importlib
import importlib.util
import inspect
import re
import time
import traceback
import uuid
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timezone
from typing import Any

import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.utils.module_loading import import_string
from django.utils.timezone import get_default_timezone, is_naive, make_aware, make_naive, now

from .._handler_result import await_result, check_result, run_generator
from .._job_status import JobStatus
from .._tracking import TRACK_HEADER, current_attempt, require_tracking
from ..event import make_id
from ..handler import Event, Permanent
from . import enqueue
from ._task_records import TaskRecord, find_record, job_result

__all__ = ["Backend", "run"]

# Before Django 6, the package django-tasks provides the same API.
_API = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"


class _WithoutApi:
    """The backend's base if the API is missing. Celery and Huey import every app's ``tasks`` module."""

    def __init__(self, *_: object) -> None:
        raise ImproperlyConfigured("litepost's task backend needs Django 6, or `pip install django-tasks`")


def _module(name: str) -> Any:
    return importlib.import_module(f"{_API}.{name}") if importlib.util.find_spec(_API) else None


_base, _signals, _exceptions = _module("base"), _module("signals"), _module("exceptions")
_BaseTaskBackend: Any = getattr(_module("backends.base"), "BaseTaskBackend", _WithoutApi)

_PAYLOAD_TYPES = {"args": list, "kwargs": dict, "backend": str, "queue_name": str}
_WORKER_ID = uuid.uuid4().hex
_STATUSES = {"running": "RUNNING", "done": "SUCCESSFUL", "dead": "FAILED", "cancelled": "FAILED"}
# How Python begins the description of an exception.
_EXCEPTION_CLASS = re.compile(r"(\w+\.)*(\w+)(?=: |$)")


class Backend(_BaseTaskBackend):
    """Stores each task as an event with the topic ``tasks.QUEUE``.

    The option ``database`` is a database alias. With ``track`` set to False, tasks have no results.
    """

    supports_defer = True
    supports_async_task = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        _BaseTaskBackend.__init__(self, alias, params)
        for name in self.options:
            if name not in ("database", "track"):
                raise ImproperlyConfigured(f"TASKS[{alias!r}]: unknown option {name!r}; use 'database' or 'track'")
        self._database: str = self.options.get("database", DEFAULT_DB_ALIAS)
        self.supports_get_result: bool = self.options.get("track", True)
        if type(self.supports_get_result) is not bool:
            raise ImproperlyConfigured(f"TASKS[{alias!r}]: the option 'track' must be True or False")

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Writes the event in the open ``atomic`` block, or commits it if there is none. Returns a ``TaskResult``."""
        self.validate_task(task)
        _require_importable(task)
        result = _new_result(task, make_id()[0], args, kwargs, now())
        # A nested block would cost a savepoint, or let an error mark the caller's transaction for rollback.
        if connections[self._database].in_atomic_block:
            self._write(result)
        else:
            with transaction.atomic(using=self._database):
                self._write(result)
        _signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Any:
        """The task's current ``TaskResult``. Raises ``TaskResultDoesNotExist`` for one that is unknown or forgotten."""
        if not self.supports_get_result:
            return _BaseTaskBackend.get_result(self, result_id)

        record = find_record(connections[self._database], str(result_id))
        if record is None:
            raise _exceptions.TaskResultDoesNotExist(result_id)
        try:
            result = _result_of_event(record.event)
        except (ImportError, Permanent) as error:
            raise _exceptions.TaskResultDoesNotExist(result_id) from error

        _update(result, **_recorded_fields(record))
        return result

    def _write(self, result: Any) -> None:
        task = result.task
        run_after: datetime | None = task.run_after
        if run_after is not None and is_naive(run_after):
            run_after = make_aware(run_after, get_default_timezone())
        payload = {"args": result.args, "kwargs": result.kwargs, "backend": self.alias, "queue_name": task.queue_name}
        if run_after is not None:
            payload["run_after"] = run_after
        topic = f"tasks.{task.queue_name}"
        headers = {TRACK_HEADER: "1"} if self.supports_get_result else None
        enqueue(
            topic,
            payload,
            using=self._database,
            type=task.module_path,
            headers=headers,
            deliver_after=run_after,
            id=result.id,
        )


def run(event: Event) -> object:
    """The handler: ``connection.python = "litepost.django.tasks:run"``.

    A sync task runs in the calling thread. For an async task, or one that returns a coroutine, this returns an
    awaitable for the handler's event loop.
    """
    require_tracking(event)
    attempt = _Attempt(event)
    if inspect.iscoroutinefunction(attempt.function):
        return attempt.run_async()
    return attempt.run()


class _Attempt:
    """One call of a task, with its signals. A receiver's error is logged, and does not repeat a finished task."""

    def __init__(self, event: Event) -> None:
        self._event = event
        self._started_at = time.time_ns() // 1_000_000
        self._result = _result_of_event(event)
        self.function: Callable[..., Any] = self._result.task.func
        self._sender: object = self._result.task.get_backend().__class__
        # Django counts attempts by this list. The workers of earlier attempts are not recorded.
        self._result.worker_ids.extend([""] * (event.attempt - 1) + [_WORKER_ID])

    def run(self) -> object:
        self._start()
        try:
            value = run_generator(self._call())
            if check_result(value):
                return self._finish(lambda: value)
        except BaseException as error:
            self._fail(error)
            raise
        return self._succeed(value)

    async def run_async(self) -> object:
        # Receivers may use the ORM, which refuses to run in an event loop.
        await sync_to_async(self._start)()
        return await self._finish(self._call)

    async def _finish(self, get_work: Callable[[], object]) -> object:
        try:
            value = await await_result(get_work())
        except BaseException as error:
            await sync_to_async(self._fail)(error)
            raise
        return await sync_to_async(self._succeed)(value)

    def _call(self) -> Any:
        context = [_base.TaskContext(task_result=self._result)] if self._result.task.takes_context else []
        return self.function(*context, *self._result.args, **self._result.kwargs)

    def _start(self) -> None:
        at = now()
        self._report(_signals.task_started, status=_base.TaskResultStatus.RUNNING, started_at=at, last_attempted_at=at)

    def _succeed(self, value: object) -> object:
        """Returns the result for the relay to store."""
        status = _base.TaskResultStatus.SUCCESSFUL
        self._report(_signals.task_finished, status=status, finished_at=now(), _return_value=value)
        return job_result(self._event, self._started_at, value) if current_attempt.get() else None

    def _fail(self, error: BaseException) -> None:
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        errors = [_base.TaskError(exception_class_path=path, traceback="".join(traceback.format_exception(error)))]
        self._report(_signals.task_finished, status=_base.TaskResultStatus.FAILED, finished_at=now(), errors=errors)

    def _report(self, signal: Any, **changes: object) -> None:
        _update(self._result, **changes)
        signal.send_robust(self._sender, task_result=self._result)


def _update(result: Any, **changes: object) -> None:
    # A TaskResult is frozen; Django's own backends update it in the same way.
    for name, value in changes.items():
        object.__setattr__(result, name, value)


def _result_of_event(event: Event) -> Any:
    """The result as it was at the enqueue."""
    payload = _checked_payload(event)
    run_after = _local(datetime.fromisoformat(payload["run_after"])) if "run_after" in payload else None
    task = _find_task(event.type).using(
        backend=payload.get("backend"),
        queue_name=payload["queue_name"],
        priority=_base.DEFAULT_TASK_PRIORITY,
        run_after=run_after,
    )
    return _new_result(task, event.id, payload["args"], payload["kwargs"], _from_millis(event.created_at))


def _recorded_fields(record: TaskRecord) -> dict[str, object]:
    """The fields of a result that change after the enqueue."""
    status = record.status
    updated_at = _from_millis(status.updated_at)
    # Until a task has succeeded, the status has no time but that of its last change.
    started_at = _from_millis(record.started_at or status.updated_at) if status.attempt else None
    return {
        "status": _base.TaskResultStatus[_STATUSES.get(status.state, "READY")],
        "started_at": started_at,
        "last_attempted_at": started_at,
        "finished_at": updated_at if status.finished else None,
        "worker_ids": [""] * status.attempt,
        "errors": _errors(status, record.error or status.error),
        "_return_value": record.return_value,
    }


def _errors(status: JobStatus, message: str | None) -> list[Any]:
    """The last error, if there is one. The status has its message, which stands in for the traceback."""
    if status.state == "cancelled":
        return [_base.TaskError(exception_class_path="litepost.Cancelled", traceback="the task was cancelled")]
    message = message or status.reason
    return [_base.TaskError(exception_class_path=_exception_path(message), traceback=message)] if message else []


def _exception_path(message: str) -> str:
    """The class that a message names. A timeout, a crash or an expiry has none, and counts as a ``LitepostError``."""
    named = _EXCEPTION_CLASS.match(message)
    if named and named[1]:
        return named[0]

    builtin = named and getattr(builtins, named[0], None)
    is_builtin = isinstance(builtin, type) and issubclass(builtin, BaseException)
    return f"builtins.{named[0]}" if named and is_builtin else "litepost.LitepostError"


def _new_result(task: Any, id: str, args: Sequence[Any], kwargs: Mapping[str, Any], enqueued_at: datetime) -> Any:
    """Raises unless Django can convert the arguments to JSON."""
    return _base.TaskResult(
        task=task,
        id=id,
        status=_base.TaskResultStatus.READY,
        enqueued_at=enqueued_at,
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        args=args,
        kwargs=kwargs,
        backend=task.backend,
        errors=[],
        worker_ids=[],
    )


def _checked_payload(event: Event) -> dict[str, Any]:
    """On a topic of tasks, every field is optional, so that a recurring event can name a task."""
    payload: Any = event.payload
    if isinstance(event.payload, dict):
        required = set(_PAYLOAD_TYPES)
        if event.topic.startswith("tasks."):
            payload = {"args": [], "kwargs": {}, "queue_name": event.topic.removeprefix("tasks."), **payload}
            required &= set(payload)
        if all(isinstance(payload.get(name), _PAYLOAD_TYPES[name]) for name in required):
            return payload
    raise Permanent('the event is not a Django task; limit the destination with topics = ["tasks.*"]')


def _find_task(path: str) -> Any:
    """A missing name raises ImportError, which is retried: the application may be newer than this process."""
    parts = path.split(".")
    # Importing a __main__ module would run a program.
    if len(parts) > 1 and all(parts) and "__main__" not in parts:
        found = import_string(path)
        if isinstance(found, _base.Task):
            return found
    raise Permanent(f"{path!r} is not a Django task")


def _require_importable(task: Any) -> None:
    try:
        found = _find_task(task.module_path).func is task.func
    except (ImportError, Permanent):
        found = False
    if not found:
        invalid: type[Exception] = getattr(_exceptions, "InvalidTask", None) or _exceptions.InvalidTaskError
        raise invalid(f"the task cannot be imported as {task.module_path}; define it with @task in a module")


def _from_millis(millis: int) -> datetime:
    return _local(datetime.fromtimestamp(millis / 1000, timezone.utc))


def _local(moment: datetime) -> datetime:
    """The time in the form that ``django.utils.timezone.now`` returns."""
    return moment if settings.USE_TZ else make_naive(moment, get_default_timezone())
