"""The schema is the program's own, byte for byte, and migrating is safe whoever else does it at once."""

from __future__ import annotations

import itertools
import json
import shutil
import sqlite3
import subprocess
import sys

import pytest
import sqlalchemy

import litepost
from conftest import ROOT
from litepost import schema

SQL = ROOT / "crates" / "litepost" / "sql"


def objects(path):
    connection = sqlite3.connect(path)
    try:
        return set(connection.execute("SELECT type, name, sql FROM sqlite_master WHERE name NOT LIKE 'sqlite_%'"))
    finally:
        connection.close()


def test_the_migrations_are_the_programs_own_files():
    from importlib.resources import files

    ours = {entry.name: entry.read_bytes() for entry in files("litepost").joinpath("sql").iterdir()}
    assert ours == {"schema.json": (SQL / "schema.json").read_bytes()}
    assert json.loads(ours["schema.json"])["version"] == schema.VERSION


def test_the_program_makes_the_same_objects(tmp_path, program):
    ours, theirs = tmp_path / "ours.db", tmp_path / "theirs.db"
    assert litepost.migrate(ours) == (None, schema.VERSION)
    subprocess.run([program, "migrate", "--database", str(theirs)], check=True, capture_output=True)
    assert objects(ours) == objects(theirs)
    # Each finds the other's file up to date.
    assert litepost.migrate(theirs) == (schema.VERSION, schema.VERSION)
    subprocess.run([program, "migrate", "--database", str(ours)], check=True, capture_output=True)
    assert objects(ours) == objects(theirs)


def test_ddl_makes_the_same_objects(tmp_path):
    litepost.migrate(tmp_path / "a.db")
    connection = sqlite3.connect(tmp_path / "b.db")
    connection.executescript("BEGIN;" + litepost.ddl() + "COMMIT;")
    connection.close()
    assert objects(tmp_path / "a.db") == objects(tmp_path / "b.db")


def test_ten_processes_open_a_new_file_at_once(tmp_path):
    code = (
        "import sys, time, litepost\n"
        "while time.time() < float(sys.argv[2]): pass\n"
        "print(litepost.migrate(sys.argv[1]).from_version)\n"
        "litepost.Outbox(sys.argv[1], create=True).enqueue('t', 'x')\n"
    )
    import time

    for attempt in range(3):
        path = tmp_path / f"{attempt}.db"
        start = str(time.time() + 1)
        processes = [
            subprocess.Popen([sys.executable, "-c", code, path, start], stdout=subprocess.PIPE, text=True)
            for _ in range(10)
        ]
        found = sorted(process.communicate(timeout=60)[0].strip() for process in processes)
        assert [process.returncode for process in processes] == [0] * 10
        assert found == ["3"] * 9 + ["None"]
        connection = sqlite3.connect(path)
        assert connection.execute("SELECT count(*), max(seq) FROM litepost_outbox").fetchone() == (10, 10)
        assert connection.execute("SELECT count(*) FROM litepost_schema").fetchone() == (3,)
        connection.close()


def test_the_applications_pragmas_and_tables_stay(tmp_path):
    path = tmp_path / "app.db"
    connection = sqlite3.connect(path)
    connection.executescript("PRAGMA page_size=8192; PRAGMA user_version=77; CREATE TABLE litepost_stamps (x);")
    connection.close()
    litepost.migrate(path)
    connection = sqlite3.connect(path)
    pragmas = [
        connection.execute(f"PRAGMA {name}").fetchone()[0] for name in ("page_size", "user_version", "journal_mode")
    ]
    assert pragmas == [8192, 77, "delete"]
    connection.close()


@pytest.mark.parametrize("isolation", ["", None])
def test_a_connection_can_be_given(tmp_path, isolation):
    connection = sqlite3.connect(tmp_path / "x.db", isolation_level=isolation)
    connection.row_factory = sqlite3.Row
    assert litepost.migrate(connection) == (None, 3)
    assert litepost.migrate(connection) == (3, 3)
    assert not connection.in_transaction
    assert connection.isolation_level == isolation
    connection.close()


def changed(tmp_path, sql, *, migrated=True):
    path = tmp_path / "x.db"
    if migrated:
        litepost.migrate(path)
    connection = sqlite3.connect(path)
    connection.executescript(sql)
    connection.close()
    return path


@pytest.mark.parametrize(
    ("sql", "migrated", "error", "message"),
    [
        (
            "INSERT INTO litepost_schema VALUES (4, 0, 'x')",
            True,
            litepost.SchemaNewer,
            "schema version 4, but this package supports up to 3",
        ),
        (
            "CREATE TABLE Litepost_Outbox (x)",
            False,
            litepost.ForeignObject,
            "an object named litepost_outbox that litepost did not create",
        ),
        ("CREATE VIEW litepost_meta AS SELECT 1", False, litepost.ForeignObject, "litepost_meta"),
        ("CREATE TABLE litepost_schema (version)", False, litepost.ForeignObject, "litepost_schema"),
        (
            "CREATE TABLE litepost_schema (version, applied_at, applied_by)",
            False,
            litepost.ForeignObject,
            "litepost_schema",
        ),
        ("DROP TRIGGER litepost_outbox_update", True, litepost.SchemaDamaged, "litepost_outbox_update is missing"),
    ],
)  # fmt: skip
def test_what_is_refused(tmp_path, sql, migrated, error, message):
    path = changed(tmp_path, sql, migrated=migrated)
    before = objects(path)
    for attempt in (
        lambda: litepost.migrate(path),
        lambda: litepost.Outbox(path),
        lambda: litepost.Outbox(path, create=True),
    ):
        with pytest.raises(error, match=message):
            attempt()
    assert objects(path) == before


