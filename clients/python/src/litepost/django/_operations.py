"""The migration operation, and the rule for which databases get an outbox."""

from __future__ import annotations

from typing import Any

from django.db import connections, router
from django.db.migrations.operations.base import Operation
from django.db.migrations.recorder import MigrationRecorder

from .. import _migration
from .._database import opened
from .._postgres import schema as postgres
from .._postgres.source import apply, is_postgres


def gets_outbox(connection: Any) -> bool:
    """True for a SQLite or PostgreSQL database on which the routers allow the app ``litepost``."""
    return connection.vendor in ("sqlite", "postgresql") and router.allow_migrate(connection.alias, "litepost")


def install_if_recorded(using: str, **_: Any) -> None:
    """Creates a PostgreSQL outbox whose migration is recorded but has not run, as in a database copied from SQLite."""
    connection: Any = connections[using]
    if not is_postgres(connection) or not gets_outbox(connection) or apply(connection, postgres.is_reachable()):
        return
    if ("litepost", "0001_initial") in MigrationRecorder(connection).applied_migrations():
        apply(connection, postgres.migrate())


class MigrateOutbox(Operation):
    """Brings the outbox to the package's schema version, from any earlier one.

    A change of the schema needs another migration with this operation. Only the first sets ``initial``: reversing it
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
        if is_postgres(schema_editor.connection):
            self._forwards_in_postgres(schema_editor)
            return
        with opened(schema_editor.connection) as database:
            if not schema_editor.collect_sql:
                _migration.migrate(database)
                return
            found = _migration.installed(database)
            if not self.initial and (found is None or not _migration.needs_migration(database, found)):
                return
        version = found and min(found, _migration.VERSION)
        # Like any applied migration, sqlmigrate still shows what created the tables.
        for statement in _migration.statements(None if version == _migration.VERSION and self.initial else version):
            schema_editor.execute(statement, None)

    def _forwards_in_postgres(self, schema_editor: Any) -> None:
        connection = schema_editor.connection
        if not schema_editor.collect_sql:
            apply(connection, postgres.migrate())
        elif self.initial:
            schema_editor.execute(postgres.script().rstrip(), None)
        elif (version := apply(connection, postgres.installed())) and apply(
            connection, postgres.needs_migration(version)
        ):
            schema_editor.execute(postgres.script(version).rstrip(), None)

    def database_backwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        if not self.initial or not gets_outbox(schema_editor.connection):
            return
        if schema_editor.collect_sql:
            schema_editor.collected_sql.append("-- No SQL: migrate drops the outbox only if every event is delivered.")
            return
        if is_postgres(schema_editor.connection):
            apply(schema_editor.connection, postgres.uninstall())
            return
        with opened(schema_editor.connection) as database:
            _migration.uninstall(database)
