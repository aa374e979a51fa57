"""Tells a mistake in a ``writer_class`` from an outage of its database, when the class fails to load."""

from __future__ import annotations

import asyncio
import errno
import re
import socket

__all__ = ["is_mistake"]

_UNREACHABLE = re.compile(
    "connection (refused|reset)|(not|n't|to) connect|timed out|unreachable|unavailable|is locked", re.IGNORECASE
)
_CAUSES_MAX = 20


def is_mistake(error: Exception, *, imported: bool) -> bool:
    """Whether trying again cannot help. ``imported`` is true if the constructor raised the error."""
    if isinstance(error, ImportError | SyntaxError | NameError | AttributeError | TypeError):
        return True
    # A constructor's driver may report an outage with any OSError, or with a class of its own.
    if imported and (isinstance(error, OSError) or type(error).__module__ != "builtins"):
        return False
    cause: BaseException | None = error
    for _ in range(_CAUSES_MAX):
        if cause is None:
            break
        if _is_outage(cause):
            return False
        cause = cause.__cause__ or cause.__context__
    return True


def _is_outage(error: BaseException) -> bool:
    return (
        isinstance(error, ConnectionError | TimeoutError | asyncio.TimeoutError | socket.gaierror)
        or (isinstance(error, OSError) and error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH))
        or any(kind.__name__ == "OperationalError" for kind in type(error).__mro__)
        or _UNREACHABLE.search(str(error)) is not None
    )
