"""Inspects, installs, upgrades and removes the outbox, using ``schema.sql``, a generated copy of the program's SQL.

Invariants: each operation runs in one transaction. A damaged schema is reported; only the litepost program repairs.
"""

from __future__ import annotations

import re
from functools import cache
from importlib.resources import files

from .._compatibility import require_contract, require_known
from ..errors import ForeignObject, SchemaDamaged, outbox_not_empty, relay_is_running
from . import other_schemas
from .enqueue import not_migrated
from .steps import Steps, query

VERSION = 2

PARTITION = re.compile(r"litepost_log_\d+_\d+")
"""The names of the log's partitions."""

IS_REACHABLE = "SELECT to_regclass('litepost_outbox') IS NOT NULL"
"""Whether a producer finds an outbox. It needs no privilege."""

# The litepost program takes the same lock.
_LOCK = "SELECT 1 FROM pg_advisory_xact_lock(1819308916, 0)"
_SCHEMA = "(SELECT oid FROM pg_namespace WHERE nspname = current_schema())"
_OBJECTS = f"""
    SELECT relname::text FROM pg_class WHERE relnamespace = {_SCHEMA} AND starts_with(relname, 'litepost_')
    UNION SELECT proname::text FROM pg_proc WHERE pronamespace = {_SCHEMA} AND starts_with(proname, 'litepost_')
    UNION SELECT tgname::text FROM pg_trigger WHERE tgrelid = to_regclass('litepost_outbox') AND tgenabled <> 'D'
""".strip()
_JOB_TRIGGERS = f"""
    SELECT tgname::text FROM pg_trigger JOIN pg_class c ON c.oid = tgrelid
    WHERE relnamespace = {_SCHEMA} AND starts_with(tgname, 'litepost_relay_job') AND tgenabled <> 'D'
""".strip()
_SCHEMA_COLUMNS = (
    "SELECT attname::text FROM pg_attribute WHERE attrelid = 'litepost_schema'::regclass AND attnum > 0 ORDER BY attnum"
)
_MIN_PRODUCER = (
    "SELECT value FROM litepost_meta WHERE name = 'min_producer_version_' || (SELECT max(version) FROM litepost_schema)"
)
_UNDELIVERED = """
    SELECT (SELECT events FROM litepost_pending()) > 0
        OR EXISTS (SELECT FROM litepost_blocked)
        OR EXISTS (SELECT FROM litepost_dead WHERE replayed_at IS NULL AND discarded_at IS NULL)
        OR EXISTS (SELECT FROM litepost_unrouted WHERE taken = 0)
""".strip()
_FUNCTIONS = f"""
    SELECT oid::regprocedure::text,
        EXISTS (SELECT FROM pg_depend WHERE classid = p.tableoid AND objid = p.oid AND refclassid = 'pg_type'::regclass)
    FROM pg_proc p WHERE pronamespace = {_SCHEMA} AND proname::text = ANY (string_to_array($1, ','))
""".strip()


@cache
def script(from_version: int | None = None) -> str:
    """The SQL that brings a database to the current version; ``None`` means that it has no outbox."""
    if from_version is None:
        return files("litepost").joinpath("_postgres").joinpath("schema.sql").read_text(encoding="utf-8")
    if not 1 <= from_version <= VERSION:
        raise ValueError(f"from_version must be between 1 and {VERSION}, or None")
    # The last part has the objects for tracked jobs. They belong to no version, and an outbox without them is sound.
    heading = "-- Tracked jobs:" if from_version == VERSION else f"-- Migration {from_version + 1}:"
    return "".join(script().partition(heading)[1:])


@cache
def names(kind: str, version: int = VERSION) -> list[str]:
    """The names of the objects of one kind, such as ``TABLE``, in a schema version."""
    return _created(kind, script().removesuffix(script(version)))


def _created(kind: str, sql: str) -> list[str]:
    return list(dict.fromkeys(re.findall(rf"^CREATE (?:OR REPLACE )?{kind} (?:IF NOT EXISTS )?(\w+)", sql, re.M)))


def existing_names(kind: str, version: int) -> Steps[list[str]]:
    """As :func:`names`, with those of the objects for tracked jobs that the database has."""
    found = {row[0] for row in (yield from query(_OBJECTS))}
    return [*names(kind, version), *(name for name in _created(kind, script(VERSION)) if name in found)]


def has_job_objects() -> Steps[bool]:
    sql = script(VERSION)
    created = [name for kind in ("INDEX", "TABLE", "VIEW", "FUNCTION") for name in _created(kind, sql)]
    # The script creates its triggers from rows that begin with their names.
    triggers = re.findall(r"^ +\('(litepost_relay_job\w+)', '", sql, re.M)

    found = {row[0] for row in (yield from query(f"{_OBJECTS} UNION {_JOB_TRIGGERS}"))}
    return found.issuperset([*created, *triggers])


