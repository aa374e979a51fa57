"""Finds out whether numbered rows arrived, after a call whose outcome is unknown.

Another host may have used a number meanwhile. Invariant: a row counts as arrived only if the table has its number and
its values.
"""

from __future__ import annotations

import re
from itertools import groupby
from typing import Any, NamedTuple

from .._sql_tokens import unquoted
from .entry import Entry
from .errors import is_duplicate
from .journal import Journal
from .numbers import Numbers
from .target import Target, error_of, integers

__all__ = ["Arrivals"]

_OVERFLOW = re.compile("overflow|out of range", re.IGNORECASE)
_REUSABLE_PARAMETER = re.compile(r"\?|%.*|[$:@]\D.*")


class _Comparison(NamedTuple):
    """SQL that counts the columns in which a row differs from the entry's values."""

    entry: Entry
    sql: str
    args: Any
    columns: int


class Arrivals:
    """The lookups of one destination."""

    def __init__(self, target: Target, journal: Journal, numbers: Numbers) -> None:
        self._target, self._journal, self._numbers = target, journal, numbers

    async def check(self, call: list[Entry]) -> bool:
        """Settles the doubts about a call's numbered rows. False if there were none."""
        tables: dict[tuple[str, str], list[Entry]] = {}
        for entry in call:
            if entry.doubtful and entry.insert and entry.number is not None and not entry.checked:
                tables.setdefault((entry.insert.name, entry.insert.table), []).append(entry)
        for (name, table), entries in tables.items():
            await self._check(name, table, entries, call)
        return bool(tables)

    async def _check(self, name: str, table: str, entries: list[Entry], call: list[Entry]) -> None:
        following = self._journal.counter(name).own + 1
        taken = await self._taken(table, entries, following) if self._numbers.is_readable(name) else None
        found = dict.fromkeys(entry for entry in entries if taken is None or entry.number in taken)
        # A journal of version 0.1.1 does not say which rows the rest of their call updates.
        updates = {column for entry in call if entry.doubtful for column in entry.effect.shape.writes}
        comparisons = [comparison for entry in found if (comparison := self._comparison(entry, name, updates))]
        different = await self._differing(name, comparisons, everywhere=False)
        unrelated = await self._differing(name, [one for one in different if one.columns > 1], everywhere=True)
        is_contested = bool(unrelated) or following in (taken or ()) or any(one.columns == 1 for one in different)
        for entry in set(entries).difference(found):
            entry.doubtful = False
            entry.was_absent = not is_duplicate(entry.batch_error)
        for comparison in different:
            await self._resolve(comparison.entry, name, is_contested)
        # An earlier statement that is sent again may overwrite a row's values, or delete it.
        is_first, may_be_deleted = True, False
        for entry in call:
            shape = entry.effect.shape
            entry.checked = entry.checked or (entry.doubtful and entry in found)
            # What preceded a REPLACE in its lost call may have been sent again since, in a smaller call.
            is_resent = entry.rebuilds or (shape.kind == "replace" and not entry.inherited)
            if entry.checked and entry in found and taken is not None and not (entry.failure or is_resent):
                entry.done = is_first or (not may_be_deleted and (shape.kind == "ignore" or not shape.is_repeatable))
            is_first = is_first and entry.done
            may_be_deleted = may_be_deleted or (shape.kind == "delete" and shape.name == name.rpartition(".")[2])

    async def _resolve(self, entry: Entry, name: str, is_contested: bool) -> None:
        """The row with the entry's number has other values: it is another host's, or it was changed since."""
        shape = entry.effect.shape
        is_safe = is_contested or entry.inherited or shape.is_repeatable
        if is_safe or any(map(shape.key.issuperset, await self._target.unique_keys(name))):
            entry.has_twin = not (is_contested or entry.inherited)
            self._numbers.collided(entry)
            return
        entry.reject_for_review(
            f"the outcome of this INSERT is unknown, and the row with its outbox_seq ({entry.number}) has only some of "
            "its values: either the row was changed or rounded, or another host used the number"
        )

    async def _taken(self, table: str, entries: list[Entry], other: int) -> set[int] | None:
        """Those of the entries' numbers, and ``other``, that the table has. ``None`` if it cannot be asked."""
        numbers = ", ".join([*(str(entry.number) for entry in entries), str(other)])
        sql = f"SELECT outbox_seq FROM {table} WHERE outbox_seq != 0 AND outbox_seq IN ({numbers})"
        (result,) = await self._target.ask([(sql, [])])
        if not result.get("ok"):
            await self._target.rule_out_outage(error_of(result))
            return None
        # Some writers leave `rows` out when there are none.
        present = integers(result) if result.get("rows") else []
        return None if present is None else set(present)

    def _comparison(self, entry: Entry, name: str, updates: set[str]) -> _Comparison | None:
        changed = updates.union(self._journal.counter(name).updated if entry.updated else ())
        terms: list[str] = []
        values: list[tuple[int | str, Any]] = []
        for column, operand in entry.effect.cells:
            value = operand.value(entry.args)
            is_usable = operand.argument is None or _REUSABLE_PARAMETER.fullmatch(operand.text)
            # The target may convert other types, and it rounds floats.
            if not is_usable or unquoted(column) in changed or type(value) not in (int, str, bytes, bool, float):
                continue
            differs = f"{column} <> {operand.text}"
            if type(value) is float:
                if not abs(value) < 1e30:
                    continue
                differs = f"ABS({column} - {operand.text}) > {0.005 + abs(value) * 1e-6:f}"
            terms.append(f"CASE WHEN {column} IS NULL OR {differs} THEN 1 ELSE 0 END")
            if operand.argument is not None:
                values.append((operand.argument, value))
        args = dict(values) if isinstance(entry.args, dict) else [value for _, value in values]
        return _Comparison(entry, " + ".join(terms), args, len(terms)) if terms else None

    async def _differing(self, name: str, comparisons: list[_Comparison], everywhere: bool) -> list[_Comparison]:
        """The comparisons whose row differs in some column, or in every one."""
        is_readable = self._numbers.is_readable(name)
        # A writer that returns no rows still reports errors, and this overflows if a row is counted.
        count = "COUNT(*)" if is_readable else "ABS(-9223372036854775807 - COUNT(*))"
        queries = [
            (
                f"SELECT {count} FROM {one.entry.effect.table} WHERE outbox_seq != 0 "
                f"AND outbox_seq = {one.entry.number} AND {one.sql} >= {one.columns if everywhere else 1}",
                one.args,
            )
            for one in comparisons
        ]
        results = await self._target.ask(queries)
        if not all(result.get("ok") for result in results) and len(queries) > 1:
            # In a transaction, one error has cancelled the others.
            results = [(await self._target.ask([query]))[0] for query in queries]
        errors = [error_of(result) for result in results if not result.get("ok")]
        for error, _ in groupby(error for error in errors if not _OVERFLOW.search(error)):
            await self._target.rule_out_outage(error)
        return [
            one
            for one, result in zip(comparisons, results, strict=True)
            if (any(integers(result) or ()) if is_readable else _OVERFLOW.search(str(result.get("error"))))
        ]
