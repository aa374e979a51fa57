"""Alembic support: filters that hide litepost's tables from autogenerate, and operations for revision scripts."""

from __future__ import annotations

from typing import Any

from alembic import op

from . import _migration
from ._database import opened
from ._postgres import schema as postgres
from ._postgres.source import apply
from ._sqlalchemy import is_postgres, require_supported

__all__ = ["include_name", "include_object", "install", "uninstall"]

# Created by the relay in a SQL destination.
_LEDGER_TABLES = ("litepost_ledger", "litepost_ledger_event")
# Tables that later schema versions add have this prefix, so that autogenerate does not drop them.
_LATER_PREFIX = "litepost_relay_"


def include_name(name: str | None, type_: str, parent_names: object = None) -> bool:  # noqa: ARG001
    """False for litepost's tables. Pass it to ``context.configure``, or call it from your own ``include_name``."""
    ours = (*_migration.tables(), *postgres.names("TABLE"), *_LEDGER_TABLES)
    if type_ != "table" or name is None:
        return True
    return not (name in ours or name.startswith(_LATER_PREFIX) or postgres.PARTITION.fullmatch(name))


def include_object(object: Any, name: str | None, type_: str, reflected: bool, compare_to: Any) -> bool:
    """The same filter as an ``include_object`` hook. It also keeps each inbox table that no model describes."""
    if type_ == "table" and reflected and compare_to is None and (name == "litepost_inbox" or _is_inbox(object)):
        return False
    return include_name(name, type_)


def _is_inbox(table: Any) -> bool:
    key = [column.name for column in table.primary_key]
    return key == ["scope", "message_id"] and "processed_at" in table.columns


def install(*, from_version: int | None = None) -> None:
    """Creates or upgrades the outbox in the revision's transaction. Does nothing if it is up to date.

    Offline mode cannot inspect the database. It prints a new installation, or the upgrade from ``from_version``.
    """
    context = op.get_context()
    require_supported(context)
    if is_postgres(context):
        if not context.as_sql:
            apply(op.get_bind(), postgres.migrate())
        elif script := postgres.script(from_version and min(from_version, postgres.VERSION)):
            context.impl.static_output(script)
        return
    if context.as_sql:
        # Alembic prints no BEGIN for SQLite. A savepoint is atomic with or without one.
        for statement in ("SAVEPOINT litepost", *_migration.statements(from_version), "RELEASE litepost"):
            context.impl.static_output(f"{statement};")
        return
    with opened(op.get_bind()) as database:
        _migration.migrate(database)


def uninstall() -> None:
    """Drops the outbox, or raises if it has undelivered events. Offline mode cannot check that, and keeps it."""
    context = op.get_context()
    if context.as_sql:
        context.impl.static_output("-- The litepost tables are kept, because they may hold undelivered events.")
        return
    if is_postgres(context):
        apply(op.get_bind(), postgres.uninstall())
        return
    with opened(op.get_bind()) as database:
        _migration.uninstall(database)
