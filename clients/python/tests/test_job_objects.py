"""The objects for tracked jobs in SQLite: an outbox without them, adding and removing them, and reading them."""

import contextlib
import sqlite3
from datetime import timedelta

import pytest

import litepost
from litepost import _job_status, _migration, testing
from litepost._database import opened

OBJECTS = "SELECT type, name, sql FROM sqlite_master WHERE name LIKE 'litepost_relay_job%' ORDER BY name"
export = litepost.Jobs().job(name="export", track=True)(lambda: None)


def drop_job_objects(conn):
    for kind, name, _ in conn.execute(OBJECTS).fetchall():
        conn.execute(f"DROP {kind} IF EXISTS {name}")


def test_an_outbox_without_them_is_sound(conn):
    drop_job_objects(conn)
    litepost.require_current(conn)
    testing.reset(conn)
    conn.execute("BEGIN")
    due = export.enqueue(conn).id
    later = export.using(deliver_after=timedelta(hours=1)).enqueue(conn).id

    assert [litepost.cancel(conn, due, stop=True), litepost.cancel(conn, later)] == [False, True]
    assert [event.cancelled for event in testing.events(conn)] == [False, True]
    with pytest.raises(litepost.NotMigrated, match="no tables for tracked jobs .hint: run `litepost migrate`"):
        litepost.job_status(conn, due)

    assert litepost.migrate(conn) == (3, 3)
    assert litepost.job_status(conn, due).state == "waiting"


def test_migrate_adds_each_one_that_is_missing(conn):
    complete = conn.execute(OBJECTS).fetchall()
    assert len(complete) == 7
    for kind, name, _ in complete:
        conn.execute(f"DROP {kind} {name}")
        litepost.migrate(conn)
        assert conn.execute(OBJECTS).fetchall() == complete


def test_an_outbox_is_removed_with_them_and_installed_over_their_remains(conn):
    with opened(conn) as database:
        _migration.uninstall(database)
    assert conn.execute("SELECT name FROM sqlite_master").fetchall() == [("orders",)]

    conn.execute("CREATE TABLE litepost_relay_job_cancel (id TEXT, stop INTEGER) STRICT")
    assert litepost.migrate(conn) == (None, 3)
    assert len(conn.execute(OBJECTS).fetchall()) == 7


def test_a_status_is_one_select_that_needs_no_lock_and_scans_nothing(tx, path):
    id = export.enqueue(tx).id
    tx.commit()
    tx.execute("BEGIN IMMEDIATE")

    statements = []
    with contextlib.closing(sqlite3.connect(path, timeout=0)) as reader:
        reader.text_factory = bytes
        reader.row_factory = lambda cursor, row: {}
        reader.set_trace_callback(statements.append)
        assert litepost.job_status(reader, id).state == "waiting"
    assert [statement.split()[0] for statement in statements] == ["SELECT"]

    plan = [row[3] for row in tx.execute(f"EXPLAIN QUERY PLAN {_job_status._SQLITE}", [id] * 3)]
    assert [step.split()[0] for step in plan if "litepost_" in step] == ["SEARCH"] * 3


def test_wrong_arguments_are_refused(tx):
    with pytest.raises(TypeError, match="not Enqueued; pass the `id`"):
        litepost.job_status(tx, export.enqueue(tx))
    with pytest.raises(TypeError, match="stop=True needs the job's id"):
        litepost.cancel(tx, topic="jobs", dedup_key="export:7", stop=True)
    with pytest.raises(TypeError, match="stop must be True or False"):
        litepost.cancel(tx, "a", stop="no")
