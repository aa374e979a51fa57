"""The JSON text of payloads and headers.

Invariant: no value is rounded. A Decimal becomes a string, because most consumers read JSON numbers as floats.
"""

from __future__ import annotations

import json
from datetime import date, time
from decimal import Decimal
from typing import Any, cast
from uuid import UUID

__all__ = ["dumps"]

_AS_STRING = (Decimal, UUID, date, time)


def _string(value: object) -> str:
    if isinstance(value, Decimal) and not value.is_finite():
        raise ValueError("a Decimal must be finite")
    if isinstance(value, (Decimal, UUID)):
        return str(value)
    if isinstance(value, (date, time)):
        return value.isoformat()
    raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")


_encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_string).encode


def dumps(document: object) -> str:
    """Compact JSON, with Decimal, UUID, datetime, date and time as strings."""
    try:
        return _encode(document)
    except TypeError:
        # The encoder does not call `default` for keys.
        return _encode(_with_string_keys(document))


def _with_string_keys(value: Any) -> Any:
    if isinstance(value, (list, tuple)):
        return [_with_string_keys(item) for item in cast("list[Any]", value)]
    if not isinstance(value, dict):
        return value
    items = cast("dict[Any, Any]", value).items()
    result = {_string(key) if isinstance(key, _AS_STRING) else key: _with_string_keys(item) for key, item in items}
    if len(result) < len(items):
        raise ValueError("two keys of a dict have the same text")
    return result
