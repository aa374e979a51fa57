"""Finds statements that sqloutbox has applied and that the number of an INSERT does not show.

sqloutbox writes the number of an UPDATE or ``INSERT OR REPLACE`` into the row, over that of the INSERT. The relay names
such later statements in the header ``sqloutbox-unconfirmed``. Invariant: a statement is skipped only if its own row
carries one of these numbers and sqloutbox has worked on this queue. If that is unknown, it becomes a dead letter.
"""

from __future__ import annotations

import re
from itertools import groupby
from operator import attrgetter
from typing import Any, NamedTuple, cast

from .._inject import Insert, Update, classify, parse_update
from . import old_queue
from .entry import Entry
from .journal import Journal
from .numbers import Numbers
from .target import Target, error_of, integers

__all__ = ["Takeover"]

# The columns of each unique key of a SQLite table. An expression has no name.
_UNIQUE_KEYS = (
    "SELECT group_concat(name) FROM pragma_table_info(?) WHERE pk > 0 UNION ALL "
    "SELECT (SELECT group_concat(coalesce(name, '')) FROM pragma_index_info(l.name)) FROM pragma_index_list(?) AS l "
    'WHERE l."unique" AND NOT l.partial'
)
_EQUALITY = re.compile(r"""\s*([\w."`\[\]]+)\s*=\s*\?\s*""")

_Query = tuple[str, Any]


class _Candidate(NamedTuple):
    entry: Entry
    statement: Insert | Update
    hint: dict[str, Any]


