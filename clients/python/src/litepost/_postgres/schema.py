"""Inspects, installs and removes the outbox, using ``schema.sql``, a generated copy of the program's SQL.

Invariants: each operation runs in one transaction. A damaged schema is reported; only the litepost program repairs.
"""

from __future__ import annotations

import re
from functools import cache
from importlib.resources import files

from ..errors import ForeignObject, SchemaDamaged, SchemaNewer, outbox_not_empty, relay_is_running
from .enqueue import not_migrated
from .steps import Steps, query

VERSION = 1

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
_SCHEMA_COLUMNS = (
    "SELECT attname::text FROM pg_attribute WHERE attrelid = 'litepost_schema'::regclass AND attnum > 0 ORDER BY attnum"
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
def script() -> str:
    """The SQL that installs the outbox."""
    return files("litepost").joinpath("_postgres").joinpath("schema.sql").read_text(encoding="utf-8")


@cache
def names(kind: str) -> list[str]:
    """The names of the objects of one kind, such as ``TABLE``."""
    return re.findall(rf"^CREATE (?:OR REPLACE )?{kind} (\w+)", script(), re.M)


def installed() -> Steps[int | None]:
    """The schema version, or None without an outbox. Raises a SchemaError if the outbox cannot be used."""
    found = {row[0] for row in (yield from query(_OBJECTS))}
    required = [*names("TABLE"), *names("VIEW"), *names("SEQUENCE"), *names("FUNCTION"), "litepost_outbox_insert"]
    ours = [name for name in required if name in found]
    if not ours:
        return None
    if "litepost_schema" not in ours:
        raise ForeignObject(ours[0]) if len(ours) == 1 else SchemaDamaged("litepost_schema")
    if [row[0] for row in (yield from query(_SCHEMA_COLUMNS))] != ["version", "applied_at", "applied_by"]:
        raise ForeignObject("litepost_schema")
    ((version,),) = yield from query("SELECT max(version) FROM litepost_schema")
    if version is None:
        raise SchemaDamaged("the version in litepost_schema")
    if version > VERSION:
        raise SchemaNewer(version, VERSION)
    for name in required:
        if name not in found:
            raise SchemaDamaged(name)
    return version


def require_installed() -> Steps[None]:
    if (yield from installed()) is None:
        raise not_migrated()


def is_reachable() -> Steps[bool]:
    return (yield from query(IS_REACHABLE))[0][0]


def migrate() -> Steps[tuple[int | None, int]]:
    """Installs the schema. Returns the versions before and after."""
    before = yield from installed()
    if before is None:
        yield from query(_LOCK)
        before = yield from installed()
    if before is None:
        # As one statement, because some drivers accept no more.
        yield from query(f"DO $install$ BEGIN EXECUTE $script${script()}$script$; END $install$")
    return before, VERSION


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
    if (yield from installed()) is None:
        return
    yield from require_no_relay()
    # Waits for open producers, whose events the check must see.
    yield from query("LOCK TABLE litepost_head, litepost_outbox, litepost_cursor")
    if (yield from has_undelivered()):
        raise outbox_not_empty()
    functions = yield from query(_FUNCTIONS, ",".join(names("FUNCTION")))
    # Functions that take a table's row type depend on the table, and tables depend on some of the others.
    for kind, objects in (
        ("FUNCTION", [name for name, takes_row in functions if takes_row]),
        ("VIEW", names("VIEW")),
        ("TABLE", names("TABLE")),
        ("SEQUENCE", names("SEQUENCE")),
        ("FUNCTION", [name for name, takes_row in functions if not takes_row]),
    ):
        if objects:
            yield from query(f"DROP {kind} {', '.join(objects)}")
