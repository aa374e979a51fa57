"""``writer_class`` under the real relay, and a live move from the real sqloutbox."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqloutbox

from litepost import compat
from waiting import until

INSERT = "INSERT INTO t (v) VALUES (?)"
WRITER_CLASS = "writer_class = 'w:Writer'"
BUILT_IN = "type = 'sqlite'\ndedupe = 'outbox_seq'\nconnection = { path = 'remote.sqlite' }"
both_kinds = pytest.mark.parametrize("kind", [WRITER_CLASS, BUILT_IN], ids=["writer_class", "built-in"])
WRITER = """
import asyncio, os, pathlib, sqlite3

class Writer:
    def __init__(self):
        with open("started", "a") as started:
            print(os.getpid(), os.environ.get("REGION"), file=started)
        self.db = sqlite3.connect("remote.sqlite", isolation_level=None, timeout=30)
        self.db.execute("PRAGMA synchronous = OFF")

    async def write_batch(self, stmts):
        results = []
        for sql, args in stmts:
            try:
                results.append({"ok": True, "rows": self.db.execute(sql, args).fetchall()})
            except sqlite3.Error as error:
                results.append({"ok": False, "error": str(error)})
        while stmts[0][0].startswith("INSERT") and os.path.exists("hold"):
            pathlib.Path("holding").touch()
            await asyncio.sleep(0.01)
        return results
