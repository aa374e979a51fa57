"""Delivers one batch of the relay through the writer, and decides each event's outcome.

Invariants: an event is delivered only if the writer confirmed it, or it may have been executed before and the target
has the row; after a failure, the rest of that part is sent again in order, except for confirmed plain INSERTs; only
the first failure of a call is believed, because it may have caused the others.
"""

from __future__ import annotations

import asyncio
import math
import re
import time
from dataclasses import dataclass, field
from itertools import groupby
from operator import attrgetter
from typing import Any

from .._inject import parse_insert
from .arrival import Arrivals
from .call import Call, is_reset, rebuilding
from .effect import Shape, effect_of
from .entry import Entry, read_statement
from .journal import Journal
from .numbers import Numbers, lacks_column
from .table_order import TableOrder
from .takeover import Takeover
from .target import (
    Outage,
    Raised,
    Refused,
    Result,
    Target,
    error_of,
    is_definite,
    is_duplicate,
    logger,
    may_be_lost_answer,
    summary,
)

__all__ = ["Delivery", "Destination"]

_COLLISIONS_MAX = 10
_CALL_MAX = 1 << 30
# The parts of a batch share this time, after which they begin no further call. It is well below the relay's timeout.
_BATCH_S = 4.0
_UNBINDABLE = re.compile(r"int too large|surrogates not allowed")
_UNRECORDED = (
    "; if the relay or the writer was interrupted while this event was pending, the statement may have been applied "
    "then: check the row, and discard this dead letter if it was"
)
_OK: dict[str, Any] = {"ok": True}
_DEFERRED: dict[str, Any] = {"deferred": True}


class Destination:
    """What the batches of one connection share."""

    def __init__(self, target: Target, journal: Journal, options: dict[str, Any]) -> None:
        self.target, self.journal = target, journal
        self.numbers = Numbers(target, journal, options.get("tables") or {})
        self.arrivals = Arrivals(target, journal, self.numbers)
        self.takeover = Takeover(target, journal, self.numbers)
        self.order = TableOrder(journal.destination, options)
        layout: dict[str, Any] = options.get("layout") or {}
        self.ordering: str | None = layout.get("ordering")
        self.call_size = _CALL_MAX
        """Until a failure is explained, calls start with one statement and double."""
        self._warning = ""

    def warn_of_repeats(self, call: list[Entry]) -> None:
        """Logs the statements that are sent again although that may change the result. An outage logs them once."""
        unsafe = [entry for entry in call if entry.doubtful and not (entry.rebuilds or _is_harmless_to_repeat(entry))]
        if not unsafe:
            return
        first, more = unsafe[0].event, f", and {len(unsafe) - 1} later ones" if unsafe[1:] else ""
        warning = (
            f"resending a statement whose outcome is unknown (table {first['topic']}, event {first['id']}){more}; "
            "it may be applied twice unless a unique key prevents that"
        )
        if warning != self._warning:
            self._warning = warning
            logger.warning("%s", warning)


@dataclass(eq=False)
class _Part:
    """One of the relay's deliveries."""

    entries: list[Entry]
    start: int = 0
    """Every entry before this index is done."""
    seconds: float = 0
    refusal: str = ""
    shapes: set[Shape] = field(default_factory=set[Shape])


