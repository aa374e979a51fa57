"""A delay that is passed where a time is expected, and the manual's transaction that moves a reminder."""

import re
import warnings
from datetime import datetime, timedelta, timezone

import pytest

import litepost
from conftest import ROOT, log

YEAR_2000_MS = 946_684_800_000
BEFORE_2000 = [1, 3600, 10**9 - 1, 10**11, YEAR_2000_MS - 1]
# From 10**9 on, the SQL contract reads Unix seconds.
OTHER_NUMBERS = [-1, 0, 10**9, 10**11 - 1, YEAR_2000_MS, 1_800_000_000_000_000, 2**63 - 1]


@pytest.mark.parametrize("option", ["deliver_after", "expires_at"])
def test_only_a_number_before_the_year_2000_is_refused(tx, path, option):
    for number in BEFORE_2000:
        with pytest.raises(ValueError, match=f"{option}=timedelta"):
            litepost.enqueue(tx, "t", "x", **{option: number})

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for value in [*OTHER_NUMBERS, timedelta(hours=1), datetime(1970, 1, 2, tzinfo=timezone.utc)]:
            litepost.enqueue(tx, "t", "x", **{option: value})

    tx.commit()
    assert len(log(path)) == len(OTHER_NUMBERS) + 2


def test_the_manual_moves_a_reminder_that_is_already_due(conn, path):
    page = (ROOT / "docs/write-events/schedule-and-cancel.md").read_text(encoding="utf-8")
    move = re.search(r"```sql\n(.*?)```", page, re.S)[1]

    conn.executescript(move.replace("4102531200", "1700000000"))
    conn.executescript(move)

    assert len(log(path)) == 2
