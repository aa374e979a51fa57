"""Classifies a writer's errors, which are only texts.

Invariant: names and values in a message are no evidence.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from difflib import SequenceMatcher
from typing import Any

__all__ = [
    "bind_values",
    "is_definite",
    "is_duplicate",
    "is_invalid_row",
    "is_outage",
    "is_similar",
    "is_statement_error",
    "is_timeout",
    "is_transient",
    "is_unbindable",
    "is_unsent",
    "may_be_lost_answer",
    "may_hide_execution",
    "summary",
]

_DUPLICATE = re.compile(r"unique constraint|duplicate key|duplicate entry|already exists")
_INVALID_ROW = re.compile(
    r"(not null|check) constraint failed|violates (not-null|check) constraint|column '[^']*' cannot be null"
    r"|doesn't have a default value|check constraint '[^']*' is violated|constraint `[^`]*` failed"
)
_STATEMENT = re.compile(
    r"\bconstraint\b|foreign key|not null|cannot be null|duplicate entry|\bsyntax\b|no such (table|column|function)"
    r"|no column named|unknown column|(relation|column|table) .* (does not|doesn't) exist|invalid input|too long"
    r"|out of range|incorrect \w+ value|datatype mismatch|binding parameter|cannot store|generated column"
)
# The database answered, and executed nothing.
_BUSY = re.compile(
    r"(database|database table|schema) is (locked|busy)|sqlite_(busy|locked|full|readonly)|deadlock (detected|found)"
    r"|lock (wait )?timeout|could not serialize|too many (requests|clients|connections)|rate limit(ed| exceeded)"
    r"|read.?only (database|transaction|option|mode)|disk (is )?full|no space left"
    r"|system is (starting up|shutting down)|table '[^']*' is full|got error 28\b|disk quota|out of memory"
    r"|(project|database|db) size( limit|$)|disk image is malformed|maximum value of sequence"
)
_UNREACHABLE = re.compile(
    r"connection (was |is |already )?(refused|reset|closed|lost|aborted|failed|error|timeout)|broken pipe"
    r"|(^|: |(connection|connect|read|request|operation|error) )timed out"
    r"|(lost|closed the|terminating) connection|(not|n't|to) connect\b|gone away|(host|network) is unreachable"
    r"|no route to|(service|temporarily) unavailable|bad gateway|gateway time.?out|disk i/o"
    r"|\b(http|status|code|error)\W{0,3}(429|502|503|504)\b"
)
_NETWORK_WORD = re.compile(r"timed?.?out|connect|reset|unavailable|unreachable|network|socket|\beof\b|\b5\d\d\b")
# The class of an HTTP client's exception, or a server's status.
_NETWORK_EXCEPTION = re.compile(
    r"^\w*(timeout|connect|network|(read|write|ssl\w*|protocol|payload|url|gai)error|incompleteread)\w*:"
    r"|\b(http|status|code|error)\W{0,3}5\d\d\b"
)
_TIMEOUT = re.compile(r"timed?.?out")
# No connection was made, or the server turned the request away. urllib raises URLError only until a request is sent.
_UNSENT = re.compile(
    r"^\w*(connectionrefusederror|connect(or\w*)?error|connecttimeout|pooltimeout|gaierror|urlerror)\b"
    r"|connection (was )?refused|(not|n't|failed to|unable to) (connect|establish|open database)\b"
    r"|(connect call|connection attempts|connection to server (at|on) .*|authentication|certificate verify) failed"
    r"|connection timeout expired|name or service not known|name resolution|translate host name|access denied for user"
    r"|too many (requests|clients|connections)|system is starting up|\b(http|status|code|error)\W{0,3}4(?!08|99)\d\d\b"
)
_UNBINDABLE = re.compile(r"int too large|surrogates not allowed")


def bind_values(args: Any) -> Iterable[object]:
    """The values of positional or named arguments."""
    return args.values() if hasattr(args, "values") else args


def summary(error: str, args: Any = ()) -> str:
    """The error in lower case, without the statement that some drivers append, and without phrases from ``args``."""
    for value in bind_values(args):
        if isinstance(value, str) and " " in value.strip() and value != error:
            error = error.replace(value, "?")
    return re.split(r"\n|\[sql:|insert into", error.strip().lower(), maxsplit=1)[0]


def is_duplicate(error: str, args: Any = ()) -> bool:
    """Whether a unique index refused the row."""
    return bool(_DUPLICATE.search(summary(error, args)))


def is_invalid_row(error: str, args: Any = ()) -> bool:
    """Whether a NOT NULL or CHECK constraint refused the row."""
    return bool(_INVALID_ROW.search(summary(error, args)))


def is_statement_error(error: str, args: Any = ()) -> bool:
    """Whether the database has found fault with the statement or its values."""
    return bool(_STATEMENT.search(summary(error, args)))


def is_definite(error: str) -> bool:
    """Whether the error is the database's own answer, so that the statement was not executed."""
    return is_duplicate(error) or bool(_STATEMENT.search(summary(error)) or _BUSY.search(summary(error)))


def may_be_lost_answer(error: str) -> bool:
    """Whether the error may mean that a statement was executed and its answer was lost."""
    text = summary(error)
    return not is_definite(error) and bool(_UNREACHABLE.search(text) or _NETWORK_WORD.search(text))


def is_unsent(error: str) -> bool:
    """Whether the error shows that its request has not reached the database."""
    return bool(_UNSENT.search(summary(error)))


def is_unbindable(error: str) -> bool:
    """Whether the driver cannot send one of the statement's values."""
    return bool(_UNBINDABLE.search(error))


def may_hide_execution(error: object, args: Any = ()) -> bool:
    """Whether a statement may have been executed, although the writer reports this error for it."""
    text = summary(str(error), args)
    # The exceptions for a timeout often have no text.
    return not text or (may_be_lost_answer(text) and not is_unsent(text) and "permission denied" not in text)


def is_outage(error: str, args: Any = ()) -> bool:
    """Whether the error is worded as databases and drivers word an outage."""
    text = summary(error, args)
    return bool(_BUSY.search(text) or _UNREACHABLE.search(text)) and not _STATEMENT.search(text)


def is_transient(error: str, args: Any = ()) -> bool:
    """Whether an exception of the writer comes from the network, or from a busy database."""
    is_network_exception = bool(_NETWORK_EXCEPTION.search(summary(error, args))) and not is_definite(error)
    return is_network_exception or is_outage(error, args)


def is_timeout(error: str) -> bool:
    """Whether the writer gave up waiting, so that the call may still be running."""
    return bool(_TIMEOUT.search(summary(error)))


def is_similar(one: str, other: str) -> bool:
    """Whether two errors probably have one cause."""
    return SequenceMatcher(None, summary(one)[:200], summary(other)[:200]).ratio() > 0.6
