"""How the inbox speaks to each library: which connection it is, whether a transaction is open, how a statement runs.

Used by ``inbox``. Invariants: no library is imported here, each is known by the classes of its objects; a row is a
tuple whatever the caller's row factory makes of rows; a duplicate key of MySQL's is handed back as the
error that it is; no named statement is prepared, since behind a pooler it would stay on a shared server connection.
"""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from typing import Any, Literal, NamedTuple, TypeAlias

from .errors import LitepostError, NoTransaction

Dialect: TypeAlias = Literal["postgres", "mysql", "sqlite"]
"""The databases that hold an inbox table."""

# The status flag of MySQL's protocol, and its number for a duplicate key.
_IN_TRANSACTION = 1
_DUPLICATE = 1062
_DEADLOCK = 1213
READ_COMMITTED = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"
# By the names that SQLAlchemy and Django give them.
_DIALECTS: dict[str, Dialect] = {"postgresql": "postgres", "mysql": "mysql", "mariadb": "mysql", "sqlite": "sqlite"}


class InboxError(LitepostError):
    """Something is wrong with a claim or a cleanup."""


class Statement(NamedTuple):
    """One statement: ``?`` for each value; whether rows are wanted, or the number of rows changed."""

    sql: str
    values: tuple[Any, ...]
    rows: bool
    marker: bool = False
    """A duplicate key of MySQL's is returned, not raised: the marker tells whether it was its own."""


Steps: TypeAlias = "Generator[Statement, Any, Any]"


class Driver(NamedTuple):
    """A connection: its database, and what runs a statement on it."""

    dialect: Dialect
    run: Callable[[Statement], Any]
    """Returns the rows or the number of rows; a coroutine for an asynchronous driver."""
    schemas: Mapping[str | None, str | None] | None = None
    """SQLAlchemy's ``schema_translate_map``."""


class Owned(NamedTuple):
    """A connection that the cleaner begins and commits on."""

    driver: Driver
    begin: Callable[[], Any]
    commit: Callable[[], Any]
    rollback: Callable[[], Any]


def run(driver: Driver, steps: Steps) -> Any:
    answer: Any = None
    try:
        while True:
            answer = driver.run(steps.send(answer))
    except StopIteration as stop:
        return stop.value


async def arun(driver: Driver, steps: Steps) -> Any:
    answer: Any = None
    try:
        while True:
            answer = await driver.run(steps.send(answer))
    except StopIteration as stop:
        return stop.value


def _family(conn: object) -> str:
    """Which library an object is of, by the classes it is made from: a subclass of the user's counts."""
    roots = {kind.__module__.partition(".")[0] for kind in type(conn).__mro__}
    for known in ("sqlalchemy", "psycopg", "psycopg2", "asyncpg", "pymysql", "aiomysql", "aiosqlite"):
        if known in roots:
            return known
    return "django" if hasattr(conn, "in_atomic_block") and hasattr(conn, "vendor") else ""


def is_sqlalchemy(conn: object) -> bool:
    return _family(conn) == "sqlalchemy"


def is_aiosqlite(conn: object) -> bool:
    return _family(conn) == "aiosqlite"


def _dialect(name: str) -> Dialect:
    if name not in _DIALECTS:
        raise TypeError(f"the inbox does not support {name!r}; use PostgreSQL, MySQL or SQLite")
    return _DIALECTS[name]


def _numbered(sql: str) -> str:
    """``?`` as ``$1``, ``$2``; no statement of this module has a ``?`` of its own (names are quoted and checked)."""
    head, *rest = sql.split("?")
    return head + "".join(f"${at}{part}" for at, part in enumerate(rest, 1))


def _percent(sql: str) -> str:
    return sql.replace("%", "%%").replace("?", "%s")


def _unknown(conn: object, other: str) -> TypeError:
    kind = type(conn)
    return TypeError(f"{kind.__module__}.{kind.__qualname__} is not a connection type that {other} supports")


def none_open() -> NoTransaction:
    return NoTransaction("no transaction is open on this connection; claim in the handler's transaction")


