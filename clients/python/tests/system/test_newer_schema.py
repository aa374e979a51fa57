"""A newer schema admits producers unless their contract has changed. Nothing repairs, empties or drops it."""

import os
import sqlite3
import subprocess
import sys
from contextlib import closing

import psycopg
import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.operations import Operations

import litepost
import litepost.alembic
from litepost import compat, testing

DJANGO = """
import ast, os, django
from django.conf import settings
from django.core.management import call_command
settings.configure(INSTALLED_APPS=["litepost.django"], DATABASES={"default": ast.literal_eval(os.environ["DATABASE"])})
django.setup()
call_command("sqlmigrate", "litepost", "0001")
call_command("migrate")
"""


class Newer:
    """A database after the next migration, which replaces a table of the relay."""

    def __init__(self, source):
        self.source, self.is_postgres = source, isinstance(source, str)
        self.known = litepost.migrate(source).to_version
        self.version = self.known + 1
        self.sql("ALTER TABLE litepost_tally RENAME TO litepost_relay_tally")
        self.sql(f"INSERT INTO litepost_schema VALUES ({self.version}, 0, 'later')")

    def connect(self):
        return closing(psycopg.connect(self.source) if self.is_postgres else sqlite3.connect(self.source))

    def sql(self, statement):
        with self.connect() as conn:
            cursor = conn.execute(statement)
            rows = cursor.description and cursor.fetchall()
            conn.commit()
            return rows

    def declare(self, oldest, version=None):
        name = f"min_producer_version_{version or self.version}"
        self.sql(f"DELETE FROM litepost_meta WHERE name = '{name}'")
        self.sql(f"INSERT INTO litepost_meta VALUES ('{name}', '{oldest}')")

    def schema(self):
        catalog = "SELECT relname FROM pg_class WHERE relname ^@ 'litepost' ORDER BY 1"
        if not self.is_postgres:
            catalog = "SELECT sql FROM sqlite_master WHERE name GLOB 'litepost*' ORDER BY name"
        return self.sql(catalog), self.sql("SELECT * FROM litepost_schema ORDER BY 1")

    def alembic(self, operation):
        url = self.source.replace("postgres://", "postgresql://") if self.is_postgres else f"sqlite:///{self.source}"
        engine = sqlalchemy.create_engine(
            url.replace("postgresql://", "postgresql+psycopg://"), poolclass=sqlalchemy.NullPool
        )
        with engine.begin() as conn:
            context = MigrationContext.configure(conn, opts={"include_name": litepost.alembic.include_name})
            with Operations.context(context):
                operation()
            return compare_metadata(context, sqlalchemy.MetaData())

    def django(self):
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(self.source)}
        if self.is_postgres:
            options = psycopg.conninfo.conninfo_to_dict(self.source)
            database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
        env = {**os.environ, "DATABASE": repr(database)}
        return subprocess.run([sys.executable, "-c", DJANGO], env=env, capture_output=True, text=True)


@pytest.fixture(params=["sqlite", "postgres"])
def newer(request, tmp_path):
    return Newer(request.getfixturevalue("empty_postgres") if request.param == "postgres" else tmp_path / "shop.db")


def test_producers_work_and_change_no_schema(newer):
    newer.declare(newer.known)
    before = newer.schema()
    assert litepost.migrate(newer.source) == (newer.version, newer.version)
    litepost.require_current(newer.source)
    assert newer.alembic(litepost.alembic.install) == [], "autogenerate would drop the relay's table"
    done = newer.django()
    assert done.returncode == 0, done.stderr
    assert newer.schema() == before
    with newer.connect() as conn:
        litepost.set_max_pending(conn, 10)
        conn.execute("CREATE TABLE orders (id integer)")
        conn.execute("INSERT INTO orders VALUES (1)")
        litepost.enqueue(conn, "orders", "x")
        conn.commit()
    assert newer.sql("SELECT topic FROM litepost_outbox") == [("orders",)]


def test_the_relays_tables_are_neither_emptied_nor_dropped(newer):
    newer.declare(newer.known)
    with pytest.raises(litepost.SchemaNewer):
        testing.reset(newer.source)
    with pytest.raises(litepost.SchemaNewer):
        newer.alembic(litepost.alembic.uninstall)


def test_a_producer_still_needs_its_trigger(newer):
    newer.declare(newer.known)
    newer.sql("DROP TRIGGER litepost_outbox_insert" + " ON litepost_outbox" * newer.is_postgres)
    with pytest.raises(litepost.SchemaDamaged, match="litepost_outbox_insert"):
        litepost.migrate(newer.source)


@pytest.mark.parametrize("row", ["changed", "of an earlier migration", "unreadable"])
def test_another_contract_is_refused(newer, row):
    if row == "of an earlier migration":
        newer.declare(newer.known, version=newer.known)
    else:
        newer.declare(newer.version if row == "changed" else "any")
    for call in (litepost.migrate, litepost.require_current, lambda _: newer.alembic(litepost.alembic.install)):
        with pytest.raises(litepost.SchemaNewer, match=f"schema version {newer.version}"):
            call(newer.source)
    if row == "changed":
        assert "SchemaNewer" in newer.django().stderr


def test_compat_enqueues_but_does_not_consume(tmp_path):
    newer = Newer(tmp_path / "orders.db")
    with pytest.raises(compat.exceptions.SchemaVersionError):
        compat.Outbox(newer.source, "orders")
    newer.declare(newer.known)
    with litepost.Outbox(newer.source) as outbox:
        outbox.enqueue("other", "x")
    with closing(compat.Outbox(newer.source, "orders")) as outbox:
        seq = outbox.enqueue("INSERT INTO orders VALUES (?)", b"[1]")
        for consume in (lambda: outbox.mark_synced([seq]), lambda: outbox.seed_sequence(9)):
            with pytest.raises(compat.exceptions.SchemaVersionError):
                consume()
    assert newer.sql("SELECT topic FROM litepost_outbox ORDER BY seq") == [("other",), ("orders",)]
