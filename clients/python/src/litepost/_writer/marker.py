"""Records in the target how far a call came, so that a lost answer can be settled afterwards.

A process has one row in ``litepost_marker``, whose number only grows. A call's first statement raises it to the call's
own number, and fails if it is that high already. So raising it from outside cancels a call that has not begun.

Invariants: a call is marked only if the writer was seen to execute nothing after a failure; only a number that is found
is evidence; the row is read by a write that fails, because a query may return no rows, or those of a replica.
"""

from __future__ import annotations

import enum
import re
import secrets
import time
from typing import NamedTuple

from .errors import is_duplicate, is_invalid_row, is_statement_error, summary
from .target import FAILING_QUERY, Raised, Result, Target, error_of, logger

__all__ = ["Mark", "Marker", "Progress", "concerns_marker"]

_CREATE = "CREATE TABLE IF NOT EXISTS litepost_marker (id VARCHAR(32) PRIMARY KEY, marker_step BIGINT NOT NULL)"
_DAY_US = 86_400_000_000
# A row that has been unused for this long is deleted. Its process has taken a new one after a day.
_RETENTION_US = 7 * _DAY_US
_MAX_RETRY_DELAY_S = 600.0
_TRIES = 3


class Progress(enum.IntEnum):
    """How far a call came. The row has the call's number plus this value."""

    BEGUN = 0
    ENDED = 1
    CANCELLED = 2


class Mark(NamedTuple):
    """The marker of one call."""

    row: str
    number: int
    """Unix time in microseconds."""

    def opening(self) -> str:
        """The call's first statement."""
        return self._update(f"CASE WHEN marker_step < {self.number} THEN {self.number} END", "")

    def closing(self) -> str:
        """The call's last statement."""
        return self._update(str(self.number + Progress.ENDED), f" AND marker_step = {self.number}")

    def cancellation(self) -> str:
        """Makes the opening fail, unless it has been executed."""
        return self._update(str(self.number + Progress.CANCELLED), f" AND marker_step < {self.number}")

    def test(self, progress: Progress) -> str:
        """Violates NOT NULL if the call has come this far. Otherwise it affects no row."""
        return self._update("NULL", f" AND marker_step = {self.number + progress}")

    def _update(self, value: str, condition: str) -> str:
        return f"UPDATE litepost_marker SET marker_step = {value} WHERE id = '{self.row}'{condition}"


def concerns_marker(error: str) -> bool:
    """Whether the error names the marker's table or column."""
    return bool(re.search("litepost_marker|marker_step", summary(error)))


