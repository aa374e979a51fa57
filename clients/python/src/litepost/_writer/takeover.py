"""Finds statements that sqloutbox has applied and that the number of an INSERT does not show.

sqloutbox writes the number of an UPDATE or ``INSERT OR REPLACE`` into the row, over that of the INSERT. The relay names
such later statements in the header ``sqloutbox-unconfirmed``. Invariant: a statement is skipped only if sqloutbox has
worked on this queue and the row shows that it was applied or superseded. If it may have been, it becomes a dead letter.
"""

from __future__ import annotations

import re
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple, cast

from .._inject import Insert, Update, parse_update
from . import old_queue
from .entry import Entry
from .journal import Journal
from .numbers import Numbers
from .target import Target, error_of, integers

__all__ = ["Takeover"]

_EQUALITY = re.compile(r"""\s*([\w."`\[\]]+)\s*=\s*\?\s*""")

# Numbers are reserved for this many batches ahead, because each reservation opens the outbox and writes to it.
_BATCHES_AHEAD = 16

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
        self._ambiguous: dict[tuple[str, int], dict[str, Any] | None] = {}
        self._reserved: dict[Path, int] = {}
        self._unreserved: dict[Path, int] = {}

    async def skip_applied(self, entries: list[Entry]) -> None:
        """Marks as done the entries that sqloutbox has applied, and rejects those for which that cannot be decided."""
        candidates = [found for _, part in groupby(entries, attrgetter("part")) for found in self._find(list(part))]
        await self._numbers.examine({statement: entry.event["topic"] for entry, statement, _ in candidates})
        applied = await self._matching([(one.entry, query) for one in candidates for query in await self._queries(one)])
        doubts = [(one.entry, self._overtaken(one)) for one in candidates if one.entry not in applied]
        doubtful = await self._matching([(entry, query) for entry, query in doubts if query])
        for candidate in candidates:
            entry = candidate.entry
            if entry in doubtful or (entry in applied and entry.history != "attempted"):
                entry.reject_as_ambiguous()
                self._ambiguous[entry.origin, entry.event["seq"]] = entry.failure
            elif not self._is_repeated(candidate, entry in applied):
                entry.done = entry in applied
        for entry, statement, _ in candidates:
            if entry.history == "unproven" and self._numbers.is_readable(statement.name):
                entry.history = "fresh"
        if applied:
            self._journal.record(entry for entry, _, _ in candidates if entry.done)

    def reserve_numbers(self, entries: list[Entry]) -> None:
        """Advances sqloutbox's sequence past the entries' numbers, so that it can take the files back."""
        for _, part in groupby(entries, attrgetter("part")):
            numbered = [entry for entry in part if entry.number]
            if numbered and (path := self._journal.outbox_of(numbered[0])):
                last = max(numbered, key=attrgetter("number"))
                if last.number and last.number > max(last.sqloutbox_seq(), self._reserved.get(path, 0)):
                    ahead = last.number + _BATCHES_AHEAD * (len(numbered) - 1)
                    self._unreserved[path] = max(ahead, self._unreserved.get(path, 0))
        for path, number in list(self._unreserved.items()):
            if old_queue.advance_sequence(path, number, self._journal.has_db_dir):
                self._reserved[path] = self._unreserved.pop(path)

    async def _matching(self, queries: list[tuple[Entry, _Query]]) -> set[Entry]:
        """The entries for which a query counts a row."""
        found: set[Entry] = set()
        for (entry, _), result in zip(queries, await self._target.ask([query for _, query in queries]), strict=True):
            if not result.get("ok"):
                await self._target.rule_out_outage(error_of(result))
            elif any(integers(result) or ()):
                found.add(entry)
        return found

    def _find(self, part: list[Entry]) -> list[_Candidate]:
        """The entries of one outbox that sqloutbox may have applied. Sets their history."""
        candidates: list[_Candidate] = []
        for entry in part:
            if "headers" not in entry.event or entry.done or entry.failed or not entry.sqloutbox_seq():
                continue
            hint: object = entry.event["headers"].get("sqloutbox-unconfirmed")
            statement = entry.insert or parse_update(entry.sql)
            is_numbered = entry.event["topic"] in self._numbers.topics and type(entry.args) is list
            if failure := self._ambiguous.get((entry.origin, entry.event["seq"])):
                entry.failure = failure
            elif statement and is_numbered and isinstance(hint, dict):
                candidates.append(_Candidate(entry, statement, cast("dict[str, Any]", hint)))
        path = self._journal.outbox_of(part[0])
        if not candidates or path is None:
            return []
        seqs = [entry.event["seq"] for entry in part]
        replayed = old_queue.replayed(path, min(seqs), max(seqs))
        candidates = [candidate for candidate in candidates if candidate.entry.event["seq"] not in replayed]
        for entry, _, hint in candidates:
            entry.history = "attempted" if hint.get("active") else "unproven"
        return candidates

    def _highest(self, candidate: _Candidate) -> int:
        """The highest number that sqloutbox has written, if the table can show it applied the entry; otherwise 0."""
        entry, statement, hint = candidate
        highest = self._journal.counter(statement.name).taken_up_to(entry)
        # Only an unverifiable UPDATE does harm when it is repeated.
        is_harmless = isinstance(statement, Update) and not hint.get("unverifiable")
        if entry.history == "unproven" and (is_harmless or _is_shared(hint, highest)):
            return 0
        return highest if self._numbers.is_readable(statement.name) else 0

    async def _queries(self, candidate: _Candidate) -> list[_Query]:
        """Queries that count the rows which show that the entry was applied."""
        if not (highest := self._highest(candidate)):
            return []
        by_key = None if _is_shared(candidate.hint, highest) else await self._by_key(candidate, highest)
        return [query for query in (self._by_number(candidate, highest), by_key) if query]

    def _overtaken(self, candidate: _Candidate) -> _Query | None:
        """Looks for the row of an unverifiable UPDATE with a later number, which it has even if the UPDATE failed."""
        entry, statement, hint = candidate
        if isinstance(statement, Insert) or not hint.get("unverifiable") or not (highest := self._highest(candidate)):
            return None
        later = hint.get("later") if _is_shared(hint, highest) else (entry.sqloutbox_seq() + 1, highest)
        return _count(statement, [later] if later else [], highest, *_updated(candidate, statement))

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
        if hint.get("unverifiable"):
            return _count(statement, [own], highest, statement.condition, entry.args[statement.position :])
        return _count(statement, [*ranges, own], highest, *_updated(candidate, statement))

    async def _by_key(self, candidate: _Candidate, highest: int) -> _Query | None:
        """Looks for a row with the statement's unique key that a later ``INSERT OR REPLACE`` has written."""
        entry, statement, hint = candidate
        replaced: dict[str, int] = hint.get("replaced", {})
        if all(number > highest for number in replaced.values()):
            return None
        written = {_column_key(column): (column, value) for column, value in _written(entry, statement)}
        for columns in await self._target.unique_keys(statement.name):
            key = [_column_key(column) for column in columns]
            if all(column in written and column in replaced for column in key):
                ranges = [(max(replaced[column] for column in key), highest)]
                return _count(statement, ranges, highest, *_equal([written[column] for column in key]))
        return None

    def _is_repeated(self, candidate: _Candidate, is_applied: bool) -> bool:
        """After an assignment that is executed now, later assignments of its columns have to be executed again."""
        entry, statement, hint = candidate
        if isinstance(statement, Insert) or hint.get("unverifiable") or not self._highest(candidate):
            return False
        columns = {(statement.name, column) for column in statement.columns}
        if not is_applied or (columns & self._assigned and entry.effect.shape.is_repeatable):
            self._assigned |= columns
            return True
        return False


def _is_shared(hint: dict[str, Any], highest: int) -> bool:
    """Numbers above the queue's last one come from another host or an earlier file."""
    return highest > hint.get("last", highest)


def _updated(candidate: _Candidate, update: Update) -> _Query:
    """Selects the rows of an UPDATE if they have those of its values that no later statement changes."""
    args, changed = candidate.entry.args, candidate.hint.get("changed", ())
    kept = [(name, args[at]) for name, at in update.bound if at < len(args) and _column_key(name) not in changed]
    equal, values = _equal([(name, value) for name, value in kept if value is not None])
    nulls = "".join(f" AND {name} IS NULL" for name, value in kept if value is None)
    return f"{equal}{nulls} AND ({update.condition})", [*values, *args[update.position :]]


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
