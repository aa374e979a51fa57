"""How fast a backlog drains through the same ``writer_class`` under litepost and under sqloutbox 0.6, in one run.

``python benches/writer_drain.py PROGRAM``, where PROGRAM is an optimised build of litepost. Both daemons run in turns
with each batch size, and the best result of each counts. The time runs from the daemon's start until it has confirmed
the last row and stopped. The memory is the PSS of the daemon and its writer at the last row (Linux), and is also
measured for 20 tables without a backlog. With one table and a slow writer, both use the default batch size and a fifth
of the rows. Only ratios carry over to other machines.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

SOURCE = Path(__file__).resolve().parent.parent / "src"
sys.path.insert(0, str(SOURCE))

import sqloutbox  # noqa: E402

import litepost.compat  # noqa: E402

BATCH_SIZES = (500, 5_000)
TARGET = 0.9
SCHEMA = "CREATE TABLE {t} (id INTEGER PRIMARY KEY, amount, note, state DEFAULT 'new', updated_at)"
INSERT = "INSERT INTO {t} (id, amount, note) VALUES (?, ?, ?)"
UPSERT = INSERT + " ON CONFLICT (id) DO UPDATE SET amount = excluded.amount, updated_at = CURRENT_TIMESTAMP"
INCREMENT = "UPDATE {t} SET amount = amount + ? WHERE id = ?"
GUARDED = "UPDATE {t} SET state = ? WHERE id = ? AND state = ?"
NOTE = "x" * 100
# Ends the backlog of each table.
LAST = (INSERT, [10**9, 0, "last"])
Statement = tuple[str, list[Any]]


def mixed(n: int, row: int) -> Statement:
    """Each of the four kinds in turn."""
    kinds = [(INSERT, [row, n, NOTE]), (UPSERT, [row, n, NOTE]), (INCREMENT, [n, row]), (GUARDED, ["paid", row, "new"])]
    return kinds[n % 4]


class Load(NamedTuple):
    """A backlog, and the writer's speed."""

    name: str
    statement: Callable[[int, int], Statement]
    """From a statement's position and its row: the same number, or in a tenth of the cases that of an earlier one."""
    latency_ms: int = 50
    tables: int = 1
    inject: bool = True
    """sqloutbox cannot number an upsert."""
    has_target: bool = True
    share: int = 1
    """The divisor of the number of rows."""


LOADS = (
    Load("inserts", lambda n, _: (INSERT, [n, 99.99, NOTE]), latency_ms=0),
    Load("inserts", lambda n, _: (INSERT, [n, 99.99, NOTE]), latency_ms=0, tables=20),
    Load("inserts", lambda n, _: (INSERT, [n, 99.99, NOTE]), tables=20),
    Load("assignments", lambda n, _: ("UPDATE {t} SET amount = ? WHERE id = ?", [n, -1]), latency_ms=0),
    Load("inserts", lambda n, _: (INSERT, [n, 99.99, NOTE])),
    Load("upserts", lambda n, row: (UPSERT, [row, n, NOTE]), inject=False),
    Load("increments", lambda n, _: (INCREMENT, [n, -1 - n % 10])),
    Load("guarded updates", lambda n, _: (GUARDED, ["paid", -1 - n, "new"])),
    Load("inserts, 10% repeated", lambda n, row: (INSERT, [row, n, NOTE])),
    Load("mix, 10% repeated", lambda n, row: mixed(n, row if row % 4 < 2 else -1 - row), inject=False),
    Load(
        "OR IGNORE, 10% repeated",
        lambda n, row: (INSERT.replace("INTO", "OR IGNORE INTO"), [row, n, NOTE]),
        has_target=False,
    ),
    Load(
        "increments with a bound time",
        lambda n, _: ("UPDATE {t} SET amount = amount + 1, updated_at = ? WHERE id = ?", [n, -1 - n % 10]),
        has_target=False,
        share=10,
    ),
)
WRITER = """
import asyncio, os, sqlite3

class Writer:
    def __init__(self, tables, latency_ms):
        self.left, self.latency = int(tables), int(latency_ms) / 1000
        self.db = sqlite3.connect("remote.sqlite", isolation_level=None)
        self.db.execute("PRAGMA synchronous = OFF")

    async def write_batch(self, stmts):
        await asyncio.sleep(self.latency)
        results = []
        self.db.execute("BEGIN")
        for sql, args in stmts:
            try:
                cursor = self.db.execute(sql, args)
                results.append({"ok": True, "rows": cursor.fetchall(), "rows_affected": cursor.rowcount})
            except sqlite3.Error as error:
                results.append({"ok": False, "error": str(error)})
        self.db.execute("COMMIT")
        self.left -= sum("last" in args for _, args in stmts)
        if self.left <= 0:
            with open("done.tmp", "w") as done:
                print(os.getpid(), file=done)
            os.rename("done.tmp", "done")
        return results
"""


