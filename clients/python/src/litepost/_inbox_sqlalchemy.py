"""The connection for a claim or for the cleaner when the caller passes a SQLAlchemy Engine, Connection or Session.

Used by ``inbox`` and ``_inbox_cleaner``. Invariant: the cleaner leaves the caller's connection with its options, and
without an open transaction.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager, nullcontext
from typing import Any

from . import _inbox_drivers as drivers
from ._inbox_drivers import Driver, InboxError, Owned
from ._inbox_sql import Table
from ._sqlalchemy import outlast_savepoint, table_connection, unscoped


def claim_driver(source: Any, table: Table) -> Driver:
    """The driver for the transaction that is open on any synchronous connection or session."""
    source = unscoped(source)
    if not drivers.is_sqlalchemy(source) or hasattr(source, "run_sync"):
        return drivers.sync(source)
    if hasattr(source, "get_bind"):
        if not source.in_transaction():
            raise drivers.none_open()
        source = table_connection(source, table.name, table.schema or None)
    driver = drivers.sync(source)
    if driver.dialect == "sqlite":
        outlast_savepoint(source)
    return driver


@contextmanager
def cleaner_connection(source: Any) -> Generator[Owned, None, None]:
    """A connection on which the cleaner runs its own transactions."""
    if not drivers.is_sqlalchemy(source):
        yield drivers.owned(source)
        return
    source = unscoped(source)
    if hasattr(source, "sync_engine") or hasattr(source, "sync_session"):
        raise TypeError("this connection is asynchronous; use `await connection.run_sync(cleaner.run)`")
    _require_no_transaction(source)
    is_session = hasattr(source, "get_bind")
    bind: Any = source.get_bind() if is_session else source
    _require_no_transaction(bind)
    # A Session has execution options of its own from SQLAlchemy 2.1 on.
    options: Any = getattr(source, "execution_options", {}) if is_session else {}
    with bind.connect() if hasattr(bind, "connect") else nullcontext(bind) as connection:
        try:
            owned = _owned(connection)
            schemas = options.get("schema_translate_map", owned.driver.schemas)
            yield owned._replace(driver=owned.driver._replace(schemas=schemas))
        finally:
            connection.rollback()


def _require_no_transaction(source: Any) -> None:
    if hasattr(source, "in_transaction") and source.in_transaction():
        raise InboxError("a transaction is open on this connection; the cleaner needs one of its own")


def _owned(connection: Any) -> Owned:
    connection.begin()
    if drivers.is_autocommit(connection):
        raise InboxError("the cleaner needs transactions; pass an engine that is not in AUTOCOMMIT mode")
    driver = drivers.sync(connection)

    def begin() -> None:
        connection.rollback()
        connection.begin()
        if driver.dialect != "sqlite":
            driver.run(drivers.Statement(drivers.READ_COMMITTED, (), rows=False))

    return Owned(driver, begin, connection.commit, connection.rollback)
