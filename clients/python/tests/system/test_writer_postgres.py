"""A writer whose outbox is in PostgreSQL: its journal is in memory, and each lease has an origin of its own."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest

from litepost._writer import WriterServer
from test_writer import ASSIGN, DELETE, KEYED, OK, UPSERT, Writer, deliver, kinds, sent
from test_writer_relay import WRITER_CLASS, Site

Item = tuple[str | None, str, list[Any]]
"""An ordering key, a statement and its arguments."""

TABLE = "CREATE TABLE t (id INTEGER PRIMARY KEY, v)"
CONFLICT = "UNIQUE constraint failed: t.id"


@pytest.fixture
def writer() -> Iterator[Writer]:
    with contextlib.closing(sqlite3.connect(":memory:", isolation_level=None)) as db:
        db.execute(TABLE)
        yield Writer(db)


def serve(writer: Writer, items: list[Item], *, leases: int = 1, ordering: str = "key") -> list[list[Any]]:
    """The outcomes of one process that gets the same batch under successive leases."""
    events = [
        {"id": f"e{seq}", "seq": seq, "topic": "t", "key": key, "type": "sql", "payload": {"sql": sql, "args": args}}
        for seq, (key, sql, args) in enumerate(items, 1)
    ]
    batches = ({"batch": n, "parts": [[f"origin/1/{n}", len(events)]], "events": events} for n in range(1, leases + 1))
    lines = (json.dumps({**batch, "details": [{"ordering": ordering}]}).encode() + b"\n" for batch in batches)
    answers: list[Any] = []

    async def receive() -> bytes:
        return next(lines, b"")

    hello = {"destination": "a.r", "options": {}}
    asyncio.run(WriterServer(writer).converse(hello, receive, answers.append))
    return [answer["outcomes"] for answer in answers[1:]]


@pytest.mark.parametrize("other", [(ASSIGN, [9, 1]), (DELETE, [2]), (UPSERT, [2, 0]), (KEYED, [2, 0])])
@pytest.mark.parametrize(
    ("ordering", "keys", "calls"),
    [
        ("key", ("a", "a"), [1, 1]),
        ("key", (None, None), [1, 1]),
        ("strict", ("a", "b"), [1, 1]),
        ("key", ("a", "b"), [2]),
        ("none", ("a", "a"), [2]),
    ],
)
def test_an_insert_shares_a_call_only_with_other_keys(
    writer: Writer, other: tuple[str, list[Any]], ordering: str, keys: tuple[str | None, str | None], calls: list[int]
) -> None:
    assert serve(writer, [(keys[0], KEYED, [1, 0]), (keys[1], *other)], ordering=ordering) == [[OK] * 2]
    assert sent(writer) == calls


def test_repeatable_statements_of_a_key_share_a_call_up_to_its_insert(writer: Writer) -> None:
    assert serve(writer, [("a", ASSIGN, [1, 1]), ("a", ASSIGN, [2, 1]), ("a", KEYED, [2, 0])]) == [[OK] * 3]
    assert sent(writer) == [2, 1]


def test_an_update_that_is_held_behind_its_insert_has_no_effect(
    tmp_path: Path, program: str, empty_postgres: str
) -> None:
    site = Site(tmp_path, program)
    with contextlib.closing(site.remote), psycopg.connect(empty_postgres, autocommit=True) as outbox:
        site.remote.executescript(f"DROP TABLE t; {TABLE}; INSERT INTO t VALUES (1, 'theirs')")
        (tmp_path / "litepost.toml").write_text(
            f"[app.a]\ndatabase = '{empty_postgres}'\non_dead = 'hold'\n[app.a.db.r]\n{WRITER_CLASS}\ntables = ['t']\n"
        )
        site.run("migrate")
        for sql, args in [(KEYED, [1, "new"]), (ASSIGN, ["paid", 1])]:
            enqueue = "INSERT INTO litepost_outbox (topic, key, type, payload) VALUES ('t', '1', 'sql', %s)"
            outbox.execute(enqueue, [json.dumps({"sql": sql, "args": args})])
        # The exit status reports the held key.
        with contextlib.suppress(AssertionError):
            site.run("run", "--until-idle")
        assert outbox.execute("SELECT seq FROM litepost_dead").fetchall() == [(1,)]
        assert site.rows() == ["theirs"]


def test_a_writer_keeps_the_stored_ordering_while_a_change_is_postponed(tmp_path, program, empty_postgres):
    site = Site(tmp_path, program)
    with contextlib.closing(site.remote), psycopg.connect(empty_postgres, autocommit=True) as outbox:
        site.remote.executescript(f"DROP TABLE t; {TABLE}; INSERT INTO t VALUES (1, 'theirs'), (2, 'theirs')")
        for key, ordering in [(1, "key"), (2, "none")]:
            (tmp_path / "litepost.toml").write_text(
                f"[app.a]\ndatabase = '{empty_postgres}'\non_dead = 'hold'\nordering = '{ordering}'\n"
                f"[app.a.db.r]\n{WRITER_CLASS}\ntables = ['t']\n"
            )
            site.run("migrate")
            for sql, args in [(KEYED, [key, "new"]), (ASSIGN, ["paid", key])]:
                enqueue = "INSERT INTO litepost_outbox (topic, key, type, payload) VALUES ('t', %s, 'sql', %s)"
                outbox.execute(enqueue, [str(key), json.dumps({"sql": sql, "args": args})])
            with contextlib.suppress(AssertionError):
                site.run("run", "--until-idle")

        assert outbox.execute("SELECT seq FROM litepost_dead ORDER BY seq").fetchall() == [(1,), (3,)]
        assert site.rows() == ["theirs", "theirs"]


def test_a_lost_answer_is_remembered_under_the_next_lease(writer: Writer) -> None:
    def lose_the_first_answer(_: Any) -> None:
        if len(sent(writer)) == 1:
            raise ConnectionError

    writer.after = lose_the_first_answer
    lost, resent = serve(writer, [(str(n), KEYED, [n, n]) for n in (1, 2, 3)], leases=2)
    assert (kinds(lost), resent) == (["unavailable"] * 3, [OK] * 3)
    assert writer.column() == [1, 2, 3]


def test_a_statement_that_did_not_run_still_conflicts_under_the_next_lease(writer: Writer) -> None:
    writer.execute(KEYED, [1, "theirs"])
    writer.before = lambda _: len(sent(writer)) == 1 and [{"ok": False, "error": "database is locked"}]
    assert list(map(kinds, serve(writer, [("a", KEYED, [1, "new"])], leases=2))) == [["unavailable"], ["dead"]]


def test_a_confirmation_ends_with_its_lease_because_a_rewind_ends_that(writer: Writer) -> None:
    assert serve(writer, [("a", "INSERT INTO t (v) VALUES (?)", [5])], leases=2) == [[OK], [OK]]
    assert writer.column() == [5, 5]


def test_a_conflict_that_only_a_journal_on_disk_could_explain_says_what_to_check(
    tmp_path: Path, writer: Writer
) -> None:
    assert serve(writer, [("a", KEYED, [1, 0])]) == [[OK]]
    ((outcome,),) = serve(writer, [("a", KEYED, [1, 0])])
    assert (outcome["code"], outcome["permanent"]) == ("writer", True)
    assert outcome["rejected"].startswith(CONFLICT)
    assert "check the row" in outcome["rejected"]
    assert deliver(tmp_path, writer, [(KEYED, [1, 0])], inject=False)[0]["rejected"] == CONFLICT
