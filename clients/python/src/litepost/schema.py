"""The schema: which version a file has, and bringing it up to date.

Called by applications at start and by everything here that opens a file of its own. Invariants: the SQL is the very
text that the litepost program runs (``sql/schema.json``, compared byte by byte in the tests); the version stands in
``litepost_schema``, never in ``PRAGMA user_version``, which is the application's; a migration is one transaction.
"""

from __future__ import annotations

import os
import sqlite3
from typing import Any, Literal, NamedTuple

from . import _migration, _sqlite
from ._caller import warn_caller
from ._database import Database, Source, opened
from ._postgres import schema as postgres
from ._postgres.source import apply, is_postgres
from .errors import LitepostError, NotMigrated

__all__ = ["VERSION", "Migrated", "ddl", "migrate", "require_current", "set_max_pending"]

VERSION = _migration.VERSION
"""The schema version that ``migrate`` produces in SQLite. Files of older versions can be used without it."""


class Migrated(NamedTuple):
    """What ``migrate`` did."""

    from_version: int | None
    """The version before; None when there was nothing."""
    to_version: int
    """The version now."""


def ddl(dialect: Literal["sqlite", "postgres"] = "sqlite") -> str:
    """The whole schema as SQL, for people who run their own migrations, in one transaction on an empty database."""
    if dialect not in ("sqlite", "postgres"):
        raise ValueError('the dialect must be "sqlite" or "postgres"')
    if dialect == "postgres":
        return postgres.script()
    return "".join(f"{statement};\n" for statement in _migration.statements())


def _rows(connection: sqlite3.Connection, sql: str) -> list[Any]:
    return Database(connection, connection, _sqlite.BUSY_TIMEOUT_S).column(sql)


def require_current(connection: Source) -> None:
    """Raises a SchemaError unless an application can enqueue.

    The schema must be complete. It may be an older one, or a newer one that keeps the producer's contract.
    """
    if is_postgres(connection):
        apply(connection, postgres.require_installed())
        return
    with opened(connection) as database:
        if _migration.installed(database) is None:
            raise NotMigrated("the database has no litepost tables")


def ensure_installed(connection: sqlite3.Connection, timeout_s: float) -> None:
    """Creates the schema in a file that has none. A file of an older version stays as it is."""
    with opened(connection, timeout_s=timeout_s) as database:
        if _migration.installed(database) is None:
            _migration.migrate(database, upgrade=False)


def migrate(database: Source, *, create: bool = True, busy_timeout: float = _sqlite.BUSY_TIMEOUT_S) -> Migrated:
    """Brings the litepost tables of a database up to date, and adds those for tracked jobs if they are missing.

    ``database`` is a path, a ``sqlite:///`` or ``postgres://`` URL, a SQLAlchemy Engine, or any connection that
    ``enqueue`` takes. If the caller has a transaction open, the migration joins it and the caller commits; otherwise it
    commits itself.

    Any number of processes may do so at once, on a new file too: one does it, the others find it done. ``create`` makes
    a named file that does not exist. A lock is waited for up to ``busy_timeout`` seconds. Nothing but tables, indexes
    and triggers named ``litepost_...`` is added; pragmas of the file stay as they are. Older relays refuse the file
    afterwards. A newer database stays as it is, and is refused only if the producer's contract has changed.

    PostgreSQL has its own schema versions, and ignores ``create`` and ``busy_timeout``.
    """
    is_name = isinstance(database, (str, os.PathLike)) or hasattr(database, "render_as_string")
    if not create and (not is_name or is_postgres(database)):
        warn_caller("migrate ignores create=False, which applies only to the path or URL of a SQLite file")

    if is_postgres(database):
        return Migrated(*apply(database, postgres.migrate()))
    with opened(database, create=create, timeout_s=busy_timeout) as open_database:
        return Migrated(*_migration.migrate(open_database))


