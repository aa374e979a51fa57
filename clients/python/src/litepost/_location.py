"""Turns a database name (a path, a ``sqlite:`` URL or a ``file:`` URI) into a path.

Invariants: no URL, pattern or in-memory name becomes a file name, and errors show no more of a URL than its scheme.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit

__all__ = ["database_path"]

# Not sqlite3:///, which Rails reads as an absolute path and SQLAlchemy as a relative one.
_SQLITE = re.compile(
    r"(?:sqlite(?:\+\w+)?:|sqlite3:(?!//))(?://(?P<host>[^/?]*)/?)?(?P<name>[^?]*)\??(?P<query>.*)", re.I | re.S
)
# One slash is enough, because pathlib collapses the two of a URL. One letter is a Windows drive.
_SCHEME = re.compile(r"([a-z][a-z0-9+_.-]+):/|(jdbc|libsql|mysql|postgres|postgresql):", re.I)


def database_path(database: str | os.PathLike[str]) -> Path:
    """The file that ``database`` names. Raises ValueError if it names none."""
    name = os.fspath(database)
    if url := _SQLITE.fullmatch(name):
        # In a Path, sqlite:///a.db and sqlite:////a.db have become the same.
        if url["host"] or not isinstance(database, str):
            raise ValueError("write a SQLite URL as the string sqlite:///relative.db or sqlite:////absolute.db")
        name = url["name"]
        name = _uri_path(f"{name}?{url['query']}") if name.startswith("file:") else _file(unquote(name), url["query"])
    elif name.startswith("file:"):
        name = _uri_path(name)
    elif scheme := _SCHEME.match(name):
        raise ValueError(f"a {scheme[1] or scheme[2]}: URL names no SQLite file; use a path or sqlite:///FILE")
    elif "://" in name or "password=" in name.lower():
        raise ValueError("a connection string names no SQLite file; use a path or sqlite:///FILE")
    path = Path(_file(name, ""))
    if "*" in name and not path.exists():
        raise ValueError(f"{name} is a pattern; pass each database file separately")
    return path


def _uri_path(uri: str) -> str:
    parts = urlsplit(uri)
    if parts.netloc not in ("", "localhost"):
        raise ValueError("a file: URI cannot name another host")
    return _file(unquote(parts.path), parts.query)


def _file(name: str, query: str) -> str:
    options = parse_qs(query)
    if name in ("", ":memory:") or "memory" in options.get("mode", ()) or "memdb" in options.get("vfs", ()):
        raise ValueError("an in-memory database has no file; pass its open connection or engine to litepost.migrate")
    return name
