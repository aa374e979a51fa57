"""litepost.testing.deliver: pending events through a handler, without a relay."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from datetime import datetime, timedelta, timezone

import pytest

import litepost
from litepost import testing
from litepost.handler import Permanent


def in_hours(hours):
    return datetime.now(timezone.utc) + timedelta(hours=hours)


def run(database, topic="*", handler=lambda _: None, **options):
    return [event.payload for event in testing.deliver(database, handler, topic, **options)]


def test_the_handler_gets_what_a_relay_passes(path, program):
    with litepost.Outbox(path) as outbox:
        for payload in [{"a": [1]}, "text", "42", "null", '"quoted"', "NaN", "{torn", "", b"\x00\xff"]:
            outbox.enqueue("orders", payload)
        outbox.enqueue("orders", {}, key=7, type="T", headers={"h": 1}, version=3, source="s")
        outbox.enqueue("orders", "expired", expires_at=in_hours(-1))
        outbox.enqueue("orders", "later", deliver_after=in_hours(1))
    seen = []
    testing.deliver(path, seen.append)
    (path.parent / "h.py").write_text("def h(event):\n    with open('seen', 'a') as f:\n        print(event, file=f)\n")
    sink = 'type = "handler"\nordering = "strict"\nconnection.python = "h:h"'
    (path.parent / "litepost.toml").write_text(f'[app.shop]\ndatabase = "{path.name}"\n[app.shop.sink.h]\n{sink}\n')
    environment = {**os.environ, "LITEPOST_PYTHON": sys.executable}
    subprocess.run([program, "run", "--until-idle"], cwd=path.parent, env=environment, check=True)
    assert (path.parent / "seen").read_text().splitlines() == [str(event) for event in seen]
    with pytest.raises(litepost.LitepostError, match="a relay has used"):
        run(path)


def check_due_events_run_once(conn):
    """Also run on PostgreSQL. A transaction is open on ``conn``."""
    litepost.enqueue(conn, "mail.late", "second", deliver_after=in_hours(2))
    litepost.enqueue(conn, "mail.late", "first", deliver_after=in_hours(1))
    cancelled = litepost.enqueue(conn, "mail.late", "cancelled", deliver_after=in_hours(3))
    litepost.enqueue(conn, "mailx", "other")
    litepost.enqueue(conn, "mail.now", "parent")

    def handler(event):
        if event.payload == "parent":
            litepost.enqueue(conn, "mail.now", "child")
        if event.payload == "second":
            assert litepost.cancel(conn, cancelled.id)

    assert run(conn, "mail.*", handler) == ["parent", "child"]
    assert run(conn, "*", handler, now=in_hours(4)) == ["other", "first", "second"]
    assert run(conn, now=in_hours(4)) == []
    testing.reset(conn)
    litepost.enqueue(conn, "mail.now", "again")
    assert run(conn) == ["again"]


def test_each_due_event_runs_once_with_those_that_the_handler_enqueues(tx):
    check_due_events_run_once(tx)


def test_delayed_events_do_not_make_it_read_the_outbox_again(tx):
    def count_reads(event_count):
        for number in range(event_count):
            litepost.enqueue(tx, "t", "a", deliver_after=in_hours(1 + number))
        statements = []
        tx.set_trace_callback(statements.append)
        assert len(run(tx, now=in_hours(100))) == event_count
        return sum("payload" in statement for statement in statements)

    assert 0 < count_reads(1) == count_reads(20)


def test_a_rollback_forgets_what_was_delivered(conn):
    for _ in range(2):
        conn.execute("BEGIN")
        litepost.enqueue(conn, "t", "a", id="same")
        assert run(conn) == ["a"]
        conn.rollback()


def test_errors_are_raised_and_only_permanent_ends_the_event(tx):
    litepost.enqueue(tx, "t", "a")
    litepost.enqueue(tx, "t", "b")
    for error in (OSError, Permanent):

        async def fail(_, error=error):
            await asyncio.sleep(0)
            raise error

        with pytest.raises(error):
            run(tx, "t", fail)
    assert run(tx) == ["b"]


def test_an_async_handler_runs_from_an_async_test(tx):
    litepost.enqueue(tx, "t", "a")
    seen = []

    async def handler(event):
        await asyncio.sleep(0)
        seen.append(event.payload)

    async def test():
        testing.OutboxFixture(tx).deliver(handler)

    asyncio.run(test())
    assert seen == ["a"]


def test_a_handler_that_never_stops_enqueuing_is_reported(tx, monkeypatch):
    monkeypatch.setattr(testing, "_ROUNDS_MAX", 5)
    litepost.enqueue(tx, "t", "a")
    with pytest.raises(RuntimeError, match="keeps enqueuing"):
        run(tx, "t", lambda _: litepost.enqueue(tx, "t", "a"))


@pytest.mark.parametrize("per_second", [1, 10**3, 10**6, 10**9])
def test_a_number_is_read_in_the_unit_that_the_relay_infers(tx, per_second):
    in_an_hour = (int(time.time()) + 3600) * per_second
    litepost.enqueue(tx, "t", "scheduled", deliver_after=in_an_hour)
    litepost.enqueue(tx, "t", "expiring", expires_at=in_an_hour)
    litepost.enqueue(tx, "t", "expired", expires_at=in_an_hour - 7200 * per_second)
    litepost.enqueue(tx, "t", "lasting", expires_at=0)
    assert run(tx) == ["expiring", "lasting"]
    assert run(tx, now=datetime.now(timezone.utc) + timedelta(hours=2)) == ["scheduled"]
