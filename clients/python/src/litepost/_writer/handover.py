"""Takes over the confirmations of the writers that had a destination's tables before, or had its name.

A predecessor is a writer of the same app that no longer takes a table, and never took it at the same time as this
one. Invariant: once a successor has begun, the predecessor's process sends no further statement of that table.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import replace
from itertools import groupby
from operator import attrgetter
from typing import Any

from .entry import Entry
from .journal import Journal, State

__all__ = ["Handover"]


class Handover:
    """The journals beside that of one destination."""

    def __init__(self, journal: Journal, options: dict[str, Any]) -> None:
        layout: dict[str, Any] = options.get("layout") or {}
        self._journal = journal
        self._topics: list[str] = layout.get("order", [])
        self._peers: dict[str, list[str]] = layout.get("peers", {})
        self._siblings: list[Journal] | None = None
        self._inherited: dict[str, list[tuple[Journal, set[str]]]] = {}
        self._renames: dict[str, dict[str, str]] = {}

    def close(self) -> None:
        """Closes the other journals."""
        for sibling in self._siblings or ():
            sibling.close()

    async def begin(self, entries: list[Entry]) -> None:
        """Takes the tables of the entries' outboxes from their predecessors. The own journal must not be locked."""
        if self._siblings is None:
            own = {self._journal.destination: self._topics}
            shared = {
                peer: [topic for topic in topics if topic in self._topics] for peer, topics in self._peers.items()
            }
            self._journal.add_topics(shared | own)
            self._siblings = self._journal.siblings()
        for origin, entry in {entry.origin: entry for entry in entries if entry.origin not in self._inherited}.items():
            self._renames[origin] = self._read_renames(entry)
            found = [(other, topics) for other in self._siblings if (topics := self._moved_from(other, entry))]
            for other, topics in found:
                if not topics.isdisjoint(other.topics(other.destination)):
                    async with other.locked():
                        other.remove_topics(topics)
                self._journal.adopt_counters(other, topics)
            self._inherited[origin] = found

    def lost_topic(self, entries: list[Entry]) -> str | None:
        """A topic among the entries that a successor has taken since this process began."""
        lost = set(self._topics) - self._journal.topics(self._journal.destination)
        return next((entry.event["topic"] for entry in entries if entry.event["topic"] in lost), None) if lost else None

    def recall(self, entries: list[Entry]) -> None:
        """Fills in what any of the journals knows about the entries. The newest record counts."""
        for _, group in groupby(entries, attrgetter("part")):
            part = list(group)
            sources = [(self._journal, part)] + [
                (other, own)
                for other, topics in self._inherited[part[0].origin]
                if (own := [entry for entry in part if entry.event["topic"] in topics])
            ]
            known = [(journal, own) for journal, own in sources if journal.knows(part[0].origin)]
            # The first batch of an outbox may be the last one of sqloutbox's daemon.
            for entry in () if known else part:
                entry.inherited = bool(entry.sqloutbox_seq())
            newest: dict[Entry, State] = {}
            for journal, own in known:
                for entry, state in self._states(journal, own).items():
                    if entry not in newest or state.at > newest[entry].at:
                        newest[entry] = state
            for entry, state in newest.items():
                state.restore(entry)
            self._journal.prune(part[0], len(part))

    def _states(self, journal: Journal, entries: list[Entry]) -> dict[Entry, State]:
        """One journal's records of the entries, without the confirmations that a rewind has withdrawn."""
        states, first = journal.states(entries), entries[0]
        names = self._names(self._journal.destination, first.origin)
        states = self._originals(journal, entries, names) | states
        if journal.destination not in names:
            states.update(self._dead_letters(journal, entries, states))
        if not states:
            return states
        sql = "SELECT max(at) FROM litepost_audit, json_each(?) WHERE action = 'rewind' AND destination = value"
        rewound_at = max(journal.read_outbox(first, sql, (json.dumps([*names, journal.destination]),)), default=0)
        if any(state.outcome for state in states.values()):
            # A replay can keep the event's position.
            sql = "SELECT max(at) FROM litepost_audit WHERE action IN ('replay in order', 'edit')"
            since = max([rewound_at, *journal.read_outbox(first, sql)])
            states = {entry: one if one.at > since else one._replace(outcome=None) for entry, one in states.items()}
        if any(state.is_reported for state in states.values()):
            states |= self._replayed_doubts(journal, states, names)
        return {entry: state.as_of(rewound_at) for entry, state in states.items()}

    @staticmethod
    def _replayed_doubts(journal: Journal, states: dict[Entry, State], names: list[str]) -> dict[Entry, State]:
        """New states for the statements in doubt that an operator has replayed at their own positions."""
        sql = (
            "SELECT json_array(seq, max(replayed_at)) FROM litepost_dead WHERE destination IN "
            "(SELECT value FROM json_each(?)) AND seq BETWEEN ? AND ? AND replayed_as = seq GROUP BY seq"
        )
        seqs = [entry.event["seq"] for entry in states]
        rows = journal.read_outbox(next(iter(states)), sql, (json.dumps(names), min(seqs), max(seqs)))
        replayed_at: dict[int, int] = dict(map(json.loads, rows))
        return {
            entry: State(state.at, None, 0)
            for entry, state in states.items()
            if state.is_reported and replayed_at.get(entry.event["seq"], 0) >= state.at
        }

    @staticmethod
    def _originals(journal: Journal, entries: list[Entry], names: list[str]) -> dict[Entry, State]:
        """For the copies of held events, the states of their originals, which shared a call with a dead letter."""
        if not (appended := [entry for entry in entries if entry.is_appended]):
            return {}

        sql = (
            "SELECT json_array(seq, replayed_as) FROM litepost_dead "
            "WHERE destination IN (SELECT value FROM json_each(?)) AND replayed_as > seq"
        )
        replays: dict[int, int] = dict(map(json.loads, journal.read_outbox(entries[0], sql, (json.dumps(names),))))
        replay_seqs = set(replays.values())
        copies = {entry.event["id"]: entry for entry in appended if entry.event["seq"] not in replay_seqs}
        if not (copies and replays):
            return {}

        # An event can be copied several times, and the last copy counts. One that is a dead letter is to be executed.
        latest = dict(sorted(journal.positions_of(entries[0].origin, copies, min(replays), max(replays))))
        originals = {
            replace(copies[event_id], event={"id": event_id, "seq": seq}): copies[event_id]
            for event_id, seq in latest.items()
            if seq not in replays
        }
        states = journal.states(list(originals)) if originals else {}
        return {originals[original]: state for original, state in states.items()}

    @staticmethod
    def _dead_letters(journal: Journal, entries: list[Entry], states: dict[Entry, State]) -> dict[Entry, State]:
        """A predecessor's dead letters stay with it, also those that were purged."""
        first, name = entries[0], journal.destination
        seqs = [entry.event["seq"] for entry in entries]
        listed = "SELECT json_array(seq, dead_at) FROM litepost_dead WHERE destination = ? AND seq BETWEEN ? AND ?"
        listed += " AND replayed_as IS NOT seq"
        dead: dict[int, int] = dict(map(json.loads, journal.read_outbox(first, listed, (name, min(seqs), max(seqs)))))
        failed = {entry.event["seq"]: state.at for entry, state in states.items() if state.has_failed}
        # In a single outbox, the predecessor's cursor also passes the failing statements that it hands over. There the
        # relay itself leaves out the ones that were settled.
        if failed and journal.has_db_dir:
            cursor = "SELECT min(acked) + 1 FROM litepost_cursor WHERE destination = ?1 UNION ALL "
            cursor += "SELECT min(first_seq) FROM litepost_blocked WHERE destination = ?1"
            unsettled = min(journal.read_outbox(first, cursor, (name,)), default=0)
            dead = {seq: at for seq, at in failed.items() if seq < unsettled} | dead
        return {entry: State.done(dead[seq]) for seq, entry in zip(seqs, entries, strict=True) if seq in dead}

    def _moved_from(self, other: Journal, entry: Entry) -> set[str]:
        """The topics of the entry's outbox of which ``other`` is a predecessor."""
        topics = {entry.event["topic"]} if self._journal.has_db_dir else set(self._topics)
        names = self._names(self._journal.destination, entry.origin)
        if other.destination in names:
            return topics
        if other.destination.partition(".")[0] != self._journal.destination.partition(".")[0]:
            return set()
        successors = [name for name in self._peers if other.destination in self._names(name, entry.origin)]
        shared = [self._journal.topics(name) for name in (other.destination, *successors)]
        return topics.difference(*shared, *(other.topics(name) for name in names))

    def _read_renames(self, entry: Entry) -> dict[str, str]:
        sql = "SELECT detail FROM litepost_audit WHERE action = 'finish-rename' ORDER BY rowid"
        renames: Iterable[dict[str, str]] = map(json.loads, self._journal.read_outbox(entry, sql))
        return {rename["to"]: rename["from"] for rename in renames}

    def _names(self, destination: str, origin: str) -> list[str]:
        """A destination's name and its former names."""
        names = [destination]
        while (former := self._renames[origin].get(names[-1])) and former not in names:
            names.append(former)
        return names
