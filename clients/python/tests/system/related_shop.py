"""A shop with related tables, its destinations, and an oracle that runs its statements in push order."""

from __future__ import annotations

import contextlib
import json
import os
import sqlite3
import subprocess
import sys

import psycopg

import litepost
from litepost import compat
from waiting import until

TABLES = ["customers", "orders", "lines", "payments"]
SCHEMA = """
CREATE TABLE customers (id INTEGER PRIMARY KEY, tier INTEGER, paid INTEGER DEFAULT 0);
CREATE TABLE orders (id INTEGER PRIMARY KEY, customer INTEGER REFERENCES customers, tier INTEGER, total INTEGER);
CREATE TABLE lines (id INTEGER PRIMARY KEY, order_id INTEGER REFERENCES orders ON DELETE CASCADE, price INTEGER);
CREATE TABLE payments (id INTEGER PRIMARY KEY, customer INTEGER, amount INTEGER);
"""
PAY = "BEGIN UPDATE customers SET paid = paid + new.amount WHERE id = new.customer;"
SQLITE_TRIGGER = f"CREATE TRIGGER pay AFTER INSERT ON payments {PAY} END;"
POSTGRES_TRIGGER = f"""
CREATE FUNCTION pay() RETURNS trigger LANGUAGE plpgsql AS $$ {PAY} RETURN new; END $$;
CREATE TRIGGER pay AFTER INSERT ON payments FOR EACH ROW EXECUTE FUNCTION pay();
"""
CONTENTS = [
    "SELECT id, tier, paid FROM customers ORDER BY id",
    "SELECT id, customer, tier, total FROM orders ORDER BY id",
    "SELECT id, order_id, price FROM lines ORDER BY id",
    "SELECT id, customer, amount FROM payments ORDER BY id",
]

SAVE_CUSTOMER = "INSERT INTO customers (id, tier) VALUES (?, ?) ON CONFLICT (id) DO UPDATE SET tier = excluded.tier"
DELETE_ORDER = "DELETE FROM orders WHERE id = ?"
INSERT_ORDER = "INSERT INTO orders (id, customer, tier) VALUES (?, ?, (SELECT tier FROM customers WHERE id = ?))"
INSERT_LINE = "INSERT INTO lines (id, order_id, price) VALUES (?, ?, ?)"
INSERT_PAYMENT = "INSERT INTO payments (id, customer, amount) VALUES (?, ?, ?)"
DOUBLE_PRICES = "UPDATE lines SET price = price * 2 WHERE order_id = ?"
ADD_FEES = "UPDATE payments SET amount = amount + 1 WHERE customer = ?"
SUM_LINES = "UPDATE orders SET total = (SELECT sum(price) FROM lines WHERE order_id = ?) WHERE id = ?"

WRITER = """
import asyncio, os, sqlite3

class Writer:
    def __init__(self):
        self.db = sqlite3.connect("remote.sqlite", isolation_level=None, timeout=60)
        self.db.executescript("PRAGMA synchronous = OFF; PRAGMA foreign_keys = ON")

    async def write_batch(self, statements):
        await asyncio.sleep(0.02)
        if os.path.exists("down"):
            with open("refusals", "a") as refusals:
                refusals.write(".")
            raise ConnectionRefusedError("connection refused")

        results = []
        for sql, args in statements:
            try:
                results.append({"ok": True, "rows": self.db.execute(sql, args).fetchall()})
            except sqlite3.Error as error:
                results.append({"ok": False, "error": str(error)})
        return results
"""


def create_sqlite(path):
    database = sqlite3.connect(path, isolation_level=None, timeout=60)
    database.executescript("PRAGMA journal_mode = WAL; PRAGMA foreign_keys = ON;" + SCHEMA + SQLITE_TRIGGER)
    return database


def contents(database):
    return [database.execute(query).fetchall() for query in CONTENTS]


