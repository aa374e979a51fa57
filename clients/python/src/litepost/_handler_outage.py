"""Recognises a handler's failure to connect, through the exceptions that libraries wrap it in.

Invariant: an error after which the service may have acted, such as a reset or a read timeout, is not recognised.
"""

from __future__ import annotations

import asyncio
import builtins
import dis
import errno
import linecache
import re
import socket
import sys
from types import TracebackType
from typing import Any

_ERRNOS = {errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.EADDRNOTAVAIL}
# The classes of requests, urllib3, httpx, botocore, aiosmtplib, aiohttp and psycopg.
_CONNECT_TIMEOUT = re.compile(r".*ConnectTimeout(Error)?|(aiohttp|psycopg)\..*\.ConnectionTimeout(Error)?")
# Of the standard library.
_CONNECTING_FUNCTIONS = {"create_connection", "sock_connect", "_sock_connect_cb", "getaddrinfo"}
_CONNECTING_LINE = re.compile(r"[\w.()]+\.connect\([^;]*")
# Drivers that connect in C leave only a message.
_DRIVERS = ("psycopg", "MySQLdb")
_DRIVER_MESSAGE = re.compile(
    r"Connection refused|Network is unreachable|No route to host|could not translate host name|failed to resolve host"
    r"|failed: timeout expired|Can't connect to|Unknown (MySQL )?server host"
)
_DEPTH_MAX = 16


def is_connect_failure(error: BaseException, depth: int = 0) -> bool:
    """Whether a connection was refused or timed out, or its host was unknown or unreachable."""
    if _is_direct_failure(error):
        return True
    wrapped = _wrapped(error) if depth < _DEPTH_MAX else []
    return bool(wrapped) and all(is_connect_failure(inner, depth + 1) for inner in wrapped)


def _is_direct_failure(error: BaseException) -> bool:
    kind = type(error)
    if isinstance(error, ConnectionRefusedError | socket.gaierror):
        return True
    if isinstance(error, OSError) and error.errno in _ERRNOS:
        return True
    if _CONNECT_TIMEOUT.fullmatch(f"{kind.__module__}.{kind.__name__}"):
        return True
    if kind.__name__ == "OperationalError" and kind.__module__.startswith(_DRIVERS):
        return bool(_DRIVER_MESSAGE.search(str(error)))
    # These also occur later, so their place decides. A missing file is a Unix socket, and asyncio's timeouts cancel.
    is_ambiguous = kind is OSError or isinstance(error, TimeoutError | FileNotFoundError | asyncio.CancelledError)
    return is_ambiguous and _was_connecting(error)


def _was_connecting(error: BaseException) -> bool:
    if (origin := _origin(error)) is None:
        return False
    code, module = origin.tb_frame.f_code, str(origin.tb_frame.f_globals.get("__name__"))
    if module.partition(".")[0] in ("socket", "asyncio"):
        return code.co_name in _CONNECTING_FUNCTIONS
    return bool(_CONNECTING_LINE.fullmatch(linecache.getline(code.co_filename, origin.tb_lineno).strip()))


def _wrapped(error: BaseException) -> list[BaseException]:
    """The exceptions that ``error`` stands for."""
    if isinstance(error, getattr(builtins, "BaseExceptionGroup", ())):
        group: Any = error
        return list(group.exceptions)
    if error.__cause__ is not None:
        return [error.__cause__]
    if arguments := [argument for argument in error.args if isinstance(argument, BaseException)]:
        return arguments
    context = None if error.__suppress_context__ else error.__context__
    return [context] if context is not None and _translates(error, context) else []


def _translates(error: BaseException, context: BaseException) -> bool:
    """Whether ``error`` was raised in place of ``context``, and not by a bug or a fallback in the ``except`` block."""
    if "Connect" in type(error).__name__ and not isinstance(error, OSError):
        return True
    # Before Python 3.11, a cancelled task raises a new exception, with the original as its context.
    if sys.version_info < (3, 11) and type(error) is type(context) is asyncio.CancelledError:
        return True
    origin, caught = _origin(error), context.__traceback__
    if origin is None or caught is None or origin.tb_frame is not caught.tb_frame:
        return False
    return origin.tb_frame.f_code.co_code[origin.tb_lasti] == dis.opmap["RAISE_VARARGS"]


def _origin(error: BaseException) -> TracebackType | None:
    """Where it was raised first."""
    place = error.__traceback__
    while place and place.tb_next:
        place = place.tb_next
    return place
