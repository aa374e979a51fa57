"""Delivers one batch of the relay through the writer, and decides each event's outcome.

Invariants: an event is delivered only if the writer confirmed it, or it may have been executed before and the target
has the row; a failure is believed only if every earlier one of its call is settled, because those may have caused it.
"""

from __future__ import annotations

import contextlib
import math
import re
import time
from dataclasses import dataclass, field
from itertools import groupby, pairwise
from operator import attrgetter
from typing import Any, NoReturn

from .._inject import parse_insert
from .arrival import Arrivals
from .at_most_once import AtMostOnce, InDoubt
from .call import Call, Context
from .doubts import report_doubts
from .effect import Shape, effect_with
from .entry import Entry, read_statement
from .errors import is_definite, is_duplicate, is_invalid_row, is_outage, is_unbindable, may_be_lost_answer, summary
from .journal import Journal
from .numbers import Numbers, lacks_column
from .relation import frees_keys
from .repair import Repair
from .resend import pause_after
from .table_order import TableOrder
from .takeover import Takeover
from .target import Outage, Raised, Refused, Result, Statement, Target, error_of, logger

__all__ = ["DESTINATION_DOWN", "Delivery", "Destination"]

DESTINATION_DOWN = "destination"
"""The code of an outage that no statement has caused. The relay then tries none out of turn."""

_COLLISIONS_MAX = 10
_CALL_MAX = 1 << 30
# The parts of a batch share this time, after which they begin no further call. It is well below the relay's timeout.
_BATCH_S = 4.0
# sqloutbox made these INSERT OR IGNORE.
_PLAIN_INSERT = re.compile(r"(\s|--.*\n|/\*(?s:.*?)\*/)*INSERT\s+INTO\b", re.IGNORECASE)
_UNRECORDED = (
    "; if the relay or the writer was interrupted while this event was pending, the statement may have been applied "
    "then: check the row, and discard this dead letter if it was"
)
_OK: dict[str, Any] = {"ok": True}
_DEFERRED: dict[str, Any] = {"deferred": True}


class _CallFailed(Exception):
    """A call has failed, perhaps by chance. The batch ends, and the relay offers the rest again."""


class Destination:
    """What the batches of one connection share."""

    def __init__(self, target: Target, journal: Journal, options: dict[str, Any]) -> None:
        self.target, self.journal = target, journal
        settings: dict[str, dict[str, Any]] = options.get("tables") or {}
        self.numbers = Numbers(target, journal, settings)
        self.at_most_once = AtMostOnce(target, journal, settings)
        self.resending = {topic for topic, own in settings.items() if own.get("resend_in_doubt")}
        self.arrivals = Arrivals(target, journal, self.numbers)
        self.takeover = Takeover(target, journal, self.numbers)
        self.order = TableOrder(journal.destination, options)
        layout: dict[str, Any] = options.get("layout") or {}
        self.holding: list[str] = layout.get("holding", [])
        """The topics with ``on_dead = "hold"``."""
        self.holding_keyed: list[str] = layout.get("holding_keyed", [])
        """The topics whose dead letters hold if they have a key."""
        self.call_size = _CALL_MAX
        """Until a failure is explained, calls start with one statement and double."""
        self.is_searching = False
        """Whether the writer has raised for a statement that is not known yet."""
        self.probe = "SELECT 1"
        """Tests an outage for a statement that has no probe of its own."""
        self.is_failing = False
        """Whether an outage was met, and no statement or probe has been answered since."""
        self._warning = ""

    def holds_at(self, entry: Entry) -> bool:
        """Whether the entry, as a dead letter, would hold the later statements of its key."""
        topic = entry.event["topic"]
        return topic in self.holding or (topic in self.holding_keyed and entry.event.get("key") is not None)

    def warn_of_repeats(self, call: list[Entry]) -> None:
        """Logs the statements that are sent again although that may change the result. An outage logs them once."""
        unsafe = [entry for entry in call if entry.doubtful and not (entry.rebuilds or entry.is_harmless_to_repeat)]
        unsafe = [entry for entry in unsafe if not entry.runs_at_most_once]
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
    finished_tables: list[str]
    """The earlier tables that have ended their drain."""
    start: int = 0
    """Every entry before this index is settled."""
    seconds: float = 0
    refusal: str = ""
    shapes: set[Shape] = field(default_factory=set[Shape])


