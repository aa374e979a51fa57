"""A ``db_dir`` whose first table is slow, and values that sqloutbox stored."""

from __future__ import annotations

from decimal import Decimal

import pytest
from test_writer_relay import WRITER, Site, dead_letters, site  # noqa: F401
from waiting import until

from litepost import compat

SCHEMA = """
DROP TABLE t;
CREATE TABLE users (id INTEGER PRIMARY KEY, mail TEXT UNIQUE, credit INTEGER DEFAULT 0, n INTEGER DEFAULT 0, at TEXT);
CREATE TABLE t (mail TEXT REFERENCES users (mail) ON UPDATE CASCADE, v INTEGER);
CREATE TRIGGER pay AFTER INSERT ON t BEGIN UPDATE users SET credit = credit - new.v WHERE mail = new.mail; END;
INSERT INTO users (id, mail) VALUES (1, 'busy'), (2, 'old');
"""
# Each needs a call of its own.
BUSY = [("UPDATE users SET n = n + ?, at = ? WHERE id = ?", [1, str(at), 1]) for at in range(100)]
INSERT = "INSERT INTO t (mail, v) VALUES (?, ?)"


@pytest.mark.parametrize(
    ("last", "later", "expected"),
    [
        (
            ("UPDATE users SET mail = ? WHERE id = ?", ["new", 2]),
            ("UPDATE t SET v = v + ? WHERE mail = ?", [7, "new"]),
            (0, 7),
        ),
        (("UPDATE users SET credit = ? WHERE id = ?", [100, 2]), (INSERT, ["old", 7]), (93, 7)),
    ],
    ids=["cascaded key", "trigger"],
)
def test_no_statement_goes_ahead_of_a_busy_table(site: Site, last, later, expected) -> None:  # noqa: F811
    site.remote.executescript(SCHEMA)
    site.configure("batch_size = 500", tables=("users", "t"))
    slow = WRITER.replace("results = []", "results = await asyncio.sleep(0.1, [])")
    (site.folder / "w.py").write_text(slow.replace("synchronous = OFF", "foreign_keys = ON"))
    producer = compat.SQLMiddleware()
    producer._config = compat.OutboxConfig(db_dir=site.folder / "q")
    producer._push("users", *BUSY[0])
    producer._push("t", INSERT, ["old", 0])
    with site.daemon():
        until(site.rows)
        producer._push_many("users", [*BUSY, last])
        producer._push("t", *later)
        until(lambda: not any(health.depth for health in compat.health_all(site.folder / "q")))
    found = site.remote.execute("SELECT credit, sum(v) FROM users JOIN t USING (mail)").fetchone()
    assert (found, dead_letters(site)) == (expected, 0)


def test_a_built_in_type_stores_what_sqlite_makes_of_a_value(site: Site) -> None:  # noqa: F811
    site.remote.executescript("DROP TABLE t; CREATE TABLE t (v REAL)")
    site.configure(kind="type = 'sqlite'\nconnection = { path = 'remote.sqlite' }")
    site.push([str(Decimal(100) / 3)])
    site.run("run", "--until-idle")
    assert site.rows() == [pytest.approx(100 / 3)]
