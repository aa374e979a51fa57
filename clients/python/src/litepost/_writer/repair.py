"""Decides what is left to send after a call that failed in part.

Invariant: a statement that overtook a failed one is done only if their order makes no difference. Otherwise it is sent
again, and then it either can be repeated or has had no effect.
"""

from __future__ import annotations

import contextlib

from .call import Context, Statements
from .entry import Entry
from .target import Outage, Result, Target, integers

__all__ = ["Repair"]


class Repair:
    """The repairs of one batch."""

    def __init__(self, target: Target, context: Context) -> None:
        self._target, self._context = target, context
        self._free: set[Entry] = set()

    async def confirm(self, sent: list[Entry], results: list[Result]) -> None:
        """Marks the confirmed statements as done, except those that conflict with an earlier one that is pending."""
        pending: dict[int, Statements] = {}
        undecided: list[tuple[Entry, Result]] = []
        for entry, result in zip(sent, results, strict=False):
            if entry.is_settled:
                continue
            shape = entry.effect.shape
            if result.get("ok"):
                earlier, keys = pending.get(entry.part), self._context.keys.get(shape.name, ())
                rules = earlier.rules_for(entry, keys) if earlier else set[str]()
                if "look up" in rules:
                    undecided.append((entry, result))
                elif shape.accumulates or not rules:
                    entry.done = True
                    self._context.confirmed.add(entry)
                    continue
                else:
                    entry.doubtful = entry.rebuilds = True
            pending.setdefault(entry.part, Statements()).add(entry)
        await self._decide(undecided)

    async def _decide(self, updates: list[tuple[Entry, Result]]) -> None:
        """These ran after the failed INSERT of their row, so they had an effect only if the row was there already."""
        rows = [(entry, self._identity(entry)) for entry, _ in updates]
        for (entry, result), exists in zip(updates, await self._exist(rows), strict=True):
            # Many writers report 0 for every statement, so only another number is evidence.
            entry.done = result.get("rows_affected") == 1 if exists is None else exists
            if exists is None and not entry.done:
                entry.doubtful, entry.is_in_doubt = True, entry.runs_at_most_once

    def _identity(self, entry: Entry) -> frozenset[str]:
        return entry.effect.identity(self._context.keys[entry.effect.shape.name], entry.args) or frozenset()

    async def note_conflict(self, error: str) -> bool:
        """Takes in an error that has cost other statements their call. True if ``repeated`` will find its cause."""
        conflict = self._target.conflict_in(error)
        if not (conflict and self._context.only_grows) or conflict.table in self._context.conflicts:
            return False
        keys = self._context.keys[conflict.table] = await self._target.key_sets(conflict.table)
        if conflict.key in keys:
            self._context.conflicts[conflict.table] = conflict
        return conflict.key in keys

    def certain_conflict(self, entry: Entry, rival: Entry) -> str | None:
        """The error of a plain INSERT, if the outcome of an earlier one shows that its key is taken."""
        name, ours, theirs = entry.effect.shape.name, entry.effect, rival.effect
        conflict = self._target.conflicts.get(name)
        if not conflict or ours.shape.kind != "insert" or theirs.shape.kind == "ignore":
            return None
        is_taken = rival.done or (rival.failure or {}).get("rejected") == conflict.error
        if not (is_taken and conflict.key in self._context.keys[name] and ours.identity((conflict.key,), entry.args)):
            return None
        is_same = conflict.key <= theirs.shape.key and all(
            repr(ours.key[column].value(entry.args)) == repr(theirs.key[column].value(rival.args))
            for column in conflict.key
        )
        return conflict.error if is_same else None

    async def repeated(self, call: list[Entry]) -> list[tuple[Entry, str]]:
        """The plain INSERTs whose key is taken, among those of tables with a noted conflict, each with its error."""
        conflicts = self._context.conflicts
        rows = [
            (entry, conflict.key)
            for entry in (call if conflicts else ())
            if entry.effect.shape.kind == "insert" and entry not in self._free
            if (conflict := conflicts.get(entry.effect.shape.name))
            if entry.effect.identity((conflict.key,), entry.args)
        ]
        taken = [entry for (entry, _), exists in zip(rows, await self._exist(rows), strict=True) if exists]
        self._free.update(entry for entry, _ in rows)
        return [(entry, conflicts[entry.effect.shape.name].error) for entry in taken]

    async def conflicting(self, inserts: list[Entry]) -> list[Entry]:
        """The INSERTs whose row exists already."""
        rows = [(entry, key) for entry in inserts if (key := self._identity(entry))]
        return [entry for (entry, _), exists in zip(rows, await self._exist(rows), strict=True) if exists]

    async def _exist(self, rows: list[tuple[Entry, frozenset[str]]]) -> list[bool | None]:
        """Whether each table has a row with the entry's values in the key; ``None`` if it cannot be asked."""
        queries = [
            (
                f"SELECT COUNT(*) FROM {entry.effect.table} WHERE " + " AND ".join(f"[{name}] = ?" for name in key),
                [entry.effect.key[name].value(entry.args) for name in key],
            )
            for entry, key in rows
        ]
        with contextlib.suppress(Outage):
            counts = map(integers, await self._target.ask(queries))
            return [count[0] > 0 if count else None for count in counts]
        return [None] * len(rows)