def _required(version: int) -> list[str]:
    kinds = ("TABLE", "VIEW", "SEQUENCE", "FUNCTION")
    return [*(name for kind in kinds for name in names(kind, version)), "litepost_outbox_insert"]


def installed() -> Steps[int | None]:
    """The schema version, or None without an outbox. Raises a SchemaError if a producer cannot use the outbox."""
    found = {row[0] for row in (yield from query(_OBJECTS))}
    ours = [name for name in _required(VERSION) if name in found]
    if not ours:
        return None
    if ours == ["litepost_outbox_insert"]:
        # The trigger belongs to an outbox later in search_path. A new one would take over its producers.
        raise (yield from other_schemas.maintenance_error()) or ForeignObject(ours[0])
    if "litepost_schema" not in ours:
        raise ForeignObject(ours[0]) if len(ours) == 1 else SchemaDamaged("litepost_schema")
    if [row[0] for row in (yield from query(_SCHEMA_COLUMNS))] != ["version", "applied_at", "applied_by"]:
        raise ForeignObject("litepost_schema")
    ((version,),) = yield from query("SELECT max(version) FROM litepost_schema")
    if version is None or version < 1:
        raise SchemaDamaged("the version in litepost_schema")
    if version > VERSION:
        rows = (yield from query(_MIN_PRODUCER)) if "litepost_meta" in found else ()
        require_contract(version, VERSION, [row[0] for row in rows], found)
        return version
    if not found.issuperset(_required(version)):
        # Another process may have upgraded the schema before the version was read.
        found = {row[0] for row in (yield from query(_OBJECTS))}
    for name in _required(version):
        if name not in found:
            raise SchemaDamaged(name)
    return version


def require_installed() -> Steps[int]:
    version = yield from installed()
    if version is None:
        raise (yield from other_schemas.maintenance_error()) or not_migrated()
    return version


def is_reachable() -> Steps[bool]:
    return (yield from query(IS_REACHABLE))[0][0]


def migrate(*, upgrade: bool = True) -> Steps[tuple[int | None, int]]:
    """Installs or upgrades the schema. Returns the versions before and after."""
    before = yield from installed()
    if before is not None and not (yield from needs_migration(before, upgrade=upgrade)):
        return before, before

    yield from query(_LOCK)
    before = yield from installed()
    if before is not None and not (yield from needs_migration(before, upgrade=upgrade)):
        return before, before

    # As one statement, because some drivers accept no more.
    yield from query(f"DO $install$ BEGIN EXECUTE $script${script(before)}$script$; END $install$")
    if before is None:
        yield from other_schemas.warn_of_second_outbox()
    return before, VERSION


def needs_migration(version: int, *, upgrade: bool = True) -> Steps[bool]:
    if version == VERSION:
        return not (yield from has_job_objects())
    return upgrade and version < VERSION


def set_max_pending(limit: int | None) -> Steps[None]:
    yield from require_installed()
    if limit is None:
        yield from query("DELETE FROM litepost_meta WHERE name = 'max_pending'")
        return
    yield from query(
        "INSERT INTO litepost_meta AS m (name, value) VALUES ('max_pending', $1::bigint::text) "
        "ON CONFLICT (name) DO UPDATE SET value = excluded.value WHERE m.value <> excluded.value",
        int(limit),
    )


def require_no_relay() -> Steps[None]:
    if (yield from query("SELECT 1 FROM litepost_cursor WHERE owner IS NOT NULL LIMIT 1")):
        raise relay_is_running()


def has_undelivered() -> Steps[bool]:
    """Whether any event is pending, blocked, scheduled, unrouted or an unresolved dead letter."""
    return (yield from query(_UNDELIVERED))[0][0]


def uninstall() -> Steps[None]:
    """Drops the outbox, unless that would lose an event. It fails if another object depends on the outbox."""
    yield from query(_LOCK)
    version = yield from installed()
    if version is None:
        return
    require_known(version, VERSION)
    yield from require_no_relay()
    # Waits for open producers, whose events the check must see.
    yield from query("LOCK TABLE litepost_head, litepost_outbox, litepost_cursor")
    if (yield from has_undelivered()):
        raise outbox_not_empty()
    functions = yield from query(_FUNCTIONS, ",".join((yield from existing_names("FUNCTION", version))))
    # Functions that take a table's row type depend on the table, and tables depend on some of the others.
    for kind, objects in (
        ("FUNCTION", [name for name, takes_row in functions if takes_row]),
        ("VIEW", (yield from existing_names("VIEW", version))),
        ("TABLE", (yield from existing_names("TABLE", version))),
        ("SEQUENCE", names("SEQUENCE", version)),
        ("FUNCTION", [name for name, takes_row in functions if not takes_row]),
    ):
        if objects:
            yield from query(f"DROP {kind} {', '.join(objects)}")
