"""Makes the calls that contain a statement which must not be repeated, and finds out what became of it.

Invariant: such a statement is in doubt from before its call, until the writer's answer or the marker shows its outcome.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

from .call import Call
from .doubts import link_doubts
from .entry import Entry
from .errors import is_unsent, may_hide_execution
from .journal import Journal
from .marker import Mark, Marker, Progress, concerns_marker
from .target import Outage, Raised, Result, Statement, Target, error_of

__all__ = ["AtMostOnce", "InDoubt"]

# A call that has begun may still be running. It gets this many seconds to end.
_MAX_WAIT_S = 3


class InDoubt(Exception):
    """Some statements of a call stay in doubt."""

    def __init__(self, error: str, results: list[Result]) -> None:
        super().__init__(error)
        self.results = results


class AtMostOnce:
    """Those calls of one destination."""

    def __init__(self, target: Target, journal: Journal, settings: dict[str, dict[str, Any]]) -> None:
        self._target, self._journal = target, journal
        self._marker = Marker(target)
        self._may_create_marker = all(own.get("auto_schema", True) for own in settings.values())

    @property
    def writer_stops(self) -> bool:
        """Whether the writer is known to execute nothing after a failure."""
        return self._marker.is_usable

    async def settle_open_call(self) -> None:
        """Settles a marked call that an outage or a kill has left open. The next one would overwrite its marker."""
        if not (open_call := self._journal.open_call()):
            return

        row, number, probe = open_call
        progress = await self._wait_for_progress(Mark(row, number), probe, can_end=True)
        self._journal.close_call(has_ended=progress is Progress.ENDED, is_cancelled=progress is Progress.CANCELLED)

    async def prepare(self, call: Call) -> bool:
        """Raises ``Outage`` if the call would probably get no answer. False if it would probably be refused."""
        is_set_up = not self._marker.needs_setup
        if not is_set_up:
            with contextlib.suppress(Outage):
                is_set_up = await self._marker.set_up(self._may_create_marker)

        # Otherwise each call during an outage would put further statements in doubt.
        needs_answer = self._target.has_lost_answer or not is_set_up
        takes_writes = not needs_answer or await self._target.require_answer(_probe_of(call))
        if not is_set_up:
            self._marker.suspend()

        if self._target.resends.needs_extra_call:
            with contextlib.suppress(Raised, Outage):
                await self._target.write([("SELECT 1", [])])
        return takes_writes

    async def write(self, call: Call, statements: list[Statement], stop_at_error: bool) -> list[Result]:
        """As ``Target.write``. Raises ``InDoubt`` unless the outcome of each statement in ``at_most_once`` is known."""
        mark = self._marker.next_mark()
        # An exception does not show whether the closing statement was the one that failed.
        has_closing = mark is not None and (self._marker.writer_rolls_back or not self._marker.writer_raises)
        self._record_sending(call, mark)

        if mark:
            closing: list[Statement] = [(mark.closing(), [])] if has_closing else []
            statements = [(mark.opening(), []), *statements, *closing]
        # Another statement, such as VACUUM, may fail in a transaction.
        is_atomic = mark is not None and all(entry.effect.shape.name for entry in call.entries)
        try:
            results = await self._target.write(
                statements, stop_at_error=stop_at_error or mark is not None, is_atomic=is_atomic
            )
        except (Outage, Raised) as error:
            return await self._after_exception(call, mark, has_closing, error)
        return await self._after_results(call, mark, has_closing, results)

    def _record_sending(self, call: Call, mark: Mark | None) -> None:
        # After a kill, the relay may offer the statements in smaller batches, so their links are saved now.
        _set_doubts(call, call.at_most_once)
        for entry in call.at_most_once:
            entry.is_in_doubt = False

        open_call = (mark.row, mark.number, _probe_of(call)) if mark else None
        self._journal.record(call.entries, sending=True, open_call=open_call)

    async def _after_exception(
        self, call: Call, mark: Mark | None, has_closing: bool, error: Outage | Raised
    ) -> list[Result]:
        text = str(error)
        # If the call's only statement had been executed, nothing could have failed after it.
        is_last = len(call.entries) == 1 and (self._marker.writer_rolls_back or not has_closing)
        is_rejected = False
        if is_last and isinstance(error, Raised):
            is_rejected = error.is_rejection or await self._target.refuses_writes(text, _probe_of(call))

        progress = None
        if mark and (concerns_marker(text) or not is_rejected):
            progress = await self._examine(call, mark, has_closing, text)
        if progress is Progress.ENDED:
            return [{"ok": True}] * len(call.entries)

        # A writer that connects for each statement can be refused in the middle of a call.
        was_unsent = is_unsent(text) and (is_last or progress is None)
        if not (call.is_cancelled or is_rejected or was_unsent):
            _set_doubts(call, call.at_most_once)
            raise InDoubt(text, []) from error

        self._journal.record(call.entries if call.is_cancelled else call.at_most_once)
        raise Outage(text) if mark and concerns_marker(text) else error

    async def _after_results(
        self, call: Call, mark: Mark | None, has_closing: bool, all_results: list[Result]
    ) -> list[Result]:
        self._marker.note_results(all_results)
        results = all_results[1 : len(call.entries) + 1] if mark else all_results
        if len(results) == len(call.entries) and all(result.get("ok") for result in results):
            return results

        # The writer has stopped at the opening statement, or takes one statement a call.
        if not results:
            if all_results[0].get("ok"):
                self._marker.suspend()
                self._journal.record(call.entries)
                raise Outage("write_batch returned no result for a statement")
            results = all_results * len(call.entries)

        doubts = _reported_doubts(call, results, has_confirmation=any(result.get("ok") for result in all_results))
        error = next((error_of(result) for result in results if not result.get("ok")), "")
        is_marker_broken = mark is not None and concerns_marker(error)

        needs_evidence = (doubts or is_marker_broken) and not self._marker.writer_continues
        if mark and needs_evidence and await self._examine(call, mark, has_closing, error) is Progress.ENDED:
            return [{"ok": True}] * len(call.entries)
        if doubts and not call.is_cancelled:
            _set_doubts(call, doubts)
            raise InDoubt(error, results)

        if is_marker_broken:
            self._journal.record(call.entries)
            raise Outage(error)
        return results

    async def _examine(self, call: Call, mark: Mark, has_closing: bool, error: str) -> Progress | None:
        """The progress of a call that has just failed. After an ``Outage``, the journal still has the call."""
        progress = await self._wait_for_progress(mark, _probe_of(call), can_end=has_closing)
        call.is_cancelled = progress is Progress.CANCELLED
        if concerns_marker(error):
            self._marker.suspend()
        return progress

    async def _wait_for_progress(self, mark: Mark, probe: str, can_end: bool) -> Progress | None:
        progress = None
        for waited_s in range(_MAX_WAIT_S + 1):
            if waited_s:
                await asyncio.sleep(1)

            try:
                progress = await self._marker.progress_of(mark, probe)
            except Outage:
                # A journal in memory may not outlast the outage, so its doubts have to be reported now.
                if not self._journal.is_in_memory:
                    raise
                continue
            if progress is not Progress.BEGUN or not can_end:
                break
        return progress


def _reported_doubts(call: Call, results: list[Result], has_confirmation: bool) -> list[Entry]:
    """The statements whose result is an error that may hide their execution."""
    # Unless something was confirmed, the last failure may stand for the rest of the call.
    rest = [] if has_confirmation else results[-1:] * len(call.entries)
    return [
        entry
        for entry, result in zip(call.entries, results + rest, strict=False)
        if entry.runs_at_most_once and not result.get("ok") and may_hide_execution(result.get("error"), entry.args)
    ]


def _set_doubts(call: Call, doubts: list[Entry]) -> None:
    for entry in call.at_most_once:
        entry.is_in_doubt = entry.precedes_doubt = False
    for entry in doubts:
        entry.is_in_doubt = True
    if doubts:
        link_doubts(call.entries)


def _probe_of(call: Call) -> str:
    return call.at_most_once[0].effect.probe
