"""Calls the writer, and tells an outage from the failure of a statement.

Invariant: a failure is an outage only if it is worded as databases and drivers word one, or if a test statement fails
too.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import re
import sqlite3
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from .errors import (
    is_definite,
    is_duplicate,
    is_outage,
    is_similar,
    is_statement_error,
    is_unbindable,
    is_unsent,
    may_be_lost_answer,
    may_hide_execution,
    summary,
)
from .resend import ResendPolicy

__all__ = [
    "FAILING_QUERY",
    "Conflict",
    "Outage",
    "Raised",
    "Refused",
    "Result",
    "Statement",
    "Target",
    "error_of",
    "integers",
    "logger",
]

logger = logging.getLogger("litepost.writer")

Result = dict[str, Any]
Statement = tuple[str, Any]

_SQLITE_CONFLICT = re.compile(r"unique constraint failed: ([^\s.]+)\.(\w+(?:, [^\s.]+\.\w+)*)")
_NETWORK_ERRORS = (ConnectionError, TimeoutError, asyncio.TimeoutError)
# Compared by name, so that the hosts of other writers need not import `litepost.compat`.
_TURSO_WRITER = ("litepost.compat._turso", "TursoWriter")
# The classes of the Python database API for errors that the database has answered.
_REJECTIONS = frozenset(
    ("IntegrityError", "ProgrammingError", "DataError", "NotSupportedError", "RaiseException", "RaiseError")
)
FAILING_QUERY = "SELECT 1 FROM litepost_expected_to_be_missing"
# The columns of each unique key of a SQLite table. An expression has no name.
_UNIQUE_KEYS = (
    "SELECT group_concat(name) FROM pragma_table_info(?) WHERE pk > 0 UNION ALL "
    "SELECT (SELECT group_concat(coalesce(name, '')) FROM pragma_index_info(l.name)) FROM pragma_index_list(?) AS l "
    'WHERE l."unique" AND NOT l.partial'
)


class Conflict(NamedTuple):
    """A SQLite error that names a unique key."""

    table: str
    key: frozenset[str]
    error: str


class Outage(Exception):
    """Nothing can be delivered now, and no statement is at fault."""


class Refused(Outage):
    """A table takes no writes at all. Other tables may."""


class Raised(Exception):
    """``write_batch`` raised; any of its statements may have been executed."""

    @property
    def is_rejection(self) -> bool:
        """Whether the database or its driver has refused a statement, which therefore had no effect."""
        text = str(self)
        if is_definite(text) or is_unbindable(text):
            return True

        classes = {base.__name__ for base in type(self.__cause__).__mro__}
        is_database_error = isinstance(self.__cause__, sqlite3.Error) or not classes.isdisjoint(_REJECTIONS)
        return is_database_error and not may_be_lost_answer(text)


def error_of(result: Result) -> str:
    """The message of a failed result."""
    return str(result.get("error") or "the writer gave no error").encode(errors="replace").decode()


def _first(row: Any) -> Any:
    return next(iter(row.values())) if hasattr(row, "values") else row[0]


def integers(result: Result) -> list[int] | None:
    """The first column of a result, NULL as 0; ``None`` if the writer returned no rows that can be read."""
    try:
        rows: list[Any] = list(result["rows"]) if result.get("ok") else [None]
        return [int(_first(row) or 0) for row in rows]
    except (LookupError, TypeError, ValueError, StopIteration):
        return None


class Target:
    """The database behind a writer."""

    def __init__(self, writer: Any) -> None:
        self._writer = writer
        # A subclass may override `write_batch`, which must not be bypassed.
        self._can_stop_at_error = (type(writer).__module__, type(writer).__qualname__) == _TURSO_WRITER
        self._keys: dict[str, list[list[str]]] = {}
        self.resends = ResendPolicy()
        self.answers_queries = False
        """Whether a SELECT has ever succeeded."""
        self.raises: bool | None = None
        """Whether the writer raises for a bad statement; ``None`` until that is known."""
        self.has_lost_answer = True
        """Whether a call may have lost its answer since the last ``require_answer``."""
        self.reports_each = False
        """Whether the writer was seen to give each statement its own result, also after a failure."""
        self.conflicts: dict[str, Conflict] = {}
        """The last conflict of each table."""

    def conflict_in(self, error: str) -> Conflict | None:
        """The conflict that an error reports, unless it is about ``outbox_seq``. It is remembered."""
        found = _SQLITE_CONFLICT.search(summary(error))
        if not found or "outbox_seq" in found[2]:
            return None
        key = frozenset(column.rpartition(".")[2] for column in found[2].split(", "))
        conflict = self.conflicts[found[1]] = Conflict(found[1], key, error)
        return conflict

    async def may_raise(self) -> bool:
        """Whether a bad statement may hide how far its call came. A query that fails shows it."""
        if self.raises is None:
            try:
                (result,) = await self.write_with_repeats([(FAILING_QUERY, [])])
            except (Raised, Outage) as error:
                # Anything else may be an outage, so the next batch asks again.
                self.raises = is_statement_error(str(error)) or None
            else:
                self.raises = False if result.get("ok") or not is_outage(error_of(result)) else None
        return self.raises is not False

    async def write(
        self, statements: list[Statement], *, stop_at_error: bool = False, is_atomic: bool = False
    ) -> list[Result]:
        """The results of the first statements: at least one, and no more than there are statements.

        With ``stop_at_error``, the shipped ``TursoWriter`` executes nothing after a failure. With ``is_atomic``, it
        also undoes the statements before that. Other writers ignore both.
        """
        try:
            results = await self._call_writer(statements, stop_at_error, is_atomic)
        except (Raised, Outage) as error:
            self.has_lost_answer |= not (is_unsent(str(error)) or (isinstance(error, Raised) and error.is_rejection))
            raise

        self.has_lost_answer |= any(
            may_hide_execution(result.get("error")) for result in results if not result.get("ok")
        )
        return results

    async def _call_writer(self, statements: list[Statement], stop_at_error: bool, is_atomic: bool) -> list[Result]:
        count = len(statements)
        try:
            if is_atomic and self._can_stop_at_error:
                answer: Any = self._writer._write_atomically(statements)
            elif stop_at_error and self._can_stop_at_error:
                answer = self._writer._write_until_error(statements)
            else:
                answer = self._writer.write_batch(statements)
            if inspect.isawaitable(answer):
                answer = await answer
        except Exception as error:
            logger.debug("write_batch raised", exc_info=True)
            text = f"{type(error).__name__}: {error}".encode(errors="replace").decode()
            raise (Outage if isinstance(error, _NETWORK_ERRORS) else Raised)(text) from error
        try:
            results: list[Result] = list(answer)
            confirmed = [result.get("ok") for result in results]
        except (TypeError, AttributeError) as error:
            raise Outage(f"write_batch must return a list of dicts: {error}") from error
        # Surplus results, such as those of BEGIN and COMMIT, hide which statement a failure belongs to.
        if not results or (len(results) > count and not all(confirmed)):
            raise Outage(f"write_batch returned {len(results)} results for {count} statements")
        if any(confirmed):
            self.resends.note_answer()
        return results[:count]

    async def ask(self, statements: list[Statement]) -> list[Result]:
        """One result for each of our own statements. An exception is a failed result, unless it is an outage.

        They are harmless to repeat, so a call that fails by chance is made again.
        """
        return await self._collect_results(statements, self.write_with_repeats)

    async def _send_probe(self, sql: str) -> Result:
        """As ``ask``, for a test of the connection. Its failure is the evidence, so it is not repeated."""
        (result,) = await self._collect_results([(sql, [])], self.write)
        return result

    async def write_with_repeats(self, statements: list[Statement], *, stop_at_error: bool = False) -> list[Result]:
        """As ``write``, for our own statements. A call that fails by chance is made again."""
        while True:
            try:
                return await self.write(statements, stop_at_error=stop_at_error)
            except (Raised, Outage) as error:
                if (pause_s := self.resends.after_failed_query(str(error))) is None:
                    raise
            await asyncio.sleep(pause_s)

    @staticmethod
    async def _collect_results(
        statements: list[Statement], write: Callable[[list[Statement]], Awaitable[list[Result]]]
    ) -> list[Result]:
        results: list[Result] = []
        while rest := statements[len(results) :]:
            try:
                results += await write(rest)
            except Raised as error:
                results += [{"ok": False, "error": str(error)}] * len(rest)
        for (_, args), result in zip(statements, results, strict=True):
            if not result.get("ok") and is_outage(error_of(result), args):
                raise Outage(error_of(result))
        return results

    async def rule_out_outage(self, error: str, args: Any = (), probe: str = "") -> None:
        """Raises ``Outage`` unless ``error`` is the statement's own.

        ``args`` are the statement's values, and ``probe`` is a write like it that affects no row.
        """
        if is_outage(error, args):
            raise Outage(error)
        if is_statement_error(error, args) or is_duplicate(error, args):
            return
        is_refused = False
        if probe:
            result = await self._send_probe(probe)
            if result.get("ok"):
                return
            is_refused = is_similar(error, error_of(result))
        result = await self._send_probe("SELECT 1")
        if result.get("ok"):
            self.answers_queries = True
        # A writer that takes no queries at all refuses this one in other words than the statement.
        elif self.answers_queries or is_similar(error, error_of(result)):
            raise Outage(error)
        if is_refused:
            raise Refused(error)

    async def require_answer(self, probe: str) -> bool:
        """Whether ``probe``, a write that affects no row, succeeds. Raises ``Outage`` if it gets no answer."""
        (result,) = await self.ask([(probe or "SELECT 1", [])])
        if not result.get("ok"):
            if may_hide_execution(result.get("error")):
                raise Outage(error_of(result))
            await self.rule_out_outage(error_of(result))
        self.has_lost_answer = False
        return bool(result.get("ok"))

    async def refuses_writes(self, error: str, probe: str) -> bool:
        """Whether ``error`` is the database's answer to every write like ``probe``, while queries succeed."""
        try:
            if not may_be_lost_answer(error):
                await self.rule_out_outage(error, probe=probe)
        except Outage as outage:
            return isinstance(outage, Refused)
        return False

    async def is_down(self, probe: str) -> bool:
        """Whether ``probe``, a write that affects no row, meets an outage. No statement has caused it then."""
        try:
            result = await self._send_probe(probe)
            if not result.get("ok"):
                await self.rule_out_outage(error_of(result))
        except Outage:
            return True
        return False

    async def key_sets(self, table: str) -> tuple[frozenset[str], ...]:
        """The ``unique_keys``, each once."""
        return tuple(dict.fromkeys(map(frozenset, await self.unique_keys(table))))

    async def unique_keys(self, table: str) -> list[list[str]]:
        """The columns of each unique key of a table, in lower case. Only SQLite answers; otherwise there are none."""
        if table not in self._keys:
            (result,) = await self.ask([(_UNIQUE_KEYS, [table.rpartition(".")[2]] * 2)])
            if not result.get("ok"):
                await self.rule_out_outage(error_of(result))
            rows: list[Any] = result.get("rows") or []
            self._keys[table] = [str(key).lower().split(",") for key in map(_first, rows) if key]
        return self._keys[table]
