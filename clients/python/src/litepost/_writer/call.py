"""The statements of one call of the writer, and what has to be sent again if the call fails.

A writer may skip a statement and execute the later ones. Invariant: statements share a call only if executing some of
them early, and then all of them in order, has the result of executing them once in order. A plain INSERT is not
repeated once it is confirmed, so it never follows a statement that could affect its row.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from .effect import Shape
from .entry import Entry

__all__ = ["Call", "is_reset", "rebuilding"]

_ADDING = ("insert", "ignore")
_REMOVING = ("delete", "replace")


class Call:
    """Collects statements as long as they can share a call."""

    def __init__(self, unique_keys: Mapping[str, list[list[str]]], ordering: str | None = None) -> None:
        """``unique_keys`` has the known keys of the tables for which they matter.

        ``ordering`` is the destination's, if there is no journal on disk. The relay then sends every statement again
        that follows a failed one in its ordering group, so a plain INSERT must be the first of its group.
        It is also the last: if it conflicts, a later statement would change a row that may be somebody else's.
        """
        self._ordering = ordering
        self._ordering_groups: dict[tuple[str, str], Shape] = {}
        self.entries: list[Entry] = []
        self._unique_keys = unique_keys
        self._groups: dict[Shape, _Group] = {}
        self._group = _Group()
        self._is_closed = False
        self._unrestricted: Shape | None = None

    def add(self, entry: Entry) -> bool:
        """False if the statement has to wait for the next call."""
        shape = entry.effect.shape
        if self._ordering in ("key", "strict"):
            key = entry.event.get("key") if self._ordering == "key" else None
            ordering_group = ("topic", entry.event["topic"]) if key is None else ("key", key)
            first = self._ordering_groups.get(ordering_group)
            if first is not None and not (first.is_repeatable and shape.is_repeatable):
                return False
            self._ordering_groups.setdefault(ordering_group, shape)
        is_alone = entry.failed or (entry.doubtful and entry.number is None and shape.kind == "insert")
        if shape is not self._unrestricted or is_alone:
            is_alone = is_alone or not (shape.is_repeatable or shape.kind == "insert")
            # A unique value that it frees or takes decides the outcome of statements on other rows.
            is_alone = is_alone or not all(map(shape.writes.isdisjoint, self._unique_keys.get(shape.name, ())))
            if self._is_closed or (self.entries and is_alone):
                return False
            conditions = [(group, _condition(earlier, shape)) for earlier, group in self._groups.items()]
            if not all(columns is None or group.lacks(entry, columns) for group, columns in conditions):
                return False
            if shape.kind == "ignore" and self._has_rival(entry):
                return False
            self._is_closed = is_alone
            # Further statements of this shape need no check, unless their rows have to be compared.
            is_free = _condition(shape, shape) is None and all(columns is None for _, columns in conditions)
            self._unrestricted = shape if is_free and not is_alone and shape.kind != "ignore" else None
            self._group = self._groups.setdefault(shape, _Group())
        self._group.entries.append(entry)
        self.entries.append(entry)
        return True

    def _has_rival(self, entry: Entry) -> bool:
        """Whether an earlier INSERT has a unique key of this one, which would be the one to be ignored otherwise."""
        shape = entry.effect.shape
        keys = [shape.reads] if shape.reads else map(frozenset, self._unique_keys.get(shape.name, ()))
        return any(
            (row := entry.effect.row(key, entry.args)) is not None and row in group.rows(key)
            for key in keys
            for earlier, group in self._groups.items()
            if earlier.name == shape.name and earlier.kind in _ADDING and key <= earlier.key & shape.key
        )

    def changed_columns(self) -> dict[str, frozenset[str]]:
        """For each table, the columns that the call changes in existing rows."""
        changed: dict[str, frozenset[str]] = {}
        for shape in self._groups:
            if shape.writes:
                changed[shape.name] = changed.get(shape.name, frozenset()) | shape.writes
        return changed


class _Group:
    """A call's statements of one shape."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self._rows: dict[frozenset[str], tuple[int, set[Any]]] = {}

    def rows(self, columns: frozenset[str]) -> set[Any]:
        """The values that the statements have in these key columns."""
        count, rows = self._rows.get(columns) or (0, set[Any]())
        rows.update(other.effect.row(columns, other.args) for other in self.entries[count:])
        self._rows[columns] = len(self.entries), rows
        return rows

    def lacks(self, entry: Entry, columns: frozenset[str]) -> bool:
        """Whether the values in these columns prove that none of the statements affects the entry's rows."""
        row, rows = entry.effect.row(columns, entry.args), self.rows(columns)
        return row is not None and None not in rows and row not in rows