class Delivery:
    """One batch, whose entries the journal has filled in."""

    def __init__(self, destination: Destination, entries: list[Entry]) -> None:
        self._destination, self._entries = destination, entries
        self._target, self._journal, self._numbers = destination.target, destination.journal, destination.numbers
        parts = destination.order.begin([list(part) for _, part in groupby(entries, attrgetter("part"))])
        self._parts = {part[0].part: _Part(part) for part in parts}
        self._unique_keys: dict[str, list[list[str]]] = {}

    async def run(self) -> list[dict[str, Any]]:
        """One outcome per entry."""
        order, takeover = self._destination.order, self._destination.takeover
        for part in self._parts.values():
            self._read(part)
        is_idle = True
        try:
            await takeover.skip_applied(self._entries)
            await self._numbers.examine_for(entry for entry in self._entries if not entry.done)
            for shape in (shape for part in self._parts.values() if part.entries[1:] for shape in part.shapes):
                if (shape.writes and shape.is_repeatable) or (shape.kind == "ignore" and not shape.reads):
                    self._unique_keys[shape.name] = await self._target.unique_keys(shape.name)
            while (call := self._next_call()).entries:
                is_idle, order.outage = False, ""
                await self._make(call)
        except Outage as outage:
            self._numbers.after_outage()
            order.outage = str(outage)
        takeover.reserve_numbers(self._entries)
        order.end([part.entries for part in self._parts.values()])
        outcomes = [_OK if entry.done else entry.failure or self._otherwise(entry) for entry in self._entries]
        if is_idle and _DEFERRED in outcomes:
            await asyncio.sleep(order.pause())
        return outcomes

    def _otherwise(self, entry: Entry) -> dict[str, Any]:
        error = self._parts[entry.part].refusal or self._destination.order.outage
        return {"unavailable": error} if error else _DEFERRED

    def _read(self, part: _Part) -> None:
        numbered, known = self._numbers.topics, None
        for entry in part.entries:
            try:
                entry.sql, entry.args = read_statement(entry.event)
            except (ValueError, KeyError, TypeError, AttributeError, ArithmeticError) as error:
                entry.failure = {"rejected": str(error), "code": "malformed", "permanent": True}
                return
            entry.effect = effect_of(entry.sql)
            if entry.effect is not known:
                known = entry.effect
                part.shapes.add(known.shape)
            if entry.event["topic"] in numbered:
                entry.insert = parse_insert(entry.sql)

    def _next_call(self) -> Call:
        """The next pending statements, in order, as far as they can share a call."""
        call = Call(self._unique_keys, self._destination.ordering)
        reached: dict[str, float] = {}
        for part in self._parts.values():
            entries = part.entries
            while part.start < len(entries) and entries[part.start].done:
                part.start += 1
            topic, last = entries[0].event["topic"], 0
            if part.start < len(entries) and part.seconds < _BATCH_S / len(self._parts):
                last = self._destination.order.admitted(entries[part.start], entries[-1], reached)
            reached[topic] = entries[-1].event["seq"]
            for at in range(part.start, len(entries)):
                entry = entries[at]
                if entry.done:
                    continue
                if entry.failure or part.refusal or entry.event["seq"] > last:
                    reached[topic] = math.inf if entry.failure or part.refusal else entry.event["seq"] - 1
                    break
                if len(call.entries) >= self._destination.call_size or not call.add(entry):
                    return call
        return call

    async def _make(self, call: Call) -> None:
        """Sends a call, unless looking up its rows changes what is pending."""
        entries, began = call.entries, time.monotonic()
        await self._numbers.prepare(entries)
        self._destination.warn_of_repeats(entries)
        if await self._destination.arrivals.check(entries):
            self._journal.record(entries)
            return
        await self._send(call)
        if entries[-1].done:
            self._parts[entries[0].part].seconds += time.monotonic() - began

    async def _send(self, call: Call) -> None:
        sent, statements = call.entries, _statements(call.entries)
        self._note_updates(call)
        # The journal describes the state in case the answer never comes.
        rebuilt = self._rebuilding(sent)
        for entry in rebuilt:
            entry.done, entry.doubtful, entry.checked, entry.rebuilds = False, True, False, True
        self._journal.record([*rebuilt, *sent], sending=True)
        try:
            results = await self._target.write(statements)
        except Raised as error:
            results, is_known = [{"ok": False, "error": str(error), "code": "exception"}] * len(sent), False
        else:
            if len(results) >= len(sent) and all(result.get("ok") for result in results):
                for entry in (*rebuilt, *sent):
                    entry.done = True
                self._journal.record([*rebuilt, *sent])
                self._destination.call_size = min(self._destination.call_size * 2, _CALL_MAX)
                return
            is_known = not any(may_be_lost_answer(error_of(result)) for result in results if not result.get("ok"))
        for part in self._parts.values():
            part.start = 0
        try:
            await self._recover(sent, results, is_known)
        finally:
            if any(entry.done or entry.failure for entry in sent) or not any(entry.doubtful for entry in sent):
                for entry in rebuilt:
                    entry.done = True
            self._journal.record([*rebuilt, *sent])

    def _note_updates(self, call: Call) -> None:
        changed = call.changed_columns()
        for entry in call.entries if changed else ():
            if entry.insert and entry.effect.shape.kind != "upsert" and entry.effect.shape.name in changed:
                counter, entry.updated = self._journal.counter(entry.insert.name), True
                counter.updated = sorted(changed[entry.effect.shape.name].union(counter.updated))

    def _rebuilding(self, sent: list[Entry]) -> list[Entry]:
        """The confirmed statements that have to be repeated if these may have been executed."""
        has_resets = any(is_reset(shape) for part in self._parts.values() for shape in part.shapes)
        # Rebuilding would undo the statements that overtook one of these.
        if not has_resets or any(entry.overtaken for entry in sent):
            return []
        found: dict[Entry, None] = {}
        confirmed: dict[int, list[Entry]] = {}
        for entry in sent:
            part = self._parts[entry.part]
            if not _is_harmless_to_repeat(entry):
                if entry.part not in confirmed:
                    confirmed[entry.part] = [earlier for earlier in part.entries if earlier.done]
                found.update(dict.fromkeys(rebuilding(confirmed[entry.part], entry)))
        return sorted(found, key=lambda entry: (entry.part, entry.event["seq"]))

    async def _recover(self, sent: list[Entry], results: list[Result], is_known: bool) -> None:
        """Handles a call that was not confirmed as a whole. ``is_known`` if no failed statement was executed."""
        first = next((at for at, result in enumerate(results) if not result.get("ok")), None)
        if first is None:
            self._complete(sent, len(results))
            return
        entry, result, error = sent[first], results[first], error_of(results[first])
        # A writer that uses one transaction fails every statement, and an exception names none.
        is_culprit = len(sent) == 1 or any(result.get("ok") for result in results)
        is_repeat = is_culprit and self._is_repeat(entry, error)
        _confirm(sent, results)
        try:
            await self._target.rule_out_outage(error, entry.args, entry.effect.probe)
        except Outage as outage:
            is_known = is_known and is_definite(error)
            if not isinstance(outage, Refused):
                raise
            self._parts[entry.part].refusal, is_culprit = str(outage), False
            self._numbers.forget(entry)
        finally:
            is_known = is_known or (len(sent) == 1 and is_definite(error))
            for pending in sent:
                pending.checked = False
                if not (is_known or pending.done or pending.doubtful):
                    pending.doubtful, pending.batch_error = True, error
        self._destination.call_size = 1
        if is_repeat:
            entry.done = True
        elif is_culprit and not is_known and not entry.raised:
            # One such failure may be chance.
            entry.raised += 1
        elif is_culprit:
            self._fail(entry, result)
            self._destination.call_size = _CALL_MAX

    def _complete(self, sent: list[Entry], count: int) -> None:
        """Too few results belong to the first statements. The rest is sent again, unless the target has it."""
        # The missing results may be from the middle, so rows are looked up if that is possible.
        note = f"no result in a call of {len(sent)}"
        checks = all(map(self._numbers.can_look_up, sent)) and sent[0].batch_error != note
        for at, entry in enumerate(sent):
            entry.done = at < count and not checks
            entry.doubtful, entry.checked, entry.batch_error = True, False, note

    def _is_repeat(self, entry: Entry, error: str) -> bool:
        """Whether the error shows that an earlier attempt has arrived."""
        if not is_duplicate(error, entry.args):
            return False
        if _collides(entry, error):
            return entry.doubtful and not _is_unproven(entry)
        # The conflict that made a whole call fail is not caused by repeating it.
        return entry.inherited or entry.has_twin or (entry.doubtful and error != entry.batch_error)

    def _fail(self, entry: Entry, result: Result) -> None:
        """Rejects the entry, unless the error is about its number."""
        error = error_of(result)
        if _collides(entry, error) and _is_unproven(entry):
            entry.reject_as_ambiguous()
            return
        if _collides(entry, error) and entry.collisions < _COLLISIONS_MAX:
            for other in self._parts[entry.part].entries:
                if other is not entry and not (other.done or other.doubtful):
                    other.number = None
            self._numbers.collided(entry)
            return
        self._numbers.forget(entry)
        if entry.number is not None and lacks_column(error):
            entry.number = None
            if entry.collisions:
                entry.insert = None
            entry.collisions += 1
            return
        entry.failed = True
        is_conflict = is_duplicate(error, entry.args) and not _collides(entry, error)
        advice = _UNRECORDED if is_conflict and self._journal.is_in_memory else ""
        entry.failure = {"rejected": error + advice, "code": str(result.get("code") or "writer")}
        # sqloutbox counted a duplicate as delivered. It is kept as a dead letter, and delays nothing either.
        if is_conflict or _UNBINDABLE.search(error) or result.get("permanent") is True:
            entry.failure["permanent"] = True