def sync(conn: Any) -> Driver:
    """For a synchronous connection. A SQLAlchemy Session has been replaced by its Connection."""
    if isinstance(conn, sqlite3.Connection):
        if not conn.in_transaction and (conn.isolation_level is None or getattr(conn, "autocommit", -1) is True):
            raise none_open()
        return Driver("sqlite", _sqlite3(conn))
    family = _family(conn)
    if family == "psycopg" and not _is_async_psycopg(conn):
        if conn.autocommit and conn.info.transaction_status == 0:
            raise none_open()
        return Driver("postgres", _psycopg(conn))
    if family == "psycopg2":
        _in_psycopg2_transaction(conn)
        return Driver("postgres", _psycopg2(conn))
    if family == "pymysql":
        _in_mysql_transaction(conn)
        return Driver("mysql", _pymysql(conn))
    if family == "django":
        if not conn.in_atomic_block and conn.get_autocommit():
            raise none_open()
        return _django(conn)
    if family == "aiosqlite" or (family == "sqlalchemy" and hasattr(conn, "run_sync")):
        raise TypeError("this is an asynchronous connection; use `await inbox.aclaim(...)`")
    if family == "sqlalchemy" and hasattr(conn, "exec_driver_sql"):
        if not conn.in_transaction() or (is_autocommit(conn) and not _has_begun(conn.connection.driver_connection)):
            raise none_open()
        return _alchemy(conn)
    raise _unknown(conn, "claim")


def asynchronous(conn: Any) -> Driver:
    """For the asynchronous drivers that do not wrap a synchronous connection."""
    family = _family(conn)
    if family == "asyncpg":
        if not conn.is_in_transaction():
            raise none_open()
        return Driver("postgres", _asyncpg(conn))
    if family == "psycopg" and _is_async_psycopg(conn):
        if conn.autocommit and conn.info.transaction_status == 0:
            raise none_open()
        return Driver("postgres", _apsycopg(conn))
    if family == "aiomysql":
        _in_mysql_transaction(conn)
        return Driver("mysql", _aiomysql(conn))
    raise _unknown(conn, "aclaim")


def _is_async_psycopg(conn: Any) -> bool:
    return any(kind.__name__ == "AsyncConnection" for kind in type(conn).__mro__)


def _has_begun(driver: Any) -> bool:
    """Whether a driver of SQLite or PostgreSQL has a transaction open."""
    if hasattr(driver, "is_in_transaction"):
        return driver.is_in_transaction()
    if _family(driver) in ("psycopg", "psycopg2"):
        return driver.info.transaction_status != 0
    return getattr(driver, "in_transaction", False) is True


def _in_psycopg2_transaction(conn: Any) -> None:
    if conn.autocommit and not _has_begun(conn):
        # Inside `with conn`, psycopg2 begins a transaction in autocommit mode too, but only at the first statement.
        _psycopg2(conn)(Statement("SELECT 1", (), rows=True))
        if not _has_begun(conn):
            raise none_open()


def _in_mysql_transaction(conn: Any) -> None:
    if conn.get_autocommit() and not conn.server_status & _IN_TRANSACTION:
        raise none_open()


def _marked(statement: Statement, error: Exception) -> Any:
    """What a marker's insert returns for a duplicate key; any other error is raised again."""
    args = (getattr(error, "orig", None) or error).args
    if not statement.marker or len(args) < 2 or args[0] != _DUPLICATE:
        raise error
    return error


def _sqlite3(conn: sqlite3.Connection) -> Callable[[Statement], Any]:
    def run(statement: Statement) -> Any:
        cursor = conn.cursor()
        cursor.row_factory = None
        cursor.execute(statement.sql, statement.values)
        return cursor.fetchall() if statement.rows else cursor.rowcount

    return run


def _psycopg(conn: Any) -> Callable[[Statement], Any]:
    def run(statement: Statement) -> Any:
        return _on_cursor(
            conn, conn.cursor(row_factory=sys.modules["psycopg.rows"].tuple_row), statement, prepare=False
        )

    return run


def _psycopg2(conn: Any) -> Callable[[Statement], Any]:
    def run(statement: Statement) -> Any:
        with conn.cursor(cursor_factory=sys.modules["psycopg2.extensions"].cursor) as cursor:
            return _on_cursor(conn, cursor, statement)

    return run


