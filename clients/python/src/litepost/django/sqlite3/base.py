"""Django's SQLite backend with BEGIN IMMEDIATE."""

from __future__ import annotations

from django.db.backends.sqlite3 import base

__all__ = ["DatabaseWrapper"]


class DatabaseWrapper(base.DatabaseWrapper):
    """Takes the write lock at the start of ``atomic()``, where SQLite can wait for it."""

    def _start_transaction_under_autocommit(self) -> None:
        self.cursor().execute("BEGIN IMMEDIATE")
