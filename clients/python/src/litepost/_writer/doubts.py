"""Makes dead letters of the statements that are in doubt.

The relay holds an ordering group at such a dead letter, unless its ``retry_after_ms`` is 0. Invariant: a group is held
at its last statement in doubt, or before a statement that must not overtake one of them.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from .call import Statements
from .entry import Entry

__all__ = ["link_doubts", "report_doubts"]


def link_doubts(entries: list[Entry]) -> None:
    """Sets ``precedes_doubt`` of those in doubt whose group can go on until its next one."""
    has_other_statements = not all(entry.is_in_doubt for entry in entries)
    last_doubts: dict[Any, Entry] = {}
    open_doubts: dict[Any, Statements] = {}

    for entry in entries:
        group = entry.ordering_group
        if entry.is_in_doubt:
            if group in last_doubts:
                last_doubts[group].precedes_doubt = True
            last_doubts[group] = entry
            if has_other_statements:
                open_doubts.setdefault(group, Statements()).add(entry)
        elif group in open_doubts and not _may_overtake(entry, open_doubts[group]):
            del last_doubts[group], open_doubts[group]


def _may_overtake(entry: Entry, doubts: Statements) -> bool:
    # A dead letter is not replayed after a later event of its key was delivered.
    return entry.event.get("key") is None and (entry.is_settled or not doubts.rules_for(entry, ()))


def report_doubts(entries: list[Entry], holding_topics: Collection[str]) -> list[Entry]:
    """Rejects the entries that are in doubt. Returns those that had not been reported before."""
    doubts = [entry for entry in entries if entry.is_in_doubt and not entry.failure]
    if not doubts:
        return []

    # The links of a call are in the journal, except in that of version 0.1.8 and earlier.
    link_doubts(entries)
    for entry in doubts:
        entry.failure = {"rejected": _message(entry), "code": "may_be_applied", "permanent": True}
        if entry.precedes_doubt:
            entry.failure["retry_after_ms"] = 0
            entry.dropped = entry.event["topic"] not in holding_topics

    unreported = [entry for entry in doubts if not entry.is_reported]
    for entry in unreported:
        entry.is_reported = True
    return unreported


def _message(entry: Entry) -> str:
    return (
        "the writer's call ended without an answer, so this statement may have been applied; read it with "
        f"`litepost dead show ID`, and look at its rows in {entry.effect.table or 'the destination'}; if the change is "
        "there, run `litepost dead discard ID`, and otherwise `litepost dead replay ID`"
    )