class Shop(contextlib.ExitStack):
    """``layout`` is "db_dir" or "database", and ``kind`` is "writer", "sqlite" or "postgres"."""

    def __init__(self, folder, program, layout, kind, postgres_url=None):
        super().__init__()
        self.folder = folder
        self.program = program
        self.layout = layout
        self.kind = kind
        self.postgres_url = postgres_url
        self.oracle = self.enter_context(contextlib.closing(create_sqlite(":memory:")))

        if kind == "postgres":
            self.remote = self.enter_context(psycopg.connect(postgres_url, autocommit=True))
            self.remote.execute(SCHEMA + POSTGRES_TRIGGER)
        else:
            self.remote = self.enter_context(contextlib.closing(create_sqlite(folder / "remote.sqlite")))

        self.library = compat
        if layout == "database":
            litepost.migrate(folder / "outbox")
            self.outbox = self.enter_context(contextlib.closing(sqlite3.connect(folder / "outbox", timeout=60)))
            self.outbox.execute("PRAGMA journal_mode = WAL")

        (folder / "w.py").write_text(WRITER)
        self.configure()

    def configure(self, keys="", *, ordered="true", tables=TABLES, app_keys=""):
        destination = {
            "writer": "writer_class = 'w:Writer'",
            "sqlite": "type = 'sqlite'\nconnection = { path = 'remote.sqlite', foreign_keys = true }",
            "postgres": f"type = 'postgres'\nconnection.url = '{self.postgres_url}'",
        }[self.kind]
        if ordered and self.layout == "db_dir" and self.kind != "writer":
            destination += f"\nordered_tables = {ordered}"

        app = f"[app.shop]\n{self.layout} = 'outbox'\n{app_keys}"
        config = f"{app}\n[app.shop.db.main]\ntables = {tables}\n{destination}\n{keys}\n"
        (self.folder / "litepost.toml").write_text(config)

    def push(self, table, sql, *args, key=None, is_valid=True):
        if is_valid:
            self.oracle.execute(sql, args)

        if self.layout == "db_dir":
            producer = self.library.SQLMiddleware()
            producer._config = self.library.OutboxConfig(db_dir=self.folder / "outbox")
            producer._push(table, sql, list(args))
            return
        with self.outbox:
            self.outbox.execute("BEGIN IMMEDIATE")
            litepost.enqueue_statement(self.outbox, table, sql, args, key=key)

    def start(self, *arguments, log="log"):
        environment = {**os.environ, "LITEPOST_PYTHON": sys.executable}
        with (self.folder / log).open("a") as output:
            command = [self.program, "run", *arguments]
            relay = subprocess.Popen(command, cwd=self.folder, env=environment, stdout=output, stderr=output)
        self.callback(relay.wait)
        self.callback(relay.kill)
        return relay

    def run(self, *arguments):
        return subprocess.run([self.program, *arguments], cwd=self.folder, capture_output=True, text=True, timeout=90)

    def log(self):
        return (self.folder / "log").read_text()

    def count(self, table):
        return self.remote.execute(f"SELECT count(*) FROM {table}").fetchone()[0]

    def query_outbox(self, table, sql):
        """The first value of a query on the table's file; ``None`` if the relay has yet to create what it reads."""
        path = self.folder / "outbox" / (f"{table}.db" if self.layout == "db_dir" else "")
        with (
            contextlib.suppress(sqlite3.OperationalError),
            contextlib.closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True, timeout=60)) as outbox,
        ):
            return outbox.execute(f"SELECT ({sql})").fetchone()[0]

    def stored_error(self, table):
        return self.query_outbox(table, "SELECT state_error FROM litepost_cursor")

    def wait_for_delivery(self, tables=TABLES):
        """Waits until each cursor is at the end of its log."""
        sql = "SELECT min(acked) = (SELECT max(seq) FROM litepost_outbox) FROM litepost_cursor"
        until(lambda: all(self.query_outbox(table, sql) for table in tables))

    def assert_exact(self):
        assert contents(self.remote) == contents(self.oracle), self.log()

        status = json.loads(self.run("status", "--json").stdout)
        assert {(one["pending"], one["dead"]) for one in status["destinations"]} == {(0, 0)}

    def back_up(self):
        """Copies the destination with its ledger. Returns a function that restores the copy."""
        if self.kind != "postgres":
            backup = self.enter_context(contextlib.closing(sqlite3.connect(":memory:")))
            self.remote.backup(backup)
            return lambda: backup.backup(self.remote)

        tables = [
            name for (name,) in self.remote.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")
        ]
        self.remote.execute("DROP SCHEMA IF EXISTS backup CASCADE; CREATE SCHEMA backup")
        self.remote.execute("; ".join(f"CREATE TABLE backup.{name} AS TABLE {name}" for name in tables))

        # This role fires no trigger, and checks no foreign key.
        statements = ["SET LOCAL session_replication_role = replica"]
        statements += [f"DELETE FROM {name}; INSERT INTO {name} TABLE backup.{name}" for name in tables]
        return lambda: self.remote.execute("; ".join(statements))

    @contextlib.contextmanager
    def rejecting(self, tables):
        """Makes the destination reject every new row of ``tables``."""
        if self.kind == "postgres":
            add = "ALTER TABLE {0} ADD CONSTRAINT reject CHECK (false) NOT VALID"
            drop = "ALTER TABLE {0} DROP CONSTRAINT reject"
        else:
            add = "CREATE TRIGGER reject_{0} BEFORE INSERT ON {0} BEGIN SELECT raise(ABORT, 'rejected'); END"
            drop = "DROP TRIGGER reject_{0}"

        for table in tables:
            self.remote.execute(add.format(table))
        yield
        for table in tables:
            self.remote.execute(drop.format(table))

    @contextlib.contextmanager
    def outage(self):
        if self.kind == "writer":
            (self.folder / "refusals").write_text("")
            (self.folder / "down").touch()
            yield
            (self.folder / "down").unlink()
        elif self.kind == "sqlite":
            self.remote.execute("BEGIN IMMEDIATE")
            yield
            self.remote.execute("ROLLBACK")
        else:
            server, _, name = self.postgres_url.rpartition("/")
            with psycopg.connect(f"{server}/postgres", autocommit=True) as admin:
                admin.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
                others = "FROM pg_stat_activity WHERE datname = current_database() AND pid != pg_backend_pid()"
                until(lambda: not self.remote.execute(f"SELECT pg_terminate_backend(pid) {others}").fetchall())
                yield
                admin.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")
