"""Connects to a PostgreSQL URL with the driver that the application has installed.

Invariant: no error shows the URL's password.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from importlib import import_module
from typing import Any

from ..errors import LitepostError

# SQLAlchemy's URLs also name a driver.
_SCHEME = re.compile(r"postgres(?:ql)?(?:\+\w+)?://", re.I)
# With any other `@`, libpq takes a part of the password for the host or the port, and its errors show those.
_UNAMBIGUOUS = re.compile(r"(?:[^@/]*@)?[^@]*")
_ASYNCPG_TLS_MODE = re.compile(r"(?<=[?&])ssl=(disable|allow|prefer|require|verify[-_]ca|verify[-_]full)(?=&|$)")
_CERTIFICATE = re.compile(r"[?&]ssl(?:rootcert=(?!system(?:&|$))|cert=)[^&]")
_UNIX_SOCKET = re.compile(r"^%2f|^/(?!.*[?&]host(?:addr)?=)|[?&]host=(?:/|%2f)", re.I)


def is_url(name: object) -> bool:
    return isinstance(name, str) and _SCHEME.match(name) is not None


def connect(url: str) -> Any:
    """A connection of psycopg, or else of psycopg2."""
    rest = _SCHEME.sub("", url, count=1)
    # SQLAlchemy writes `+` for a space in the query, which libpq would keep.
    if "+" in url.partition("://")[0]:
        rest = re.sub(r"\?[^@]*$", lambda query: query[0].replace("+", "%20"), rest)

    library = _library()
    if _UNAMBIGUOUS.fullmatch(rest):
        # The message of a syntax error quotes the URL.
        with suppress(library.ProgrammingError, UnicodeError):
            return library.connect(f"postgresql://{_with_required_tls(_with_sslmode(rest))}")
    raise ValueError("invalid PostgreSQL URL; check its options, and percent-encode special characters in the password")


def _with_sslmode(rest: str) -> str:
    """Renames asyncpg's option ``ssl``. Beside ``sslmode`` it stays, and libpq refuses it."""
    login, separator, address = rest.rpartition("@")
    if not re.search("[?&]sslmode=", address):
        address = _ASYNCPG_TLS_MODE.sub(lambda option: f"sslmode={option[1].replace('_', '-')}", address)
    return login + separator + address


def _with_required_tls(rest: str) -> str:
    """Makes TLS mandatory if the URL has a certificate. Of two ``sslmode`` options, libpq takes the last."""
    address = rest.rpartition("@")[2]
    if not _CERTIFICATE.search(address) or _UNIX_SOCKET.search(address):
        return rest

    mode = [os.environ.get("PGSSLMODE", "prefer"), *re.findall("[?&]sslmode=([^&]*)", address)][-1]
    if mode == "disable":
        raise ValueError("the PostgreSQL URL has a certificate, but TLS is disabled; write sslmode=require")
    return f"{rest}&sslmode=require" if mode in ("allow", "prefer") else rest


def _library() -> Any:
    for name in ("psycopg", "psycopg2"):
        with suppress(ImportError):
            return import_module(name)
    error = LitepostError("a PostgreSQL URL needs the package psycopg or psycopg2")
    error.hint = "install psycopg, or pass an open connection"
    raise error