def set_max_pending(connection: Source, limit: int | None, *, busy_timeout: float = _sqlite.BUSY_TIMEOUT_S) -> None:
    """Sets or removes the limit of events that wait for delivery, for every program that writes to the database.

    From then on an INSERT that would exceed it fails in the producer's own transaction. A lock is waited for up to
    ``busy_timeout`` seconds. For SQLite, ``connection`` is a sqlite3.Connection; for PostgreSQL, whatever ``migrate``
    takes.
    """
    if limit is not None and (isinstance(limit, bool) or limit < 1):
        raise ValueError("max_pending must be at least 1, or None for no limit")
    if is_postgres(connection):
        apply(connection, postgres.set_max_pending(limit))
        return
    if not isinstance(connection, sqlite3.Connection):
        raise TypeError(f"expected a sqlite3.Connection or a PostgreSQL database, not {type(connection).__name__}")
    if connection.in_transaction:
        raise LitepostError("cannot set max_pending while a transaction is open on this connection")
    require_current(connection)
    # A change of the schema makes every producer prepare its statements anew.
    made = _rows(connection, "SELECT sql FROM main.sqlite_schema WHERE name = 'litepost_outbox_max_pending'")
    wanted = [] if limit is None else ["CREATE TRIGGER " + _trigger_for(connection, limit)]
    if made == wanted and max_pending(connection) == limit:
        return
    _sqlite.patiently(connection, "BEGIN IMMEDIATE", busy_timeout)
    try:
        require_current(connection)
        connection.execute("DROP TRIGGER IF EXISTS main.litepost_outbox_max_pending")
        connection.execute("DELETE FROM main.litepost_meta WHERE name = 'max_pending'")
        if limit is not None:
            connection.execute("CREATE TRIGGER main." + _trigger_for(connection, limit))
            connection.execute(
                "INSERT INTO main.litepost_meta (name, value) VALUES ('max_pending', ?)", (str(int(limit)),)
            )
        _sqlite.patiently(connection, "COMMIT", busy_timeout)
    finally:
        if connection.in_transaction:
            connection.execute("ROLLBACK")


def max_pending(connection: sqlite3.Connection) -> int | None:
    """The limit that is set."""
    found = _rows(connection, "SELECT CAST(value AS INTEGER) FROM main.litepost_meta WHERE name = 'max_pending'")
    return found[0] if found else None


def _trigger_for(connection: sqlite3.Connection, limit: int) -> str:
    """The trigger for the file's format, word for word the one that the litepost program makes."""
    if _rows(connection, "SELECT max(version) FROM main.litepost_schema") == [1]:
        return max_pending_trigger(limit)
    blocked = ""
    # The relay sets this in the files of a db_dir.
    if _rows(connection, "SELECT 1 FROM main.litepost_meta WHERE name = 'max_pending_counts_blocked'"):
        blocked = (
            " - (SELECT coalesce(sum(waiting), 0) FROM litepost_blocked "
            "WHERE destination = litepost_cursor.destination AND state <> 'scheduled')"
        )
    return (
        "litepost_outbox_max_pending AFTER INSERT ON litepost_outbox WHEN NEW.seq "
        f"- coalesce((SELECT min(acked{blocked}) FROM litepost_cursor), (SELECT min(seq) - 1 FROM litepost_outbox)) "
        f"> {int(limit)} AND NEW.topic NOT GLOB '$litepost.*' "
        f"BEGIN SELECT RAISE(ABORT, 'litepost: outbox is full: max_pending is {int(limit)}, "
        "and at least that many events wait for delivery'); END"
    )


def max_pending_trigger(limit: int) -> str:
    """The trigger of format 1, from its name to its END."""
    return (
        "litepost_outbox_max_pending BEFORE INSERT ON litepost_outbox "
        "WHEN coalesce((SELECT max(seq) FROM litepost_outbox), 0) "
        "- coalesce((SELECT min(acked) FROM litepost_cursor), (SELECT min(seq) - 1 FROM litepost_outbox), 0) "
        f">= {int(limit)} "
        f"BEGIN SELECT RAISE(ABORT, 'litepost: outbox is full: max_pending is {int(limit)}, "
        "and at least that many events wait for delivery') "
        "WHERE NEW.dedup_key IS NULL OR NOT EXISTS (SELECT 1 FROM litepost_outbox WHERE topic = NEW.topic "
        "AND dedup_key = NEW.dedup_key AND dedup_key IS NOT NULL AND abs(created_at * 1.0 - NEW.created_at) < "
        "(SELECT CAST(value AS INTEGER) FROM litepost_meta WHERE name = 'dedup_window_ms')); END"
    )
