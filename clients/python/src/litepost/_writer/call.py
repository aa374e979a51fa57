"""The statements of one call of the writer, and those that have to be sent again if one of them fails.

Invariant: each statement of a call has a ``relation`` to each earlier one that allows them to share it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from .effect import Shape
from .entry import Entry
from .relation import ADDING, Keys, Relation, relation
from .target import Conflict

__all__ = ["Call", "Context", "Statements"]


class _Group:
    """Statements of one shape."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self._rows: dict[frozenset[str], tuple[int, dict[Any, list[Entry]]]] = {}

    def rows(self, columns: frozenset[str]) -> dict[Any, list[Entry]]:
        """The statements by their values in these key columns; under ``None`` if those are unknown."""
        count, rows = self._rows.get(columns) or (0, {})
        for entry in self.entries[count:]:
            rows.setdefault(entry.effect.row(columns, entry.args), []).append(entry)
        self._rows[columns] = len(self.entries), rows
        return rows

    def meeting(self, entry: Entry, apart: Keys) -> list[Entry]:
        """The statements that may affect the entry's rows: for each row, the first and the last."""
        found: list[list[Entry]] = [] if apart else [self.entries]
        for columns in apart:
            row, rows = entry.effect.row(columns, entry.args), self.rows(columns)
            if row is None:
                found += rows.values()
            elif row in rows or None in rows:
                found += (rows[key] for key in (row, None) if key in rows)
        return [entries[at] for entries in found for at in (0, -1)]


class Statements:
    """Statements that can be searched by row."""

    def __init__(self) -> None:
        self.groups: dict[Shape, _Group] = {}

    def add(self, entry: Entry) -> None:
        """Adds one after the others."""
        if (group := self.groups.get(entry.effect.shape)) is None:
            group = self.groups[entry.effect.shape] = _Group()
        group.entries.append(entry)

    def extend(self, other: Statements) -> None:
        """Adds all of ``other``."""
        for shape, group in other.groups.items():
            self.groups.setdefault(shape, _Group()).entries.extend(group.entries)

    def rules_for(self, entry: Entry, keys: Keys) -> set[str]:
        """The rules of the entry's relations to those statements that may affect its rows."""
        relations = ((group, relation(shape, entry.effect.shape, keys)) for shape, group in self.groups.items())
        return {rule for group, (rule, apart) in relations if rule != "commute" and group.meeting(entry, apart)}

    def inserting(self, entry: Entry, keys: Keys) -> Iterator[Entry]:
        """The statements that insert a row with the entry's values in one of these keys."""
        own = entry.effect.shape
        for shape, group in self.groups.items():
            if shape.name == own.name and shape.kind in (*ADDING, "upsert"):
                for key in keys:
                    if key <= shape.key & own.key and (row := entry.effect.row(key, entry.args)) is not None:
                        yield from group.rows(key).get(row, ())


@dataclass
class Context:
    """What is known about the writer and the tables of one batch."""

    is_forgetful: bool = False
    """Whether there is no journal on disk.

    The relay then sends every statement again that follows a failed one in its ordering group, so a statement that
    cannot be repeated must be the first of its group. It is also the last: if an INSERT conflicts, a later statement
    would change a row that may be somebody else's.
    """
    keys: dict[str, Keys] = field(default_factory=dict[str, Keys])
    """The unique keys of the tables for which they matter."""
    only_grows: bool = False
    """Whether no statement of the batch frees a unique key."""
    raises: bool = False
    """Whether a failure would hide how far the writer came."""
    confirmed: Statements = field(default_factory=Statements)
    conflicts: dict[str, Conflict] = field(default_factory=dict[str, Conflict])
    """For each table, a conflict that has cost other statements their call."""


