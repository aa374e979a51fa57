"""Delivers the relay's batches through a writer object (sqloutbox's ``OutboxWriter``).

Used by ``python -m litepost.host`` and by ``OutboxSyncService``. ``server`` speaks the protocol, ``call``,
``relation`` and ``table_order`` decide what is sent together, ``delivery`` decides the outcome of each statement,
``resend`` and ``repair`` what is sent again, ``at_most_once``, ``marker`` and ``doubts`` what must not be,
``numbers`` gives rows their ``outbox_seq``, and ``journal`` remembers outcomes and numbers across restarts.
"""

from __future__ import annotations

from .server import LINE_LIMIT, WriterServer

__all__ = ["LINE_LIMIT", "WriterServer"]
