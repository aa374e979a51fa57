"""A backend for Django's tasks API, and the handler that runs its tasks.

Invariant: the handler calls nothing but the function of a ``Task``, whatever an event names.
"""

from __future__ import annotations

import importlib
import importlib.util
import inspect
import traceback
import uuid
from collections.abc import Awaitable, Callable, Mapping, Sequence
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
from ..event import make_id
from ..handler import Event, Permanent
from . import enqueue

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


class Backend(_BaseTaskBackend):
    """Stores each task as an event with the topic ``tasks.QUEUE``. The option ``database`` is a database alias."""

    supports_defer = True
    supports_async_task = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        _BaseTaskBackend.__init__(self, alias, params)
        for name in self.options:
            if name != "database":
                raise ImproperlyConfigured(f"TASKS[{alias!r}]: unknown option {name!r}; the only option is 'database'")
        self._database: str = self.options.get("database", DEFAULT_DB_ALIAS)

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

    def _write(self, result: Any) -> None:
        task = result.task
        run_after: datetime | None = task.run_after
        if run_after is not None and is_naive(run_after):
            run_after = make_aware(run_after, get_default_timezone())
        payload = {"args": result.args, "kwargs": result.kwargs, "backend": self.alias, "queue_name": task.queue_name}
        if run_after is not None:
            payload["run_after"] = run_after
        topic = f"tasks.{task.queue_name}"
        enqueue(topic, payload, using=self._database, type=task.module_path, deliver_after=run_after, id=result.id)


def run(event: Event) -> Awaitable[None] | None:
    """The handler: ``connection.python = "litepost.django.tasks:run"``.

    A sync task runs in the calling thread. For an async task, or one that returns a coroutine, this returns an
    awaitable for the handler's event loop.
    """
    attempt = _Attempt(event)
    if inspect.iscoroutinefunction(attempt.function):
        return attempt.run_async()
    return attempt.run()


class _Attempt:
    """One call of a task, with its signals. A receiver's error is logged, and does not repeat a finished task."""

    def __init__(self, event: Event) -> None:
        payload = _checked_payload(event)
        run_after = _local(datetime.fromisoformat(payload["run_after"])) if "run_after" in payload else None
        task = _find_task(event.type).using(
            backend=payload.get("backend"),
            queue_name=payload["queue_name"],
            priority=_base.DEFAULT_TASK_PRIORITY,
            run_after=run_after,
        )
        enqueued_at = _local(datetime.fromtimestamp(event.created_at / 1000, timezone.utc))
        self.function: Callable[..., Any] = task.func
        self._sender: object = task.get_backend().__class__
        self._result = _new_result(task, event.id, payload["args"], payload["kwargs"], enqueued_at)
        # Django counts attempts by this list. The workers of earlier attempts are not recorded.
        self._result.worker_ids.extend([""] * (event.attempt - 1) + [_WORKER_ID])

    def run(self) -> Awaitable[None] | None:
        self._start()
        try:
            value = run_generator(self._call())
            if check_result(value):
                return self._finish(lambda: value)
        except BaseException as error:
            self._fail(error)
            raise
        self._succeed(value)
        return None

    async def run_async(self) -> None:
        # Receivers may use the ORM, which refuses to run in an event loop.
        await sync_to_async(self._start)()
        await self._finish(self._call)

    async def _finish(self, get_work: Callable[[], object]) -> None:
        try:
            value = await await_result(get_work())
        except BaseException as error:
            await sync_to_async(self._fail)(error)
            raise
        await sync_to_async(self._succeed)(value)

    def _call(self) -> Any:
        context = [_base.TaskContext(task_result=self._result)] if self._result.task.takes_context else []
        return self.function(*context, *self._result.args, **self._result.kwargs)

    def _start(self) -> None:
        at = now()
        self._report(_signals.task_started, status=_base.TaskResultStatus.RUNNING, started_at=at, last_attempted_at=at)

    def _succeed(self, value: object) -> None:
        status = _base.TaskResultStatus.SUCCESSFUL
        self._report(_signals.task_finished, status=status, finished_at=now(), _return_value=value)

    def _fail(self, error: BaseException) -> None:
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        errors = [_base.TaskError(exception_class_path=path, traceback="".join(traceback.format_exception(error)))]
        self._report(_signals.task_finished, status=_base.TaskResultStatus.FAILED, finished_at=now(), errors=errors)

    def _report(self, signal: Any, **changes: object) -> None:
        # A TaskResult is frozen; Django's own backends update it in the same way.
        for name, value in changes.items():
            object.__setattr__(self._result, name, value)
        signal.send_robust(self._sender, task_result=self._result)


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


def _local(time: datetime) -> datetime:
    """The time in the form that ``django.utils.timezone.now`` returns."""
    return time if settings.USE_TZ else make_naive(time, get_default_timezone())
