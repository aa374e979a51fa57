"""A delay that is passed where a time is expected, and the manual's transaction that moves a reminder."""

import asyncio
import re
import warnings
from datetime import datetime, timedelta, timezone

import aiosqlite
import pytest

import litepost
from conftest import ROOT, log
from litepost import Event, aio

YEAR_2000_MS = 946_684_800_000
BEFORE_2000 = [1, 3600, 10**9 - 1, 10**11, YEAR_2000_MS - 1]
# From 10**9 on, the SQL contract reads Unix seconds.
OTHER_NUMBERS = [-1, 0, 10**9, 10**11 - 1, YEAR_2000_MS, 1_800_000_000_000_000, 2**63 - 1]


@pytest.mark.parametrize("option", ["deliver_after", "expires_at"])
def test_only_a_number_before_the_year_2000_gets_a_warning_and_it_is_stored(tx, path, option):
    for number in BEFORE_2000:
        with pytest.warns(UserWarning, match=f"{option}=timedelta"):
            litepost.enqueue(tx, "t", "x", **{option: number})

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for value in [*OTHER_NUMBERS, timedelta(hours=1), datetime(1970, 1, 2, tzinfo=timezone.utc)]:
            litepost.enqueue(tx, "t", "x", **{option: value})

    tx.commit()
    assert log(path, option)[: len(BEFORE_2000)] == [(number,) for number in BEFORE_2000]


def test_the_warning_points_at_the_caller(conn, path):
    async def enqueue_asynchronously():
        async with aiosqlite.connect(path) as db:
            await db.execute("BEGIN")
            await aio.enqueue(db, "t", "x", deliver_after=60)
            await aio.enqueue_many(db, [Event("t", "x", deliver_after=60)])
            await aio.enqueue_statement(db, "t", "DELETE FROM t", deliver_after=60)

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        with conn:
            conn.execute("BEGIN")
            litepost.enqueue(conn, "t", "x", deliver_after=60)
            litepost.enqueue_many(conn, [Event("t", "x", deliver_after=60)])
            litepost.enqueue_statement(conn, "t", "DELETE FROM t", deliver_after=60)
        with litepost.Outbox(path) as outbox:
            outbox.enqueue("t", "x", deliver_after=60)
            outbox.enqueue_many([Event("t", "x", deliver_after=60)])
            outbox.enqueue_statement("t", "DELETE FROM t", deliver_after=60)
        asyncio.run(enqueue_asynchronously())

    places = [(each.filename, each.lineno) for each in caught if each.category is UserWarning]
    assert [filename for filename, _ in places] == [__file__] * 9
    assert len(set(places)) == 9


def test_the_manual_moves_a_reminder_that_is_already_due(conn, path):
    page = (ROOT / "docs/write-events/schedule-and-cancel.md").read_text(encoding="utf-8")
    move = re.search(r"```sql\n(.*?)```", page, re.S)[1]

    conn.executescript(move.replace("4102531200", "1700000000"))
    conn.executescript(move)

    assert len(log(path)) == 2