@lru_cache(maxsize=4096)
def _condition(earlier: Shape, later: Shape) -> frozenset[str] | None:
    """``None`` if ``later`` may follow ``earlier``. Otherwise it may only if their rows differ in these columns."""
    if earlier.name != later.name:
        # A foreign key may cascade.
        is_at_risk = later.kind in _ADDING and earlier.kind in _REMOVING
        return frozenset() if is_at_risk or later.has_subquery else None
    if earlier.kind in _ADDING and later.kind in _ADDING:
        return None
    if earlier.kind == "replace" and later.kind != "update" and later.kind != "delete":
        return None if later.kind == "replace" else frozenset()
    if earlier.kind in _ADDING and later.kind == "replace":
        return frozenset()
    if earlier.kind in ("update", "delete"):
        is_blind = later.kind in ("update", "delete")
    else:
        # Adding a row again does harm after it was deleted, or after its key was changed.
        is_blind = later.kind == "update" and not later.key & later.writes
    if is_blind and not (earlier.writes & later.reads or earlier.reads & later.writes):
        return None
    return _distinguishing(earlier, later)


def _distinguishing(one: Shape, other: Shape) -> frozenset[str]:
    return (one.key & other.key) - one.writes - other.writes


def _is_apart(one: Entry, other: Entry, may_cascade: bool) -> bool:
    """Whether two statements certainly affect different rows."""
    shapes = one.effect.shape, other.effect.shape
    if shapes[0].name != shapes[1].name:
        return not may_cascade and all(shape.name for shape in shapes)
    columns = _distinguishing(*shapes)
    rows = one.effect.row(columns, one.args), other.effect.row(columns, other.args)
    return None not in rows and rows[0] != rows[1]


def is_reset(shape: Shape) -> bool:
    """Whether a statement deletes rows or gives them known values."""
    return shape.is_repeatable and shape.kind != "ignore"


def rebuilding(confirmed: list[Entry], entry: Entry) -> list[Entry]:
    """The confirmed statements that rebuild the rows of ``entry``, which is unsafe to repeat, from known values.

    Sending them again makes it harmless that ``entry`` may have been executed. Empty if there are none.
    """
    if confirmed and confirmed[-1].event["seq"] > entry.event["seq"]:
        return []
    for at in reversed(range(len(confirmed))):
        first = confirmed[at]
        if is_reset(first.effect.shape) and (key := _reset_key(first, entry)) is not None:
            # Any column of a REPLACE may be its key, but the rows in question are those of `entry`.
            rows = entry if first.effect.shape.kind == "replace" else first
            may_cascade = first.effect.shape.kind in _REMOVING
            rest = [later for later in confirmed[at + 1 :] if not _is_apart(rows, later, may_cascade)]
            if _is_rebuilt(first, [*rest, entry], key):
                return [first, *rest]
    return []


def _reset_key(first: Entry, entry: Entry) -> dict[str, Any] | None:
    """The key of the rows that ``first`` overwrites or deletes, if they include those of ``entry``."""
    effect = first.effect
    if effect.shape.name != entry.effect.shape.name:
        return None
    if effect.shape.kind == "replace":
        columns = entry.effect.shape.key
        if not (entry.effect.is_keyed and columns and columns <= effect.shape.key):
            return None
    elif effect.is_keyed:
        columns = effect.shape.key
    else:
        return None
    key = {column: effect.key[column].value(first.args) for column in columns}
    return key if _has(entry, key) else None


def _has(entry: Entry, key: dict[str, Any]) -> bool:
    """Whether the statement affects only rows with this key, and leaves the key as it is."""
    effect = entry.effect
    return effect.shape.writes.isdisjoint(key) and all(
        value is not None and column in effect.key and effect.key[column].value(entry.args) == value
        for column, value in key.items()
    )


def _is_rebuilt(first: Entry, rest: list[Entry], key: dict[str, Any]) -> bool:
    """Whether ``first`` undoes everything that ``rest`` depends on."""
    start, shapes = first.effect.shape, [later.effect.shape for later in rest]
    # Statements with different ordering keys need not be sent again in this order.
    line = first.event["topic"], first.event.get("key")
    if start.writes & start.reads or not all(
        _has(later, key)
        and later.effect.shape.name == start.name
        and (later.event["topic"], later.event.get("key")) == line
        for later in rest
    ):
        return False
    if start.kind in _REMOVING:
        return True
    reads = start.reads.union(*(shape.reads for shape in shapes))
    return all(shape.kind in ("update", start.kind) and shape.writes & reads <= start.writes for shape in shapes)
