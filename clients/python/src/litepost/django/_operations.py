"""The migration operation, and the rule for which databases get an outbox."""

from __future__ import annotations

from typing import Any

from django.db import router
from django.db.migrations.operations.base import Operation

from .. import _migration
from .._database import opened


def gets_outbox(connection: Any) -> bool:
    """True for a SQLite database on which the routers allow the app ``litepost``."""
    return connection.vendor == "sqlite" and router.allow_migrate(connection.alias, "litepost")


class MigrateOutbox(Operation):
    """Brings the outbox to the package's schema version, from any earlier one.

    A new schema version needs another migration with this operation. Only the first sets ``initial``: reversing it
    removes the outbox, while reversing a later one changes nothing.
    """

    def __init__(self, initial: bool = False) -> None:
        self.initial = initial

    def describe(self) -> str:
        return "Create or upgrade the litepost outbox"

    def state_forwards(self, app_label: str, state: Any) -> None:
        pass

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        if not gets_outbox(schema_editor.connection):
            return
        with opened(schema_editor.connection) as database:
            if not schema_editor.collect_sql:
                _migration.migrate(database)
                return
            version = _migration.installed(database)
        # Like any applied migration, sqlmigrate still shows what created the tables.
        for statement in _migration.statements(None if version == _migration.VERSION and self.initial else version):
            schema_editor.execute(statement, None)

    def database_backwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        if not self.initial or not gets_outbox(schema_editor.connection):
            return
        if schema_editor.collect_sql:
            schema_editor.collected_sql.append("-- No SQL: migrate drops the outbox only if every event is delivered.")
            return
        with opened(schema_editor.connection) as database:
            _migration.uninstall(database)
