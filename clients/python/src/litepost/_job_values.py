"""Restores a job's argument from JSON by its annotation, and finds what that round trip would change."""

from __future__ import annotations

import dataclasses
import inspect
import json
import typing
from collections import abc
from collections.abc import Callable, Iterable
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from types import NoneType, UnionType
from typing import Any, NamedTuple, TypeVar, cast
from uuid import UUID

from ._json import dumps, is_record

_LISTS = (list, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable)
_DICTS = (dict, abc.Mapping, abc.MutableMapping)

_Found = TypeVar("_Found")


class Change(NamedTuple):
    """A part of an argument, and what the job would get instead."""

    given: object
    restored: object


class UnknownField(Exception):
    """A stored record has a field that its class lacks. The message names both."""

    def __init__(self, kind: type, name: str) -> None:
        super().__init__(f"this release does not know the field {name!r} in a {kind.__name__}")


def plain_hint(hint: Any) -> Any:
    """The type behind optionals, aliases and ``NewType``."""
    if isinstance(hint, typing.NewType):
        return plain_hint(hint.__supertype__)
    if type(hint).__name__ == "TypeAliasType":
        return plain_hint(hint.__value__)
    if typing.get_origin(hint) is typing.Annotated:
        return plain_hint(typing.get_args(hint)[0])
    if typing.get_origin(hint) in (typing.Union, UnionType):
        options = [option for option in typing.get_args(hint) if option is not NoneType]
        return plain_hint(options[0]) if len(options) == 1 else hint
    return hint


def restore(value: Any, hint: Any) -> Any:
    """Converts parsed JSON to the type that ``hint`` names. With any other hint, the value stays as it is."""
    if value is None:
        return None

    hint = plain_hint(hint)
    kind = typing.get_origin(hint) or hint
    item_hints = typing.get_args(hint)

    if isinstance(value, list) and kind in _LISTS and item_hints:
        return [restore(item, item_hints[0]) for item in cast("list[Any]", value)]
    if isinstance(value, list) and kind is tuple:
        return _restore_tuple(cast("list[Any]", value), item_hints)
    if isinstance(value, dict) and kind in _DICTS and item_hints:
        key_hint, item_hint = item_hints
        items = cast("dict[str, Any]", value).items()
        return {_restore_key(key, key_hint): restore(item, item_hint) for key, item in items}
    return _restore_instance(value, kind) if isinstance(kind, type) else cast(Any, value)


def _restore_tuple(items: list[Any], hints: tuple[Any, ...]) -> tuple[Any, ...]:
    if not hints or hints[-1] is Ellipsis:
        hints = (hints[:1] or (Any,)) * len(items)
    return tuple(restore(item, hint) for item, hint in zip(items, hints, strict=True))


def _restore_key(key: str, hint: Any) -> Any:
    """JSON writes a number that is a key as a string."""
    kind = plain_hint(hint)
    is_number = kind in (int, float, bool)
    if isinstance(kind, type) and issubclass(kind, Enum):
        is_number = all(isinstance(member.value, int) for member in kind)
    return restore(json.loads(key) if is_number else key, hint)


def _restore_instance(value: Any, kind: Any) -> Any:
    if issubclass(kind, Enum):
        return _restore_member(value, kind)
    if issubclass(kind, (date, time)):
        # Python 3.10 does not read the suffix that other languages write.
        return kind.fromisoformat(value.replace("Z", "+00:00"))
    if issubclass(kind, (UUID, Decimal)):
        return kind(str(value))
    if hasattr(kind, "model_validate_json"):
        return _restore_model(value, kind)
    if dataclasses.is_dataclass(kind):
        return _restore_dataclass(_restore_fields(value, kind), kind)
    if hasattr(kind, "__required_keys__"):  # A TypedDict.
        return _restore_fields(value, kind)
    return value


def _restore_member(value: Any, kind: type[Enum]) -> Enum:
    try:
        return kind(value)
    except ValueError:
        # JSON has changed the member's value, as it does a tuple or a Decimal.
        for member in kind:
            if dumps(member) == dumps(value):
                return member
        raise


def _restore_fields(fields: dict[str, Any], kind: Any) -> dict[str, Any]:
    hints = _field_hints(kind)
    return {name: restore(item, hints.get(name)) for name, item in fields.items()}


