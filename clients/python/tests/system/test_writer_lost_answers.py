"""Under the real relay, each increment is applied once, whatever becomes of its call."""

from __future__ import annotations

import contextlib
import json
import os
import sqlite3
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest

import histories
from litepost import compat
from test_writer_relay import Site
from waiting import until

ADD = "UPDATE /*{tag}*/ item SET n = n + ? WHERE id = ?"
WALLETS = (100, 200)
# Its first increment is executed, and then hangs. The process ends in the next call, as it does in a long outage.
HANGING_WRITER = """
import asyncio, os, histories

class Hanging(histories.Writer):
    has_hung = False

    async def write_batch(self, stmts):
        if self.has_hung:
            os._exit(1)
        results = await super().write_batch(stmts)
        if "n + " in stmts[-1][0] and not os.path.exists("timed-out"):
            self.has_hung = True
            while not os.path.exists("timed-out"):
                await asyncio.sleep(0.01)
            raise TimeoutError
        return results
"""


class Bank(Site):
    """Two wallets behind the writer of ``histories``, which suffers the faults of the statements with their tags."""

    def __init__(self, folder: Path, program: str, outbox: str, habit: str, keys: str = "") -> None:
        super().__init__(folder, program)
        self.outbox = outbox
        self.env["PYTHONPATH"] = os.pathsep.join([str(Path(histories.__file__).parent), os.environ["PYTHONPATH"]])
        self.remote.executescript(histories.SCHEMA + histories.PRESENT)
        (folder / "writer.json").write_text(json.dumps([habit, True]))

        location = "db_dir = 'q'" if outbox == "db_dir" else f"database = '{outbox}'"
        (folder / "outbox.toml").write_text(
            f"[app.a]\n{location}\n[app.a.db.r]\nwriter_class = 'histories:Writer'\ntables = ['item']\n"
            f"connection = {{ folder = '.', kills = 'writer' }}\n{keys}\n"
        )
        self.run("migrate")

    def enqueue(self, statements: list[tuple[str, list[Any]]]) -> None:
        """In one transaction. Outside a ``db_dir``, the last argument is the key."""
        if self.outbox == "db_dir":
            producer = compat.SQLMiddleware()
            producer._config = compat.OutboxConfig(db_dir=self.folder / "q")
            producer._push_many("item", statements)
            return

        rows = [(str(args[-1]), json.dumps({"sql": sql, "args": args})) for sql, args in statements]
        insert = "INSERT INTO litepost_outbox (topic, key, type, payload) VALUES ('item', ?, 'sql', ?)"
        if self.outbox.startswith("postgres"):
            with psycopg.connect(self.outbox) as server:
                server.cursor().executemany(insert.replace("?", "%s"), rows)
        else:
            with contextlib.closing(sqlite3.connect(self.folder / self.outbox, timeout=30)) as file, file:
                file.executemany(insert, rows)

    def credit(self, tags: range) -> None:
        self.enqueue([(ADD.format(tag=tag), [1 << tag, WALLETS[tag % 2]]) for tag in tags])

    def balances(self) -> list[int]:
        return [balance for (balance,) in self.remote.execute("SELECT n FROM item ORDER BY id")]

    def fail(self, tag: int, fault: str) -> None:
        (self.folder / f"fault-{tag}").write_text(json.dumps([fault]))

    def query(self, *arguments: str) -> Any:
        command = [self.program, *arguments, "--json"]
        return json.loads(subprocess.run(command, cwd=self.folder, capture_output=True, timeout=90).stdout)

    def open_letters(self) -> list[dict[str, Any]]:
        return self.query("dead", "list")["dead"]

    def resolve_doubts(self) -> None:
        """Does what the dead letters say."""
        ids: dict[str, list[str]] = {"discard": [], "replay": []}
        for letter in self.open_letters():
            assert letter["error_code"] == "may_be_applied"
            statement = json.loads(self.query("dead", "show", letter["id"])["payload"])
            ids["discard" if histories.is_applied(self.folder, **statement) else "replay"].append(letter["id"])

        for command, own_ids in ids.items():
            if own_ids:
                self.run("dead", command, *own_ids)


@pytest.fixture
def open_bank(tmp_path: Path, program: str, request: pytest.FixtureRequest) -> Iterator[Callable[..., Bank]]:
    with contextlib.ExitStack() as stack:

        def open_bank(outbox: str, habit: str, keys: str = "") -> Bank:
            location = request.getfixturevalue("empty_postgres") if outbox == "postgres" else outbox
            bank = Bank(tmp_path, program, location, habit, keys)
            stack.callback(bank.remote.close)
            return bank

        yield open_bank


def balances_after(count: int) -> list[int]:
    return [sum(1 << tag for tag in range(first, count, 2)) for first in range(2)]