def _django(conn: Any) -> Driver:
    """Statements go through Django's cursor, so that its query log and wrappers see them."""

    def run(statement: Statement) -> Any:
        try:
            with conn.cursor() as cursor:
                return _on_cursor(conn.connection, cursor, statement)
        except Exception as error:
            return _marked(statement, error)

    return Driver(_dialect(conn.vendor), run)


def _on_cursor(conn: Any, cursor: Any, statement: Statement, **options: Any) -> Any:
    text, counts = _counted(conn, statement)
    cursor.execute(_percent(text), statement.values, **options)
    if counts:
        return len(cursor.fetchall())
    return cursor.fetchall() if statement.rows else cursor.rowcount


def _counted(conn: Any, statement: Statement) -> tuple[str, bool]:
    """The text, and whether its rows are counted: in a pipeline how many were changed shows only when they are read."""
    counts = not statement.rows and hasattr(conn, "pgconn") and bool(conn.pgconn.pipeline_status)
    return (f"{statement.sql} RETURNING 1" if counts else statement.sql), counts


def _apsycopg(conn: Any) -> Callable[[Statement], Any]:
    async def run(statement: Statement) -> Any:
        cursor = conn.cursor(row_factory=sys.modules["psycopg.rows"].tuple_row)
        text, counts = _counted(conn, statement)
        await cursor.execute(_percent(text), statement.values, prepare=False)
        if counts:
            return len(await cursor.fetchall())
        return await cursor.fetchall() if statement.rows else cursor.rowcount

    return run


def _pymysql(conn: Any) -> Callable[[Statement], Any]:
    def run(statement: Statement) -> Any:
        try:
            with conn.cursor(sys.modules["pymysql.cursors"].Cursor) as cursor:
                cursor.execute(_percent(statement.sql), statement.values)
                return cursor.fetchall() if statement.rows else cursor.rowcount
        except Exception as error:
            return _marked(statement, error)

    return run


def _aiomysql(conn: Any) -> Callable[[Statement], Any]:
    async def run(statement: Statement) -> Any:
        try:
            async with conn.cursor(sys.modules["aiomysql.cursors"].Cursor) as cursor:
                await cursor.execute(_percent(statement.sql), statement.values)
                return await cursor.fetchall() if statement.rows else cursor.rowcount
        except Exception as error:
            return _marked(statement, error)

    return run


def _asyncpg(conn: Any) -> Callable[[Statement], Any]:
    async def run(statement: Statement) -> Any:
        unnamed = await conn.prepare(_numbered(statement.sql), name="")
        rows = await unnamed.fetch(*statement.values)
        # "INSERT 0 1"
        return rows if statement.rows else int(unnamed.get_statusmsg().rpartition(" ")[2])

    return run


def _alchemy(connection: Any) -> Driver:
    """SQLAlchemy hands the text to the driver as it is, so it must be in the driver's own placeholders."""
    dialect = _dialect(connection.dialect.name)
    styles: dict[str, Callable[[str], str]] = {
        "qmark": str,
        "numeric_dollar": _numbered,
        "format": _percent,
        "pyformat": _percent,
    }
    write = styles[connection.dialect.paramstyle]

    def written(statement: Statement) -> Any:
        return _result(connection, statement, write(statement.sql))

    return Driver(dialect, written, connection.get_execution_options().get("schema_translate_map"))


def is_autocommit(connection: Any) -> bool:
    """Whether a SQLAlchemy Connection commits each statement by itself."""
    level = connection.get_execution_options().get("isolation_level") or connection.default_isolation_level
    return level == "AUTOCOMMIT" or _autocommits(connection)


def _autocommits(connection: Any) -> bool:
    """Whether the driver commits each statement by itself: the engine or the connection's arguments may say so."""
    raw = connection.connection.dbapi_connection
    # An asynchronous driver's own connection stands behind SQLAlchemy's.
    driver = getattr(connection.connection, "driver_connection", raw)
    if getattr(driver, "in_transaction", False) is True:
        # sqlite3 with BEGIN issued by hand, as SQLAlchemy's recipe has it.
        return False
    if getattr(raw, "autocommit", False) is True:
        return True
    detect = getattr(connection.dialect, "detect_autocommit_setting", None)
    if detect is None:
        # Older releases of SQLAlchemy do not ask the driver.
        asked = getattr(driver, "get_autocommit", None)
        if callable(asked):
            return bool(asked())
        # To psycopg None is the server's own isolation level.
        return connection.dialect.name == "sqlite" and getattr(driver, "isolation_level", "") is None
    try:
        return bool(detect(raw))
    except NotImplementedError:
        return False


