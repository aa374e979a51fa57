"""Inspects, installs, upgrades and removes the outbox tables, using the statements of ``sql/schema.json``.

Invariants: each change is atomic. A damaged schema is reported and never repaired; only the litepost program repairs.
"""

from __future__ import annotations

import json
import re
import sqlite3
from contextlib import suppress
from functools import cache
from importlib.resources import files
from typing import Any

from ._compatibility import require_contract, require_known
from ._database import Database
from ._sqlite import PACKAGE_VERSION
from .errors import ForeignObject, LitepostError, SchemaDamaged, outbox_not_empty, relay_is_running

VERSION = 3

_SQLITE_MIN = (3, 37, 0)
_OBJECT = re.compile(r"(CREATE|DROP) (TABLE|INDEX|TRIGGER|VIEW) (?:IF NOT EXISTS )?(\w+)")
_SETTINGS = ("origin", "epoch", "incarnation", "dedup_window_ms")
_MIN_PRODUCER = (
    "SELECT value FROM main.litepost_meta "
    "WHERE name = 'min_producer_version_' || (SELECT max(version) FROM main.litepost_schema)"
)


@cache
def _schema() -> dict[str, Any]:
    return json.loads(files("litepost").joinpath("sql").joinpath("schema.json").read_text(encoding="utf-8"))


def statements(from_version: int | None = None) -> list[str]:
    """The statements that bring a database to the current version; ``None`` means that it has no outbox."""
    if from_version is None:
        return list(_schema()["install"])
    if not 1 <= from_version <= VERSION:
        raise ValueError(f"from_version must be between 1 and {VERSION}, or None")
    return [*_schema()["upgrade"].get(str(from_version), ()), *_schema()["jobs"]]


@cache
def _job_objects() -> dict[str, str]:
    """The objects for tracked jobs. They belong to no version, and an outbox without them is sound."""
    return {match[3]: match[2] for match in map(_OBJECT.match, _schema()["jobs"]) if match}


def _without_job_objects(script: list[str]) -> list[str]:
    return [each for each in script if not ((match := _OBJECT.match(each)) and match[3] in _job_objects())]


def _existing_job_objects(database: Database) -> dict[str, str]:
    names = database.column("SELECT lower(name) FROM main.sqlite_master")
    return {name: kind for name, kind in _job_objects().items() if name in names}


def has_job_objects(database: Database) -> bool:
    return _existing_job_objects(database) == _job_objects()


def job_tables(database: Database) -> list[str]:
    """The tables for tracked jobs that the database has."""
    return [name for name, kind in _existing_job_objects(database).items() if kind == "TABLE"]


@cache
def objects(version: int = VERSION) -> dict[str, str]:
    """The kind of each object of a schema version, by name."""
    found = {match[3]: match[2] for match in map(_OBJECT.match, _without_job_objects(statements())) if match}
    for match in map(_OBJECT.match, reversed(_without_job_objects(statements(version)))):
        if match and match[1] == "CREATE":
            del found[match[3]]
        elif match:
            found[match[3]] = match[2]
    # The upgrade drops this trigger together with its view.
    return {**found, "litepost_take_version_insert": "TRIGGER"} if version == 1 else found


def tables(version: int = VERSION) -> list[str]:
    """The tables of a schema version."""
    return [name for name, kind in objects(version).items() if kind == "TABLE"]


