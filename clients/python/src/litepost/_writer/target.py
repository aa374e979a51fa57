"""Calls the writer and interprets its errors, which are only texts.

Invariant: a failure counts against a statement only if it is not an outage, by its wording or by a test query.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import re
from difflib import SequenceMatcher
from typing import Any

__all__ = [
    "Outage",
    "Raised",
    "Result",
    "Target",
    "error_of",
    "integers",
    "is_duplicate",
    "is_transient",
    "logger",
    "summary",
]

logger = logging.getLogger("litepost.writer")

Result = dict[str, Any]

_DUPLICATE = re.compile(r"unique constraint|duplicate key|duplicate entry|already exists")
_STATEMENT = re.compile(
    r"constraint|foreign key|not null|cannot be null|duplicate entry|syntax|no such (table|column|function)"
    r"|no column named|unknown column|(relation|column|table) .* (does not|doesn't) exist|invalid input|too long"
    r"|out of range|incorrect \w+ value|datatype mismatch|binding parameter"
)
_TRANSIENT = re.compile(
    r"time ?out(?!_)|timed out|connect(?!\w*_)|\breset\b|unavailable|unreachable|broken pipe|gone away|shutting down"
    r"|starting up|is locked|\bbusy\b|sqlite_busy|deadlock|could not serialize|too many (requests|clients)|rate limit"
    r"|read.?only|disk (is )?full|disk i/o|no space left|bad gateway"
    r"|\b(http|status|code|error)\W{0,3}(429|502|503|504)\b"
)


class Outage(Exception):
    """Nothing can be delivered now, and no statement is at fault."""


class Raised(Exception):
    """``write_batch`` raised; any of its statements may have been executed."""


def error_of(result: Result) -> str:
    """The message of a failed result."""
    return str(result.get("error") or "the writer gave no error").encode(errors="replace").decode()


def integers(result: Result) -> list[int] | None:
    """The first column of a result, NULL as 0; ``None`` if the writer returned no rows that can be read."""
    try:
        rows: list[Any] = list(result["rows"]) if result.get("ok") else [None]
        return [int((next(iter(row.values())) if hasattr(row, "values") else row[0]) or 0) for row in rows]
    except (LookupError, TypeError, ValueError, StopIteration):
        return None


def summary(error: str) -> str:
    """The error in lower case, without the statement and the values that some drivers append."""
    return re.split(r"\n|\[sql:|insert into", error.strip().lower(), maxsplit=1)[0]


def is_duplicate(error: str) -> bool:
    """Whether a unique index refused the row."""
    return bool(_DUPLICATE.search(summary(error)))


def is_transient(error: str) -> bool:
    """Whether the error is worded like an outage."""
    text = summary(error)
    return bool(_TRANSIENT.search(text)) and not _STATEMENT.search(text)


class Target:
    """The database behind a writer."""

    def __init__(self, writer: Any) -> None:
        self._writer = writer
        self.answers_queries = False
        """Whether a SELECT has ever succeeded."""

    async def write(self, statements: list[tuple[str, Any]]) -> list[Result]:
        """The results of the first statements: at least one, and no more than there are statements."""
        count = len(statements)
        try:
            answer: Any = self._writer.write_batch(statements)
            if inspect.isawaitable(answer):
                answer = await answer
        except Exception as error:
            logger.debug("write_batch raised", exc_info=True)
            text = f"{type(error).__name__}: {error}".encode(errors="replace").decode()
            if isinstance(error, (ConnectionError, TimeoutError, asyncio.TimeoutError)) or is_transient(text):
                raise Outage(text) from error
            raise Raised(text) from error
        try:
            results: list[Result] = list(answer)
            confirmed = [result.get("ok") for result in results]
        except (TypeError, AttributeError) as error:
            raise Outage(f"write_batch must return a list of dicts: {error}") from error
        # Surplus results, such as those of BEGIN and COMMIT, hide which statement a failure belongs to.
        if not results or (len(results) > count and not all(confirmed)):
            raise Outage(f"write_batch returned {len(results)} results for {count} statements")
        return results[:count]

    async def ask(self, statements: list[tuple[str, Any]]) -> list[Result]:
        """One result for each of our own statements. An exception is a failed result, unless it is an outage."""
        results: list[Result] = []
        while rest := statements[len(results) :]:
            try:
                results += await self.write(rest)
            except Raised as error:
                results += [{"ok": False, "error": str(error)}] * len(rest)
        for result in results:
            if not result.get("ok") and is_transient(error_of(result)):
                raise Outage(error_of(result))
        return results

    async def rule_out_outage(self, error: str) -> None:
        """Raises ``Outage`` unless ``error`` is the statement's own."""
        if is_transient(error):
            raise Outage(error)
        if _STATEMENT.search(summary(error)) or is_duplicate(error):
            return
        (result,) = await self.ask([("SELECT 1", [])])
        if result.get("ok"):
            self.answers_queries = True
        # A writer that takes no queries at all refuses this one in other words than the statement.
        elif self.answers_queries or SequenceMatcher(None, error[:200], error_of(result)[:200]).ratio() > 0.6:
            raise Outage(error)
