"""Finds the connection behind a SQLAlchemy object, and keeps its SQLite transaction open as long as SQLAlchemy's.

Invariant: SQLAlchemy is imported only after the caller has passed one of its objects.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing, contextmanager
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from ._postgres import drivers, other_schemas, steps
from ._postgres.schema import IS_REACHABLE
from .errors import EnqueueError, LitepostError, NotMigrated

__all__ = [
    "commits_each",
    "event_connection",
    "is_postgres",
    "is_unchanged_engine_session",
    "main_bind",
    "main_connection",
    "open_savepoints",
    "outlast_savepoint",
    "pooled",
    "require_supported",
    "table_connection",
    "unscoped",
]

_HAS_WRITTEN = "SELECT pg_current_xact_id_if_assigned() IS NOT NULL"
_SUPPORTED = ("sqlite", "postgresql")
_CHOOSE = "pass session.connection(bind_arguments={'mapper': Model}) for the model whose database has the outbox"


def unscoped(source: Any) -> Any:
    """The current session of a scoped_session or async_scoped_session. Anything else is returned unchanged."""
    return source() if callable(source) and hasattr(source, "registry") else source


def require_supported(bind: Any) -> None:
    """Raises TypeError for an engine or connection of another database."""
    name = bind.dialect.name
    if name not in _SUPPORTED:
        raise TypeError(f"the outbox requires SQLite or PostgreSQL, but this SQLAlchemy connection is {name}")


def is_postgres(bind: Any) -> bool:
    return bind.dialect.name == "postgresql"


def is_unchanged_engine_session(source: Any) -> bool:
    """Whether this is a session with nothing to flush that is bound to an Engine, and not to a Connection."""
    session = unscoped(source)
    if not hasattr(session, "get_bind") or hasattr(main_bind(session), "exec_driver_sql"):
        return False
    return not (session.new or session.dirty or session.deleted)


def commits_each(driver: Any) -> bool:
    """Whether a driver (sqlite3's or aiosqlite's connection) that has no transaction open would not begin one."""
    if getattr(driver, "autocommit", -1) is True:
        return True
    return getattr(driver, "isolation_level", "") is None


@contextmanager
def pooled(source: Any) -> Generator[tuple[Any, bool]]:
    """The pool's connection for a session, connection or engine, and whether the caller has a transaction on it."""
    if hasattr(source, "get_bind"):
        source = main_connection(source)
    require_supported(source)
    if hasattr(source, "exec_driver_sql"):
        outlast_savepoint(source)
        yield source.connection, source.in_transaction()
        return
    # Every user of a StaticPool shares one connection. Returning it to the pool would roll back their work.
    pool: Any = source.pool
    shared: Any = pool.__dict__.get("connection")
    if shared is not None and shared.dbapi_connection is not None:
        yield shared, False
        return
    with closing(source.raw_connection()) as connection:
        yield connection, False


def event_connection(session: Any) -> Any:
    """The session's connection to the database that has both its changes and an outbox."""
    if _has_one_bind(session):
        return session.connection()
    default = _default_bind(session)
    begun = [c for c in _connections(session) if c.dialect.name == "sqlite" and _driver(c).in_transaction]
    # Only in sqlite3's default mode does an open transaction prove a write.
    written = [*_unflushed_binds(session), *(c for c in begun if _begins_on_write(_driver(c)))]
    written += [c for c in _connections(session) if is_postgres(c) and _ask(c, _HAS_WRITTEN)]
    for binds in [written] if written else [begun, _binds(session)]:
        found = [bind for bind in _distinct(binds, _SUPPORTED) if _has_outbox(_connection(session, bind))]
        if default is not None and any(bind.engine is default.engine for bind in found):
            return _connection(session, default)
        if len(found) == 1:
            return _connection(session, found[0])
        if found:
            raise _choose(EnqueueError("several databases of this session have an outbox"))
    for bind in _distinct(written or _binds(session), ("postgresql",)):
        if error := steps.run(drivers.sqlalchemy(_connection(session, bind)), other_schemas.producer_error()):
            raise error
    if written:
        raise NotMigrated("no database that this session has changed has litepost tables")
    raise NotMigrated("no database of this session has litepost tables")


def table_connection(session: Any, name: str, schema: str | None) -> Any:
    """The session's connection to its default bind, or else to its only database that has the table."""
    from sqlalchemy import inspect

    if _default_bind(session) is not None:
        return session.connection()
    found: list[Any] = [_connection(session, bind) for bind in {bind.engine: bind for bind in _binds(session)}.values()]
    if len(found) > 1:
        found = [connection for connection in found if inspect(connection).has_table(name, schema)]
    if len(found) != 1:
        error = LitepostError(f"this session has no default bind, and {len(found)} of its databases have {name!r}")
        error.hint = "pass session.connection(bind_arguments={'mapper': Model}) for a model that the handler writes"
        raise error
    return found[0]