def _confirm(sent: list[Entry], results: list[Result]) -> None:
    """Marks the confirmed statements as done, except those that overtook a failed one and are to be repeated."""
    failed: set[int] = set()
    for entry, result in zip(sent, results, strict=False):
        if not result.get("ok"):
            failed.add(entry.part)
        elif entry.part in failed and entry.effect.shape.is_repeatable:
            entry.doubtful = True
        else:
            entry.done = True
    for entry in sent if failed and any(entry.done for entry in sent) else ():
        entry.overtaken = True


def _statements(entries: list[Entry]) -> list[tuple[str, Any]]:
    """What the writer is given. It may change the arguments, so they are copies."""
    return [
        entry.insert.numbered(entry.args, entry.number, guard=not entry.checked)
        if entry.insert and entry.number is not None
        else (entry.sql, entry.args.copy())
        for entry in entries
    ]


def _is_harmless_to_repeat(entry: Entry) -> bool:
    shape = entry.effect.shape
    return shape.is_repeatable or (entry.number is not None and shape.kind == "insert")


def _collides(entry: Entry, error: str) -> bool:
    return entry.number is not None and is_duplicate(error) and "outbox_seq" in summary(error)


def _is_unproven(entry: Entry) -> bool:
    return entry.inherited and entry.history == "unproven"
