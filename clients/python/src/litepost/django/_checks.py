"""System checks for the databases that get an outbox."""

from __future__ import annotations

from typing import Any

import django
from django.core import checks
from django.db import connections

from ._operations import gets_outbox


def check_databases(**_: Any) -> list[checks.CheckMessage]:
    """Warns about settings under which the outbox is missing, or the relay makes transactions fail."""
    databases: list[Any] = [connection for connection in connections.all() if gets_outbox(connection)]
    if not databases:
        hint = "Add a SQLite or PostgreSQL database on which your routers' allow_migrate accepts the app 'litepost'."
        return [checks.Warning("No database gets a litepost outbox.", hint=hint, id="litepost.W002")]
    return [
        checks.Warning(
            f"Transactions on the database {connection.alias!r} that read before they write can fail with "
            "'database is locked' while the relay runs.",
            hint=_hint(connection.alias),
            id="litepost.W001",
        )
        for connection in databases
        if connection.vendor == "sqlite" and not _is_in_memory(connection) and not _locks_at_begin(connection)
    ]


def _is_in_memory(connection: Any) -> bool:
    return bool(connection.settings_dict["NAME"]) and connection.is_in_memory_db()


def _locks_at_begin(connection: Any) -> bool:
    if connection._start_transaction_under_autocommit.__module__ != "django.db.backends.sqlite3.base":
        # A custom backend sends its own BEGIN.
        return True
    mode = connection.settings_dict["OPTIONS"].get("transaction_mode")
    return django.VERSION >= (5, 1) and str(mode).upper() in ("IMMEDIATE", "EXCLUSIVE")


def _hint(alias: str) -> str:
    if django.VERSION >= (5, 1):
        return f"Set DATABASES[{alias!r}]['OPTIONS']['transaction_mode'] = 'IMMEDIATE'."
    return (
        "Django 5.1 adds the option transaction_mode = 'IMMEDIATE'. Until you upgrade, set "
        f"DATABASES[{alias!r}]['ENGINE'] = 'litepost.django.sqlite3', which has the same effect."
    )
