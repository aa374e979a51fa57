"""Gives test databases an outbox, and empties it whenever Django flushes them.

Invariant: outside tests, ``flush`` leaves a stored outbox alone, so its pending events are still delivered.
"""

from __future__ import annotations

import sys
from typing import Any

from django.db import connections
from django.db.migrations.loader import MigrationLoader

from .. import _migration, schema, testing
from .._database import opened
from .._postgres import schema as postgres
from .._postgres.source import apply, is_postgres
from ._operations import gets_outbox


def install_without_migrations(using: str, **_: Any) -> None:
    """Creates the outbox when migrations are disabled, as with ``TEST["MIGRATE"] = False`` or ``--no-migrations``."""
    connection: Any = connections[using]
    if MigrationLoader.migrations_module("litepost")[0] is None and gets_outbox(connection):
        schema.migrate(connection)


def reset_on_flush(connection: Any, **_: Any) -> None:
    """Extends this connection's flush.

    ``post_migrate`` would not do: ``available_apps`` and ``serialized_rollback`` suppress it.
    """
    if connection.vendor not in ("sqlite", "postgresql") or "execute_sql_flush" in vars(connection.ops):
        return
    flush = connection.ops.execute_sql_flush

    def execute_sql_flush(sql_list: list[str]) -> None:
        flush(sql_list)
        if is_postgres(connection):
            if _tests_are_running() and apply(connection, postgres.is_reachable()):
                settings = connection.settings_dict
                name = settings["NAME"] or ""
                testing.reset(connection, force=name == settings["TEST"]["NAME"] or name.startswith("test_"))
        elif connection.is_in_memory_db() or _tests_are_running():
            with opened(connection) as database:
                installed = _migration.installed(database)
            if installed is not None:
                testing.reset(connection, force=bool(connection.settings_dict["TEST"]["NAME"]))

    connection.ops.execute_sql_flush = execute_sql_flush


def _tests_are_running() -> bool:
    # Set by setup_test_environment(), which Django's runner and pytest-django both call.
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")
