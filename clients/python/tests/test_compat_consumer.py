"""The consumer methods of sqloutbox's Outbox, OutboxWorker, and the health and integrity reports."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import re
import shutil
import sqlite3
import subprocess
from contextlib import closing

import pytest
import sqloutbox as peer
from conftest import ROOT, log
from hypothesis import given, settings
from hypothesis import strategies as st

import litepost
from litepost import compat
from litepost.compat._payload import to_event, to_row
from litepost.compat._worker import _from_dict

INSERT = "INSERT INTO t (v) VALUES (?)"


def sql(path, statement):
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        return connection.execute(statement).fetchall()


def fill(outbox, values):
    return [outbox.enqueue(INSERT, json.dumps([value]).encode()) for value in values]


def pending(outbox):
    return [json.loads(row.payload)[0] for row in outbox.fetch_unsynced()]


class Relay:
    """Delivers q/t.db to a SQLite table that refuses NULL."""

    def __init__(self, program, directory):
        self.program, self.directory, self.file = program, directory, directory / "q" / "t.db"
        sql(directory / "remote.sqlite", "CREATE TABLE t (v NOT NULL)")
        self.configure()

    def configure(self, extra=""):
        (self.directory / "litepost.toml").write_text(
            f'[app.a]\ndb_dir = "q"\n{extra}\n[app.a.db.r]\ntype = "sqlite"\ntables = ["t"]\n'
            'inject_outbox_seq = false\nconnection = { path = "remote.sqlite" }\n'
        )

    def command(self, *arguments):
        return subprocess.run([self.program, *arguments], cwd=self.directory, capture_output=True, timeout=120)

    def deliver(self):
        self.command("run", "--until-idle")
        return [value for (value,) in sql(self.directory / "remote.sqlite", "SELECT v FROM t ORDER BY rowid")]


@pytest.fixture
def relay(program, tmp_path, monkeypatch):
    monkeypatch.setenv("LITEPOST_BIN", program)
    return Relay(program, tmp_path)


JSON = st.recursive(
    st.none() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(["a", "$json", "$blob"]), inner),
    max_leaves=6,
)
PAYLOADS = st.binary() | st.builds(lambda value, indent: json.dumps(value, indent=indent).encode(), JSON, st.sampled_from([None, 0]))  # fmt: skip


@given(st.sampled_from(["order.paid", "", "sql", INSERT]), PAYLOADS)
@settings(deadline=None, max_examples=300)
def test_tag_and_payload_come_back_exactly_or_are_refused(tag, payload):
    try:
        event = to_event(tag, payload)
    except ValueError:
        assert tag in ("sql", INSERT)
    else:
        assert to_row(event) == (tag, payload, True)


def test_any_payload_survives_the_move_to_the_queue(tmp_path):
    items = [("text", b"plain"), ("doc", b'{"a":1}'), ("list", b"[1.10,2]"), ("packed", b"\xff\x00"), (INSERT, b"[")]
    outbox = compat.Outbox(tmp_path / "t.db", "t")
    assert outbox.enqueue_batch(items, source="s") == [1, 2, 3, 4, 5]
    before = outbox.fetch_unsynced()
    assert [(row.tag, row.payload) for row in before] == items
    assert outbox.record_attempt(99, "no such event", "UNKNOWN") == 0
    assert log(tmp_path / "t.db") == []
    assert outbox.fetch_unsynced() == before


def test_a_consumer_session_gives_sqloutboxs_results(tmp_path):
    def session(library, path):
        a, b = library.Outbox(path, "a", batch_size=3), library.Outbox(path, "b")

        def rows(found):
            return [{k: v for k, v in dataclasses.asdict(row).items() if not k.endswith("_at")} for row in found]

        yield [a.enqueue("x", b"1"), b.enqueue("y", b"2"), *(a.enqueue("x", b"[%d]" % n, "src") for n in range(4))]
        yield rows(a.fetch_unsynced()), rows(b.fetch_unsynced(9)), a.pending_count(), b.pending_count()
        yield a.verify_chain(a.fetch_unsynced()), a.mark_synced([1, 4]), a.delete_synced([1, 3, 4])
        yield a.record_attempt(3, "no such table", "DETERMINISTIC"), a.record_attempt(3, "busy", "TRANSIENT")
        yield rows([a.peek_head(), a.health(10)]), rows(library.health_all(path.parent))
        yield a.dead_letter(3, "max_attempts"), a.dead_letter(3, "again"), rows(a.list_dead()), b.get_dead(3)
        yield a.replay(3), a.replay(3), a.list_dead(), [row.seq for row in a.fetch_unsynced()]
        yield a.seed_sequence(100), a.seed_sequence(50), b.enqueue("y", b"3"), rows(b.fetch_unsynced())

    assert list(session(compat, tmp_path / "ours" / "q.db")) == list(session(peer, tmp_path / "theirs" / "q.db"))


def test_a_consumer_continues_in_sqloutboxs_file(tmp_path):
    old = peer.Outbox(tmp_path / "t.db", "t")
    old.seed_sequence(40)
    fill(old, "abc")
    old.dead_letter(41, "manual_skip")
    outbox = compat.Outbox(tmp_path / "t.db", "t")
    assert fill(outbox, "d") == [44]
    assert outbox.replay(41) == 45
    assert pending(outbox) == pending(old) == list("bcda")
    assert outbox.verify_chain(outbox.fetch_unsynced()) == old.verify_chain(old.fetch_unsynced()) == (True, [])


def test_a_number_that_an_old_producer_reuses_confirms_nothing(tmp_path):
    outbox = compat.Outbox(tmp_path / "t.db", "t")
    fill(outbox, ["new"])
    (row,) = outbox.fetch_unsynced()
    assert fill(peer.Outbox(tmp_path / "t.db", "t"), ["old"]) == [row.seq]
    with pytest.raises(compat.SqloutboxError, match="fetch them again"):
        outbox.mark_synced([row.seq])
    assert pending(outbox) == ["old", "new"]


def test_other_producers_follow_the_consumer_and_its_limit(tmp_path):
    producer = compat.Outbox(tmp_path / "t.db", "t", max_pending=2)
    consumer = compat.Outbox(tmp_path / "t.db", "t")
    fill(producer, "ab")
    consumer.mark_synced([1])
    assert fill(producer, "c") == [3]
    with pytest.raises(compat.QueueFullError):
        fill(producer, "d")
    with pytest.raises(TypeError, match="JSON values"):
        producer.push(INSERT, [b"bytes"], "")
    assert pending(consumer) == ["b", "c"]


def test_events_that_a_row_cannot_hold_stay_in_the_log(tmp_path):
    outbox = compat.Outbox(tmp_path / "t.db", "t")
    fill(outbox, "a")
    outbox.push(INSERT, [b"bytes"], "")
    with pytest.raises(compat.SqloutboxError, match="event 2"):
        outbox.mark_synced([1])
    assert len(log(tmp_path / "t.db")) == outbox.pending_count() == 2


def test_pruning_keeps_the_chain_and_a_lost_row_is_reported(tmp_path):
    outbox = compat.Outbox(tmp_path / "t.db", "t", retain_log_days=0)
    fill(outbox, "abcde")
    outbox.mark_synced([1, 2])
    outbox.delete_synced([1, 2])
    sql(tmp_path / "t.db", "UPDATE outbox_sync_log SET synced_at = '2020-01-01T00:00:00+00:00'")
    outbox.prune_sync_log()
    result = outbox.verify_full()
    assert (result.ok, result.pending_count, result.sync_log_rows, result.seq_range) == (True, 3, 1, (3, 5))
    sql(tmp_path / "t.db", "DELETE FROM outbox_queue WHERE seq = 3")
    assert outbox.verify_chain(outbox.fetch_unsynced()) == (False, [3])
    report = compat.verify_all({"t": outbox})
    assert (report.ok, report.tables[0].chain_gaps) == (False, (3,))
    assert "event 3 is missing" in outbox.health().last_error


def test_a_relay_delivers_only_what_the_consumer_has_not_confirmed(relay):
    outbox = compat.Outbox(relay.file, "t")
    fill(outbox, "abcd")
    outbox.mark_synced([2, 4])
    assert relay.deliver() == ["a", "c"]
    assert outbox.fetch_unsynced() == []
    _, second, _ = fill(outbox, "efg")
    assert len(log(relay.file)) >= 3
    outbox.mark_synced([second])
    assert (pending(outbox), outbox.pending_count()) == (["e", "g"], 2)
    assert relay.deliver() == ["a", "c", "e", "g"]
    assert (outbox.list_dead(), outbox.pending_count(), outbox.verify_full().errors) == ([], 0, ())


def test_dead_letters_of_a_relay(relay):
    outbox = compat.Outbox(relay.file, "t")
    fill(outbox, ["a", None, "c"])
    assert relay.deliver() == ["a"]
    head, health = outbox.peek_head(), outbox.health()
    assert (head.seq, head.attempts, head.last_error_class, pending(outbox)) == (2, 1, "DETERMINISTIC", [None, "c"])
    assert (health.depth, health.is_stuck, health.head_attempts, health.last_error) == (2, True, 1, head.last_error)
    with pytest.raises(compat.SqloutboxError, match="counts the attempts"):
        outbox.record_attempt(2, "error", "UNKNOWN")
    assert [outbox.dead_letter(seq, "bad data") for seq in (1, 2, 3)] == [False, True, True]
    assert [(row.seq, row.reason) for row in outbox.list_dead()] == [(2, "bad data"), (3, "bad data")]
    assert relay.deliver() == ["a"]
    assert (outbox.get_dead(3).tag, outbox.get_dead(3).payload) == (INSERT, b'["c"]')
    assert (outbox.replay(3), outbox.replay(3)) == (4, None)
    (seq,) = fill(outbox, "d")
    assert (outbox.dead_letter(seq, "mistake"), outbox.replay(seq)) == (True, seq)
    assert relay.deliver() == ["a", "c", "d"]
    assert [row.seq for row in outbox.list_dead()] == [2]


def test_a_statement_with_an_undecodable_payload_becomes_a_dead_letter(relay):
    outbox = compat.Outbox(relay.file, "t")
    outbox.enqueue_batch([(INSERT, b"not json"), ("INSERT INTO t (v) VALUES (:v)", b'{"v": "named"}')])
    assert relay.deliver() == ["named"]
    assert [(row.payload, row.reason) for row in outbox.list_dead()] == [(b"not json", "undecodable")]


@pytest.mark.parametrize(
    ("cause", "reason"),
    [
        ("copy", "litepost adopt"),
        ("inode reused", "litepost adopt"),
        ("pause", "litepost resume"),
        ("outage", ""),
        ("unrouted", "no destination takes"),
        ("no relay", "no relay is delivering"),
        ("damage", "cannot be read"),
    ],
)
def test_health_reports_every_stall(relay, tmp_path, cause, reason):
    outbox = compat.Outbox(relay.file, "t")
    fill(outbox, "a")
    relay.deliver()
    if cause == "no relay":
        sql(relay.file, "UPDATE litepost_cursor SET updated_at = 1")
        assert not outbox.health().is_stuck
        sql(relay.file, "INSERT INTO litepost_outbox (topic, type, payload, created_at) VALUES ('t', 'sql', '{}', 1)")
    else:
        fill(outbox, "b")
        assert [(health.depth, health.is_stuck) for health in compat.health_all(tmp_path / "q")] == [(1, False)]
    outbox.close()
    if cause == "copy":
        shutil.copytree((tmp_path / "q").rename(tmp_path / "before"), tmp_path / "q")
    elif cause == "inode reused":
        sql(relay.file, f"UPDATE litepost_meta SET value = '{relay.file.stat().st_ino}:1' WHERE name = 'file_mark'")
    elif cause == "pause":
        assert relay.command("pause", "a.r").returncode == 0
    elif cause == "outage":
        (tmp_path / "remote.sqlite").write_bytes(b"no database" * 100)
        relay.command("run", "--until-idle")
    elif cause == "unrouted":
        compat.Outbox(relay.file, "t").enqueue("not.sql", b"{}")
        relay.deliver()
    elif cause == "damage":
        relay.file.write_bytes(b"no database" * 100)
    (health,) = compat.health_all(tmp_path / "q")
    assert health.is_stuck
    assert reason in health.last_error


def test_the_recovery_queries_of_the_manual(relay):
    page = (ROOT / "docs/switch-to-litepost/from-sqloutbox.md").read_text(encoding="utf-8")
    list_pending, find_gaps = re.findall(r"```sql.*?\n(.*?)```", page, re.S)
    outbox = compat.Outbox(relay.file, "t")
    fill(outbox, ["a", None])
    relay.deliver()
    fill(outbox, "cde")
    assert ([row[0] for row in sql(relay.file, list_pending)], sql(relay.file, find_gaps)) == ([2, 3, 4, 5], [])
    sql(relay.file, "DROP TRIGGER litepost_outbox_delete")
    sql(relay.file, "DELETE FROM litepost_outbox WHERE seq = 4")
    assert sql(relay.file, find_gaps) == [(4, 4)]
    assert outbox.verify_chain(outbox.fetch_unsynced()) == (False, [4])
    assert not outbox.verify_full().ok


def test_polling_does_not_scan_the_backlog(tmp_path):
    outbox = compat.Outbox(tmp_path / "t.db", "t")
    fill(outbox, range(5000))
    steps = []
    with outbox._reading() as connection:
        connection.set_progress_handler(lambda: steps.append(1), 100)
    assert (outbox.health().depth, outbox.pending_count(), outbox.peek_head().seq) == (5000, 5000, 1)
    assert len(steps) < 50


def test_a_scheduled_event_is_no_stall(relay):
    outbox = compat.Outbox(relay.file, "t")
    with litepost.Outbox(relay.file) as native:
        native.enqueue_statement("t", INSERT, ["later"], deliver_after=4_000_000_000_000)
    assert relay.deliver() == []
    assert (outbox.health().depth, outbox.health().is_stuck) == (1, False)


@dataclasses.dataclass
class Order:
    number: int


def test_a_worker_retries_what_is_unconfirmed_and_keeps_what_it_cannot_decode(tmp_path):
    outbox = compat.Outbox(tmp_path / "orders.db", "orders")
    batches, stalls = [], []

    class Worker(compat.OutboxWorker):
        def _decode(self, tag, data):
            return _from_dict(Order, data)

        async def _remote_write(self, batch):
            batches.append([event.number for _, _, event in batch])
            stalls.append(outbox.health().last_error)
            if len(batches) == 1:
                raise ConnectionError("down")
            return [batch[-1][0], 99]

    async def main():
        worker = Worker(outbox, flush_interval=0.001)
        outbox.enqueue("paid", b"{")
        worker._push_batch([("paid", Order(1)), ("paid", Order(2))])
        with pytest.raises(TypeError):
            worker._push("paid", "no dataclass")
        while outbox.pending_count():
            await asyncio.sleep(0.01)

    asyncio.run(asyncio.wait_for(main(), 60))
    assert batches == [[1, 2], [1, 2], [1]]
    assert stalls == [None, "ConnectionError: down", "the event was not confirmed"]
    assert [(row.payload, row.reason) for row in outbox.list_dead()] == [(b"{", "undecodable")]
