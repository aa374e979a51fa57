"""Reloads the SQLModel rows in a payload. A commit expires their columns, and ``model_dump`` then omits them.

Invariant: a reload flushes nothing, keeps the row's changes, and loads no deferred column.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any

from ._greenlet import is_in_greenlet

__all__ = ["has_expired_rows", "reload_rows", "serializes_own_rows"]

_SCALARS = frozenset([str, int, float, bool, type(None)])


def has_expired_rows(session: Any) -> bool:
    """Whether ``reload_rows`` could use this session."""
    return any(_is_expired_row(row) for row in session.identity_map.values())


def serializes_own_rows(payload: object, session: Any) -> bool:
    """Whether the payload has a serializer for an expired row. Running one may begin the session's transaction."""
    for model in _models(payload):
        # Pydantic calls a field's serializer only once the field is loaded.
        if _is_expired_row(model) and model.__pydantic_decorators__.field_serializers:
            return True

        # Only a trial finds every other kind: decorators, annotations, computed fields and overrides.
        with suppress(ValueError):
            model.model_dump(mode="json")
        if session.in_transaction():
            return True
    return False


def reload_rows(model: object) -> None:
    """Reloads a Pydantic model if it is an expired row, and likewise the rows in its fields."""
    if "sqlmodel" not in sys.modules:
        return

    for part in _models(model):
        if "_sa_instance_state" in part.__dict__ and _is_expired_row(part):
            _reload(part)


def _is_expired_row(value: Any) -> bool:
    state = getattr(value, "_sa_instance_state", None) if _is_model(value.__class__) else None
    return state is not None and state.expired


def _is_model(kind: type) -> bool:
    pydantic = sys.modules.get("pydantic")
    return pydantic is not None and issubclass(kind, pydantic.BaseModel)


def _models(payload: object) -> Iterator[Any]:
    """The Pydantic models at any depth. A model's fields are read after it has been yielded, and perhaps reloaded."""
    pending: list[Any] = [payload]
    visited: set[int] = set()
    while pending:
        value = pending.pop()
        if id(value) in visited:
            continue
        visited.add(id(value))

        is_model, read_parts = _layout(value.__class__)
        if is_model:
            yield value
        for part in read_parts(value):
            if type(part) not in _SCALARS:
                pending.append(part)


# Inspecting a model's class costs several times as much as serializing an instance.
@lru_cache(maxsize=1024)
def _layout(kind: Any) -> tuple[bool, Callable[[Any], Iterable[object]]]:
    """Whether the class is a Pydantic model, and a function that returns the serialized parts of an instance."""
    if issubclass(kind, dict):
        return False, lambda value: value.values()
    if issubclass(kind, (list, tuple)):
        return False, iter
    if _is_model(kind):
        names = [name for name, field in kind.model_fields.items() if not field.exclude]
        return True, lambda model: (*map(model.__dict__.get, names), getattr(model, "__pydantic_extra__", None))
    if dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind)]
        return False, lambda record: [getattr(record, name, None) for name in names]
    return False, lambda _: ()


def _reload(row: Any) -> None:
    state = row._sa_instance_state
    missing = [name for name in _undeferred_columns(state) if name not in state.dict]
    if not missing:
        return

    problem = f"a {state.class_.__name__} row has expired in a commit or rollback"
    if state.session is None:
        raise ValueError(f"{problem}, and has no session; call session.refresh(row) before the session is closed")
    if state.async_session is not None and not is_in_greenlet():
        raise ValueError(f"{problem}; call `await session.refresh(row)` first")

    with state.session.no_autoflush:
        state.session.refresh(row, missing)


def _undeferred_columns(state: Any) -> list[str]:
    """The columns that neither the model nor the row's query defers, with ``defer`` or ``load_only``."""
    is_deferred: dict[str, bool] = {}
    for option in state.load_options:
        for loader in getattr(option, "context", ()):
            strategy: dict[str, bool] = dict(loader.strategy or ())
            # The path ends with an entity, and one of its columns or a wildcard.
            if "deferred" in strategy and state.mapper.isa(loader.path[-2].mapper):
                is_deferred[getattr(loader.path[-1], "key", "*")] = strategy["deferred"]

    for column in state.mapper.primary_key:
        is_deferred[state.mapper.get_property_by_column(column).key] = False

    names = [column.key for column in state.mapper.column_attrs if not column.deferred]
    return [name for name in names if not is_deferred.get(name, is_deferred.get("*"))]
