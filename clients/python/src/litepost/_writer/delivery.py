"""Delivers one batch of the relay in as few calls of the writer as possible, and decides each event's outcome.

Invariants: an event is delivered only if the writer confirmed it, or it may have been executed before and the target
has the row; after a rejected statement, no further call contains later statements of its part.
"""

from __future__ import annotations

import re
from collections import deque
from itertools import groupby
from typing import Any

from .._inject import classify, parse_insert
from .entry import Entry, read_statement
from .journal import Journal
from .numbers import Numbers, lacks_column
from .takeover import Takeover
from .target import Outage, Raised, Result, Target, error_of, is_duplicate, is_transient, summary

__all__ = ["Delivery"]

_COLLISIONS_MAX = 10
_UNBINDABLE = re.compile(r"int too large|surrogates not allowed")
_OK: dict[str, Any] = {"ok": True}


class Delivery:
    """One batch."""

    def __init__(
        self, target: Target, journal: Journal, numbers: Numbers, takeover: Takeover, entries: list[Entry]
    ) -> None:
        self._target, self._journal, self._numbers = target, journal, numbers
        self._takeover, self._entries = takeover, entries
        self._calls: deque[list[Entry]] = deque()
        self._stopped: set[int] = set()

    async def run(self) -> list[dict[str, Any]]:
        """One outcome per entry."""
        self._journal.recall(self._entries)
        self._plan()
        otherwise: dict[str, Any] = {"deferred": True}
        try:
            await self._takeover.skip_applied(self._entries)
            while self._calls:
                await self._call(self._calls.popleft())
        except Outage as outage:
            self._numbers.after_outage()
            otherwise = {"unavailable": str(outage)}
        self._takeover.reserve_numbers(self._entries)
        return [_OK if entry.done else entry.failure or otherwise for entry in self._entries]

    def _plan(self) -> None:
        """One call for everything, except that a statement that was rejected before ends its call."""
        call: list[Entry] = []
        malformed: set[int] = set()
        numbered = self._numbers.topics
        for entry in self._entries:
            if entry.done or entry.part in malformed:
                continue
            try:
                entry.sql, entry.args = read_statement(entry.event)
            except (ValueError, KeyError, TypeError, AttributeError, ArithmeticError) as error:
                entry.failure = {"rejected": str(error), "code": "malformed", "permanent": True}
                malformed.add(entry.part)
                continue
            if entry.event["topic"] in numbered:
                entry.insert = parse_insert(entry.sql)
            if entry.failed:
                self._calls.extend([call, [entry]])
                call = []
            else:
                call.append(entry)
        self._calls.append(call)

    def _next(self, *calls: list[Entry]) -> None:
        self._calls.extendleft(reversed(calls))

    async def _call(self, entries: list[Entry]) -> None:
        waiting: list[Entry] = []
        for entry in entries:
            if entry.failure:
                self._stopped.add(entry.part)
            if not entry.done and entry.part not in self._stopped:
                waiting.append(entry)
        entries = waiting
        ready = await self._numbers.prepare(entries)
        if len(ready) < len(entries):
            self._next(entries[len(ready) :])
        sent = [entry for entry in ready if not entry.done]
        if len(sent) < len(ready):
            self._journal.record(entry for entry in ready if entry.done)
        if not sent:
            return
        self._journal.record(sent, sending=True)
        try:
            results = await self._target.write(_statements(sent))
        except Raised as error:
            await self._isolate(sent, str(error))
            return
        if len(results) < len(sent):
            results = self._complete(sent, results)
        if all(result.get("ok") for result in results):
            for entry in sent[: len(results)]:
                entry.done = True
            self._journal.record(sent[: len(results)])
            return
        if len(results) > 1 and not any(result.get("ok") for result in results):
            await self._narrow(sent[: len(results)], [error_of(result) for result in results])
            return
        failed = [(entry, result) for entry, result in zip(sent, results, strict=False) if not _note(entry, result)]
        answered = sent[: len(results)]
        if failed:
            _restore_order(answered, results)
        # Failures stay doubtful in the journal until they are known to be no outage.
        self._journal.record(entry for entry in answered if entry.done)
        if failed:
            await self._judge(answered, failed)

    def _complete(self, sent: list[Entry], results: list[Result]) -> list[Result]:
        """Too few results belong to the first statements. The rest is sent again, unless the target has it."""
        # The missing results may be from the middle, so rows are looked up if that is possible.
        checks = all(result.get("ok") for result in results) and all(map(self._numbers.can_look_up, sent))
        note = f"no result in a call of {len(sent)}"
        checks = checks and sent[0].batch_error != note
        rest = sent if checks else sent[len(results) :]
        for entry in rest:
            entry.doubtful, entry.batch_error = True, note
        self._next(rest)
        return [] if checks else results

    async def _isolate(self, sent: list[Entry], error: str) -> None:
        """After an exception: finds the statement that causes it."""
        await self._target.rule_out_outage(error)
        if len(sent) > 1:
            for entry in sent:
                if not entry.doubtful:
                    entry.doubtful, entry.batch_error = True, error
            # Halves would execute the first statements many times, unless their numbers prevent it.
            safe = all(entry.number is not None for entry in sent)
            self._next(*(_halves(sent) if safe else ([entry] for entry in sent)))
            return
        (entry,) = sent
        entry.raised += 1
        if entry.raised == 1 and not is_duplicate(error) and not lacks_column(error):
            # One exception may be chance.
            entry.doubtful = True
            self._next(sent)
        elif not _note(entry, {"error": error}) and self._fail(entry, {"error": error, "code": "exception"}):
            self._next(sent)
        self._journal.record(sent, sending=not is_duplicate(error) and not entry.done)

    async def _narrow(self, sent: list[Entry], errors: list[str]) -> None:
        """Every statement failed. A writer that uses one transaction says so even if only one is at fault."""
        await self._target.rule_out_outage(errors[-1])
        colliding = [entry for entry, error in zip(sent, errors, strict=True) if _collides(entry, error)]
        if colliding and not any(entry.doubtful or entry.collisions >= _COLLISIONS_MAX for entry in colliding):
            for entry in colliding:
                self._numbers.collided(entry)
            self._next(sent)
        else:
            self._next(*_halves(sent))
        self._journal.record(sent)

    async def _judge(self, sent: list[Entry], failed: list[tuple[Entry, Result]]) -> None:
        """Decides about failed results."""
        if not sent[-1].done:
            await self._target.rule_out_outage(error_of(failed[-1][1]))
        for _, result in failed:
            if is_transient(error_of(result)):
                raise Outage(error_of(result))
        for entry, result in failed:
            self._fail(entry, result)
        pending = [entry for entry in sent if not entry.done]
        self._journal.record(pending)
        self._next([entry for entry in pending if entry.failure is None])

    def _fail(self, entry: Entry, result: Result) -> bool:
        """Rejects the entry, unless the error is about its number. True if it is to be sent again."""
        error = error_of(result)
        if _collides(entry, error) and _is_unproven(entry):
            entry.reject_as_ambiguous()
            self._stopped.add(entry.part)
            return False
        if _collides(entry, error) and entry.collisions < _COLLISIONS_MAX:
            self._numbers.collided(entry)
            return True
        self._numbers.forget(entry)
        if entry.number is not None and lacks_column(error):
            entry.number = None
            if entry.collisions:
                entry.insert = None
            entry.collisions += 1
            return True
        entry.failed = True
        entry.failure = {"rejected": error, "code": str(result.get("code") or "writer")}
        # sqloutbox counted a duplicate as delivered. It is kept as a dead letter, and delays nothing either.
        is_final = (is_duplicate(error) and not _collides(entry, error)) or _UNBINDABLE.search(error)
        if is_final or result.get("permanent") is True:
            entry.failure["permanent"] = True
        self._stopped.add(entry.part)
        return False


