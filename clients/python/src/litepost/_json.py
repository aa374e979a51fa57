"""The JSON text of payloads and headers.

Invariant: no value is rounded. A Decimal becomes a string, because most consumers read JSON numbers as floats.
"""

from __future__ import annotations

import dataclasses
import json
from datetime import date, time
from decimal import Decimal
from enum import Enum
from typing import Any, cast
from uuid import UUID

from ._expired_rows import reload_rows

__all__ = ["dumps", "is_record"]

_AS_STRING = (Decimal, UUID, date, time)
# The encoder handles these and their subclasses without calling `default`.
_SCALARS = (str, int, float, type(None))


def is_record(value: object) -> bool:
    """Whether the value is an instance of a dataclass or of a Pydantic model."""
    return _is_model(value) or dataclasses.is_dataclass(type(value))


def _is_model(value: object) -> bool:
    return hasattr(type(value), "__pydantic_serializer__") and hasattr(type(value), "model_dump")


def _simplified(value: Any) -> Any:
    """Replaces a value that JSON has no type for. The result may contain further such values."""
    if isinstance(value, Decimal) and not value.is_finite():
        raise ValueError("a Decimal must be finite")
    if isinstance(value, (Decimal, UUID)):
        return str(value)
    if isinstance(value, (date, time)):
        return value.isoformat()
    if isinstance(value, Enum):
        return value.value
    if _is_model(value):
        reload_rows(value)
        try:
            return value.model_dump(mode="json")
        except ValueError as error:
            raise ValueError(f"{type(value).__name__}: {error}") from None
    if is_record(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")


_encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_simplified).encode


def dumps(document: object) -> str:
    """Compact JSON. Decimal, UUID and times become strings, enums their values, dataclasses and models objects."""
    try:
        return _encode(document)
    except TypeError:
        # The encoder does not call `default` for keys.
        return _encode(_with_simple_keys(document))


def _with_simple_keys(value: Any) -> Any:
    if isinstance(value, _SCALARS):
        return value
    if isinstance(value, (list, tuple)):
        return [_with_simple_keys(item) for item in cast("list[Any]", value)]
    if not isinstance(value, dict):
        return _with_simple_keys(_simplified(value))
    items = cast("dict[Any, Any]", value).items()
    result = {_simple_key(key): _with_simple_keys(item) for key, item in items}
    if len(result) < len(items):
        raise ValueError("two keys of a dict have the same text")
    return result


def _simple_key(key: Any) -> Any:
    if isinstance(key, (*_AS_STRING, Enum)) and not isinstance(key, _SCALARS):
        return _simple_key(_simplified(key))
    return key
