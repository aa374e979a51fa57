"""The rule by which a producer accepts a schema from a newer litepost, in SQLite and in PostgreSQL.

Migration N writes the row ``min_producer_version_N`` to ``litepost_meta``. Its value is the oldest schema version whose
producers still work. Without that row, no older producer is admitted.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from .errors import SchemaDamaged, SchemaNewer

# The other objects belong to the relay, and a newer schema may have replaced them.
_PRODUCER_OBJECTS = ("litepost_outbox", "litepost_outbox_insert")


def require_contract(found: int, known: int, values: Sequence[str], objects: Collection[str]) -> None:
    """Raises unless that row admits a producer of version ``known``, and its objects exist. ``values`` may be empty."""
    if not any(value.isdecimal() and int(value) <= known for value in values):
        raise SchemaNewer(found, known)
    for name in _PRODUCER_OBJECTS:
        if name not in objects:
            raise SchemaDamaged(name)


def require_known(found: int, known: int) -> None:
    """Refuses every newer schema, before a change to the relay's tables."""
    if found > known:
        raise SchemaNewer(found, known)