def _restore_dataclass(fields: dict[str, Any], kind: Any) -> Any:
    declared = {field.name: field for field in dataclasses.fields(kind)}
    if unknown := fields.keys() - declared.keys():
        raise UnknownField(kind, min(unknown))

    late_names = [name for name in fields if not declared[name].init]
    record = kind(**{name: item for name, item in fields.items() if name not in late_names})

    for name in late_names:
        # The class may be frozen.
        object.__setattr__(record, name, fields[name])
    return record


def _restore_model(value: Any, kind: Any) -> Any:
    model = _model_reader(kind)(json.dumps(value))

    # Pydantic ignores unknown fields, so after a rollback the job would run without a newer release's data.
    unknown = _find_dropped_key(value, model.model_dump(mode="json"))
    # Another producer may write aliases.
    if unknown is not None and _find_dropped_key(value, model.model_dump(mode="json", by_alias=True)) is not None:
        raise UnknownField(kind, unknown)
    return model


def _find_dropped_key(stored: Any, kept: Any) -> str | None:
    """The first key, at any depth, that one JSON document has and the other lacks."""
    if isinstance(stored, list) and isinstance(kept, list):
        return _first(map(_find_dropped_key, cast("list[Any]", stored), cast("list[Any]", kept)))
    if not isinstance(stored, dict) or not isinstance(kept, dict):
        return None

    items = cast("dict[str, Any]", stored).items()
    return _first(_find_dropped_key(item, kept[key]) if key in kept else key for key, item in items)


@lru_cache(maxsize=1024)
def _field_hints(kind: Any) -> dict[str, Any]:
    try:
        return typing.get_type_hints(kind)
    except NameError:
        # A type is imported only for type checkers. The fields may still hold JSON values.
        return {}


@lru_cache(maxsize=1024)
def _model_reader(kind: Any) -> Callable[[str], Any]:
    """A model is stored under the names of its fields, which Pydantic before 2.11 may not accept for an alias."""
    if "by_name" in inspect.signature(kind.model_validate_json).parameters:
        return lambda text: kind.model_validate_json(text, by_alias=True, by_name=True)
    return kind.model_validate_json


def find_change(given: Any, restored: Any) -> Change | None:
    """The first part of ``given`` that differs in ``restored``."""
    given_parts = _parts(given)
    restored_parts = _parts(restored)
    if given_parts is None or restored_parts is None:
        return None if _is_same_scalar(given, restored) else Change(given, restored)

    # A subclass of a list or a dict equals its base, but that of a record has its own fields and methods.
    is_same_kind = type(given) is type(restored) if is_record(given) else isinstance(given, restored.__class__)
    if not is_same_kind or len(given_parts) != len(restored_parts):
        return Change(given, restored)
    return _first(map(find_change, given_parts, restored_parts))


def _is_same_scalar(given: object, restored: object) -> bool:
    if isinstance(given, Enum) and type(given) is not type(restored):
        # A member can equal its value, but a job would test it with `is`.
        return False
    if isinstance(given, datetime) and isinstance(restored, datetime):
        # In the hour when clocks change, Python calls times of two zones unequal.
        return given == restored or given.isoformat() == restored.isoformat()
    return given == restored


def find_orm_row(value: Any) -> type | None:
    """The class of the first row of an ORM in ``value``."""
    # Unlike `type`, this sees through Django's lazy `request.user`.
    kind = value.__class__
    is_sqlalchemy_row = hasattr(kind, "__mapper__")
    # Django, peewee and Tortoise.
    is_active_record = hasattr(kind, "_meta") and hasattr(kind, "save")
    if is_sqlalchemy_row or is_active_record:
        return kind
    return _first(map(find_orm_row, _parts(value) or ()))


def _parts(value: Any) -> list[Any] | None:
    """What a container or a record holds, or None for any other value."""
    if isinstance(value, (str, int, float, Enum)):
        return None
    if isinstance(value, (list, tuple)):
        return list(cast("Iterable[Any]", value))
    if isinstance(value, dict):
        items = cast("dict[Any, Any]", value)
        return [*items, *items.values()]
    if not is_record(value):
        return None

    kind = value.__class__
    if dataclasses.is_dataclass(kind):
        return [getattr(value, field.name) for field in dataclasses.fields(kind)]

    fields: dict[str, Any] = value.__dict__
    return [*map(fields.get, kind.model_fields), value.__pydantic_extra__, value.__pydantic_private__]


def _first(results: Iterable[_Found | None]) -> _Found | None:
    return next((result for result in results if result is not None), None)