class Takeover:
    """The takeover of one destination."""

    def __init__(self, target: Target, journal: Journal, numbers: Numbers) -> None:
        self._target, self._journal, self._numbers = target, journal, numbers
        self._assigned: set[tuple[str, str]] = set()
        self._keys: dict[str, list[list[str]]] = {}
        self._ambiguous: set[tuple[str, int]] = set()

    async def skip_applied(self, entries: list[Entry]) -> None:
        """Marks as done the entries that sqloutbox has applied, and rejects those for which that cannot be decided."""
        candidates = [found for _, part in groupby(entries, attrgetter("part")) for found in self._find(list(part))]
        await self._numbers.examine({statement: entry.event["topic"] for entry, statement, _ in candidates})
        queries: list[tuple[Entry, _Query]] = []
        for candidate in candidates:
            queries += [(candidate.entry, query) for query in await self._queries(candidate)]
        results = await self._target.ask([query for _, query in queries])
        applied: dict[Entry, None] = {}
        for (entry, _), result in zip(queries, results, strict=True):
            if not result.get("ok"):
                await self._target.rule_out_outage(error_of(result))
            elif any(integers(result) or ()):
                applied[entry] = None
        for entry in applied:
            if entry.history == "attempted":
                entry.done = True
            else:
                self._ambiguous.add((entry.origin, entry.event["seq"]))
                entry.reject_as_ambiguous()
        for entry, statement, _ in candidates:
            if entry.history == "unproven" and self._numbers.is_readable(statement.name):
                entry.history = "fresh"
        if applied:
            self._journal.record(entry for entry in applied if entry.done)

    def reserve_numbers(self, entries: list[Entry]) -> None:
        """Advances sqloutbox's sequence past the entries' numbers, so that it can take the files back."""
        for _, part in groupby(entries, attrgetter("part")):
            numbered = [entry for entry in part if entry.number]
            if numbered and (path := self._journal.outbox_of(numbered[0])):
                old_queue.advance_sequence(path, max(entry.number or 0 for entry in numbered))

    def _find(self, part: list[Entry]) -> list[_Candidate]:
        """The entries of one outbox that sqloutbox may have applied. Sets their history."""
        candidates: list[_Candidate] = []
        for entry in part:
            if "headers" not in entry.event or entry.done or entry.failed or not entry.sqloutbox_seq():
                continue
            hint: object = entry.event["headers"].get("sqloutbox-unconfirmed")
            statement = entry.insert or parse_update(entry.sql)
            is_numbered = entry.event["topic"] in self._numbers.topics and type(entry.args) is list
            if (entry.origin, entry.event["seq"]) in self._ambiguous:
                entry.reject_as_ambiguous()
            elif statement and is_numbered and isinstance(hint, dict):
                candidates.append(_Candidate(entry, statement, cast("dict[str, Any]", hint)))
        path = self._journal.outbox_of(part[0])
        if not candidates or path is None:
            return []
        seqs = [entry.event["seq"] for entry in part]
        replayed, has_run = old_queue.replayed(path, min(seqs), max(seqs)), old_queue.daemon_has_run(path)
        candidates = [candidate for candidate in candidates if candidate.entry.event["seq"] not in replayed]
        for entry, _, hint in candidates:
            # Only the daemon removes rows or seeds the sequence, so without it a queue starts at 1, like the log.
            has_advanced = entry.sqloutbox_seq() > entry.event["seq"]
            entry.history = "attempted" if hint.get("active") or has_advanced or has_run else "unproven"
        return candidates

    async def _queries(self, candidate: _Candidate) -> list[_Query]:
        """Queries that count the rows which show that the entry was applied."""
        entry, statement, hint = candidate
        highest = self._journal.counter(statement.name).taken_up_to(entry)
        if not highest or not self._numbers.is_readable(statement.name):
            return []
        # Numbers above the queue's last one come from another host or an earlier file.
        is_shared = highest > hint.get("last", highest)
        if is_shared and entry.history == "unproven":
            return []
        queries = [self._by_number(candidate, highest), None if is_shared else await self._by_key(candidate, highest)]
        return [query for query in queries if query]

    def _by_number(self, candidate: _Candidate, highest: int) -> _Query | None:
        """Looks for the statement's row with its own number or that of a later UPDATE."""
        entry, statement, hint = candidate
        own = [entry.sqloutbox_seq()] * 2
        ranges: list[Any] = [hint["later"]] if "later" in hint else []
        if isinstance(statement, Insert):
            kept = [
                (column, value)
                for column, value in _written(entry, statement)
                if type(value) in (int, str) and _column_key(column) not in hint.get("changed", ())
            ]
            ranges = ranges if kept else []
            # Otherwise `Numbers` looks for its own number, in order with the statements before it.
            if entry.history == "unproven":
                ranges.append(own)
            return _count(statement, ranges, highest, *_equal(kept))
        if self._is_repeated(entry, statement):
            return None
        return _count(statement, [*ranges, own], highest, statement.condition, entry.args[statement.position :])

    async def _by_key(self, candidate: _Candidate, highest: int) -> _Query | None:
        """Looks for a row with the statement's unique key that a later ``INSERT OR REPLACE`` has written."""
        entry, statement, hint = candidate
        replaced: dict[str, int] = hint.get("replaced", {})
        if all(number > highest for number in replaced.values()):
            return None
        written = {_column_key(column): (column, value) for column, value in _written(entry, statement)}
        for key in await self._unique_keys(statement.name):
            if all(column in written and column in replaced for column in key):
                ranges = [(max(replaced[column] for column in key), highest)]
                return _count(statement, ranges, highest, *_equal([written[column] for column in key]))
        return None

    async def _unique_keys(self, table: str) -> list[list[str]]:
        if table not in self._keys:
            (result,) = await self._target.ask([(_UNIQUE_KEYS, [_column_key(table)] * 2)])
            if not result.get("ok"):
                await self._target.rule_out_outage(error_of(result))
            rows: list[Any] = result.get("rows") or []
            keys = [next(iter(row.values())) if hasattr(row, "values") else row[0] for row in rows]
            self._keys[table] = [[_column_key(name) for name in str(key).split(",")] for key in keys if key]
        return self._keys[table]

    def _is_repeated(self, entry: Entry, update: Update) -> bool:
        """Assignments are harmless to repeat, but then the later changes of their columns must be repeated too."""
        columns = {(update.name, column) for column in update.columns}
        if classify(entry.sql) == "assignment" or columns & self._assigned:
            self._assigned |= columns
            return True
        return False


def _column_key(name: str) -> str:
    """A name as the header spells it: without quotes, qualifier or case."""
    return "".join(re.findall(r"\w+", name.lower())[-1:])


def _written(entry: Entry, statement: Insert | Update) -> list[tuple[str, Any]]:
    """The bound columns of an INSERT, or those of an UPDATE's condition if it has only equalities."""
    if isinstance(statement, Insert):
        return [(name, entry.args[at]) for name, at in statement.bound] if statement.marks == len(entry.args) else []
    terms = [_EQUALITY.fullmatch(term) for term in re.split(r"(?i)\bAND\b", statement.condition)]
    columns, values = [term[1] for term in terms if term], entry.args[statement.position :]
    return list(zip(columns, values, strict=True)) if len(terms) == len(columns) == len(values) else []


def _equal(columns: list[tuple[str, Any]]) -> _Query:
    return " AND ".join(f"{column} = ?" for column, _ in columns) or "1 = 1", [value for _, value in columns]


def _count(statement: Insert | Update, ranges: list[Any], highest: int, condition: str, values: Any) -> _Query | None:
    if not ranges:
        return None
    numbers = " OR ".join(f"outbox_seq BETWEEN {int(low)} AND {min(int(high), highest)}" for low, high in ranges)
    return f"SELECT COUNT(*) FROM {statement.table} WHERE outbox_seq != 0 AND ({numbers}) AND ({condition})", values
