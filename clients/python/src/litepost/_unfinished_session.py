"""Raises when a Session is closed with events that nothing else would have made the application commit.

An enqueue only notes the Session. Everything else is decided when it is closed without a commit.
Invariant: unless it is certain that no exception is closing the Session, the loss is only logged.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import importlib
import inspect
import sys
import traceback
import weakref
from collections.abc import Iterator
from types import FrameType
from typing import Any

from ._greenlet import is_in_greenlet
from ._postgres import drivers
from ._sqlalchemy import is_postgres
from .errors import NoTransaction

# A write keeps its table's lock until the transaction ends.
_HAS_WRITTEN_OTHER_TABLES = (
    "SELECT EXISTS (SELECT FROM pg_catalog.pg_locks l JOIN pg_catalog.pg_class c ON c.oid = l.relation "
    "WHERE l.pid = pg_catalog.pg_backend_pid() AND l.mode NOT IN ('AccessShareLock', 'RowShareLock') "
    "AND c.relkind IN ('r', 'p', 'f') AND left(c.relname, 9) <> 'litepost_')"
)


class ReadingSession:
    """A Session whose transaction has only read and enqueued so far."""

    def __init__(self, session: Any, connection: Any) -> None:
        self._session = weakref.ref(session)
        self._task = weakref.ref(task) if is_in_greenlet() and (task := asyncio.current_task()) else None
        self._sqlite: Any = None if is_postgres(connection) else connection.connection.driver_connection
        self.note_enqueue()

    @classmethod
    def find(cls, session: Any, connection: Any) -> ReadingSession | None:
        """Called before a transaction's first enqueue. ``None`` if the application has another reason to commit."""
        transaction = session.get_transaction()
        if transaction.origin.name != "AUTOBEGIN" or session.in_nested_transaction():
            return None
        if transaction._new or transaction._dirty or transaction._deleted or session._flushing:
            return None
        # The owner of an outer transaction ends it.
        _, _, is_ended_by_session, _ = transaction._connections[connection]
        if not is_ended_by_session or not session._is_clean():
            return None
        if not is_postgres(connection) and connection.connection.driver_connection.in_transaction:
            return None
        return cls(session, connection)

    def note_enqueue(self) -> None:
        self._changes = 0 if self._sqlite is None else self._sqlite.total_changes

    def has_changed_rows(self) -> bool:
        """Whether SQLite has counted changes since the last enqueue."""
        return self._sqlite is not None and self._sqlite.total_changes != self._changes

    def raise_after_close(self, connection: Any, message: str) -> None:
        """Called before the rollback. The error follows once the Session has released its connections."""
        session = self._session()
        is_closing = session is not None and session.get_transaction() is None and not connection.invalidated
        if not is_closing or self._may_be_failing() or self._has_written(connection):
            return

        from sqlalchemy import event

        def raise_error(_session: Any, _transaction: Any) -> None:
            error = NoTransaction(message)
            error.hint = "commit after the enqueue, or call rollback() to discard it"
            raise error

        event.listen(session, "after_transaction_end", raise_error, once=True)

    def _has_written(self, connection: Any) -> bool:
        if self._sqlite is not None:
            return self.has_changed_rows()

        # A statement has failed, if the transaction can no longer be asked.
        with contextlib.suppress(Exception):
            return bool(drivers.sqlalchemy(connection).execute(_HAS_WRITTEN_OTHER_TABLES, ())[0][0])
        return True

    def _may_be_failing(self) -> bool:
        """Whether an exception of the application's may be closing the Session."""
        if is_in_greenlet():
            return self._may_be_failing_in_task()

        for frame, _ in traceback.walk_stack(inspect.currentframe()):
            if _is_sqlalchemy_method(frame, "__exit__"):
                return _has_exception(frame)
            # Flask has already turned the exception into a response.
            if frame.f_code.co_name == "do_teardown_appcontext" and _has_exception(frame):
                return True
        return sys.exc_info()[1] is not None

    def _may_be_failing_in_task(self) -> bool:
        if self._task and self._task() is asyncio.current_task():
            # A greenlet does not see the exception of the coroutine that has started it.
            return importlib.import_module("sqlalchemy.util").await_only(_is_handling_exception())

        # `async with` closes in a task of its own.
        for frame in (frame for task in asyncio.all_tasks() for frame in _suspended_frames(task.get_coro())):
            owner = frame.f_locals.get("self") if _is_sqlalchemy_method(frame, "__aexit__") else None
            if getattr(owner, "sync_session", None) is self._session():
                return _has_exception(frame)
        return True


async def _is_handling_exception() -> bool:
    return sys.exc_info()[1] is not None


def _is_sqlalchemy_method(frame: FrameType, name: str) -> bool:
    return frame.f_code.co_name == name and frame.f_globals.get("__name__", "").startswith("sqlalchemy.")


def _has_exception(frame: FrameType) -> bool:
    return any(isinstance(value, BaseException) for value in frame.f_locals.values())


def _suspended_frames(awaited: Any) -> Iterator[FrameType]:
    """The frames of a coroutine and of all that it awaits."""
    while awaited is not None:
        if inspect.iscoroutine(awaited):
            frame, awaited = awaited.cr_frame, awaited.cr_await
        elif inspect.isasyncgen(awaited):
            frame, awaited = awaited.ag_frame, awaited.ag_await
        else:
            # A step of an asynchronous generator has no attribute for that generator.
            frame, awaited = None, next(filter(inspect.isasyncgen, gc.get_referents(awaited)), None)

        if frame:
            yield frame
