"""What the result of a handler or a task means. Every caller that discards a result passes it through here first.

Invariant: a call succeeds only after the work that it returns has succeeded, and never if it returns one of our errors.
Work is a coroutine, a future, a generator, or a list, tuple or set with coroutines or futures.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
from collections.abc import Coroutine, Generator
from types import AsyncGeneratorType, GeneratorType
from typing import Any, cast

from .handler import Permanent, Retry, Unavailable

_ERRORS = (Permanent, Retry, Unavailable)
_COLLECTIONS = (list, tuple, set)


def run_generator(result: Any) -> object:
    """Runs a returned generator to its end, in the thread of the call. Any other result is returned as it is."""
    while _is_generator(result):
        steps = _steps(result)
        try:
            while True:
                next(steps)
        except StopIteration as end:
            result = end.value
    return result


def check_result(result: object) -> bool:
    """Raises a returned error. True if the call is unfinished, and needs :func:`await_result`."""
    if result is None:
        return False

    _raise_if_error(result)
    return inspect.isawaitable(result) or _is_work(result)


async def await_result(work: Any) -> object:
    """Finishes a call, and returns its last result. Raises a returned error."""
    result = await (work if inspect.isawaitable(work) else _finish(work))
    if result is None:
        return None

    # Not any awaitable: a client may connect when it is awaited.
    while _is_work(result):
        result = await _finish(result)

    _raise_if_error(result)
    return result


def _is_work(result: Any) -> bool:
    if type(result) in _COLLECTIONS:
        return any(map(_is_pending, result))
    return _is_pending(result) or type(result) in (GeneratorType, AsyncGeneratorType)


def _is_pending(item: object) -> bool:
    return issubclass(type(item), (Coroutine, asyncio.Future, concurrent.futures.Future))


def _is_generator(result: object) -> bool:
    return type(result) is GeneratorType and not inspect.isawaitable(cast(object, result))


async def _finish(work: Any) -> object:
    if inspect.isawaitable(work):
        return await work
    if isinstance(work, concurrent.futures.Future):
        return await asyncio.wrap_future(cast("concurrent.futures.Future[object]", work))
    if type(work) is AsyncGeneratorType:
        return [item async for item in cast(Any, work) if _is_pending(item)] or None
    if _is_generator(work):
        return await _run_generator_in_loop(work)

    # All of it ends before an error is raised, so that none of it runs beside the next attempt.
    pending: list[object] = [item for item in work if _is_pending(item)]
    results = await asyncio.gather(*map(await_result, pending), return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return results


async def _run_generator_in_loop(generator: Generator[object, None, object]) -> object:
    steps = _steps(generator)
    try:
        while True:
            next(steps)
            # Lets the call be cancelled, and other calls run.
            await asyncio.sleep(0)
    except StopIteration as end:
        return end.value


def _steps(generator: Generator[object, None, object]) -> Generator[None, None, object]:
    """Yields after each step. Returns the coroutines and futures that were yielded, or else the generator's result."""
    pending: list[object] = []
    while True:
        try:
            item = next(generator)
        except StopIteration as end:
            _raise_if_error(end.value)
            return [*pending, end.value] if pending else end.value

        if _is_pending(item):
            pending.append(item)
        yield


def _raise_if_error(result: object) -> None:
    # As after `raise`, a class stands for an instance.
    if isinstance(result, _ERRORS) or (isinstance(result, type) and issubclass(result, _ERRORS)):
        raise cast(BaseException, result)
