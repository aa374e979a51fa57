"""What the result of a handler or a task means. Every caller that discards a result passes it through here first.

Invariant: a call succeeds only after its returned coroutines have run, and never if it returns one of our errors.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Coroutine
from typing import TypeGuard, cast

from .handler import Permanent, Retry, Unavailable

_ERRORS = (Permanent, Retry, Unavailable)


def check_result(result: object) -> TypeGuard[Awaitable[object]]:
    """Raises a returned error. True if the call is unfinished, and needs :func:`await_result`."""
    if result is None:
        return False

    _raise_if_error(result)
    return inspect.isawaitable(result)


async def await_result(awaitable: Awaitable[object]) -> object:
    """Finishes a call, and returns its last result. Raises a returned error."""
    result = await awaitable
    if result is None:
        return None

    # A Task or a Future runs without being awaited, and may be meant to outlast the call.
    while _is_coroutine(result):
        result = await result

    _raise_if_error(result)
    return result


def _is_coroutine(result: object) -> TypeGuard[Awaitable[object]]:
    return isinstance(result, Coroutine)


def _raise_if_error(result: object) -> None:
    # As after `raise`, a class stands for an instance.
    if isinstance(result, _ERRORS) or (isinstance(result, type) and issubclass(result, _ERRORS)):
        raise cast(BaseException, result)
