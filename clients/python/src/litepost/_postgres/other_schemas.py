"""Names the outboxes in other schemas, so that nobody creates a second one by mistake.

Invariant: only the catalog is read, so no privilege on those schemas is needed.
"""

from __future__ import annotations

import re
from urllib.parse import quote

from ..errors import NotMigrated
from .steps import Rows, Steps, query

# The name, the name as SQL, and a search_path that ends with it and so leaves the application's tables where they are.
_OUTBOXES = """
    SELECT nspname::text, quote_ident(nspname),
        (SELECT string_agg(quote_ident(entry), ', ') FROM unnest(current_schemas(false) || nspname) entry)
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relname = 'litepost_outbox' AND relkind = 'r' AND nspname IS DISTINCT FROM current_schema()
""".strip()
_ORDER = "ORDER BY pg_table_is_visible(c.oid) DESC, nspname <> 'litepost', nspname"
_NAMES_MAX = 3


def producer_error() -> Steps[NotMigrated | None]:
    """The error for a producer whose search_path has no outbox, if another schema has one."""
    outboxes = yield from query(f"{_OUTBOXES} AND to_regclass('litepost_outbox') IS NULL {_ORDER}")
    if not outboxes:
        return None

    _, identifier, search_path = outboxes[0]
    error = NotMigrated(f"no schema in search_path has an outbox, {_list(outboxes)}")
    error.hint = (
        f"to use {identifier}, add it to each connection's search_path, as in `SET search_path = {search_path}`"
    )
    return error


def maintenance_error() -> Steps[NotMigrated | None]:
    """The error for an operation on the first schema of search_path, if another schema has an outbox."""
    outboxes = yield from query(f"{_OUTBOXES} {_ORDER}")
    if not outboxes:
        return None

    error = NotMigrated(f"the first schema in search_path has no outbox, {_list(outboxes)}")
    error.hint = _how_to_select(outboxes[0][1])
    return error


def warn_of_second_outbox() -> Steps[None]:
    """Logs the other outboxes after one has been created."""
    outboxes = yield from query(f"{_OUTBOXES} {_ORDER}")
    if not outboxes:
        return

    # Not `warnings`, which a filter can turn into an error: an outbox for each schema is a valid setup.
    import logging

    name, identifier, _ = outboxes[0]
    logging.getLogger("litepost").warning(
        "litepost created a new outbox in the first schema of search_path, %s; %s; "
        "the relay's URL then needs ?schema=%s",
        _list(outboxes),
        _how_to_select(identifier),
        quote(name, safe=""),
    )


def _list(outboxes: Rows) -> str:
    names = ", ".join(row[1] for row in outboxes[:_NAMES_MAX])
    rest = f" and {len(outboxes) - _NAMES_MAX} more" if len(outboxes) > _NAMES_MAX else ""
    return f"but there is one in {'each of ' if len(outboxes) > 1 else ''}{names}{rest}"


def _how_to_select(identifier: str) -> str:
    escaped = quote(re.sub(r"[\\\s]", r"\\\g<0>", identifier), safe="")
    option = f"?options=-csearch_path%3D{escaped}"
    return f"to use {identifier}, pass a connection whose search_path starts with it, or a URL with `{option}`"