"""


class Site:
    def __init__(self, folder: Path, program: str) -> None:
        self.folder, self.program = folder, program
        self.remote = sqlite3.connect(folder / "remote.sqlite", isolation_level=None, timeout=30)
        self.remote.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (v)")
        self.env = {**os.environ, "LITEPOST_PYTHON": sys.executable}
        (folder / "w.py").write_text(WRITER)

    def configure(self, keys: str = "", tables: tuple[str, ...] = ("t",), kind: str = WRITER_CLASS) -> None:
        (self.folder / "outbox.toml").write_text(
            "[app.a]\ndb_dir = 'q'\nflush_interval = 0.02\ntable_flush_threshold = 1\nbatch_size = 20\n"
            f"[app.a.db.r]\n{kind}\ntables = {list(tables)}\n{keys}\n"
        )

    def push(self, values: Any, table: str = "t", library: Any = compat) -> None:
        producer = library.SQLMiddleware()
        producer._config = library.OutboxConfig(db_dir=self.folder / "q")
        for value in values:
            producer._push(table, INSERT, [value])

    def rows(self) -> list[Any]:
        return [value for (value,) in self.remote.execute("SELECT v FROM t ORDER BY rowid")]

    def writers(self) -> list[list[str]]:
        return [line.split() for line in (self.folder / "started").read_text().splitlines()]

    def log(self) -> str:
        return (self.folder / "log").read_text()

    def run(self, *arguments: str) -> None:
        done = subprocess.run(
            [self.program, *arguments], cwd=self.folder, env=self.env, capture_output=True, timeout=90
        )
        assert done.returncode == 0, done.stderr.decode()

    @contextlib.contextmanager
    def daemon(self, old: bool = False) -> Iterator[subprocess.Popen[bytes]]:
        """Is killed at the end of the block."""
        command = [sys.executable, "-m", "sqloutbox"] if old else [self.program]
        with (self.folder / "log").open("w") as log:
            process = subprocess.Popen([*command, "runservice"], cwd=self.folder, env=self.env, stderr=log)
        try:
            yield process
        finally:
            process.kill()
            process.wait()

    def hold(self) -> None:
        """The writer will execute its next INSERTs and then not return."""
        (self.folder / "holding").unlink(missing_ok=True)
        (self.folder / "hold").touch()

    def wait_until_held(self) -> None:
        until((self.folder / "holding").exists)

    def release(self) -> None:
        (self.folder / "hold").unlink()


@pytest.fixture
def site(tmp_path: Path, program: str) -> Iterator[Site]:
    made = Site(tmp_path, program)
    yield made
    made.remote.close()


def test_a_live_move_with_kills_on_both_sides_loses_and_repeats_nothing(site: Site) -> None:
    site.configure()
    pushed = 0

    def push(count: int, library: Any) -> None:
        nonlocal pushed
        site.push(range(pushed, pushed + count), library=library)
        pushed += count

    # Every kill falls between the write to the target and its confirmation. Producers change last.
    steps = [(True, sqloutbox)] * 2 + [(False, sqloutbox)] * 3 + [(False, compat)] * 3
    for turn, (old, library) in enumerate(steps):
        push(30, library)
        with site.daemon(old) as daemon:
            until(lambda: len(site.rows()) >= pushed)
            site.hold()
            push(30, library)
            site.wait_until_held()
            daemon.kill()
            daemon.wait()
            if not old and turn % 2:
                os.kill(int(site.writers()[-1][0]), signal.SIGKILL)
        site.release()
    site.run("run", "--until-idle")
    assert sorted(site.rows()) == list(range(pushed))
    assert site.remote.execute("SELECT count(DISTINCT outbox_seq), min(outbox_seq) FROM t").fetchone() == (pushed, 1)


def test_a_call_that_outlasts_the_timeout_is_not_repeated(site: Site) -> None:
    site.configure("inject_outbox_seq = false\ntimeout = '1s'")
    site.push(range(5))
    site.hold()
    with site.daemon():
        site.wait_until_held()
        until(lambda: "no answer within" in site.log())
        site.release()
        until(lambda: compat.health_all(site.folder / "q")[0].depth == 0)
    assert (site.rows(), len(site.writers())) == (list(range(5)), 1)


def test_the_writer_of_a_killed_relay_records_what_it_has_done(site: Site) -> None:
    site.configure("inject_outbox_seq = false")
    site.push(range(5))
    site.hold()
    with site.daemon():
        site.wait_until_held()
    site.release()
    site.run("run", "--until-idle")
    assert site.rows() == list(range(5))


def test_one_process_serves_all_tables_and_sees_dotenv(site: Site) -> None:
    tables = tuple(f"t{n}" for n in range(6))
    site.configure("inject_outbox_seq = false", tables)
    (site.folder / ".env").write_text("REGION=north\n")
    for table in tables:
        site.push([table], table)
    site.run("run", "--until-idle")
    site.env["REGION"] = "south"
    site.push(["t0"], "t0")
    site.run("run", "--until-idle")
    assert sorted(site.rows()) == ["t0", *tables]
    assert [region for _, region in site.writers()] == ["north", "south"]


def test_a_rewind_delivers_again(site: Site) -> None:
    site.configure("retain = 'never'")
    site.push([1, 2])
    site.run("run", "--until-idle")
    site.run("rewind", "a.r", "--to", "2")
    site.run("run", "--until-idle")
    assert site.rows() == [1, 2, 2]


def test_tables_that_share_a_call_fail_separately(site: Site) -> None:
    site.configure("max_attempts = 1", ("t", "absent", "u"))
    site.remote.execute("CREATE TABLE u (v)")
    producer = compat.SQLMiddleware()
    producer._config = compat.OutboxConfig(db_dir=site.folder / "q")
    for table in ("t", "absent", "u"):
        producer._push_many(table, [(f"INSERT INTO {table} (v) VALUES (?)", [n]) for n in range(30)])
    site.run("run", "--until-idle")
    for table in ("t", "u"):
        assert site.remote.execute(f"SELECT v, outbox_seq FROM {table}").fetchall() == [(n, n + 1) for n in range(30)]
    with contextlib.closing(sqlite3.connect(site.folder / "q/absent.db")) as outbox:
        assert outbox.execute("SELECT count(*), min(error) FROM litepost_dead").fetchone() == (
            30,
            "no such table: absent",
        )


def test_confirmations_survive_a_rename(site: Site) -> None:
    site.configure("retry = { first = '10ms', cap = '10ms', max_attempts = 'never' }")
    site.remote.execute("CREATE TRIGGER no BEFORE INSERT ON t WHEN new.v = 1 BEGIN SELECT RAISE(ABORT, 'no'); END")
    site.push([1, 2])
    with site.daemon() as daemon:
        until(lambda: site.rows() == [2])
        daemon.terminate()
        daemon.wait()
    config = site.folder / "outbox.toml"
    config.write_text(config.read_text().replace("db.r]", "db.renamed]"))
    site.run("rename", "a.r", "a.renamed")
    site.remote.execute("DROP TRIGGER no")
    with site.daemon():
        until(lambda: compat.health_all(site.folder / "q")[0].depth == 0)
    assert site.rows() == [2, 1]


def test_rows_that_sqloutbox_inserted_and_then_updated_are_not_repeated(site: Site) -> None:
    site.configure()
    site.remote.execute("ALTER TABLE t ADD COLUMN n DEFAULT 0")
    producer = sqloutbox.SQLMiddleware()
    producer._config = sqloutbox.OutboxConfig(db_dir=site.folder / "q")
    site.push(["first"], library=sqloutbox)
    with site.daemon(old=True):
        until(lambda: site.rows() and sqloutbox.health_all(site.folder / "q")[0].depth == 0)
        site.hold()
        add = "UPDATE t SET n = n + ? WHERE v = ?"
        producer._push_many("t", [(INSERT, ["a"]), (add, [11, "a"]), (add, [5, "first"])])
        site.wait_until_held()
    site.release()
    producer._push("t", add, [100, "a"])
    site.run("run", "--until-idle")
    assert site.remote.execute("SELECT v, n FROM t").fetchall() == [("first", 5), ("a", 111)]


def drain_with_sqloutbox(site: Site) -> None:
    with site.daemon(old=True):
        until(lambda: sqloutbox.health_all(site.folder / "q")[0].depth == 0)


def push_and_exit(site: Site, statements: list[tuple[str, list[Any]]]) -> None:
    """An old producer in a process of its own, because sqloutbox keeps its files open."""
    script = (
        "import pathlib, sqloutbox; producer = sqloutbox.SQLMiddleware(); "
        f"producer._config = sqloutbox.OutboxConfig(db_dir=pathlib.Path('q')); producer._push_many('t', {statements})"
    )
    subprocess.run([sys.executable, "-c", script], cwd=site.folder, check=True)


def dead_letters(site: Site) -> int:
    with contextlib.closing(sqlite3.connect(site.folder / "q/t.db")) as outbox:
        return outbox.execute("SELECT count(*) FROM litepost_dead").fetchone()[0]


@both_kinds
@pytest.mark.parametrize("lock_remains", [False, True])
def test_equal_rows_in_a_new_file_are_not_lost(site: Site, lock_remains: bool, kind: str) -> None:
    site.configure()
    statements = [(INSERT, [value]) for value in "abc"]
    push_and_exit(site, statements)
    drain_with_sqloutbox(site)
    if lock_remains:
        for file in (site.folder / "q").glob("t.db*"):
            file.unlink()
    else:
        shutil.rmtree(site.folder / "q")
    push_and_exit(site, statements)
    site.configure(kind=kind)
    site.run("run", "--until-idle")
    assert (len(site.rows()), dead_letters(site)) == (3, 3)
    site.run("dead", "replay", "--all")
    site.run("run", "--until-idle")
    assert site.rows() == list("abcabc")


def kill_sqloutbox_in(site: Site, statements: list[tuple[str, list[Any]]]) -> None:
    """Its daemon executes the statements, of which the first is an INSERT, and confirms none."""
    site.configure()
    push_and_exit(site, statements)
    site.hold()
    with site.daemon(old=True):
        site.wait_until_held()
    site.release()


@both_kinds
def test_a_kill_in_the_first_batch_of_sqloutbox_repeats_nothing(site: Site, kind: str) -> None:
    site.remote.executescript("DROP TABLE t; CREATE TABLE t (v UNIQUE, n DEFAULT 0)")
    add, assign = "UPDATE t SET n = n + ? WHERE v = ?", "UPDATE t SET n = ? WHERE v = ?"
    replace = "INSERT OR REPLACE INTO t (v) VALUES (?)"
    statements: list[tuple[str, list[Any]]] = [(INSERT, ["d"]), (assign, [1, "d"]), (assign, [2, "d"])]
    statements += [(INSERT, ["a"]), (add, [11, "a"])]
    statements += [(INSERT, ["b"]), (add, [1, "b"]), (replace, ["b"])]
    statements += [(INSERT, ["c"]), (assign, [7, "c"]), (replace, ["c"])]
    kill_sqloutbox_in(site, statements)
    site.configure(kind=kind)
    site.run("run", "--until-idle")
    rows = site.remote.execute("SELECT v, n FROM t ORDER BY v").fetchall()
    assert (rows, dead_letters(site)) == ([("a", 11), ("b", 0), ("c", 0), ("d", 2)], 0)


@both_kinds
def test_updates_that_failed_unrecorded_are_delivered_or_dead_letters(site: Site, kind: str) -> None:
    site.remote.executescript(
        "DROP TABLE t; CREATE TABLE t (v, n DEFAULT 0, note); "
        "CREATE TRIGGER no BEFORE UPDATE OF n ON t WHEN new.n > 99 BEGIN SELECT RAISE(ABORT, 'no'); END"
    )
    add, assign = "UPDATE t SET n = n + ? WHERE v = ?", "UPDATE t SET n = ? WHERE v = ?"
    statements: list[tuple[str, list[Any]]] = [(INSERT, ["a"]), (add, [100, "a"]), (add, [1, "a"])]
    statements += [(INSERT, ["b"]), (assign, [200, "b"]), ("UPDATE t SET note = ? WHERE v = ?", ["x", "b"])]
    statements += [(INSERT, ["c"]), (add, [3, "c"])]
    kill_sqloutbox_in(site, statements)
    site.remote.execute("DROP TRIGGER no")
    site.configure(kind=kind)
    site.run("run", "--until-idle")
    rows = "SELECT v, n FROM t ORDER BY v"
    assert (site.remote.execute(rows).fetchall(), dead_letters(site)) == ([("a", 1), ("b", 200), ("c", 3)], 1)
    site.run("dead", "replay", "--all")
    site.run("run", "--until-idle")
    assert site.remote.execute(rows).fetchall() == [("a", 101), ("b", 200), ("c", 3)]


@both_kinds
@pytest.mark.parametrize("has_queue", [True, False])
def test_going_back_loses_nothing_if_the_producers_start_first(site: Site, kind: str, has_queue: bool) -> None:
    site.configure(kind=kind)
    site.remote.executescript(
        "ALTER TABLE t ADD COLUMN outbox_seq INTEGER NOT NULL DEFAULT 0; INSERT INTO t VALUES (0, 2); "
        "CREATE UNIQUE INDEX idx_t_outbox_seq ON t (outbox_seq) WHERE outbox_seq != 0"
    )
    if has_queue:
        push_and_exit(site, [(INSERT, [1])])
    else:
        site.push([1])
    site.run("run", "--until-idle")
    site.push([2, 3])
    site.run("run", "--until-idle")
    site.configure()
    push_and_exit(site, [(INSERT, [value]) for value in range(4, 10)])
    drain_with_sqloutbox(site)
    assert site.rows() == list(range(10))


def test_a_built_in_type_refuses_to_repeat_the_batch_of_a_killed_writer(site: Site) -> None:
    site.configure()
    site.push(range(5))
    site.hold()
    with site.daemon():
        site.wait_until_held()
    os.kill(int(site.writers()[-1][0]), signal.SIGKILL)
    site.release()
    site.configure(kind=BUILT_IN)
    with pytest.raises(AssertionError, match="may have applied 5 pending events.*restore writer_class"):
        site.run("run", "--until-idle")
    site.configure()
    site.run("run", "--until-idle")
    site.configure(kind=BUILT_IN)
    site.push([5])
    site.run("run", "--until-idle")
    assert site.rows() == list(range(6))


def test_the_daemon_continues_where_the_service_of_the_same_toml_stopped(site: Site) -> None:
    site.configure()
    site.push([1, 2, 3])
    script = """