@pytest.mark.parametrize(
    ("outbox", "habit", "fault", "keys", "doubts"),
    [
        ("shop.db", "rolls back", "lost after", "", 0),
        ("db_dir", "rolls back", "killed before", "", 0),
        ("postgres", "rolls back and raises", "lost after", "", 0),
        ("shop.db", "rolls back", "lost after", "auto_schema = false", 8),
        ("shop.db", "continues", "lost after", "", 8),
        ("db_dir", "continues", "killed after", "", 8),
        ("postgres", "continues", "lost before", "", 2),
        ("db_dir", "raises", "lost after", "", 1),
    ],
)
def test_only_what_stays_in_doubt_needs_a_person(
    open_bank: Callable[..., Bank], outbox: str, habit: str, fault: str, keys: str, doubts: int
) -> None:
    bank = open_bank(outbox, habit, keys)
    bank.fail(3, fault)
    bank.credit(range(8))

    with bank.daemon():
        if doubts:
            until(lambda: len(bank.open_letters()) == doubts)
            bank.credit(range(8, 10))
            bank.resolve_doubts()
        else:
            bank.credit(range(8, 10))
        until(lambda: sum(bank.balances()) >= sum(balances_after(10)))

    assert (bank.balances(), bank.open_letters()) == (balances_after(10), [])
    assert (bank.folder / "fault-3").read_text() == "[]"


@pytest.mark.parametrize(("outbox", "rounds"), [("shop.db", [1, 2]), ("db_dir", [3])], ids=["with a key", "without"])
def test_only_a_statement_without_a_key_overtakes_the_doubts_of_its_call(
    open_bank: Callable[..., Bank], outbox: str, rounds: list[int]
) -> None:
    bank = open_bank(outbox, "continues")
    bank.fail(1, "lost before")
    first, second, third = [(ADD.format(tag=tag), [1 << tag, 100]) for tag in range(3)]
    assign = ("UPDATE item SET state = 'paid' WHERE id = ?", [100])
    bank.enqueue([first, assign, second, third, ("UPDATE item SET v = n WHERE id = ?", [100])])

    with bank.daemon():
        for doubts in rounds:
            until(lambda doubts=doubts: len(bank.open_letters()) == doubts)
            bank.resolve_doubts()
        until(lambda: bank.query("status")["destinations"][0]["pending"] == 0)

    assert bank.remote.execute("SELECT n, v, state FROM item WHERE id = 100").fetchall() == [(7, 7, "paid")]


def test_a_doubt_outlasts_a_timeout_and_the_writer_that_has_no_journal(open_bank: Callable[..., Bank]) -> None:
    bank = open_bank("postgres", "continues", "timeout = '1s'")
    config = bank.folder / "outbox.toml"
    config.write_text(config.read_text().replace("histories:Writer", "w:Hanging"))
    (bank.folder / "w.py").write_text(HANGING_WRITER)
    bank.enqueue([("UPDATE item SET v = 'set' WHERE id = ?", [100]), (ADD.format(tag=0), [1, 200])])

    with bank.daemon():
        until(lambda: "no answer within" in bank.log())
        (bank.folder / "timed-out").touch()
        until(bank.open_letters)

    assert bank.balances() == [0, 1]


def test_resend_in_doubt_repeats_the_increments_of_a_lost_call(open_bank: Callable[..., Bank]) -> None:
    bank = open_bank("shop.db", "continues", "resend_in_doubt = true")
    bank.fail(1, "lost after")
    bank.credit(range(3))

    with bank.daemon():
        until(lambda: bank.balances() == [1 + 1 + 4, 2 + 2])

    assert bank.open_letters() == []


@pytest.mark.parametrize("is_edited", [False, True], ids=["plain", "edited"])
def test_the_key_of_a_bad_row_ends_in_order_after_a_replay(open_bank: Callable[..., Bank], is_edited: bool) -> None:
    bank = open_bank("shop.db", "continues")
    insert = "INSERT INTO item (host, v, id) VALUES (1, 'new', ?)"
    add = "UPDATE item SET n = n + ? WHERE id = ?"
    log = "INSERT INTO log (v, id) VALUES ('paid', ?)"

    # Another row has the id 100. The writer executes the rest of a call after the conflict.
    bank.enqueue([(insert, [100]), (log, [100]), (add, [5, 100]), ("UPDATE item SET v = 'paid' WHERE id = ?", [100])])
    bank.remote.execute("INSERT INTO item (id, host) VALUES (300, 1)")
    bank.enqueue([(insert, [300]), (log, [300]), ("UPDATE item SET n = n + 7 WHERE id = 200 AND ? > 0", [300])])

    with bank.daemon():
        until(lambda: len(bank.open_letters()) == 2)
        bank.remote.execute("DELETE FROM item WHERE id IN (100, 300)")
        for letter in bank.open_letters():
            payload = json.dumps({"sql": insert, "args": [int(letter["key"])]}, indent=1)
            bank.run(
                *["dead", "edit", letter["id"], "--payload", payload] if is_edited else ["dead", "replay", letter["id"]]
            )

        bank.enqueue([(log, [wallet]) for wallet in (100, 300)])
        until(lambda: bank.query("status")["destinations"][0]["pending"] == 0)

    assert bank.remote.execute("SELECT id, v, n FROM item").fetchall() == [
        (100, "paid", 5),
        (200, -1, 7),
        (300, "new", 0),
    ]
    assert bank.remote.execute("SELECT id FROM log ORDER BY id").fetchall() == [(100,), (100,), (300,), (300,)]
