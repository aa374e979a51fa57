"""Reloads the SQLModel rows in a payload. A commit expires their columns, and ``model_dump`` then omits them.

Invariant: a reload flushes nothing, keeps the row's changes, and loads no deferred column.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Iterable
from typing import Any, cast

from ._greenlet import is_in_greenlet

__all__ = ["has_expired_rows", "reload_rows"]


def has_expired_rows(session: Any) -> bool:
    """Whether ``reload_rows`` could use this session."""
    return any(_is_expired_row(row) for row in session.identity_map.values())


def reload_rows(model: object) -> None:
    """Reloads a Pydantic model if it is an expired row, and likewise the rows in its fields."""
    if "sqlmodel" not in sys.modules:
        return

    pending = [model]
    visited: set[int] = set()
    while pending:
        value = pending.pop()
        if isinstance(value, (str, int, float)) or id(value) in visited:
            continue
        visited.add(id(value))

        if _is_expired_row(value):
            _reload(value)
        pending.extend(_serialized_parts(value))


def _is_model(value: object) -> bool:
    pydantic = sys.modules.get("pydantic")
    return pydantic is not None and isinstance(value, pydantic.BaseModel)


def _is_expired_row(value: Any) -> bool:
    state = getattr(value, "_sa_instance_state", None) if _is_model(value) else None
    return state is not None and state.expired


def _serialized_parts(value: Any) -> Iterable[object]:
    if isinstance(value, dict):
        return cast("dict[object, object]", value).values()
    if isinstance(value, (list, tuple)):
        return cast("Iterable[object]", value)
    if _is_model(value):
        names = [name for name, field in value.__class__.model_fields.items() if not field.exclude]
        return [*map(value.__dict__.get, names), getattr(value, "__pydantic_extra__", None)]
    if dataclasses.is_dataclass(value.__class__):
        return [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    return ()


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
