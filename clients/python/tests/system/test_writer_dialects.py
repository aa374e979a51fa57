"""Writer objects whose databases are PostgreSQL and MariaDB."""

import psycopg
import pymysql
import pytest

from litepost._writer.effect import effect_of
from test_writer import ASSIGN, DELETE, INSERT, OK, Transactional, Writer, deliver, kill_after, kinds, offline
from test_writer_doubts import INCREMENTS, Stopping, losing_an_answer


@pytest.mark.parametrize("server", ["postgres", "postgres in a transaction", "mariadb"])
def test_other_dialects_get_the_column_and_repeat_no_row(tmp_path, request, server):
    if server == "mariadb":
        db = pymysql.connect(host="127.0.0.1", port=request.getfixturevalue("mariadb"), user="root", autocommit=True)
        setup = ["CREATE DATABASE IF NOT EXISTS writer", "USE writer"]
    else:
        db, setup = psycopg.connect(request.getfixturevalue("postgres"), autocommit=True), []
    with db:
        writer = Transactional(db) if "transaction" in server else Writer(db)
        writer.mark = "%s"
        for sql in [*setup, "CREATE TEMPORARY TABLE t (id SERIAL, v INTEGER NOT NULL)"]:
            writer.execute(sql)
        kill_after(writer, 2, tmp_path, [1, 2, 3])
        assert kinds(deliver(tmp_path, writer, [1, 2, 3, 4, None])) == ["ok"] * 4 + ["dead"]
        assert deliver(tmp_path / "fresh", writer, [5], old=True) == [OK]
        assert writer.column() == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("server", ["postgres", "mariadb"])
def test_other_dialects_take_the_test_statements(tmp_path, request, server):
    if server == "mariadb":
        db = pymysql.connect(host="127.0.0.1", port=request.getfixturevalue("mariadb"), user="root", autocommit=True)
        setup = ["CREATE DATABASE IF NOT EXISTS probes", "USE probes", "DROP TABLE IF EXISTS t"]
        hiding = "REPLACE INTO t (v) VALUES (?)"
    else:
        db, setup = psycopg.connect(request.getfixturevalue("empty_postgres"), autocommit=True), []
        hiding = "INSERT INTO t (v) VALUES (?) ON CONFLICT DO NOTHING"
    with db:
        writer = Writer(db)
        writer.mark, writer.returns_rows = "%s", False
        for sql in [*setup, "CREATE TABLE t (id SERIAL, v INTEGER NOT NULL)"]:
            writer.execute(sql)
        offline(writer, tmp_path, [1, (hiding, [2])])
        writer.execute("INSERT INTO t (v, outbox_seq) VALUES (7, 1), (8, 2)")
        assert deliver(tmp_path, writer, [1, (hiding, [2])]) == [OK] * 2
        assert writer.column() == [7, 8, 1, 2]
        for sql in (INSERT, ASSIGN, DELETE):
            assert writer.execute(effect_of(sql).probe)["rows_affected"] == 0


@pytest.mark.parametrize("server", ["postgres", "mariadb"])
@pytest.mark.parametrize("executed", [0, None], ids=["not executed", "executed"])
@pytest.mark.usefixtures("pauses")
def test_the_marker_settles_a_call_in_other_dialects(tmp_path, request, server, executed):
    if server == "mariadb":
        db = pymysql.connect(host="127.0.0.1", port=request.getfixturevalue("mariadb"), user="root", autocommit=True)
        setup = ["CREATE DATABASE IF NOT EXISTS markers", "USE markers", "DROP TABLE IF EXISTS t"]
    else:
        db, setup = psycopg.connect(request.getfixturevalue("empty_postgres"), autocommit=True), []
    with db:
        writer = Stopping(db)
        writer.mark, writer.returns_rows = "%s", False
        for sql in [*setup, "CREATE TABLE t (id INTEGER, v INTEGER)", "INSERT INTO t VALUES (1, 0), (2, 0)"]:
            writer.execute(sql)

        link = losing_an_answer(writer, executed=executed)
        assert (deliver(tmp_path, link, INCREMENTS, attempts=2), writer.column()) == ([OK] * 2, [1, 10])
