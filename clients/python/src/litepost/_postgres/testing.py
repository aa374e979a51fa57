"""What ``litepost.testing`` does on PostgreSQL."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any

from .._compatibility import require_known
from ..errors import not_a_test_database
from . import schema
from .steps import Steps, query

_PLAIN = "id, topic, key, type, headers, version, dedup_key, source, created_at, deliver_after, expires_at"
# An event in the intake has no position yet. It gets the one that a relay would assign now.
_EVENTS = f"""
    SELECT seq, payload, is_binary, {_PLAIN} FROM litepost_log
    UNION SELECT seq, payload, is_binary, {_PLAIN} FROM litepost_aside
    UNION ALL SELECT (SELECT seq FROM litepost_head) + row_number() OVER (ORDER BY arrival),
        CASE WHEN is_binary THEN payload::bytea ELSE convert_to(payload, 'UTF8') END, is_binary, {_PLAIN}
    FROM litepost_outbox ORDER BY seq
""".strip()
_FIRST_ROWS = re.compile(r"INSERT INTO litepost_(?:head DEFAULT|meta \(name, value\)) VALUES[^;]*")


def events() -> Steps[list[dict[str, Any]]]:
    """Every event, oldest first, by column name."""
    yield from schema.require_installed()
    return [
        {
            "seq": seq,
            "payload": bytes(payload) if is_binary else bytes(payload).decode(),
            **dict(zip(_PLAIN.split(", "), plain, strict=True)),
        }
        for seq, payload, is_binary, *plain in (yield from query(_EVENTS))
    ]


def reset(kept_settings: str, own_origins: Collection[str], *, force: bool) -> Steps[str]:
    """Empties the outbox, and returns its new origin."""
    version = yield from schema.require_installed()
    require_known(version, schema.VERSION)
    yield from schema.require_no_relay()
    has_destinations = yield from query("SELECT 1 FROM litepost_cursor LIMIT 1")
    unknown = has_destinations and not force and (yield from _origin()) not in own_origins
    if unknown and (yield from schema.has_undelivered()):
        raise not_a_test_database()
    for (partition,) in (yield from query("SELECT part::text FROM litepost_partitions()")):
        yield from query(f"DROP TABLE {partition}")
    # The triggers allow DELETE while the sequencer's setting is on.
    yield from query("SET LOCAL litepost.moving = 'on'")
    tables = yield from schema.existing_names("TABLE", version)
    deletes = "".join(f"DELETE FROM {table}; " for table in tables if table not in ("litepost_schema", "litepost_meta"))
    yield from query(f"DO $$ BEGIN {deletes} PERFORM setval('litepost_credit', 0); END $$")
    yield from query("SET LOCAL litepost.moving = ''")
    yield from query(f"DELETE FROM litepost_meta WHERE name NOT IN ({kept_settings})")
    for insert in _FIRST_ROWS.findall(schema.script()):
        yield from query(f"{insert} ON CONFLICT DO NOTHING")
    return (yield from _origin())


def _origin() -> Steps[str]:
    return "".join(row[0] for row in (yield from query("SELECT value FROM litepost_meta WHERE name = 'origin'")))