class Marker:
    """The marker of one process."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self._row: str | None = None
        self._last_number = 0
        self._retry_at = 0.0
        self._retry_delay_s = 0.0
        self._has_warned = False
        self.writer_continues = False
        """Whether the writer was seen to execute a statement after one that failed."""
        self.writer_raises = False
        """Whether it raises for a bad statement, which hides the one that failed."""
        self.writer_rolls_back = False
        """Whether such an exception undoes the whole call."""

    @property
    def is_usable(self) -> bool:
        """Whether calls can be marked."""
        return self._row is not None and not self.writer_continues

    @property
    def needs_setup(self) -> bool:
        """Whether ``set_up`` is due."""
        if self.writer_continues:
            return False
        if self._row is None:
            return time.monotonic() >= self._retry_at
        return time.time_ns() // 1000 - self._last_number > _DAY_US

    def next_mark(self) -> Mark | None:
        """The marker for a call, if calls can be marked."""
        return self._new_mark(self._row) if self._row and self.is_usable else None

    def suspend(self) -> None:
        """Stops marking calls until a later ``set_up``."""
        self._row = None
        self._retry_at = time.monotonic() + self._retry_delay_s
        self._retry_delay_s = min(max(1.0, 2 * self._retry_delay_s), _MAX_RETRY_DELAY_S)

    async def set_up(self, may_create: bool) -> bool:
        """Tests the writer, and inserts this process's row. False if that has failed, perhaps because of an outage."""
        self._row = None
        if await self._failure_of([FAILING_QUERY, "SELECT 1"]) is None:
            return self.writer_continues

        mark = self._new_mark(secrets.token_hex(16))
        insert = f"INSERT INTO litepost_marker (id, marker_step) VALUES ('{mark.row}', {mark.number})"
        if not await self._insert_row(mark, insert, may_create):
            return False

        # A writer may treat each kind of error differently, and may report a statement that it executed as failed.
        for failing in (FAILING_QUERY, mark.opening(), insert):
            if await self._failure_of([failing, mark.closing()]) is None:
                return self.writer_continues
        if not await self._has_reached(mark, Progress.BEGUN):
            return False

        if self.writer_raises:
            has_failed = await self._failure_of([mark.closing(), FAILING_QUERY]) is not None
            self.writer_rolls_back = has_failed and await self._has_reached(mark, Progress.BEGUN)
        self._row = mark.row
        return True

    async def progress_of(self, mark: Mark, probe: str) -> Progress | None:
        """How far a call came, after cancelling it if it has not begun. ``None`` if the target does not show that.

        ``probe`` is a write like those of the call that affects no row. It tells an outage from a broken marker.
        """
        if await self._has_reached(mark, Progress.ENDED, probe):
            return Progress.ENDED

        await self._execute(mark.cancellation(), probe)
        for progress in (Progress.CANCELLED, Progress.BEGUN, Progress.ENDED):
            if await self._has_reached(mark, progress, probe):
                return progress
        return None

    def _new_mark(self, row: str) -> Mark:
        self._last_number = max(self._last_number + len(Progress), time.time_ns() // 1000)
        return Mark(row, self._last_number)

    async def _insert_row(self, mark: Mark, insert: str, may_create: bool) -> bool:
        # The table may exist, although this user cannot create one.
        results = await self._target.ask([(_CREATE, [])]) if may_create else []
        results += await self._target.ask([(insert, [])])

        # The conflict is with an earlier call whose answer was lost.
        if results[-1].get("ok") or is_duplicate(error_of(results[-1])):
            cleanup = f"DELETE FROM litepost_marker WHERE marker_step < {mark.number - _RETENTION_US}"
            await self._target.ask([(cleanup, [])])
            return True

        if may_create and not self._has_warned:
            self._has_warned = True
            error = next(error_of(result) for result in results if not result.get("ok"))
            logger.warning("cannot use litepost_marker, so a lost answer makes dead letters of increments: %s", error)
        return False

    async def _failure_of(self, statements: list[str]) -> str | None:
        """Sends a call in which a statement must fail. Returns its error, if the call has ended there."""
        try:
            results = await self._target.write_with_repeats([(sql, []) for sql in statements], stop_at_error=True)
        except Raised as error:
            errors = [str(error)]
            self.writer_raises |= _is_expected(str(error))
        else:
            self.note_results(results)
            errors = [error_of(result) for result in results if not result.get("ok")]
        return errors[0] if errors and _is_expected(errors[0]) and not self.writer_continues else None

    def note_results(self, results: list[Result]) -> None:
        """Learns from a call's results whether the writer continues after a failure."""
        confirmed = [bool(result.get("ok")) for result in results]
        self.writer_continues |= confirmed != sorted(confirmed, reverse=True)

    async def _has_reached(self, mark: Mark, progress: Progress, probe: str = "") -> bool:
        result = await self._execute(mark.test(progress), probe)
        return not result.get("ok") and is_invalid_row(error_of(result)) and concerns_marker(error_of(result))

    async def _execute(self, sql: str, probe: str) -> Result:
        """Repeats a statement that fails for no apparent reason. Raises ``Outage`` during one."""
        result: Result = {}
        for _ in range(_TRIES):
            (result,) = await self._target.ask([(sql, [])])
            if result.get("ok") or concerns_marker(error_of(result)):
                break
            await self._target.rule_out_outage(error_of(result), probe=probe)
        return result


def _is_expected(error: str) -> bool:
    return is_statement_error(error) or is_duplicate(error)