def test_files_that_are_no_database(tmp_path):
    with pytest.raises(FileNotFoundError, match="does not exist"):
        litepost.migrate(tmp_path / "x.db", create=False)
    with pytest.raises(FileNotFoundError):
        litepost.Outbox(tmp_path / "x.db")
    with pytest.raises(IsADirectoryError):
        litepost.migrate(tmp_path)
    (tmp_path / "text.db").write_text("not a database" * 100)
    with pytest.raises(sqlite3.DatabaseError, match="not a database"):
        litepost.migrate(tmp_path / "text.db")
    assert not (tmp_path / "x.db").exists()


def test_odd_paths(tmp_path):
    for name in ("a b?mode=ro#x%20.db", "Zoë.db"):
        litepost.migrate(tmp_path / name)
        assert (tmp_path / name).is_file()


def test_a_limit_that_is_there_already_is_not_made_again(tmp_path, program):
    path = tmp_path / "shop.db"
    litepost.migrate(path)
    connection = sqlite3.connect(path)

    def changes():
        return connection.execute("PRAGMA schema_version").fetchone()[0]

    seen = [changes()]
    for limit in (None, 3, 3, 4, None, None):
        litepost.set_max_pending(connection, limit)
        assert schema.max_pending(connection) == limit
        seen.append(changes())
    assert [a != b for a, b in itertools.pairwise(seen)] == [False, True, False, True, True, False]
    # The program's own is the same.
    subprocess.run([program, "migrate", "--database", str(path), "--max-pending", "5"], check=True, capture_output=True)
    before = changes()
    litepost.set_max_pending(connection, 5)
    assert changes() == before
    connection.close()


def test_an_application_that_trusts_no_schema_still_reads_its_own_tables(tmp_path):
    path = tmp_path / "shop.db"
    litepost.migrate(path, create=True)
    application = sqlite3.connect(path)
    application.execute("PRAGMA trusted_schema = OFF")
    application.execute("CREATE TABLE orders (id INTEGER PRIMARY KEY)")
    assert application.execute("SELECT count(*) FROM orders").fetchone() == (0,)
    assert application.execute("SELECT count(*) FROM litepost_outbox").fetchone() == (0,)
    application.close()


def test_an_application_that_trusts_no_schema_enqueues_and_alters_its_tables(tmp_path):
    litepost.migrate(tmp_path / "shop.db")
    application = sqlite3.connect(tmp_path / "shop.db")
    application.execute("PRAGMA trusted_schema = OFF")
    insert = "INSERT INTO litepost_outbox (topic, key, payload, headers, version) VALUES ('t', 'k', 'p', ?, ?)"
    application.execute(insert, ('{"a": 1}', 1))
    for headers, version in (("[]", 2), ("{a}", 2), ("{}", 1)):
        with pytest.raises(sqlite3.DatabaseError, match=r"JSON|version already"):
            application.execute(insert, (headers, version))
    assert application.execute("SELECT headers FROM litepost_outbox").fetchall() == [('{"a": 1}',)]
    application.executescript("CREATE TABLE new_orders (id); ALTER TABLE new_orders RENAME TO orders")
    application.close()


def test_only_migrate_upgrades_a_format_1_file(tmp_path):
    path = shutil.copy(ROOT / "tests/release/format-1/shop.db", tmp_path)
    before = objects(path)
    for create in (False, True):
        with litepost.Outbox(path, create=create) as outbox:
            outbox.enqueue("t", "p")
    assert objects(path) == before
    assert litepost.migrate(path) == (1, 3)
    litepost.migrate(tmp_path / "new.db")
    assert {row[:2] for row in objects(path)} >= {row[:2] for row in objects(tmp_path / "new.db")}
    assert "litepost_take_version" not in {row[1] for row in objects(path)}


def test_the_byte_limit_raises_outbox_full(tmp_path, program):
    sink = "[app.a.sink.out]\ntype = 'stdout'\n"
    (tmp_path / "litepost.toml").write_text("[app.a]\ndatabase = 'a.db'\nmax_pending_bytes = 1024\n" + sink)
    subprocess.run([program, "migrate"], cwd=tmp_path, check=True, capture_output=True)
    connection = sqlite3.connect(tmp_path / "a.db")
    connection.execute("BEGIN")
    litepost.enqueue(connection, "t", "x" * 1024)
    with pytest.raises(litepost.OutboxFull, match="max_pending_bytes is 1024, and at least that many bytes") as caught:
        litepost.enqueue(connection, "t", "x")
    assert (caught.value.setting, caught.value.max_pending) == ("max_pending_bytes", 1024)
    connection.close()


def test_create_false_gets_a_warning_where_it_has_no_effect(path, recwarn):
    engine = sqlalchemy.create_engine(f"sqlite:///{path}")
    for name in (path, str(path), engine.url):
        litepost.migrate(name, create=False)
    litepost.migrate(engine)
    assert not [each for each in recwarn if each.category is UserWarning]

    with pytest.warns(UserWarning, match="ignores create=False"):
        litepost.migrate(engine, create=False)
    engine.dispose()
