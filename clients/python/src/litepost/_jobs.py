"""Jobs: functions that are enqueued in the caller's transaction, and the handler that runs them.

Invariant: an event's type is the job's name, and its payload holds the arguments by name.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Concatenate, Generic, Literal, ParamSpec, Protocol, TypeVar, overload
from uuid import UUID

from . import aio
from ._database import is_asynchronous
from ._enqueue import enqueue
from ._job_arguments import Parameters
from ._job_modules import JobModules, is_same_definition
from ._postgres import drivers
from ._sqlalchemy import unscoped
from .connections import Connection
from .event import Enqueued, Key, Time
from .handler import Event, Unavailable

__all__ = ["Job", "Jobs"]

P = ParamSpec("P")
R = TypeVar("R")


@dataclass(frozen=True)
class _Definition:
    name: str
    topic: str
    function: Callable[..., Any]
    takes_event: bool
    parameters: Parameters


class _Enqueuer(Generic[P]):
    """A job with the options of its event."""

    def __init__(self, definition: _Definition, options: dict[str, Any]) -> None:
        self._definition = definition
        self._options = options

    def enqueue(self, conn: Connection, /, *args: P.args, **kwargs: P.kwargs) -> Enqueued:
        """Writes the job in the transaction that is open on ``conn``. It runs once the caller has committed."""
        job = self._definition
        if _is_async_connection(conn):
            raise TypeError(f"{job.name}: this connection is asynchronous; use `await` and aenqueue(...)")

        return enqueue(conn, job.topic, job.parameters.to_payload(args, kwargs), type=job.name, **self._options)

    async def aenqueue(self, conn: aio.AsyncConnection, /, *args: P.args, **kwargs: P.kwargs) -> Enqueued:
        """Does what :meth:`enqueue` does, on an asynchronous connection."""
        job = self._definition
        payload = job.parameters.to_payload(args, kwargs)
        if not _is_async_connection(conn) and not drivers.is_pool(conn):
            raise TypeError(f"{job.name}: this is not an asynchronous connection; use enqueue(...) without `await`")

        return await aio.enqueue(conn, job.topic, payload, type=job.name, **self._options)


def _is_async_connection(conn: object) -> bool:
    conn = unscoped(conn)
    return is_asynchronous(conn) or drivers.is_asynchronous(conn)


class _DecoratedFunction(_Enqueuer[P]):
    """What jobs with and without an event have in common."""

    def __init__(self, definition: _Definition) -> None:
        super().__init__(definition, {})
        # The function's own attributes are not copied, because it may be another job.
        functools.update_wrapper(self, definition.function, updated=())  # pyright: ignore[reportArgumentType]

    def using(
        self,
        *,
        key: Key | None = None,
        dedup_key: str | None = None,
        deliver_after: Time | None = None,
        expires_at: Time | None = None,
        headers: Mapping[str, Any] | None = None,
        id: str | UUID | None = None,
    ) -> _Enqueuer[P]:
        """Sets options of :func:`litepost.enqueue` for one enqueue. ``dedup_key`` is stored as ``NAME:KEY``."""
        # An empty key means none, and the enqueue refuses any other type.
        if isinstance(dedup_key, str) and dedup_key:  # pyright: ignore[reportUnnecessaryIsInstance]
            dedup_key = ":".join([self._definition.name, dedup_key])

        options = {
            "key": key,
            "dedup_key": dedup_key,
            "deliver_after": deliver_after,
            "expires_at": expires_at,
            "headers": headers,
            "id": id,
        }
        return _Enqueuer(self._definition, options)


class Job(_DecoratedFunction[P], Generic[P, R]):
    """A function that :meth:`Jobs.job` has registered."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Runs the function at once, and enqueues nothing."""
        return self._definition.function(*args, **kwargs)


class _JobWithEvent(_DecoratedFunction[P], Generic[P, R]):
    """A job whose function takes the event first. An enqueue does not."""

    def __call__(self, event: Event, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Runs the function at once, and enqueues nothing."""
        return self._definition.function(event, *args, **kwargs)


class _Decorator(Protocol):
    def __call__(self, function: Callable[P, R], /) -> Job[P, R]: ...


class _DecoratorWithEvent(Protocol):
    def __call__(self, function: Callable[Concatenate[Event, P], R], /) -> _JobWithEvent[P, R]: ...


class Jobs:
    """A set of jobs, and the handler that runs them.

    ``topic`` is the topic of their events. ``modules`` names the other modules that define jobs of this set.
    """

    def __init__(self, topic: str = "jobs", *, modules: Iterable[str] = ()) -> None:
        self._topic = topic
        self._modules = JobModules(modules)
        self._definitions: dict[str, _Definition] = {}

    @overload
    def job(self, function: Callable[P, R], /) -> Job[P, R]: ...
    @overload
    def job(
        self, /, *, name: str | None = None, topic: str | None = None, takes_event: Literal[False] = False
    ) -> _Decorator: ...
    @overload
    def job(
        self, /, *, name: str | None = None, topic: str | None = None, takes_event: Literal[True]
    ) -> _DecoratorWithEvent: ...
    def job(
        self, function: Any = None, /, *, name: str | None = None, topic: str | None = None, takes_event: bool = False
    ) -> Any:
        """Registers a function under ``name``, or under its own name without the module.

        With ``takes_event``, the function gets the :class:`litepost.handler.Event` as its first argument.
        """

        def register(function: Any) -> Any:
            definition = _define(function, name, self._topic if topic is None else topic, takes_event)
            self._add(definition)
            return _JobWithEvent[..., Any](definition) if takes_event else Job[..., Any](definition)

        return register if function is None else register(function)

    def __call__(self, event: Event) -> object:
        """Runs an event's job. For an async job, the caller must await the result.

        This is not ``async def``, so that a job which blocks runs outside the event loop.
        """
        if isinstance(event, list):
            raise Unavailable("jobs take one event at a time; remove connection.batch from the sink")
        self._modules.import_all()

        job = self._definitions.get(event.type)
        if job is None:
            # Not `Permanent`, because another release may know it.
            known = ", ".join(sorted(self._definitions)) or "none"
            raise LookupError(f"unknown job {event.type!r} in the topic {event.topic!r}; this handler has: {known}")

        arguments = job.parameters.from_payload(event.payload)
        return job.function(event, **arguments) if job.takes_event else job.function(**arguments)

    def _add(self, job: _Definition) -> None:
        self._modules.require_listed(job.function, job.name)

        earlier = self._definitions.get(job.name)
        if earlier and not is_same_definition(earlier.function, job.function):
            module = getattr(earlier.function, "__module__", "another module")
            raise ValueError(f"{module} already has a job named {job.name!r}; give one of them another name=")
        self._definitions[job.name] = job


def _define(function: Any, name: Any, topic: str, takes_event: bool) -> _Definition:
    if not callable(function):
        raise TypeError("a job must be a function; to set its name, write @jobs.job(name=...)")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError("a generator cannot be a job")

    if name is None:
        name = getattr(function, "__name__", None)
    if not isinstance(name, str) or name in ("", "<lambda>"):
        raise TypeError("this job needs a name; write @jobs.job(name=...)")
    return _Definition(name, topic, function, takes_event, Parameters(function, name, takes_event=takes_event))


def import_modules(jobs: Jobs) -> None:
    """For the handler's process, which must fail at its start if a module cannot be imported."""
    jobs._modules.import_all()  # pyright: ignore[reportPrivateUsage]