class Delivery:
    """One batch, whose entries the journal has filled in."""

    def __init__(self, destination: Destination, entries: list[Entry], finished_tables: dict[int, list[str]]) -> None:
        self._destination, self._entries = destination, entries
        self._target, self._journal, self._numbers = destination.target, destination.journal, destination.numbers
        parts = destination.order.begin([list(part) for _, part in groupby(entries, attrgetter("part"))])
        self._parts = {part[0].part: _Part(part, finished_tables.get(part[0].part, [])) for part in parts}
        self._context = Context(self._journal.is_in_memory)
        self._repair = Repair(self._target, self._context)
        self._is_down = False
        self.pause_s = 0.0
        """How long to wait before answering: after a failed call, or if every statement waits for an earlier table."""

    async def run(self) -> list[dict[str, Any]]:
        """One outcome per entry."""
        order, takeover = self._destination.order, self._destination.takeover
        for part in self._parts.values():
            self._read(part)
        self._report_doubts()
        is_idle = True
        try:
            await takeover.skip_applied(self._entries)
            await self._numbers.examine_for(entry for entry in self._entries if not entry.is_settled)
            await self._examine()
            while (call := self._next_call()).entries:
                is_idle, order.outage = False, ""
                await self._make(call)
                if any(entry.done or entry.failure for entry in call.entries):
                    self._destination.is_failing = False
                    self._target.resends.note_progress()
        except _CallFailed:
            pass
        except Outage as outage:
            self._numbers.after_outage()
            order.outage = str(outage)
            self._is_down = await self._test_outage()
        if all(entry.is_settled for entry in self._entries):
            self._destination.is_searching = False
        takeover.reserve_numbers(self._entries)
        order.end([part.entries for part in self._parts.values()])
        outcomes = [_OK if entry.done else entry.failure or self._otherwise(entry) for entry in self._entries]
        if is_idle and _DEFERRED in outcomes:
            self.pause_s = order.pause()
        return outcomes

    async def _test_outage(self) -> bool:
        """Whether a probe meets the outage too. In a ``db_dir``, the relay tries no other table out of turn."""
        if self._journal.has_db_dir:
            return False

        # If every second call fails, a probe after the first failure would take each good call.
        if not self._destination.is_failing:
            self._destination.is_failing = True
            return False

        probes = (entry.effect.probe for entry in self._entries if not entry.is_settled)
        probe = next(filter(None, probes), self._destination.probe)
        if await self._target.is_down(probe):
            return True

        # If every third call succeeds, the probe has taken that one, which is no evidence against the statement.
        self._destination.is_failing = False
        return await self._target.is_down(probe)

    def _otherwise(self, entry: Entry) -> dict[str, Any]:
        outage = self._destination.order.outage
        if self._is_down:
            return {"unavailable": outage, "code": DESTINATION_DOWN}
        if refusal := self._parts[entry.part].refusal:
            # A drain then sends the later tables without this one.
            return {"unavailable": refusal} | ({"code": "table_refused"} if self._journal.has_db_dir else {})
        return {"unavailable": outage} if outage else _DEFERRED

    def _read(self, part: _Part) -> None:
        numbered, known = self._numbers.topics, None
        for entry in part.entries:
            try:
                entry.sql, entry.args = read_statement(entry.event)
            except (ValueError, KeyError, TypeError, AttributeError, ArithmeticError) as error:
                entry.failure = {"rejected": str(error), "code": "malformed", "permanent": True}
                return
            entry.effect = effect_with(entry.sql, entry.args)
            if entry.effect is not known:
                known = entry.effect
                part.shapes.add(known.shape)
                self._destination.probe = known.probe or self._destination.probe
            if entry.event["topic"] in numbered:
                entry.insert = parse_insert(entry.sql)
            entry.may_repeat = entry.event["topic"] in self._destination.resending

    def _report_doubts(self) -> None:
        for entry in self._entries:
            entry.is_in_doubt = entry.is_in_doubt and bool(entry.sql) and entry.runs_at_most_once
        if unreported := report_doubts(self._entries, self._destination.holding):
            self._journal.record(unreported)
            # One of the statements may be the cause, and a replay must not send them all together again.
            self._destination.call_size = 1

    async def _examine(self) -> None:
        """Asks the target for what decides whether the batch's statements can share a call."""
        context, shapes = self._context, {shape for part in self._parts.values() for shape in part.shapes}
        if sum(not entry.is_settled for entry in self._entries) < 2:
            return
        repeating = _repeating(self._entries)
        for name in sorted({shape.name for shape in shapes}):
            kinds = {shape.kind for shape in shapes if shape.name == name} - {"other"}
            is_mixed = kinds & {"ignore", "replace"} or (kinds & {"insert", "upsert"} and len(kinds) > 1)
            if is_mixed or (kinds == {"insert"} and (name in self._target.conflicts or name in repeating)):
                context.keys[name] = await self._target.key_sets(name)
        context.only_grows = not any(frees_keys(shape, context.keys.get(shape.name, ())) for shape in shapes)
        context.raises = any(shape.accumulates for shape in shapes) and await self._target.may_raise()

    def _next_call(self) -> Call:
        """The next pending statements, in order, as far as they can share a call."""
        call = Call(self._context, self._destination.is_searching)
        reached: dict[str, float] = {}
        for part in self._parts.values():
            # An outage can end during a call, and a writer that continues would then apply only the later tables.
            if call.entries and (self._destination.order.outage or self._target.resends.may_be_outage):
                break

            entries = part.entries
            while part.start < len(entries) and entries[part.start].is_settled:
                part.start += 1
            topic, last = entries[0].event["topic"], 0
            if part.start < len(entries) and part.seconds < _BATCH_S / len(self._parts):
                last = self._destination.order.admitted(entries[part.start], entries[-1], reached, part.finished_tables)
            reached[topic] = entries[-1].event["seq"]
            for at in range(part.start, len(entries)):
                entry = entries[at]
                if entry.done or entry.dropped:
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
            if self._target.resends.needs_extra_call:
                with contextlib.suppress(Raised, Outage):
                    await self._target.write([("SELECT 1", [])])
            return
        if repeated := await self._repair.repeated(entries):
            settled = [self._settle(entry, {"error": error}) for entry, error in repeated]
            self._journal.record(entry for entry, _ in repeated)
            if any(settled):
                return
        call.at_most_once = [entry for entry in entries if entry.runs_at_most_once]
        if call.at_most_once and not await self._destination.at_most_once.prepare(call) and len(entries) > 1:
            # An exception would leave all of the statements in doubt.
            self._destination.call_size = 1
            return
        if await self._isolate_conflicts(call):
            return
        await self._send(call)
        for entry, rival in call.postponed:
            if error := self._repair.certain_conflict(entry, rival):
                self._settle(entry, {"error": error})
        if dropped := [entry for entry, _ in call.postponed if entry.is_settled]:
            self._journal.record(dropped)
        if entries[-1].is_settled:
            self._parts[entries[0].part].seconds += time.monotonic() - began

    async def _isolate_conflicts(self, call: Call) -> bool:
        """Makes an INSERT go alone if it would hold its key, while the increments after it changed the other row."""
        if self._destination.at_most_once.writer_stops:
            return False

        conflicting = await self._repair.conflicting(list(filter(self._destination.holds_at, call.incremented_inserts)))
        for entry in conflicting:
            entry.failed = True
        return bool(conflicting)

    async def _send(self, call: Call) -> None:
        sent, statements, destination = call.entries, _statements(call.entries), self._destination
        # A trigger or a cascade may relate the tables. In a db_dir, the others do not wait for a rejected table.
        stop_at_error = not self._journal.has_db_dir and call.spans_tables()

        if self._target.resends.continues_outage is None:
            self._target.resends.continues_outage = self._journal.is_in_memory or bool(self._journal.states(sent[:1]))

        self._note_updates(call)
        try:
            results = await self._write(call, statements, stop_at_error)
        except InDoubt as doubt:
            await self._end_batch_in_doubt(sent, doubt)
        except Outage as outage:
            self._end_batch_if_resent(call, str(outage))
            raise
        except Raised as error:
            self._end_batch_if_resent(call, str(error))
            results, is_known = [{"ok": False, "error": str(error), "code": "exception"}] * len(sent), False
            destination.is_searching |= not may_be_lost_answer(str(error))
            if is_definite(str(error)):
                self._target.raises = self._context.raises = True
        else:
            if len(results) >= len(sent) and all(result.get("ok") for result in results):
                for entry in sent:
                    entry.done = True
                self._journal.record(sent)
                self._context.confirmed.extend(call.statements)
                destination.call_size = min(destination.call_size * 2, _CALL_MAX)
                self._target.resends.note_confirmed_call(len(sent))
                return
            is_known = not any(may_be_lost_answer(error_of(result)) for result in results if not result.get("ok"))
            self._target.reports_each |= any(
                not one.get("ok") and following.get("ok") and sql == next_sql
                for (one, (sql, _)), (following, (next_sql, _)) in pairwise(zip(results, statements, strict=False))
            )
        # If this is interrupted, the journal still says that all of them may have been executed.
        try:
            await self._recover(sent, results, is_known)
        except Outage:
            self._record_failed_call(sent)
            raise
        self._record_failed_call(sent)

    async def _write(self, call: Call, statements: list[Statement], stop_at_error: bool) -> list[Result]:
        if call.at_most_once:
            return await self._destination.at_most_once.write(call, statements, stop_at_error)

        # The journal describes the state in case the answer never comes.
        self._journal.record(call.entries, sending=True)
        return await self._target.write(statements, stop_at_error=stop_at_error)

    def _record_failed_call(self, sent: list[Entry]) -> None:
        self._journal.record(sent)
        if any(entry.is_in_doubt for entry in sent):
            self._report_doubts()

    async def _end_batch_in_doubt(self, sent: list[Entry], doubt: InDoubt) -> NoReturn:
        error = str(doubt)
        await self._repair.confirm(sent, doubt.results)
        _note_doubts(sent, False, error)
        self._record_failed_call(sent)

        if isinstance(doubt.__cause__, Raised) and is_definite(error):
            self._target.raises = True
        self.pause_s = pause_after(error)
        raise Outage(error) if is_outage(error) or isinstance(doubt.__cause__, Outage) else _CallFailed

    def _end_batch_if_resent(self, call: Call, error: str) -> None:
        """Ends the batch with an exception, if the call for which the writer has raised is simply to be sent again."""
        sent = call.entries
        if not (resend := self._target.resends.after_failed_call(sent, error, call.is_cancelled)):
            return

        # A single statement that the database has refused was not executed. Otherwise the journal keeps its doubts.
        if len(sent) == 1 and is_definite(error):
            self._journal.record(sent)
        if resend.restarts_at_one:
            self._destination.call_size = 1
        self.pause_s = resend.pause_s

        # The relay restarts the writer during an outage, and would take a deferred batch for the outage's end.
        raise Outage(error) if self._target.resends.continues_outage else _CallFailed

    def _note_updates(self, call: Call) -> None:
        changed = call.changed_columns()
        for entry in call.entries if changed else ():
            if entry.insert and entry.effect.shape.kind != "upsert" and entry.effect.shape.name in changed:
                counter, entry.updated = self._journal.counter(entry.insert.name), True
                counter.updated = sorted(changed[entry.effect.shape.name].union(counter.updated))

    async def _recover(self, sent: list[Entry], results: list[Result], is_known: bool) -> None:
        """Handles a call that was not confirmed as a whole. ``is_known`` if no failed statement was executed."""
        failures = [at for at, result in enumerate(results) if not result.get("ok")]
        if not failures:
            self._complete(sent, len(results))
            return

        # A conflict may be with the row's own earlier call, so the rows are looked up once more.
        errors = (error_of(results[at]) for at in failures if sent[at].may_arrive_late)
        if conflict := next(filter(is_duplicate, errors), None):
            await self._repair.confirm(sent, results)
            _note_doubts(sent, is_known, conflict)
            _note_doubts([entry for entry in sent if entry.may_arrive_late], False, conflict)
            return

        def is_culprit(at: int) -> bool:
            # A writer that uses one transaction fails every statement, and an exception names none.
            return len(sent) == 1 or (bool(results[at - 1].get("ok")) if at else len(failures) < len(results))

        is_trusted = is_known and self._target.reports_each
        left = (at for at in failures if not ((is_trusted or is_culprit(at)) and self._settle(sent[at], results[at])))
        first = next(left, None)
        await self._repair.confirm(sent, results)
        if first is not None and (first == failures[0] or is_culprit(first)):
            await self._blame(sent, first, results[first], is_known, is_culprit(first))
            return
        _note_doubts(sent, is_known, error_of(results[first or failures[0]]))
        if any(entry.dropped for entry in sent):
            self._destination.call_size, self._destination.is_searching = _CALL_MAX, False
        if not all(entry.is_settled for entry in sent):
            await self._repair.note_conflict(error_of(results[failures[0]]))

    async def _blame(self, sent: list[Entry], at: int, result: Result, is_known: bool, is_culprit: bool) -> None:
        """Handles the first failure that is not settled, or starts a search for the statement that caused it."""
        entry, error, destination = sent[at], error_of(result), self._destination
        try:
            await self._target.rule_out_outage(error, entry.args, entry.effect.probe)
        except Outage as outage:
            is_known, destination.is_searching = is_known and is_definite(error), False
            if not isinstance(outage, Refused):
                raise
            self._parts[entry.part].refusal, is_culprit = str(outage), False
            self._numbers.forget(entry)
        finally:
            is_known = is_known or (len(sent) == 1 and is_definite(error))
            _note_doubts(sent, is_known, error)
        destination.call_size = 1
        if is_culprit and not is_known and not entry.raised:
            # One such failure may be chance.
            entry.raised += 1
        elif is_culprit or await self._repair.note_conflict(error):
            destination.call_size, destination.is_searching = _CALL_MAX, False
            if is_culprit:
                self._fail(entry, result)

    def _settle(self, entry: Entry, result: Result) -> bool:
        """Settles a failed statement if no retry can help, and later ones need not wait. False otherwise."""
        error = error_of(result)
        self._target.conflict_in(error)
        if self._is_repeat(entry, error):
            entry.done = True
        elif self._may_drop(entry) and self._is_bad_row(entry, error):
            self._fail(entry, result)
        return entry.is_settled

    def _may_drop(self, entry: Entry) -> bool:
        return not (self._journal.is_in_memory or self._destination.holds_at(entry))

    def _is_bad_row(self, entry: Entry, error: str) -> bool:
        """Whether sqloutbox would have ignored the row, or counted it as delivered."""
        if is_duplicate(error, entry.args):
            return not _collides(entry, error)
        is_ignoring = self._journal.has_db_dir and entry.event["topic"] in self._numbers.topics
        return is_ignoring and is_invalid_row(error, entry.args) and bool(_PLAIN_INSERT.match(entry.sql))

    def _complete(self, sent: list[Entry], count: int) -> None:
        """Too few results belong to the first statements. The rest is sent again, unless the target has it."""
        # The missing results may be from the middle, so rows are looked up if that is possible.
        note = f"no result in a call of {len(sent)}"
        checks = all(map(self._numbers.can_look_up, sent)) and sent[0].batch_error != note
        for at, entry in enumerate(sent):
            entry.done = at < count and (entry.runs_at_most_once or not checks)
            if not entry.runs_at_most_once:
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
        if not (is_bad_row := self._is_bad_row(entry, error)):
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
        if is_bad_row or is_unbindable(error) or result.get("permanent") is True:
            entry.failure["permanent"], entry.dropped = True, self._may_drop(entry)


