"""Finds statements that sqloutbox has applied and that the number of an INSERT does not show.

sqloutbox writes an UPDATE's number into the row, over that of the INSERT. The relay names such later UPDATEs in the
header ``sqloutbox-unconfirmed``. Invariant: a statement is skipped only if its own row carries one of these numbers.
"""

from __future__ import annotations

import re
from typing import Any, cast

from .._inject import Insert, Update, classify, parse_update
from .entry import Entry
from .journal import Journal
from .numbers import Numbers
from .target import Target, error_of, integers

__all__ = ["Takeover"]


class Takeover:
    """The takeover of one destination."""

    def __init__(self, target: Target, journal: Journal, numbers: Numbers) -> None:
        self._target, self._journal, self._numbers = target, journal, numbers
        self._assigned: set[tuple[str, str]] = set()

    async def skip_applied(self, entries: list[Entry]) -> None:
        """Marks as done the entries that sqloutbox has applied."""
        candidates: list[tuple[Entry, Insert | Update, dict[str, Any]]] = []
        for entry in entries:
            if "headers" not in entry.event or entry.done or entry.failed or not entry.sqloutbox_seq():
                continue
            hint: object = entry.event["headers"].get("sqloutbox-unconfirmed")
            statement = entry.insert or parse_update(entry.sql)
            is_numbered = entry.event["topic"] in self._numbers.topics and type(entry.args) is list
            if statement and is_numbered and isinstance(hint, dict):
                candidates.append((entry, statement, cast("dict[str, Any]", hint)))
        await self._numbers.examine({statement: entry.event["topic"] for entry, statement, _ in candidates})
        queries = {
            entry: query for entry, statement, hint in candidates if (query := self._query(entry, statement, hint))
        }
        applied: list[Entry] = []
        for entry, result in zip(queries, await self._target.ask(list(queries.values())), strict=True):
            if not result.get("ok"):
                await self._target.rule_out_outage(error_of(result))
            elif any(integers(result) or ()):
                entry.done = True
                applied.append(entry)
        if applied:
            self._journal.record(applied)

    def _query(self, entry: Entry, statement: Insert | Update, hint: dict[str, Any]) -> tuple[str, Any] | None:
        """Counts the rows that prove that the entry was applied."""
        highest = self._journal.counter(statement.name).taken_up_to(entry)
        if not highest:
            return None
        ranges: list[Any] = [hint["later"]] if "later" in hint else []
        if isinstance(statement, Insert):
            changed = hint.get("changed", ())
            kept = [
                (column, entry.args[at])
                for column, at in (statement.bound if statement.marks == len(entry.args) else ())
                if type(entry.args[at]) in (int, str) and re.split(r"\W+", f"x {column.lower()} x")[-2] not in changed
            ]
            condition, values = " AND ".join(f"{column} = ?" for column, _ in kept), [value for _, value in kept]
        elif self._is_repeated(entry, statement, hint):
            return None
        else:
            ranges.append([entry.sqloutbox_seq()] * 2)
            condition, values = statement.condition, entry.args[statement.position :]
        if not ranges or not condition:
            return None
        numbers = " OR ".join(f"outbox_seq BETWEEN {int(low)} AND {min(int(high), highest)}" for low, high in ranges)
        return f"SELECT COUNT(*) FROM {statement.table} WHERE outbox_seq != 0 AND ({numbers}) AND ({condition})", values

    def _is_repeated(self, entry: Entry, update: Update, hint: dict[str, Any]) -> bool:
        """Assignments are harmless to repeat, but then the later changes of their columns must be repeated too."""
        columns = {(update.name, column) for column in update.columns}
        # If sqloutbox never delivered from this file, an equal number is another file's.
        if classify(entry.sql) == "assignment" or columns & self._assigned or not hint.get("active"):
            self._assigned |= columns
            return True
        return False
