"""sqloutbox's ``SQLMiddleware``: the base class of producers.

Subclassed by applications, which set ``self._config``. Invariants: safe to call from any thread and on both sides of
a fork; a statement is in the file when a call returns, or the call raises (unless ``drop_on_error`` is set).
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

from ..statement import Args
from .config import OutboxConfig
from .outbox import Outbox, shared_outbox, table_path

__all__ = ["SQLMiddleware"]

_log = logging.getLogger("litepost.compat")


class _Opened:
    """The outboxes that a producer has opened for one configuration. Copies and pickles start empty."""

    def __init__(self, config: OutboxConfig | None = None) -> None:
        self.config = config
        self.outboxes: dict[str, Outbox] = {}

    def __reduce__(self) -> tuple[type[_Opened], tuple[()]]:
        return _Opened, ()


class SQLMiddleware:
    """Writes SQL statements for the relay to deliver: ``self._push(table, sql, args)``."""

    _config: OutboxConfig
    _opened = _Opened()

    @property
    def _source(self) -> str:
        """Who wrote an event: the class's name unless a subclass says otherwise."""
        return type(self).__name__

    def _outbox(self, table: str) -> Outbox:
        """The shared Outbox of a table's file, which is made when it is missing."""
        config = self._config
        opened = self._opened
        if opened.config is not config:
            # Not an assignment, which a frozen dataclass would refuse.
            opened = vars(self)["_opened"] = _Opened(config)
        found = opened.outboxes.get(table)
        if found is None or not found._shared:  # pyright: ignore[reportPrivateUsage]
            path = table_path(config.dir_for_table(table), table)
            limit = config.max_pending_for_table(table)
            found = opened.outboxes[table] = shared_outbox(path, table, batch_size=config.batch_size, max_pending=limit)
        return found

    def _push(self, table: str, sql: str, args: Args | None) -> None:
        """Writes one statement; it is in the file when this returns."""
        try:
            self._outbox(table).push(sql, args, self._source)
        except Exception as error:
            if not self._config.drop_on_error:
                raise
            _dropped(table, 1, error)

    def _push_many(self, table: str, stmts: Sequence[tuple[str, Any]]) -> None:
        """Writes statements in one transaction: all or none."""
        if not stmts:
            return
        try:
            self._outbox(table).push_many(stmts, self._source)
        except Exception as error:
            if not self._config.drop_on_error:
                raise
            _dropped(table, len(stmts), error)


def _dropped(table: str, events: int, error: Exception) -> None:
    _log.error("%d event(s) for %s dropped, since drop_on_error is set: %s", events, table, error)
