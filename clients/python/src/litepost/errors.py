"""What can go wrong, one class per reason.

Raised by every way of writing an event. Invariants: nothing is logged instead of raised, and no message carries
anything of an event's payload. What the driver itself reports (a lock, a full disk) stays the driver's own exception:
the caller's retry code knows it already.
"""

from __future__ import annotations

import re

__all__ = [
    "LitepostError",
    "EnqueueError",
    "NoTransaction",
    "OutboxFull",
    "DuplicateVersion",
    "EventRefused",
    "ArgumentRefused",
    "NotMigrated",
    "SchemaError",
    "SchemaNewer",
    "ForeignObject",
    "SchemaDamaged",
    "WrongProcess",
    "Cancelled",
]


class LitepostError(Exception):
    """The base of all errors of this package. ``hint`` says what to do about it."""

    hint: str = ""

    def __str__(self) -> str:
        text = super().__str__()
        return f"{text} (hint: {self.hint})" if self.hint else text


class EnqueueError(LitepostError):
    """An event was not written; nothing of it is in the transaction."""


class NoTransaction(EnqueueError, RuntimeError):
    """No transaction is open on the connection, so the event would be committed without the rows it tells about."""


class OutboxFull(EnqueueError):
    """``max_pending`` or ``max_pending_bytes`` is reached. ``setting`` says which; ``max_pending`` is its value."""

    hint = "slow down or shed load; check `litepost status` for a destination that is down"

    def __init__(self, max_pending: int, setting: str = "max_pending") -> None:
        unit = "bytes" if setting == "max_pending_bytes" else "events"
        super().__init__(
            f"the outbox is full: {setting} is {max_pending}, and at least that many {unit} wait for delivery"
        )
        self.max_pending = max_pending
        self.setting = setting


class DuplicateVersion(EnqueueError):
    """Another transaction has written this version of this key, or a later one."""

    hint = "reload the aggregate and retry the transaction with the next version, or use version='next'"


class EventRefused(EnqueueError, ValueError):
    """A guard in the database refused the event; the message is the guard's."""


class ArgumentRefused(TypeError, ValueError, OverflowError):
    """A bind value that cannot be carried exactly; the message names the argument.

    A TypeError whatever is wrong with it, so one clause catches it; and a ValueError and an OverflowError as well, as
    Python's own conversions raise.
    """


class SchemaError(LitepostError):
    """The tables in the file are not the ones this package writes to."""


class NotMigrated(SchemaError, EnqueueError):
    """The database has no litepost tables."""

    hint = "run `litepost migrate --database FILE`, or litepost.migrate(...) in Python"


class SchemaNewer(SchemaError):
    """The tables are those of a newer litepost."""

    hint = "upgrade litepost; the file cannot be downgraded"

    def __init__(self, found: int, known: int) -> None:
        super().__init__(f"the litepost tables have schema version {found}, but this package supports up to {known}")
        self.found, self.known = found, known


class ForeignObject(SchemaError):
    """The database has an object with one of litepost's names that litepost did not make."""

    hint = "rename that object, or use a separate database or schema for litepost"

    def __init__(self, name: str) -> None:
        super().__init__(f"the database has an object named {name} that litepost did not create")
        self.object = name


class SchemaDamaged(SchemaError):
    """Part of the schema is gone."""

    hint = "run `litepost migrate --database FILE_OR_URL`, which repairs the schema and reports what was lost"

    def __init__(self, missing: str) -> None:
        super().__init__(f"the litepost schema is incomplete: {missing} is missing")
        self.missing = missing


class WrongProcess(LitepostError):
    """A transaction was begun in the parent process; a child cannot go on with it after fork()."""

    hint = "begin a new transaction in the child process"


class Cancelled(BaseException):
    """Raised by ``progress`` in a job that must stop. Not an ``Exception``, so that it is not caught by mistake."""


_GUARD = "litepost: "
_FULL = re.compile(r"outbox is full: (max_pending(?:_bytes)?) is (\d+)")


def translate(error: BaseException) -> LitepostError | None:
    """Our error for what a driver raised, or None when the driver's own says it best.

    SQLAlchemy keeps the driver's exception in ``orig``, Django in ``__cause__``.
    """
    original: BaseException = getattr(error, "orig", None) or error.__cause__ or error
    message = str(original)
    if message.startswith("no such table:") and message.endswith("litepost_outbox"):
        return NotMigrated("the database has no litepost_outbox table")
    if message.startswith("no such table:") and message.endswith("litepost_relay_cancel"):
        return cannot_cancel()
    return from_guard(message)


def from_guard(message: str) -> LitepostError | None:
    """Our error for the message of a trigger, or None for any other message."""
    if not message.startswith(_GUARD):
        return None
    guard = message[len(_GUARD) :]
    if full := _FULL.match(guard):
        return OutboxFull(int(full[2]), full[1])
    if guard.startswith("this key has this version already"):
        return DuplicateVersion("this key has this version already, or a later one")
    return EventRefused(guard)


def cannot_cancel() -> LitepostError:
    """The database has no outbox, or one of a storage format without cancellations."""
    error = NotMigrated("the database has no litepost_relay_cancel table; nothing was cancelled")
    error.hint = "upgrade every relay, then run `litepost migrate`, or litepost.migrate(...) in Python"
    return error


def cannot_track() -> LitepostError:
    """The database has no outbox, or one without the objects for tracked jobs."""
    error = NotMigrated("the database has no tables for tracked jobs")
    error.hint = "run `litepost migrate`, litepost.migrate(...) in Python, or `manage.py migrate` in Django"
    return error


def relay_is_running() -> LitepostError:
    """The outbox cannot be emptied or removed while a relay holds a lane."""
    error = LitepostError("a relay is delivering from this database")
    error.hint = "stop the relay; if it was killed, `litepost run --until-idle` releases its lanes"
    return error


def outbox_not_empty() -> LitepostError:
    """Removing the outbox would lose events."""
    error = LitepostError("the outbox has undelivered events or dead letters, so it was not removed")
    error.hint = "deliver them with `litepost run --until-idle`, and check `litepost status`"
    return error


def not_a_test_database() -> LitepostError:
    """Resetting the outbox could lose real events."""
    error = LitepostError("a relay uses this database, and it has undelivered events or dead letters")
    error.hint = "if this is a test database, call litepost.testing.reset(database, force=True)"
    return error