def _statements(entries: list[Entry]) -> list[tuple[str, Any]]:
    """What the writer is given. It may change the arguments, so they are copies."""
    return [
        entry.insert.numbered(entry.args, entry.number)
        if entry.insert and entry.number is not None
        else (entry.sql, entry.args.copy())
        for entry in entries
    ]


def _halves(entries: list[Entry]) -> tuple[list[Entry], list[Entry]]:
    return entries[: len(entries) // 2], entries[len(entries) // 2 :]


def _collides(entry: Entry, error: str) -> bool:
    return entry.number is not None and is_duplicate(error) and "outbox_seq" in summary(error)


def _is_unproven(entry: Entry) -> bool:
    return entry.inherited and entry.history == "unproven"


def _note(entry: Entry, result: Result) -> bool:
    """Marks the entry as done if the result confirms it, or shows that an earlier attempt has arrived."""
    if result.get("ok"):
        entry.done = True
    elif is_duplicate(error := error_of(result)):
        if _collides(entry, error):
            entry.done = entry.doubtful and not _is_unproven(entry)
        else:
            # The conflict that made the whole batch raise is not caused by repeating it.
            entry.done = entry.inherited or (entry.doubtful and error != entry.batch_error)
    return entry.done


def _restore_order(sent: list[Entry], results: list[Result]) -> None:
    """Marks as not done the UPDATEs and DELETEs that overtook a failed statement, if repeating them is harmless.

    Otherwise a retried INSERT would miss its UPDATE, and a retried UPDATE would overwrite a newer value.
    """
    counts_rows = any(result.get("rows_affected") for result in results)
    for _, group in groupby(zip(sent, results, strict=True), lambda pair: pair[0].part):
        part = list(group)
        first = next((at for at, (entry, _) in enumerate(part) if not entry.done), len(part))
        inserted = False
        for entry, result in reversed(part[first:]):
            if not entry.done:
                continue
            kind = classify(entry.sql)
            had_no_effect = (
                counts_rows and result.get("rows_affected") == 0 and entry.sql.lstrip()[:6].upper() == "UPDATE"
            )
            if kind == "insert":
                inserted = True
            elif kind == "assignment" or had_no_effect or (kind == "delete" and not inserted):
                entry.done = False
            else:
                break
