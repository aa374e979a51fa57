"""sqloutbox's Turso configuration on a real tursodb, through its writer and through the built-in type."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sqlite3
from pathlib import Path
from typing import Any

import pytest

import litepost
import servers
from litepost import compat
from litepost.compat.cli import TursoWriter
from test_writer import ADD, OK, deliver, kinds
from test_writer_doubts import INCREMENTS
from test_writer_relay import INSERT, Site, dead_letters
from waiting import until

ADD_LINE = "INSERT INTO lines (order_id, price) VALUES (?, ?)"
ADD_GIFT_LINE = "INSERT INTO lines (order_id, price, note) VALUES (?, ?, 'gift')"
ADD_ORDER = "INSERT INTO orders (id) VALUES (?)"


@pytest.mark.parametrize("kind", ["writer_class = 'litepost.compat.cli:TursoWriter'", "type = 'turso'"])
def test_numbered_inserts_arrive_and_a_bad_row_is_a_dead_letter(tmp_path: Path, program: str, kind: str) -> None:
    site = Site(tmp_path, program)
    with contextlib.closing(site.remote), servers.tursodb() as url:

        def rows(sql: str, args: Any = ()) -> list[Any]:
            return asyncio.run(TursoWriter(url, "").write_batch([(sql, args)]))[0]["rows"]

        rows("CREATE TABLE t (v NOT NULL, k UNIQUE)")
        keys = f"inject_outbox_seq = true\nconnection = {{ db_url = '{url}', db_token = 'token' }}"
        site.configure(keys, kind=kind)
        upsert = "INSERT INTO t (v, k) VALUES (?, 1) ON CONFLICT (k) DO UPDATE SET v = excluded.v"
        producer = compat.SQLMiddleware()
        producer._config = compat.OutboxConfig(db_dir=tmp_path / "q")
        producer._push_many("t", [(INSERT, [1]), (INSERT, [None]), (upsert, [2]), (upsert, [3])])
        site.run("run", "--until-idle")
        assert (rows("SELECT v, outbox_seq FROM t"), dead_letters(site)) == ([[1, 1], [3, 3]], 1)
        assert rows("SELECT :a, ':a', @b, :a", {"a": 1, "b": 2}) == [[1, ":a", 2, 1]]


def test_an_order_waits_for_its_rejected_line(tmp_path: Path, path: Path, program: str) -> None:
    site = Site(tmp_path, program)
    with contextlib.closing(site.remote), contextlib.closing(sqlite3.connect(path)) as outbox, servers.tursodb() as url:

        def rows(sql: str) -> list[Any]:
            return asyncio.run(TursoWriter(url, "").write_batch([(sql, [])]))[0]["rows"]

        rows("CREATE TABLE orders (id INTEGER PRIMARY KEY, total INTEGER)")
        rows("CREATE TABLE lines (order_id INTEGER, price INTEGER)")
        rows(
            "CREATE TRIGGER sums AFTER INSERT ON orders BEGIN "
            "UPDATE orders SET total = (SELECT sum(price) FROM lines WHERE order_id = new.id) WHERE id = new.id; END"
        )
        (tmp_path / "outbox.toml").write_text(
            f"[app.a]\ndatabase = '{path.name}'\n[app.a.db.r]\nwriter_class = 'litepost.compat.cli:TursoWriter'\n"
            "tables = ['lines', 'orders']\nretry = { first = '100ms', cap = '200ms', max_attempts = 1000 }\n"
            f"connection = {{ db_url = '{url}', db_token = 'token' }}"
        )

        # The second order's line needs a migration that has not run yet.
        with outbox:
            outbox.execute("BEGIN IMMEDIATE")
            for order, add_line in enumerate([ADD_LINE, ADD_GIFT_LINE, ADD_LINE], 1):
                litepost.enqueue_statement(outbox, "lines", add_line, [order, order * 10], key=str(order))
                litepost.enqueue_statement(outbox, "orders", ADD_ORDER, [order], key=str(order))

        with site.daemon():
            until(lambda: rows("SELECT id FROM orders WHERE id = 3"))
            rows("ALTER TABLE lines ADD COLUMN note TEXT")
            until(lambda: rows("SELECT (SELECT count(*) FROM lines), (SELECT count(*) FROM orders)") == [[3, 3]])

        assert rows("SELECT id, total FROM orders ORDER BY id") == [[1, 10], [2, 20], [3, 30]]


@pytest.mark.usefixtures("pauses")
def test_no_lost_answer_of_the_shipped_writer_needs_a_person(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    post = TursoWriter._post
    faults: list[str] = []
    late_requests: list[Any] = []

    def lose_answer(writer: TursoWriter, requests: Any) -> Any:
        if "v + " not in json.dumps(requests):
            return post(writer, requests)

        if late_requests:
            post(writer, late_requests.pop())
        fault = faults.pop() if faults else None
        if fault == "late":
            late_requests.append(requests)
        elif (results := post(writer, requests)) and not fault:
            return results
        raise TimeoutError

    with servers.tursodb() as url:
        writer = TursoWriter(url, "")
        setup = ["CREATE TABLE t (id INTEGER PRIMARY KEY, v NOT NULL)", "INSERT INTO t VALUES (1, 0), (2, 0)"]
        asyncio.run(writer.write_batch([(sql, []) for sql in setup]))
        monkeypatch.setattr(TursoWriter, "_post", lose_answer)

        # In every second call, the last statement fails.
        for turn, fault in enumerate(["late", "executed"]):
            faults.append(fault)
            assert deliver(tmp_path, writer, INCREMENTS, first=10 * turn + 1, attempts=2) == [OK] * 2
            faults.append(fault)
            outcomes = deliver(tmp_path, writer, [*INCREMENTS, (ADD, [None, 1])], first=10 * turn + 5, attempts=2)
            assert kinds(outcomes) == ["ok", "ok", "rejected"]

        assert asyncio.run(writer.write_batch([("SELECT v FROM t ORDER BY id", [])]))[0]["rows"] == [[4], [40]]