import asyncio, pathlib
from litepost.compat import OutboxSyncService, load_config_toml

async def main():
    service = OutboxSyncService(*load_config_toml(pathlib.Path("outbox.toml")))
    task = asyncio.create_task(service.run())
    while service.total_pending() and not task.done():
        await asyncio.sleep(0.02)
    service.request_stop()
    await task

asyncio.run(main())
"""
    environment = {**site.env, "LITEPOST_BIN": site.program}
    subprocess.run([sys.executable, "-c", script], cwd=site.folder, env=environment, check=True, timeout=90)
    site.push([4])
    site.run("run", "--until-idle")
    assert site.rows() == [1, 2, 3, 4]


def configure_writers(site: Site, outbox: str, **tables: list[str]) -> None:
    """Writers by name, all on the same database."""
    targets = "".join(f"[app.a.db.{name}]\n{WRITER_CLASS}\ntables = {own}\n" for name, own in tables.items())
    retry = "retry = { first = '10ms', cap = '10ms', max_attempts = 2 }"
    (site.folder / "outbox.toml").write_text(f"[app.a]\n{outbox}\ndedupe = 'outbox_seq'\n{retry}\n{targets}")


DB_DIR = "db_dir = 'q'"


@pytest.mark.parametrize("outbox", [DB_DIR, "database = 'q/t.db'\nretain = 'never'"])
@pytest.mark.parametrize("rest", [{"first": ["u"]}, {}], ids=["kept", "removed"])
def test_a_moved_table_repeats_nothing_and_leaves_its_dead_letters(site: Site, outbox: str, rest: dict) -> None:
    site.remote.execute("CREATE TRIGGER no BEFORE INSERT ON t WHEN new.v = 1 BEGIN SELECT RAISE(ABORT, 'no'); END")
    configure_writers(site, outbox, first=["t", "u"])
    site.push([0, 1, 2])
    with site.daemon():
        until(lambda: dead_letters(site) == 1 and compat.health_all(site.folder / "q")[0].depth == 0)
        site.hold()
        site.push([3])
        site.wait_until_held()
    os.kill(int(site.writers()[-1][0]), signal.SIGKILL)
    site.release()
    site.remote.execute("DROP TRIGGER no")
    for value, tables in ((4, {**rest, "second": ["t"]}), (5, {"first": ["t", "u"]})):
        configure_writers(site, outbox, **tables)
        site.push([value])
        with site.daemon() as daemon:
            until(lambda value=value: value in site.rows())
            daemon.terminate()
            daemon.wait()
    assert site.rows() == [0, 2, 3, 4, 5]


@pytest.mark.parametrize("outbox", [DB_DIR, "database = 'q/t.db'"])
@pytest.mark.parametrize("is_kept", [True, False], ids=["kept", "removed"])
def test_a_moved_table_gets_nothing_from_before_the_old_writer_began(site: Site, outbox: str, is_kept: bool) -> None:
    app = f"[app.a]\n{outbox}\nretain = 'never'\n"
    first = f"[app.a.db.first]\n{WRITER_CLASS}\nstart = 'now'\ntables = "
    second = f"[app.a.db.second]\n{WRITER_CLASS}\ntables = ['t']\n"
    for value, targets in enumerate([f"{first}['t', 'u']\n"] * 2 + [f"{first}['u']\n" * is_kept + second]):
        (site.folder / "outbox.toml").write_text(app + targets)
        site.push([value])
        site.run("run", "--until-idle")
    assert site.rows() == [1, 2]


def test_a_table_that_moves_back_gets_no_statement_that_its_last_writer_began_after(site: Site) -> None:
    def configure(first: list[str], second: list[str]) -> None:
        configure_writers(site, DB_DIR, first=first, second=second)
        with (site.folder / "outbox.toml").open("a") as config:
            config.write("start = 'now'\n")

    configure(["t", "u"], ["v"])
    site.push([1])
    site.run("run", "--until-idle")
    site.push([2])
    site.run("skip", "a.first", "--all")
    configure(["u"], ["t", "v"])
    site.run("run", "--until-idle")
    site.push([3])
    site.run("run", "--until-idle")
    configure(["t", "u"], ["v"])
    site.push([4])
    site.run("run", "--until-idle")
    assert site.rows() == [1, 3, 4]


def test_a_table_that_moves_by_a_reload_waits_for_the_call_in_flight(site: Site) -> None:
    configure_writers(site, DB_DIR, first=["t"])
    site.push([1])
    site.hold()
    with site.daemon() as daemon:
        site.wait_until_held()
        configure_writers(site, DB_DIR, second=["t"])
        daemon.send_signal(signal.SIGHUP)
        site.push([2])
        until(lambda: len(site.writers()) == 2)
        site.release()
        until(lambda: 2 in site.rows())
    assert site.rows() == [1, 2]


def test_a_writer_that_shared_a_table_still_gets_all_of_it(site: Site) -> None:
    configure_writers(site, DB_DIR, first=["t"], second=["t"])
    site.push([1])
    site.run("run", "--until-idle")
    site.run("pause", "a.second")
    site.push([2])
    with site.daemon():
        until(lambda: 2 in site.rows())
    site.run("resume", "a.second")
    configure_writers(site, DB_DIR, second=["t"])
    site.run("run", "--until-idle")
    assert site.rows() == [1, 1, 2, 2]


@pytest.mark.parametrize("library", [compat, sqloutbox])
def test_tables_are_sent_in_their_configured_order(site: Site, library: Any) -> None:
    tables = ("z", "m", "y", "b", "x", "a")
    site.configure(tables=tables)
    site.remote.execute("CREATE TABLE arrivals (v)")
    producer = library.SQLMiddleware()
    producer._config = library.OutboxConfig(db_dir=site.folder / "q")

    def push(turn: int, order: Any) -> None:
        for table in order:
            producer._push(table, "INSERT INTO arrivals (v) VALUES (?)", [f"{turn}{table}"])

    def arrivals() -> list[str]:
        return [value for (value,) in site.remote.execute("SELECT v FROM arrivals ORDER BY rowid")]

    push(0, sorted(tables))
    with site.daemon():
        for turn in range(1, 10):
            until(lambda turn=turn: len(arrivals()) == turn * len(tables))
            push(turn, tables)
        until(lambda: len(arrivals()) == 10 * len(tables))
    assert arrivals() == [f"{turn}{table}" for turn in range(10) for table in tables]


def test_a_failing_table_holds_up_no_later_one(site: Site) -> None:
    site.configure(tables=("absent", "t"))
    producer = compat.SQLMiddleware()
    producer._config = compat.OutboxConfig(db_dir=site.folder / "q")
    with site.daemon():
        for value in range(3):
            producer._push("absent", "INSERT INTO absent (v) VALUES (?)", [value])
            site.push([value])
            until(lambda value=value: value in site.rows())
    assert compat.health_all(site.folder / "q")[0].depth == 3


def test_a_table_that_waits_for_an_earlier_one_has_no_outage(site: Site) -> None:
    tables = ("a", "b", "t")
    site.configure(tables=tables)
    (site.folder / "w.py").write_text(WRITER.replace("results = []", "results = await asyncio.sleep(0.05, [])"))
    site.remote.execute("INSERT INTO t VALUES (0)")
    producer = compat.SQLMiddleware()
    producer._config = compat.OutboxConfig(db_dir=site.folder / "q")
    for table in tables:
        producer._push_many(table, [("UPDATE t SET v = v + ?", [1])] * 45)
    with site.daemon():
        until(lambda: site.rows() == [135])
    assert "unavailable" not in site.log()


@pytest.mark.parametrize(
    "kinds", [(WRITER_CLASS, BUILT_IN), (BUILT_IN, WRITER_CLASS)], ids=["to built-in", "to writer"]
)
@pytest.mark.parametrize(
    ("command", "rows"), [("rename a.r a.new", [1, 2]), ("forget --reapply a.r", [1, 1, 2])], ids=["rename", "forget"]
)
def test_a_move_between_a_writer_and_a_built_in_type_asks_first(
    site: Site, kinds: Any, command: str, rows: Any
) -> None:
    site.configure(kind=kinds[0])
    site.push([1])
    site.run("run", "--until-idle")
    site.configure(kind=kinds[1])
    config = site.folder / "outbox.toml"
    config.write_text(config.read_text().replace("db.r]", "db.new]"))
    site.push([2])
    with pytest.raises(AssertionError, match=f"a.r may have delivered.*litepost {command}"):
        site.run("run", "--until-idle")
    with pytest.raises(AssertionError, match="--reapply"):
        site.run("forget", "a.r")
    assert site.rows() == [1]
    site.run(*command.split())
    site.run("run", "--until-idle")
    assert site.rows() == rows


def test_a_destination_keeps_its_ledger_after_a_crash_until_it_has_caught_up(site: Site) -> None:
    ledger = BUILT_IN.replace("outbox_seq", "ledger")
    site.configure(kind=ledger)
    site.push([1])
    with site.daemon():
        until(lambda: site.rows() == [1])
    site.push([2])
    site.configure()
    for _ in range(2):
        with pytest.raises(AssertionError, match="was interrupted, and only its ledger"):
            site.run("run", "--until-idle")
    config = site.folder / "outbox.toml"
    config.write_text(config.read_text().replace("db.r]", "db.new]"))
    with pytest.raises(AssertionError, match="was interrupted, and only its ledger"):
        site.run("rename", "a.r", "a.new")
    site.configure(kind=ledger)
    site.run("run", "--until-idle")
    site.configure()
    site.push([3])
    site.run("run", "--until-idle")
    assert site.rows() == [1, 2, 3]


def test_a_built_in_type_waits_for_a_writer_that_was_killed_in_its_first_batch(site: Site) -> None:
    site.configure()
    site.push([1])
    site.hold()
    with site.daemon():
        site.wait_until_held()
    site.release()
    site.configure(kind=BUILT_IN)
    config = site.folder / "outbox.toml"
    config.write_text(config.read_text().replace("db.r]", "db.new]"))
    with pytest.raises(AssertionError, match="a.r may have delivered"):
        site.run("run", "--until-idle")
    assert site.rows() == [1]


@pytest.mark.parametrize("commands", [[], ["pause", "resume"]], ids=["directly", "after a command"])
def test_a_table_leaves_a_writer_that_was_killed_only_after_that_has_run_again(site: Site, commands: list) -> None:
    outbox, config = "database = 'q/t.db'\nretain = 'never'", site.folder / "outbox.toml"
    configure_writers(site, outbox, first=["t", "u"])
    site.push([1])
    site.hold()
    with site.daemon():
        site.wait_until_held()
    site.release()
    for command in commands:
        site.run(command, "a.first")
    before = config.read_text()
    built_in = "[app.a.db.new]\ntype = 'sqlite'\ndedupe = 'ledger'\ntables = ['t']\nconnection.path = 'remote.sqlite'\n"
    moved = before.replace("['t', 'u']", "['u']") + built_in
    config.write_text(moved)
    with pytest.raises(AssertionError, match=r"a\.first was interrupted"):
        site.run("run", "--until-idle")
    for text in (before, moved):
        config.write_text(text)
        site.push([len(site.rows()) + 1])
        site.run("run", "--until-idle")
    assert site.rows() == [1, 2, 3]


@pytest.mark.parametrize("rest", [{"first": ["u"]}, {}], ids=["kept", "removed"])
def test_a_failing_statement_moves_with_its_table(site: Site, rest: dict) -> None:
    site.remote.execute("CREATE TRIGGER no BEFORE INSERT ON t WHEN new.v = 2 BEGIN SELECT RAISE(ABORT, 'no'); END")
    config = site.folder / "outbox.toml"
    configure_writers(site, "database = 'q/t.db'\nretain = 'never'", first=["t", "u"])
    config.write_text(config.read_text().replace("'10ms'", "'1h'").replace("max_attempts = 2", "max_attempts = 99"))
    site.push([1, 2])
    with site.daemon() as daemon, contextlib.closing(sqlite3.connect(site.folder / "q/t.db", timeout=30)) as outbox:
        until(lambda: outbox.execute("SELECT 1 FROM litepost_blocked").fetchall())
        daemon.terminate()
        daemon.wait()
    site.remote.execute("DROP TRIGGER no")
    configure_writers(site, "database = 'q/t.db'\nretain = 'never'", **rest, second=["t"])
    if not rest:
        with pytest.raises(AssertionError, match="has not taken over"):
            site.run("forget", "a.first")
    site.run("run", "--until-idle")
    assert site.rows() == [1, 2]


@pytest.mark.parametrize(("retain", "forgets"), [("never", False), ("never", True), ("0s", False)])
@pytest.mark.parametrize("kinds", [("writer", "built-in"), ("built-in", "writer"), ("writer", "writer")], ids="/".join)
def test_going_back_to_a_replaced_destination_repeats_nothing(
    site: Site, kinds: tuple, retain: str, forgets: bool
) -> None:
    keys = {"writer": WRITER_CLASS, "built-in": "type = 'sqlite'\nconnection.path = 'remote.sqlite'"}
    for turn in range(4):
        destination = f"[app.a.db.d{turn % 2}]\n{keys[kinds[turn % 2]]}\ntables = ['t']\n"
        (site.folder / "outbox.toml").write_text(f"[app.a]\ndatabase = 'q/t.db'\nretain = '{retain}'\n{destination}")
        site.push([2 * turn, 2 * turn + 1])
        site.run("run", "--until-idle")
        if forgets and turn:
            site.run("forget", f"a.d{1 - turn % 2}")
    assert site.rows() == list(range(8))
    site.run("verify")


@both_kinds
def test_rows_that_sqloutbox_ignored_do_not_stop_their_table(site: Site, kind: str) -> None:
    site.remote.executescript("DROP TABLE t; CREATE TABLE t (v NOT NULL UNIQUE CHECK (v > 0))")
    site.configure(kind=kind.replace("dedupe = 'outbox_seq'", ""))
    site.push([1, None, 1, -1, 2])
    site.run("run", "--until-idle")
    assert (site.rows(), dead_letters(site)) == ([1, 2], 3)


@both_kinds
def test_without_injection_a_bad_row_is_retried(site: Site, kind: str) -> None:
    site.remote.executescript("DROP TABLE t; CREATE TABLE t (v NOT NULL)")
    site.configure("inject_outbox_seq = false", kind=kind.replace("dedupe = 'outbox_seq'", ""))
    site.push([None])
    with site.daemon():
        until(lambda: compat.health_all(site.folder / "q")[0].head_attempts)
    assert dead_letters(site) == 0


def test_dead_letters_do_not_split_a_batch(site: Site) -> None:
    site.remote.executescript("DROP TABLE t; CREATE TABLE t (v UNIQUE); INSERT INTO t VALUES (-1)")
    site.configure()
    counting = "results = []\n        print(stmts[0][0], file=open('calls', 'a'), flush=True)"
    (site.folder / "w.py").write_text(WRITER.replace("results = []", counting))
    site.push(n if n % 2 else -1 for n in range(40))
    site.run("run", "--until-idle")
    assert (len(site.rows()), dead_letters(site)) == (21, 20)
    assert (site.folder / "calls").read_text().count("INSERT") == 2


def test_a_built_in_type_lets_a_child_wait_for_its_parent_but_rejects_an_orphan(site: Site) -> None:
    site.remote.executescript("DROP TABLE t; CREATE TABLE p (v PRIMARY KEY); CREATE TABLE t (v REFERENCES p)")
    (site.folder / "outbox.toml").write_text(
        "[app.a]\ndb_dir = 'q'\nmax_attempts = 1\n[app.a.db.r]\ntype = 'sqlite'\n"
        "tables = [{ name = 'p', batch_size = 1, rate_limit = 10 }, 't']\n"
        "connection = { path = 'remote.sqlite', foreign_keys = true }\n"
    )
    producer = compat.SQLMiddleware()
    producer._config = compat.OutboxConfig(db_dir=site.folder / "q")
    producer._push_many("p", [("INSERT INTO p (v) VALUES (?)", [n]) for n in range(15)])
    site.push([14, 99, 0])
    site.run("run", "--until-idle")
    assert (site.rows(), dead_letters(site)) == ([14, 0], 1)


def test_a_possible_repeat_is_logged_as_a_warning(site: Site) -> None:
    (site.folder / "lossy.py").write_text(
        "class Writer:\n"
        "    calls = 0\n"
        "    async def write_batch(self, stmts):\n"
        "        self.calls += 1\n"
        "        if self.calls == 1:\n"
        "            raise ConnectionResetError\n"
        "        return [{'ok': True}] * len(stmts)\n"
    )
    destination = "[app.a.db.r]\nwriter_class = 'lossy:Writer'\ntables = ['t']\n"
    (site.folder / "outbox.toml").write_text(f"[app.a]\ndatabase = 'q/t.db'\n{destination}")
    site.push([1])
    command, env = [site.program, "run", "--until-idle"], {**site.env, "LOG_LEVEL": "warn"}
    done = subprocess.run(command, cwd=site.folder, env=env, capture_output=True, text=True, check=True)
    assert "may be applied twice" in done.stderr
