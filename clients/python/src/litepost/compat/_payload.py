"""Converts between sqloutbox's ``(tag, payload)`` and litepost's events.

Invariant: ``to_row`` returns the exact tag and bytes that ``to_event`` was given.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any, NamedTuple, cast

from ..errors import ArgumentRefused
from ..statement import STATEMENT_TYPE, Json, encode_statement

__all__ = ["ORIGINAL_HEADER", "Event", "Row", "statement", "stored", "to_event", "to_row"]

ORIGINAL_HEADER = "sqloutbox-payload"
"""Holds a statement's payload as it was given, when ``json.dumps`` would not reproduce it."""

_SQL = re.compile(
    r"\s*(--|/\*|(insert|update|delete|replace|merge|with|select|create|alter|drop|truncate|call)\s)", re.I
)


class Event(NamedTuple):
    """The columns of the log that depend on the tag and the payload."""

    type: str
    payload: str | bytes
    headers: str | None = None


class Row(NamedTuple):
    """An event in sqloutbox's form. ``exact`` is False if a bind value has a type that plain JSON lacks."""

    tag: str
    payload: bytes
    exact: bool = True


def statement(sql: str, args: Any) -> str:
    """The payload of a statement event. Lists, tuples and dicts among the bind values become JSON documents."""
    try:
        return encode_statement(sql, args)
    except ArgumentRefused:
        pass
    if isinstance(args, Mapping):
        named = cast("Mapping[str, Any]", args)
        return encode_statement(sql, {name: _document(value) for name, value in named.items()})
    return encode_statement(sql, [_document(value) for value in args])


def _document(value: Any) -> Any:
    try:
        return Json(value) if isinstance(value, (list, tuple, dict)) else value
    except (TypeError, ValueError) as error:
        raise ArgumentRefused(f"a list or dict among the arguments is not valid JSON: {error}") from None


def stored(payload: bytes | str) -> str | bytes:
    """A payload as it is stored: text if it is UTF-8, otherwise bytes."""
    if isinstance(payload, str):
        return payload
    data = memoryview(payload).tobytes()
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


def to_event(tag: str, payload: bytes | str) -> Event:
    """A statement event for SQL or a JSON array, otherwise an event whose type is the tag."""
    is_sql = bool(_SQL.match(tag)) or tag == STATEMENT_TYPE
    text = stored(payload)
    if isinstance(text, bytes):
        if not is_sql:
            return Event(tag, text)
        text = text.decode()  # Raises: bind values are JSON text.
    try:
        args: Any = json.loads(text)
    except (ValueError, RecursionError):
        args = None
    if isinstance(args, list) or (is_sql and isinstance(args, dict)):
        try:
            body = statement(tag, args)
        except ValueError:
            if is_sql:
                raise
            return Event(tag, text)
        if json.dumps(args) == text:
            return Event(STATEMENT_TYPE, body)
    elif is_sql:
        # A SQL destination dead-letters this as malformed.
        body = json.dumps({"sql": tag, "args": text})
    else:
        return Event(tag, text)
    return Event(STATEMENT_TYPE, body, json.dumps({ORIGINAL_HEADER: text}))


def to_row(event: Event) -> Row:
    """The tag and payload of an event."""
    raw = Row(event.type, event.payload.encode() if isinstance(event.payload, str) else event.payload)
    if event.type != STATEMENT_TYPE:
        return raw
    try:
        body = json.loads(raw.payload)
        sql, args = str(body["sql"]), body.get("args", [])
    except (ValueError, TypeError, KeyError):
        return raw
    original = json.loads(event.headers or "{}").get(ORIGINAL_HEADER)
    if isinstance(original, str):
        return Row(sql, original.encode())
    typed: list[Any] = []
    if isinstance(args, list):
        args = [_plain(value, typed) for value in cast("list[Any]", args)]
    elif isinstance(args, dict):
        args = {name: _plain(value, typed) for name, value in cast("dict[str, Any]", args).items()}
    return Row(sql, json.dumps(args).encode(), exact=not typed)


def _plain(value: Any, typed: list[Any]) -> Any:
    """Removes the tag of a bind value. One that needs its tag keeps it and is added to ``typed``."""
    if not isinstance(value, dict):
        return value
    tagged = cast("dict[str, Any]", value)
    if tagged.get("$float") in ("nan", "inf", "-inf"):
        return float(tagged["$float"])
    document: Any = tagged.get("$json")
    if isinstance(document, (list, dict)):
        return cast("Any", document)
    typed.append(tagged)
    return tagged
