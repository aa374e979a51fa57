"""A ``db_dir`` whose first table is slow, and values that sqloutbox stored."""

from __future__ import annotations

from decimal import Decimal

import pytest
from test_writer_relay import WRITER, Site, dead_letters, site  # noqa: F401
from waiting import until

from litepost import compat

SCHEMA = """
DROP TABLE t;
CREATE TABLE users (id INTEGER PRIMARY KEY, n INTEGER DEFAULT 0, at TEXT);
CREATE TABLE t (v INTEGER NOT NULL REFERENCES users ON DELETE CASCADE, seen INTEGER);
CREATE TRIGGER progress AFTER INSERT ON t BEGIN UPDATE t SET seen = (SELECT max(n) FROM users) WHERE rowid = new.rowid; END;
INSERT INTO users (id) VALUES (1), (2);
"""
# The later table can wait for a batch of up to 40 statements at each step: connecting, its setup, and its own wait.
BUSY = [("UPDATE users SET n = n + ?, at = ? WHERE id = ?", [1, str(at), 1]) for at in range(250)]
NEW_USER = ("INSERT INTO users (id) VALUES (?)", [3])
INSERT = "INSERT INTO t (v) VALUES (?)"


@pytest.mark.parametrize(
    ("last", "later", "goes_ahead"),
    [
        (NEW_USER, (INSERT, [2]), True),
        (NEW_USER, (INSERT, [3]), False),
        (NEW_USER, ("INSERT INTO t (v) VALUES ((SELECT max(id) FROM users))", []), False),
        (("REPLACE INTO users (id) VALUES (?)", [2]), (INSERT, [2]), False),
    ],
    ids=["unrelated", "foreign key", "subquery", "cascade"],
)
def test_only_a_plain_statement_goes_ahead_of_a_slow_table(site: Site, last, later, goes_ahead) -> None:  # noqa: F811
    site.remote.executescript(SCHEMA)
    site.configure("batch_size = 500\nmax_attempts = 1", tables=("users", "t"))
    slow = WRITER.replace("results = []", "results = await asyncio.sleep(0.1, [])")
    (site.folder / "w.py").write_text(slow.replace("synchronous = OFF", "foreign_keys = ON"))
    producer = compat.SQLMiddleware()
    producer._config = compat.OutboxConfig(db_dir=site.folder / "q")
    producer._push_many("users", [*BUSY, last])
    producer._push("t", *later)
    with site.daemon():
        until(lambda: not any(health.depth for health in compat.health_all(site.folder / "q")))
    [(seen,)] = site.remote.execute("SELECT seen FROM t").fetchall()
    assert (seen < len(BUSY), dead_letters(site)) == (goes_ahead, 0)


def test_a_built_in_type_stores_what_sqlite_makes_of_a_value(site: Site) -> None:  # noqa: F811
    site.remote.executescript("DROP TABLE t; CREATE TABLE t (v REAL)")
    site.configure(kind="type = 'sqlite'\nconnection = { path = 'remote.sqlite' }")
    site.push([str(Decimal(100) / 3)])
    site.run("run", "--until-idle")
    assert site.rows() == [pytest.approx(100 / 3)]
