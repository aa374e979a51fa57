"""Runs one implementation on synchronous and asynchronous drivers: an operation is a generator of statements.

Invariant: an error of the driver is raised inside the generator, at the statement that caused it.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, TypeAlias, TypeVar

T = TypeVar("T")

Rows: TypeAlias = "Sequence[Sequence[Any]]"
Steps: TypeAlias = Generator[tuple[str, Sequence[Any]], Any, T]
"""Yields SQL with ``$1``, ``$2`` and its values, and receives the rows."""


class Driver(NamedTuple):
    """A connection to PostgreSQL."""

    execute: Callable[[str, Sequence[Any]], Any]
    """Returns the rows, or an awaitable of them. The statements BEGIN, COMMIT and ROLLBACK work in every mode."""
    joined: bool
    """The caller has a transaction, although the driver may not have sent BEGIN yet."""
    autocommits: bool = False
    """A statement outside a transaction is safe to run, and begins none."""


def run(driver: Driver, steps: Steps[T]) -> T:
    try:
        statement = next(steps)
        while True:
            try:
                rows = driver.execute(*statement)
            except BaseException as error:
                statement = steps.throw(error)
            else:
                statement = steps.send(rows)
    except StopIteration as stop:
        return stop.value


async def arun(driver: Driver, steps: Steps[T]) -> T:
    try:
        statement = next(steps)
        while True:
            try:
                rows = await driver.execute(*statement)
            except BaseException as error:
                statement = steps.throw(error)
            else:
                statement = steps.send(rows)
    except StopIteration as stop:
        return stop.value


def query(sql: str, *values: Any) -> Steps[Rows]:
    return (yield sql, values)


def in_savepoint(steps: Steps[T]) -> Steps[T]:
    """Applies all of ``steps`` or none. After an error, the surrounding transaction is still usable."""
    release = "RELEASE SAVEPOINT litepost"
    return _between("SAVEPOINT litepost", steps, release, ("ROLLBACK TO SAVEPOINT litepost", release))


def atomic(driver: Driver, steps: Steps[T]) -> Steps[T]:
    """Applies all of ``steps`` or none, in the caller's transaction if there is one."""
    if driver.joined:
        return in_savepoint(steps)
    return _between("BEGIN", _read_committed(steps), "COMMIT", ("ROLLBACK",))


def reading(driver: Driver, steps: Steps[T]) -> Steps[T]:
    """For a single query. It leaves no transaction open that the caller has not begun."""
    if driver.joined or driver.autocommits:
        return steps
    return _between("BEGIN", steps, "COMMIT", ("ROLLBACK",))


def _read_committed(steps: Steps[T]) -> Steps[T]:
    # A check that follows a wait for a lock must see what the holder has committed.
    yield from query("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
    return (yield from steps)


def _between(begin: str, steps: Steps[T], commit: str, undo: Sequence[str]) -> Steps[T]:
    yield from query(begin)
    try:
        result = yield from steps
    except GeneratorExit:
        raise
    except BaseException:
        # If the connection is lost, the first error is the one to report.
        with suppress(Exception):
            for statement in undo:
                yield from query(statement)
        raise
    yield from query(commit)
    return result


def diagnosis(error: BaseException) -> tuple[str | None, str]:
    """The SQLSTATE and primary message of a server's error, whichever driver and framework raised it."""
    cause: Any = error
    while cause is not None:
        diag = getattr(cause, "diag", None)
        if getattr(diag, "sqlstate", None):
            return cause.diag.sqlstate, cause.diag.message_primary or ""
        if getattr(cause, "sqlstate", None) and hasattr(cause, "message"):
            return cause.sqlstate, cause.message or ""
        cause = getattr(cause, "orig", None) or cause.__cause__
    return None, ""