def installed(database: Database) -> int | None:
    """The schema version, or None without an outbox. Raises a SchemaError if a producer cannot use the outbox."""
    # In lower case, as SQLite compares names. `_` is a wildcard of LIKE, so the prefix is cut out.
    found = database.column("SELECT lower(name) FROM main.sqlite_master WHERE lower(substr(name, 1, 9)) = 'litepost_'")
    # An application may well have a table `litepost_stamps`.
    ours = sorted(name for name in found if name in objects() or name in objects(1))
    if not ours:
        return None
    version = _recorded(database) if "litepost_schema" in ours else None
    if version is None or version < 1:
        # One object may be a name clash. Several, or format 1's view, are the remains of an outbox.
        if len(ours) == 1 and ours != ["litepost_take_version"]:
            raise ForeignObject(ours[0])
        raise SchemaDamaged("the version in litepost_schema")
    if version > VERSION:
        require_contract(version, VERSION, database.column(_MIN_PRODUCER) if "litepost_meta" in ours else [], ours)
        return version
    for name in objects(version):
        if name not in ours:
            raise SchemaDamaged(name)
    return version


def _recorded(database: Database) -> int | None:
    columns = database.column("SELECT lower(name) FROM pragma_table_info('litepost_schema', 'main')")
    if sorted(columns) != ["applied_at", "applied_by", "version"]:
        raise ForeignObject("litepost_schema")
    return database.column("SELECT CAST(max(version) AS INTEGER) FROM main.litepost_schema")[0]


def migrate(database: Database, *, upgrade: bool = True) -> tuple[int | None, int]:
    """Installs or upgrades the schema. Returns the versions before and after."""
    if sqlite3.sqlite_version_info < _SQLITE_MIN:
        raise LitepostError(f"SQLite {sqlite3.sqlite_version} is too old; litepost needs 3.37")
    # Most calls find nothing to do, and must not wait for the write lock to say so.
    # Another process's upgrade can look like damage from here, so only the check under the lock reports it.
    with suppress(SchemaDamaged):
        before = _sound(database)
        if before is not None and not needs_migration(database, before, upgrade=upgrade):
            return before, before
    with database.atomic():
        before = _sound(database)
        if before is not None and not needs_migration(database, before, upgrade=upgrade):
            return before, before
        # A release without tracked jobs leaves their tables behind when it removes an outbox.
        for statement in [*_without_job_objects(statements(before)), *_schema()["jobs"]]:
            database.run(statement.replace("'ddl'", f"'litepost python {PACKAGE_VERSION}'"))
    return before, VERSION


def needs_migration(database: Database, version: int, *, upgrade: bool = True) -> bool:
    if version == VERSION:
        return not has_job_objects(database)
    return upgrade and version < VERSION


def _sound(database: Database) -> int | None:
    version = installed(database)
    if version is not None and version <= VERSION:
        present = database.column("SELECT name FROM main.litepost_meta")
        for name in _SETTINGS:
            if name not in present:
                raise SchemaDamaged(f"the setting {name} in litepost_meta")
    return version


def require_no_relay(database: Database) -> None:
    """Raises if a relay holds a lane."""
    if database.run("SELECT 1 FROM main.litepost_cursor WHERE owner IS NOT NULL LIMIT 1"):
        raise relay_is_running()


def has_undelivered(database: Database, version: int) -> bool:
    """Whether any event is pending, blocked, scheduled, unrouted or an unresolved dead letter."""
    queries = [
        "SELECT 1 FROM main.litepost_outbox WHERE seq > coalesce((SELECT min(acked) FROM main.litepost_cursor), 0)",
        "SELECT 1 FROM main.litepost_blocked",
        "SELECT 1 FROM main.litepost_dead WHERE replayed_at IS NULL AND discarded_at IS NULL",
    ]
    if version > 1:
        queries.append("SELECT 1 FROM main.litepost_unrouted WHERE taken = 0")
    return any(database.run(f"{query} LIMIT 1") for query in queries)


def uninstall(database: Database) -> None:
    """Drops the outbox, unless that would lose an event."""
    with database.atomic():
        version = installed(database)
        if version is None:
            return
        require_known(version, VERSION)
        require_no_relay(database)
        if has_undelivered(database, version):
            raise outbox_not_empty()
        for name, kind in reversed({**objects(version), **_existing_job_objects(database)}.items()):
            if kind in ("TABLE", "VIEW"):
                database.run(f"DROP {kind} main.{name}")
