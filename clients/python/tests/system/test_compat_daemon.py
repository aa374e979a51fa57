"""What sqloutbox's operators rely on: limits, the daemon's start, status, skip, verify and names."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shlex
import sqlite3
import subprocess
import sys

import pytest
import sqloutbox as peer

import litepost
from litepost import compat

INSERT = "INSERT INTO t (v) VALUES (?)"
WRITER = """
import sqlite3
class W:
    def __init__(self, path="remote.sqlite"):
        self.db = sqlite3.connect(path, isolation_level=None, timeout=60)
        print("constructed", file=open("constructed", "a"), flush=True)
    async def write_batch(self, stmts):
        results = []
        for sql, args in stmts:
            try:
                results.append({"ok": True, "rows": self.db.execute(sql, args).fetchall()})
            except sqlite3.Error as error:
                results.append({"ok": False, "error": str(error)})
        return results
"""


def sql(path, statement, *args):
    with contextlib.closing(sqlite3.connect(path, isolation_level=None, timeout=60)) as connection:
        return connection.execute(statement, args).fetchall()


def app(name="a", db="r", tables=("t",), folder="q", writer="w:W", keys=""):
    name, db = json.dumps(name), json.dumps(db)
    head = f"[app.{name}]\ndb_dir = '{folder}'\n{keys}\n"
    return (
        f"{head}[app.{name}.db.{db}]\nwriter_class = '{writer}'\ntables = {list(tables)}\ninject_outbox_seq = false\n"
    )


class Site:
    """The working directory, with a remote table that accepts only positive numbers."""

    def __init__(self, folder, program):
        self.folder, self.program = folder, program
        sql("remote.sqlite", "PRAGMA journal_mode = WAL")
        sql("remote.sqlite", "CREATE TABLE t (v CHECK (v > 0))")
        (folder / "w.py").write_text(WRITER)
        self.configure(app())

    def configure(self, *apps):
        (self.folder / "outbox.toml").write_text("".join(apps))

    def push(self, *values, table="t", folder="q", library=compat):
        outbox = library.Outbox(self.folder / folder / f"{table}.db", table)
        return [outbox.enqueue(INSERT, json.dumps([value]).encode()) for value in values]

    def rows(self):
        return [value for (value,) in sql("remote.sqlite", "SELECT v FROM t ORDER BY rowid")]

    def cli(self, line, status=0):
        done = subprocess.run([self.program, *shlex.split(line)], capture_output=True, text=True, timeout=120)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout + done.stderr

    def drain(self, status=0):
        return self.cli("run --until-idle", status)


@pytest.fixture
def site(tmp_path, program, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LITEPOST_BIN", program)
    monkeypatch.setenv("LITEPOST_PYTHON", sys.executable)
    return Site(tmp_path, program)


@pytest.mark.parametrize("limited_by", ["the configuration", "an earlier producer", "a later producer"])
def test_max_pending_counts_rows_behind_a_failing_one(site, limited_by):
    file = site.folder / "q" / "t.db"
    site.configure(app(keys="max_pending = 5" if limited_by == "the configuration" else ""))
    compat.Outbox(file, "t", max_pending=5 if limited_by == "an earlier producer" else None)
    site.push(1, -1, 2, 3)
    site.drain(1)
    outbox = compat.Outbox(file, "t", max_pending=5 if limited_by == "a later producer" else None)
    site.push(4, 5)
    site.drain(1)
    site.cli("prune --now")
    assert sql(file, "SELECT count(*) FROM litepost_aside") == [(4,)]
    with pytest.raises(compat.QueueFullError):
        site.push(6)
    with pytest.raises(sqlite3.IntegrityError, match="max_pending is 5"):
        sql(file, "INSERT INTO litepost_outbox (topic, payload) VALUES ('t', '')")
    with litepost.Outbox(file) as plain:
        assert plain.pending() == outbox.pending_count() == 5
    site.cli("verify")

    # Python and the relay write the same trigger, so neither replaces the other's.
    version = sql(file, "PRAGMA schema_version")
    with contextlib.closing(sqlite3.connect(file)) as connection:
        litepost.set_max_pending(connection, 5)
    assert sql(file, "PRAGMA schema_version") == version

    site.cli("skip --namespace t --seq 2")
    site.drain()
    site.push(6)
    assert site.rows() == [1, 2, 3, 4, 5]


def test_blocked_events_of_an_applications_database_do_not_count(site):
    site.configure(app(keys="max_pending = 2").replace("db_dir = 'q'", "database = 'q/t.db'"))
    site.push(-1, 1)
    site.drain(1)
    assert site.push(2, 3) == [3, 4]


CONSTRUCTOR = "class W:\n    def __init__(self):\n        {}\n    async def write_batch(self, stmts): ...\n"


@pytest.mark.parametrize(
    ("source", "writer", "message"),
    [
        ("", "absent:W", "No module named 'absent'"),
        ("", "bad:W", "has no attribute 'W'"),
        ("class W(", "bad:W", "SyntaxError"),
        ("open('settings.ini')", "bad:W", "FileNotFoundError"),
        ("raise SystemExit(3)", "bad:W", "status 3"),
        ("raise SystemExit('the writer cannot start: no licence')", "bad:W", "no licence"),
        ("class W: ...", "bad:W", "has no write_batch"),
        ("class W:\n    def __init__(self, url): ...", "bad:W", "'url'"),
        (CONSTRUCTOR.format("import absent"), "bad:W", "No module named 'absent'"),
        (CONSTRUCTOR.format("raise ValueError('empty token')"), "bad:W", "empty token"),
    ],
)
def test_runservice_refuses_a_broken_writer_while_nothing_is_pending(site, source, writer, message):
    (site.folder / "bad.py").write_text(source)
    site.configure(app(), app("b", folder="other", writer=writer))
    error = site.cli("runservice --until-idle", 1).partition("error: b.r: ")[2]
    assert message in error


def test_runservice_refuses_a_missing_interpreter(site, monkeypatch):
    monkeypatch.setenv("LITEPOST_PYTHON", str(site.folder / "no-python"))
    assert "no-python cannot be started" in site.cli("runservice --until-idle", 1)


@pytest.mark.parametrize(
    "source",
    [
        CONSTRUCTOR.format("raise ConnectionRefusedError"),
        CONSTRUCTOR.format("__import__('sqlite3').connect('absent/remote.sqlite')"),
        CONSTRUCTOR.format("raise RuntimeError('no database') from TimeoutError()"),
        CONSTRUCTOR.format("__import__('time').sleep(3600)"),
        "raise ConnectionRefusedError",
    ],
)
def test_an_unreachable_destination_does_not_keep_others_from_starting(site, source):
    (site.folder / "down.py").write_text(source)
    site.configure(app("b", folder="other", writer="down:W"), app())
    site.push(1)
    site.cli("runservice --until-idle")
    assert (site.rows(), (site.folder / "constructed").read_text()) == ([1], "constructed\n")


@pytest.mark.parametrize("place", ["--config outbox.toml", "--db-dir q", "--database q/pears.db"])
@pytest.mark.parametrize("producer", ["litepost", "sqloutbox", "litepost after sqloutbox"])
def test_status_names_the_row_that_skip_takes(site, place, producer):
    site.configure(app(tables=("apples", "pears")))
    site.push(1, table="apples")
    if producer != "litepost":
        peer.Outbox(site.folder / "q" / "pears.db", "pears").seed_sequence(70)
    site.push(2, table="pears", library=compat if producer == "litepost" else peer)
    if producer != "sqloutbox":
        site.drain()
    number, _ = site.push(-1, 3, table="pears", library=peer if producer == "sqloutbox" else compat)
    site.drain(1)

    (stuck,) = json.loads(site.cli(f"status {place} --json"))["stuck"]
    assert (stuck["namespace"], stuck["seq"], stuck["destination"]) == ("pears", number, "a.r")
    assert (stuck["reason"], "CHECK" in stuck["error"]) == ("rejected", True)
    text = site.cli(f"status {place}")
    assert f"a.r: table pears is stuck at row {number} after" in text
    site.cli(text.partition("dead letter with `litepost ")[2].partition("`")[0])

    outbox = compat.Outbox(site.folder / "q" / "pears.db", "pears")
    marked = outbox.list_dead()
    site.drain()
    for (dead,) in (marked, outbox.list_dead()):
        assert (dead.seq, dead.reason, dead.last_error_class) == (number, "manual_skip", "DETERMINISTIC")
        assert (dead.attempts, dead.last_error) == (stuck["attempts"], stuck["error"])
    assert sorted(site.rows()) == [1, 2, 3]
    assert "stuck" not in json.loads(site.cli(f"status {place} --json"))


def test_skipping_a_stuck_row_leaves_another_apps_row_of_that_number(site):
    site.configure(app(), app("b", folder="other"))
    site.push(-1)
    site.drain(1)
    site.push(7, folder="other")
    site.cli("skip --namespace t --seq 1")
    site.drain()
    assert site.rows() == [7]


def test_status_names_a_row_that_sqloutbox_could_not_deliver(site):
    _, second = site.push(1, 2, library=peer)
    outbox = peer.Outbox(site.folder / "q" / "t.db", "t")
    outbox.mark_synced([1])
    outbox.delete_synced([1])
    outbox.record_attempt(second, "no such table: t", "DETERMINISTIC")
    assert "table t is stuck at row 2 after 1 attempt: no such table: t" in site.cli("status --db-dir q")


# The relay moves 250 rows at a time, so the second gap comes first in a step.
@pytest.mark.parametrize("lost", [2, 251])
def test_verify_fails_until_a_lost_row_is_accepted(site, lost):
    file = site.folder / "q" / "t.db"
    peer.Outbox(file, "t").enqueue_batch([(INSERT, b"[%d]" % value) for value in range(1, lost + 3)])
    sql(file, "DELETE FROM outbox_queue WHERE seq = ?", lost)
    sql(file, "UPDATE outbox_queue SET created_at = '2020-01-01T00:00:00+00:00'")
    for _ in range(2):
        site.drain(1)
        assert site.rows() == list(range(1, lost))
        text = site.cli("verify --db-dir q", 1)
        assert f"predecessor {lost} of row {lost + 1}" in text
        report = compat.verify_outbox(compat.Outbox(file, "t"))
        assert (report.ok, report.chain_gaps) == (False, (lost,))
        status = json.loads(site.cli("status --json"))
        assert [(row["reason"], row["seq"]) for row in status["stuck"]] == [("lost", lost + 1)]
        assert status["destinations"][0]["condition"] == "stopped"
    site.cli(text.partition("accept the loss with `litepost ")[2].partition("`")[0])
    site.cli("verify --db-dir q")
    assert compat.verify_outbox(compat.Outbox(file, "t")).ok
    site.drain()
    assert site.rows()[-3:] == [lost - 1, lost + 1, lost + 2]


def test_verify_fails_until_a_gap_in_the_log_is_accepted(site):
    file = site.folder / "q" / "t.db"
    site.push(1, 2, 3)
    ((trigger,),) = sql(file, "SELECT sql FROM sqlite_master WHERE name = 'litepost_outbox_delete'")
    for statement in ("DROP TRIGGER litepost_outbox_delete", "DELETE FROM litepost_outbox WHERE seq = 2", trigger):
        sql(file, statement)
    site.drain(1)
    site.cli("verify", 1)
    assert not compat.verify_outbox(compat.Outbox(file, "t")).ok
    assert [(row["reason"], row["seq"]) for row in json.loads(site.cli("status --json"))["stuck"]] == [("lost", 2)]
    site.cli("skip a.r --hole")
    site.cli("verify")
    assert compat.verify_outbox(compat.Outbox(file, "t")).ok


@pytest.mark.parametrize(
    ("name", "db", "destination"),
    [("shop.eu", "r", "shop_eu.r"), ("my shop", "db/1.main", "my_shop.db_1_main"), ("", "größe", "_.größe")],
)
def test_the_daemon_and_the_service_accept_any_name_and_share_their_state(site, monkeypatch, name, db, destination):
    async def serve():
        service = compat.OutboxSyncService(*compat.load_config_toml(site.folder / "outbox.toml"))
        task = asyncio.create_task(service.run())
        while service.total_pending() and not task.done():
            await asyncio.sleep(0.02)
        service.request_stop()
        await task

    monkeypatch.syspath_prepend(site.folder)
    monkeypatch.delitem(sys.modules, "w", raising=False)
    site.configure(app(name, db))
    site.push(1)
    asyncio.run(asyncio.wait_for(serve(), 120))
    site.push(2)
    site.cli("runservice --until-idle")
    assert site.rows() == [1, 2]
    assert sql("q/t.db", "SELECT destination FROM litepost_cursor") == [(destination,)]


def test_names_that_become_equal_are_refused(site):
    site.configure(app("shop.eu"), app("shop eu", folder="other"))
    assert 'both become the name "shop_eu"' in site.cli("check", 1)


def outcome(library, line):
    """The status of SystemExit, or 99 if main returns."""
    code = f"import sys; from {library}.cli import main; main(sys.argv[1:]); sys.exit(99)"
    env = {**os.environ, "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
    return subprocess.run([sys.executable, "-c", code, *line.split()], capture_output=True, env=env).returncode


@pytest.mark.parametrize(
    "line",
    [
        "",
        "--help",
        "skip --help",
        "init made",
        *(
            f"{command} {place}"
            for command in ("status", "verify", "preflight", "migrate")
            for place in ("--db-dir q", "--config outbox.toml", "--db-dir absent", "--config absent.toml", "--wrong")
        ),
        "dead-letter list -c outbox.toml",
        "dead-letter show -c outbox.toml -n t -s 9",
        "skip -c outbox.toml -n t -s 1",
        "skip -c outbox.toml -n t -s 9",
        "runservice -c absent.toml",
    ],
)
def test_main_returns_or_exits_as_sqloutboxs_does(tmp_path, program, monkeypatch, line):
    monkeypatch.setenv("LITEPOST_BIN", program)
    outcomes = []
    for library in ("sqloutbox", "litepost.compat"):
        folder = tmp_path / library
        folder.mkdir()
        monkeypatch.chdir(folder)
        Site(folder, program).push(1, library=peer)
        outcomes.append(outcome(library, line))
    assert outcomes[1] == outcomes[0]