def _repeating(entries: list[Entry]) -> set[str]:
    """The tables whose INSERTs may repeat a key, because they repeat their first value but not all others."""
    tables: set[str] = set()
    seen: dict[tuple[str, Any], Any] = {}
    for entry in entries:
        if cells := entry.effect.cells:
            value, name = cells[0][1].value(entry.args), entry.effect.shape.name
            if type(value) in (int, str) and seen.setdefault((name, value), entry.args) != entry.args:
                tables.add(name)
    return tables


def _note_doubts(sent: list[Entry], is_known: bool, error: str) -> None:
    for entry in sent:
        entry.checked = False
        if not (is_known or entry.is_settled or entry.doubtful or entry.runs_at_most_once):
            entry.doubtful, entry.batch_error = True, error


def _statements(entries: list[Entry]) -> list[tuple[str, Any]]:
    """What the writer is given. It may change the arguments, so they are copies."""
    return [
        entry.insert.numbered(entry.args, entry.number, guard=not entry.checked)
        if entry.insert and entry.number is not None
        else (entry.sql, entry.args.copy())
        for entry in entries
    ]


def _collides(entry: Entry, error: str) -> bool:
    return entry.number is not None and is_duplicate(error) and "outbox_seq" in summary(error)


def _is_unproven(entry: Entry) -> bool:
    return entry.inherited and entry.history == "unproven"