def main() -> int:
    """Measures every load. Exits with 1 if one misses its target."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path)
    parser.add_argument("--rows", type=int, default=100_000)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--slow-writer", action="store_true", help="only the loads with one table and 50 ms a call")
    options = parser.parse_args()
    daemons = {litepost.compat: [str(options.program.resolve())], sqloutbox: [sys.executable, "-m", "sqloutbox"]}
    is_missed = False
    for load in LOADS:
        is_slow = load.latency_ms > 0 and load.tables == 1
        if options.slow_writer and not is_slow:
            continue
        each = options.rows // load.tables // load.share // (5 if is_slow else 1)
        runs: dict[Any, list[tuple[float, float]]] = {library: [] for library in daemons}
        with tempfile.TemporaryDirectory() as temporary:
            for library in daemons:
                fill(Path(temporary, library.__name__), library, load, each)
            for batch_size in (BATCH_SIZES[:1] if is_slow else BATCH_SIZES) * options.turns:
                for library, command in daemons.items():
                    folder = Path(shutil.copytree(Path(temporary, library.__name__), Path(temporary, "run")))
                    configure(folder, load, batch_size)
                    runs[library].append(drain(folder, command, load, each))
                    # The writer's process may still be deleting its own files.
                    shutil.rmtree(folder, ignore_errors=True)
        (ours, our_mb), (theirs, their_mb) = (max(results) for results in runs.values())
        is_missed |= load.has_target and ours / theirs < TARGET
        print(
            f"{load.name:28} {load.tables:2} tables, {load.latency_ms:2} ms a call: "
            f"litepost {ours:7,.0f} rows/s in {our_mb:3.0f} MB, "
            f"sqloutbox {theirs:7,.0f} rows/s in {their_mb:3.0f} MB, ratio {ours / theirs:.3f}",
            flush=True,
        )
    for library, command in () if options.slow_writer else daemons.items():
        with tempfile.TemporaryDirectory() as temporary:
            folder, load = Path(temporary, "run"), LOADS[1]
            fill(folder, library, load, 0)
            configure(folder, load, BATCH_SIZES[0])
            print(f"20 tables without a backlog: {library.__name__} in {drain(folder, command, load, 0)[1]:.0f} MB")
    return int(is_missed and "LITEPOST_BENCH_QUICK" not in os.environ)


def table_names(load: Load) -> list[str]:
    """The tables of a load."""
    return [f"t{n}" for n in range(load.tables)]


def backlog(load: Load, name: str, each: int) -> list[Statement]:
    """One table's statements."""
    chance = random.Random(1)
    rows = [chance.randrange(n) if n and chance.random() < 0.1 else n for n in range(each)]
    return [(sql.format(t=name), args) for sql, args in [*map(load.statement, range(each), rows), LAST]]


def create(db: sqlite3.Connection, load: Load, name: str, each: int) -> None:
    """Makes a table. The rows that UPDATEs name have negative ids."""
    db.execute(SCHEMA.format(t=name))
    if load.tables == 1:
        db.executemany(f"INSERT INTO {name} (id, amount) VALUES (?, 0)", [[-1 - n] for n in range(each)])
    db.commit()


def fill(folder: Path, library: Any, load: Load, each: int) -> None:
    """Makes the target, and the backlog with the library's own producer."""
    folder.mkdir()
    (folder / "w.py").write_text(WRITER)
    producer = library.SQLMiddleware()
    producer._config = library.OutboxConfig(db_dir=folder / "q")
    with contextlib.closing(sqlite3.connect(folder / "remote.sqlite")) as remote:
        remote.execute("PRAGMA journal_mode = WAL")
        for name in table_names(load):
            create(remote, load, name, each)
            producer._push_many(name, backlog(load, name, each))


def configure(folder: Path, load: Load, batch_size: int) -> None:
    """The same file for both daemons, with no waiting between batches."""
    (folder / "outbox.toml").write_text(
        f"[app.a]\ndb_dir = 'q'\nbatch_size = {batch_size}\nflush_interval = 0.001\ntable_flush_threshold = 1\n"
        f"[app.a.db.r]\nwriter_class = 'w:Writer'\ntables = {table_names(load)}\n"
        f"inject_outbox_seq = {str(load.inject).lower()}\n"
        f"connection = {{ tables = '{load.tables}', latency_ms = '{load.latency_ms}' }}\n"
    )


def check(folder: Path, load: Load, each: int) -> None:
    """Compares the target with the result of executing the statements in order."""
    with (
        contextlib.closing(sqlite3.connect(folder / "remote.sqlite")) as remote,
        contextlib.closing(sqlite3.connect(":memory:")) as model,
    ):
        for name in table_names(load):
            create(model, load, name, each)
            for statement in backlog(load, name, each):
                with contextlib.suppress(sqlite3.IntegrityError):
                    model.execute(*statement)
            query = f"SELECT id, amount, state FROM {name} ORDER BY id"
            assert remote.execute(query).fetchall() == model.execute(query).fetchall(), load.name


def drain(folder: Path, command: list[str], load: Load, each: int) -> tuple[float, float]:
    """Rows a second, and megabytes."""
    env = {**os.environ, "LITEPOST_PYTHON": sys.executable, "PYTHONPATH": str(SOURCE)}
    began = time.perf_counter()
    with (folder / "log").open("w") as log:
        daemon = subprocess.Popen([*command, "runservice"], cwd=folder, env=env, stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + 300
        while not (folder / "done").exists():
            if daemon.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{command} did not finish:\n{(folder / 'log').read_text()[-2000:]}")
            time.sleep(0.005)
        writer = int((folder / "done").read_text())
        maps = [Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in {daemon.pid, writer}]
    finally:
        daemon.terminate()
        daemon.wait()
    # The writer's process closes its journal a moment after the relay has exited.
    while list(folder.glob("q/.litepost-writer-*-shm")) and time.monotonic() < deadline:
        time.sleep(0.005)
    seconds = time.perf_counter() - began
    check(folder, load, each)
    return each * load.tables / seconds, sum(int(text.split("Pss:")[1].split()[0]) for text in maps) / 1024


if __name__ == "__main__":
    sys.exit(main())