class Call:
    """Collects statements as long as they can share a call."""

    def __init__(self, context: Context, is_searching: bool) -> None:
        """``is_searching`` if the writer has raised, and the statement that caused it is not known yet."""
        self._context, self._is_searching = context, is_searching
        self._ordering_groups: dict[tuple[object, ...], Shape] = {}
        self.entries: list[Entry] = []
        self.at_most_once: list[Entry] = []
        """Those of the entries that must not be repeated. It is set when they have their numbers."""
        self.incremented_inserts: set[Entry] = set()
        """The plain INSERTs whose row a later statement of the call may increment."""
        self.is_cancelled = False
        """Whether the marker shows that nothing of it was executed, or ever will be."""
        self.statements = Statements()
        self._restrictions: dict[Shape, list[tuple[_Group, Relation]]] = {}
        self._is_closed = False
        self.postponed: list[tuple[Entry, Entry]] = []
        """INSERTs that are left out, each with the earlier one that takes its key. They would have no effect."""
        self._postponed = Statements()

    def add(self, entry: Entry) -> bool:
        """False if the call ends before this statement."""
        shape = entry.effect.shape
        if self._is_closed or (self._context.is_forgetful and not self._joins_ordering_group(entry)):
            return False
        is_alone = self._is_alone(entry)
        if is_alone and self.entries:
            return False
        if self.postponed and self._postponed.rules_for(entry, self._context.keys.get(shape.name, ())):
            return False
        for group, found in self._restricting(shape):
            if not self._may_follow(entry, group, found):
                return False
        if shape.kind in ADDING and shape.name in self._context.keys and (rival := self._rival(entry)):
            if self._context.only_grows:
                self.postponed.append((entry, rival))
                self._postponed.add(entry)
            return self._context.only_grows
        if shape not in self.statements.groups:
            self._restrictions.clear()
        self._is_closed = is_alone
        self.statements.add(entry)
        self.entries.append(entry)
        return True

    def _joins_ordering_group(self, entry: Entry) -> bool:
        shape = entry.effect.shape
        ordering_group = entry.ordering_group
        first = self._ordering_groups.get(ordering_group)
        self._ordering_groups.setdefault(ordering_group, shape)
        return first is None or (first.is_repeatable and shape.is_repeatable)

    def _is_alone(self, entry: Entry) -> bool:
        shape = entry.effect.shape
        if entry.failed or shape.kind == "other":
            return True
        if shape.kind == "insert":
            return self._is_searching and entry.doubtful and entry.number is None
        return shape.accumulates and (self._context.raises or self._is_searching)

    def _restricting(self, shape: Shape) -> list[tuple[_Group, Relation]]:
        """The groups that a statement of this shape may follow only with certain values."""
        if (found := self._restrictions.get(shape)) is None:
            free = ("commute",) if shape.kind == "insert" else ("commute", "resend")
            keys = self._context.keys.get(shape.name, ())
            relations = [(group, relation(earlier, shape, keys)) for earlier, group in self.statements.groups.items()]
            found = self._restrictions[shape] = [pair for pair in relations if pair[1].rule not in free]
        return found

    def _may_follow(self, entry: Entry, group: _Group, found: Relation) -> bool:
        if not (others := group.meeting(entry, found.apart)):
            return True
        if found.rule == "alike":
            return all(self._is_alike(entry, other) for other in others)
        if found.rule == "look up":
            self.incremented_inserts.update(other for other in others if other.effect.shape.kind == "insert")
        # A unique key identifies the row to look up, or prevents a second one when an INSERT is sent again.
        keys = self._context.keys.get(entry.effect.shape.name, ())
        return found.rule != "separate" and entry.effect.identity(keys, entry.args) is not None

    def _is_alike(self, entry: Entry, other: Entry) -> bool:
        ours, theirs = entry.effect, other.effect
        if ours.shape.accumulates and ours.assigned.of(entry.args) != theirs.assigned.of(other.args):
            return False
        is_equal = ours.inserted.of(entry.args) == theirs.inserted.of(other.args)
        return is_equal or self._exists(entry, (ours.shape.key,))

    def _exists(self, entry: Entry, keys: Keys) -> bool:
        """Whether an earlier call has inserted the entry's row."""
        return self._context.only_grows and any(self._context.confirmed.inserting(entry, keys))

    def _rival(self, entry: Entry) -> Entry | None:
        """An earlier INSERT with a unique key of this one, if it matters which of them gets it."""
        shape, context = entry.effect.shape, self._context
        keys = (shape.reads,) if shape.reads else context.keys[shape.name]
        rival = next(self.statements.inserting(entry, keys), None)
        if rival is None:
            return None
        # The conflict would fail the whole call, or a DELETE between them lets both succeed.
        if shape.kind == "insert" and (shape.name in context.conflicts or not context.only_grows):
            return rival
        is_equal = rival.effect.inserted.of(rival.args) == entry.effect.inserted.of(entry.args)
        return None if is_equal or self._exists(entry, keys) else rival

    def spans_tables(self) -> bool:
        """Whether the statements have several topics, or name several tables."""
        return len({(entry.event["topic"], entry.effect.shape.name) for entry in self.entries}) > 1

    def changed_columns(self) -> Mapping[str, frozenset[str]]:
        """For each table, the columns that the call changes in existing rows."""
        changed: dict[str, frozenset[str]] = {}
        for shape in self.statements.groups:
            if shape.writes:
                changed[shape.name] = changed.get(shape.name, frozenset()) | shape.writes
        return changed
