"""The cleaner leaves SQLite's write lock to the consumers between its batches."""

import sqlite3
import time
from contextlib import closing
from datetime import timedelta

from litepost.inbox import Inbox, InboxCleaner


def test_each_batch_is_followed_by_a_pause_outside_any_transaction(monkeypatch):
    inbox, pauses = Inbox(), []
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(inbox.schema("sqlite"))
        with db:
            db.executemany("INSERT INTO inbox VALUES ('s', ?, 1)", [(str(n),) for n in range(2_500)])
        monkeypatch.setattr(time, "sleep", lambda seconds: pauses.append((seconds > 0, db.in_transaction)))
        InboxCleaner(inbox, timedelta(days=1), redelivery=timedelta(hours=1)).run(db)
    assert pauses == [(True, False)] * 3