@contextmanager
def unprepared(connection: Any) -> Generator[None, None, None]:
    """Keeps psycopg from preparing what SQLAlchemy executes meanwhile: SQLAlchemy cannot pass ``prepare=False`` on."""
    driver = getattr(connection.connection, "driver_connection", None)
    if driver is None or _family(driver) != "psycopg":
        yield
        return
    threshold, driver.prepare_threshold = driver.prepare_threshold, None
    try:
        yield
    finally:
        driver.prepare_threshold = threshold


def _result(connection: Any, statement: Statement, sql: str) -> Any:
    try:
        with unprepared(connection):
            result = connection.exec_driver_sql(sql, statement.values)
    except Exception as error:
        return _marked(statement, error)
    return result.fetchall() if statement.rows else result.rowcount


def sqlstate(error: BaseException) -> str | None:
    """The SQLSTATE of a driver's error, also inside SQLAlchemy's. psycopg2 calls it ``pgcode``."""
    for each in (error, getattr(error, "orig", None)):
        if state := getattr(each, "sqlstate", None) or getattr(each, "pgcode", None):
            return state
    return None


def is_conflict(error: BaseException) -> bool:
    """Whether the server has rolled the transaction back in favour of another: a deadlock, a serialization failure."""
    # SQLAlchemy and Django wrap the driver's error.
    error = getattr(error, "orig", None) or error.__cause__ or error
    if sqlstate(error) in ("40001", "40P01"):
        return True
    number = next(iter(error.args), None)
    # PyMySQL tells no SQLSTATE; 1213 is the deadlock.
    return type(error).__module__.partition(".")[0] == "pymysql" and number == _DEADLOCK


def owned(conn: Any) -> Owned:
    """A connection that the cleaner begins and commits on; each of its transactions is READ COMMITTED.

    A snapshot for the whole run, were that the server's default, would find nothing new.
    """
    family = _family(conn)
    if isinstance(conn, sqlite3.Connection):
        _none_may_be_open(conn.in_transaction)
        return _by_statements(Driver("sqlite", _sqlite3(conn)))
    if family == "django":
        _none_may_be_open(conn.in_atomic_block or not conn.get_autocommit())
        return _by_statements(_django(conn))
    if family == "psycopg2" or (family == "psycopg" and not _is_async_psycopg(conn)):
        _none_may_be_open(_has_begun(conn))
        driver = Driver("postgres", _psycopg(conn) if family == "psycopg" else _psycopg2(conn))
        if conn.autocommit:
            return _by_statements(driver)
        return Owned(driver, _control(driver, READ_COMMITTED), conn.commit, conn.rollback)
    if family == "pymysql":
        _none_may_be_open(bool(conn.server_status & _IN_TRANSACTION))

        def begin_mysql() -> None:
            with conn.cursor() as cursor:
                cursor.execute(READ_COMMITTED)
            conn.begin()

        return Owned(Driver("mysql", _pymysql(conn)), begin_mysql, conn.commit, conn.rollback)
    raise _unknown(conn, "a cleaner")


def _by_statements(driver: Driver) -> Owned:
    """For a connection whose driver leaves transactions to the caller."""
    begin: dict[Dialect, tuple[str, ...]] = {
        "sqlite": ("BEGIN IMMEDIATE",),
        "postgres": ("BEGIN ISOLATION LEVEL READ COMMITTED",),
        "mysql": (READ_COMMITTED, "BEGIN"),
    }
    commit, rollback = _control(driver, "COMMIT"), _control(driver, "ROLLBACK")
    return Owned(driver, _control(driver, *begin[driver.dialect]), commit, rollback)


def _control(driver: Driver, *statements: str) -> Callable[[], Any]:
    return lambda: [driver.run(Statement(sql, (), rows=False)) for sql in statements]


def _none_may_be_open(is_open: bool) -> None:
    if is_open:
        raise InboxError("a transaction is open on this connection; the cleaner needs one of its own")
