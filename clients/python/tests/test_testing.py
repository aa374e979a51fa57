"""litepost.testing, and the values that payloads may hold."""

from __future__ import annotations

import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pytest

import litepost
from conftest import ROOT
from litepost import testing
from litepost.testing import litepost_database, litepost_outbox  # noqa: F401


def test_decimals_times_and_uuids_are_exact_strings(tx):
    exact, one = "12345678901234567890123456789012.10", "00000000-0000-0000-0000-000000000001"
    at = datetime(2026, 1, 2, 3, 4, 5, 6, timezone.utc)
    payload = [Decimal(exact), at, date(2026, 1, 2), time(3, 4), {UUID(int=1): UUID(int=1)}]
    litepost.enqueue(tx, "t", payload, headers={"id": UUID(int=1)})
    (event,) = testing.assert_enqueued(tx, "t", payload)
    assert event.payload == [exact, "2026-01-02T03:04:05.000006+00:00", "2026-01-02", "03:04:00", {one: one}]
    assert event.headers == {"id": one}
    for bad in ([Decimal("NaN")], {one: 1, UUID(int=1): 2}):
        with pytest.raises(ValueError, match=r"^payload: "):
            litepost.enqueue(tx, "t", bad)


def test_the_fixture(litepost_outbox):  # noqa: F811
    with litepost.Outbox(litepost_outbox.database) as outbox:
        outbox.enqueue("a", {"n": 1}, key=7, type="A")
        outbox.enqueue("b", b"\x00")
        outbox.enqueue("b", "[text")
    assert [event.payload for event in litepost_outbox.events("b")] == [b"\x00", "[text"]
    litepost_outbox.assert_enqueued("a", {"n": 1}, key=7, type="A")
    with pytest.raises(AssertionError, match=r"found 0; the outbox holds:\n  topic='a', key='7'"):
        litepost_outbox.assert_enqueued("a", {"n": 2})
    litepost_outbox.reset()
    litepost_outbox.assert_enqueued(count=0)


def test_no_framework_is_imported():
    code = "import sys, litepost.testing; assert not {'pytest', 'django', 'sqlalchemy'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_reset_keeps_the_triggers_and_the_limit(conn):
    litepost.set_max_pending(conn, 1)
    for _ in range(2):
        conn.execute("BEGIN")
        assert litepost.enqueue(conn, "t", "x", key="k", version=1, dedup_key="d").seq == 1
        with pytest.raises(litepost.OutboxFull):
            litepost.enqueue(conn, "t", "y")
        with pytest.raises(sqlite3.IntegrityError):
            conn.execute("DELETE FROM litepost_outbox")
        conn.commit()
        testing.reset(conn)


CONFIG = """
[app.shop]
database = "shop.db"
[app.shop.db.copy]
tables = ["t"]
type = "sqlite"
connection = { path = "copy.db" }
[app.shop.sink.out]
type = "stdout"
[app.shop.sink.audit]
type = "file"
connection = { path = "events.jsonl" }
"""


def test_reset_of_a_file_that_a_relay_uses(path, program, monkeypatch):
    monkeypatch.chdir(path.parent)
    Path("litepost.toml").write_text(CONFIG)

    def enqueue(number):
        with litepost.Outbox(path) as outbox:
            outbox.enqueue_statement("t", "INSERT INTO t VALUES (?)", [number])

    with closing(sqlite3.connect("copy.db")) as copy:
        copy.execute("CREATE TABLE t (n)")
        enqueue(1)
        with subprocess.Popen([program, "run"], stdout=subprocess.PIPE) as relay:
            try:
                assert relay.stdout.readline()
                with pytest.raises(litepost.LitepostError, match="a relay is delivering"):
                    testing.reset(path, force=True)
            finally:
                relay.terminate()
        enqueue(2)
        with pytest.raises(litepost.LitepostError, match="undelivered events"):
            testing.reset(path)
        for number in (3, 4):
            subprocess.run([program, "run", "--until-idle"], check=True, capture_output=True)
            testing.reset(path)
            enqueue(number)
        for command in (["run", "--until-idle"], ["verify"]):
            subprocess.run([program, *command], check=True, capture_output=True)
        assert copy.execute("SELECT n FROM t").fetchall() == [(1,), (2,), (3,), (4,)]
    assert len(Path("events.jsonl").read_text().splitlines()) == 4


def test_force_resets_a_format_1_file(tmp_path):
    path = shutil.copy(ROOT / "tests/release/format-1/shop.db", tmp_path)
    assert testing.events(path)
    testing.reset(path, force=True)
    assert testing.events(path) == []
    assert litepost.migrate(path) == (1, 3)


def test_a_cancelled_event_is_listed_counted_and_marked(tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        litepost.migrate(connection)
        connection.execute("BEGIN")
        for name in "ab":
            litepost.enqueue(connection, "t", {}, id=name, deliver_after=timedelta(days=1))
        assert litepost.cancel(connection, id="a")
        assert [event.cancelled for event in testing.assert_enqueued(connection, "t", count=2)] == [True, False]