def _choose(error: LitepostError) -> LitepostError:
    error.hint = _CHOOSE
    return error


def main_connection(session: Any) -> Any:
    """The session's connection to ``main_bind`` if it has a transaction, and otherwise that bind."""
    bind = main_bind(session)
    return _connection(session, bind) if session.in_transaction() else bind


def main_bind(session: Any) -> Any:
    """The session's default bind, or else its only SQLite database, or else its only PostgreSQL database."""
    default = _default_bind(session)
    if default is not None:
        return default
    binds = _distinct(_binds(session), ("sqlite",)) or _distinct(_binds(session), _SUPPORTED)
    if len(binds) != 1:
        raise _choose(LitepostError(f"this session has no default bind, and {len(binds)} possible databases"))
    return binds[0]


def _has_one_bind(session: Any) -> bool:
    router: str = session.get_bind.__module__
    if router == "flask_sqlalchemy.session":
        return len(_configured(session)) == 1
    return router == "sqlalchemy.orm.session" and not _configured(session)


def _configured(session: Any) -> list[Any]:
    # `binds` is public from SQLAlchemy 2.1 on; `_db` is Flask-SQLAlchemy's.
    binds: Any = getattr(session, "binds", None) or getattr(session, "_Session__binds", {})
    return [*binds.values(), *getattr(getattr(session, "_db", None), "engines", {}).values()]


def _binds(session: Any) -> list[Any]:
    default = _default_bind(session)
    return [*_configured(session), *_connections(session), *([] if default is None else [default])]


def _default_bind(session: Any) -> Any:
    from sqlalchemy.exc import UnboundExecutionError

    try:
        return session.get_bind()
    except (UnboundExecutionError, AssertionError, AttributeError, TypeError):
        # The last three come from a get_bind that needs a mapper, such as ShardedSession's.
        return None


def _connections(session: Any) -> list[Any]:
    transaction = session.get_transaction()
    return [] if transaction is None else [entry[0] for entry in transaction._connections.values()]


def _unflushed_binds(session: Any) -> list[Any]:
    from sqlalchemy.orm import object_mapper

    changed = [*session.new, *session.dirty, *session.deleted]
    if session.connection_callable is not None:
        return [session.connection_callable(object_mapper(instance), instance) for instance in changed]
    mappers: list[Any] = [object_mapper(instance) for instance in {type(each): each for each in changed}.values()]
    # The UPDATE makes a session that separates reads from writes choose its writer.
    return [session.get_bind(mapper, clause=mapper.tables[0].update()) for mapper in mappers]


def _distinct(binds: list[Any], dialects: tuple[str, ...]) -> list[Any]:
    return list({bind.engine: bind for bind in binds if bind.dialect.name in dialects}.values())


def _connection(session: Any, bind: Any) -> Any:
    return session.connection(bind_arguments={"bind": bind})


def _driver(connection: Any) -> Any:
    return connection.connection.driver_connection


def _begins_on_write(driver: Any) -> bool:
    return not commits_each(driver) and getattr(driver, "autocommit", None) is not False


def _ask(connection: Any, sql: str) -> bool:
    return bool(drivers.sqlalchemy(connection).execute(sql, ())[0][0])


def _has_outbox(connection: Any) -> bool:
    if is_postgres(connection):
        return _ask(connection, IS_REACHABLE)
    return bool(connection.exec_driver_sql("SELECT 1 FROM main.sqlite_master WHERE name = 'litepost_outbox'").all())


def open_savepoints(connection: Any) -> tuple[str, ...]:
    """The names of the open ``begin_nested()`` blocks, the innermost first."""
    names: tuple[str, ...] = ()
    nested = connection.get_nested_transaction()
    while nested is not None:
        names += (nested._savepoint,)
        nested = nested._previous_nested
    return names


_listening: WeakSet[Any] = WeakSet()
_outermost: WeakKeyDictionary[Any, str] = WeakKeyDictionary()


def outlast_savepoint(connection: Any) -> None:
    """Prevents the end of the current ``begin_nested()`` block from committing.

    sqlite3 sends BEGIN only before the first write. A savepoint that comes earlier is SQLite's transaction, and
    releasing it commits. So a second savepoint of the same name is created just before the RELEASE, which then
    releases only that one. The first ends with the caller's own commit or rollback.
    """
    savepoints = open_savepoints(connection)
    if not savepoints or not _begins_on_write(_driver(connection)):
        return
    _outermost.setdefault(connection.get_transaction(), savepoints[-1])
    if connection not in _listening:
        from sqlalchemy import event

        event.listen(connection, "release_savepoint", _before_release)
        _listening.add(connection)


def _before_release(connection: Any, name: str, _context: object) -> None:
    transaction = connection.get_transaction()
    if transaction is not None and _outermost.get(transaction) == name:
        connection.dialect.do_savepoint(connection, name)
