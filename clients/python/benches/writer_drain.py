"""How fast a backlog drains through the same ``writer_class`` under litepost and under sqloutbox 0.6, in one run.

``python benches/writer_drain.py PROGRAM``, where PROGRAM is an optimised build of litepost. Both daemons run in turns
with each batch size, and the best result of each counts. The time runs from the daemon's start until it has confirmed
the last row and stopped. The memory is the PSS of the daemon and its writer at the last row (Linux), and is also
measured for 20 tables without a backlog. Increments, which litepost sends one a call, are measured with fewer rows.
Only ratios carry over to other machines.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

SOURCE = Path(__file__).resolve().parent.parent / "src"
sys.path.insert(0, str(SOURCE))

import sqloutbox  # noqa: E402

import litepost.compat  # noqa: E402

BATCH_SIZES = (500, 5_000)
# The statements, the tables, the milliseconds that a call of the writer waits, and the divisor of the number of rows.
SHAPES = (
    ("INSERTs", 1, 0, 1),
    ("INSERTs", 20, 0, 1),
    ("INSERTs", 20, 50, 1),
    ("assignments", 1, 0, 1),
    ("increments", 1, 0, 20),
    ("increments", 1, 50, 600),
)
UPDATES = {"assignments": "amount = ?", "increments": "amount = amount + ?"}
WRITER = """
import asyncio, os, sqlite3

class Writer:
    def __init__(self, rows, latency_ms):
        self.left, self.latency = int(rows), int(latency_ms) / 1000
        self.db = sqlite3.connect("remote.sqlite", isolation_level=None)
        self.db.execute("PRAGMA synchronous = OFF")

    async def write_batch(self, stmts):
        counts = stmts[0][0].startswith(("INSERT", "UPDATE"))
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
        self.left -= counts * len(stmts)
        if self.left <= 0:
            with open("done.tmp", "w") as done:
                print(os.getpid(), file=done)
            os.rename("done.tmp", "done")
        return results
"""


def main() -> int:
    """Measures every shape. Exits with 1 if litepost is slower with INSERTs."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path)
    parser.add_argument("--rows", type=int, default=100_000)
    parser.add_argument("--turns", type=int, default=3)
    options = parser.parse_args()
    daemons = {litepost.compat: [str(options.program.resolve())], sqloutbox: [sys.executable, "-m", "sqloutbox"]}
    ratios = []
    for kind, tables, latency_ms, share in SHAPES:
        names, each = [f"t{n}" for n in range(tables)], options.rows // tables // share
        runs: dict[Any, list[tuple[float, float]]] = {library: [] for library in daemons}
        with tempfile.TemporaryDirectory() as temporary:
            for library in daemons:
                fill(Path(temporary, library.__name__), library, names, each, kind)
            for batch_size in BATCH_SIZES * options.turns:
                for library, command in daemons.items():
                    folder = Path(shutil.copytree(Path(temporary, library.__name__), Path(temporary, "run")))
                    configure(folder, names, each, batch_size, latency_ms)
                    runs[library].append(drain(folder, command, names, each))
                    shutil.rmtree(folder)
        (ours, our_mb), (theirs, their_mb) = (max(results) for results in runs.values())
        if kind == "INSERTs":
            ratios.append(ours / theirs)
        print(
            f"{kind:11} {tables:2} tables, {latency_ms:2} ms a call: litepost {ours:7,.0f} rows/s in {our_mb:3.0f} MB, "
            f"sqloutbox {theirs:7,.0f} rows/s in {their_mb:3.0f} MB, ratio {ours / theirs:.3f}",
            flush=True,
        )
    names = [f"t{n}" for n in range(20)]
    for library, command in daemons.items():
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary, "run")
            fill(folder, library, names, 1, "INSERTs")
            configure(folder, names, 1, BATCH_SIZES[0], 0)
            print(f"20 tables without a backlog: {library.__name__} in {drain(folder, command, names, 1)[1]:.0f} MB")
    return int(min(ratios) < 1)


def fill(folder: Path, library: Any, names: list[str], each: int, kind: str) -> None:
    """Makes the target, and the backlog with the library's own producer."""
    folder.mkdir()
    (folder / "w.py").write_text(WRITER)
    producer = library.SQLMiddleware()
    producer._config = library.OutboxConfig(db_dir=folder / "q")
    with contextlib.closing(sqlite3.connect(folder / "remote.sqlite")) as remote:
        remote.execute("PRAGMA journal_mode = WAL")
        for name in names:
            remote.execute(f"CREATE TABLE {name} (id, customer, amount, note)")
            if kind in UPDATES:
                remote.execute(f"INSERT INTO {name} (id, amount) VALUES (1, 0)")
                remote.commit()
                values = range(1, each + 1) if kind == "assignments" else [1] * each
                producer._push_many(name, [(f"UPDATE {name} SET {UPDATES[kind]} WHERE id = ?", [n, 1]) for n in values])
                continue
            sql = f"INSERT INTO {name} (id, customer, amount, note) VALUES (?, ?, ?, ?)"
            producer._push_many(name, [(sql, [n, "c-1017", 99.99, "x" * 100]) for n in range(each)])


def configure(folder: Path, names: list[str], each: int, batch_size: int, latency_ms: int) -> None:
    """The same file for both daemons, with no waiting between batches."""
    (folder / "outbox.toml").write_text(
        f"[app.a]\ndb_dir = 'q'\nbatch_size = {batch_size}\nflush_interval = 0.001\ntable_flush_threshold = 1\n"
        f"[app.a.db.r]\nwriter_class = 'w:Writer'\ntables = {names}\n"
        f"connection = {{ rows = '{each * len(names)}', latency_ms = '{latency_ms}' }}\n"
    )


def drain(folder: Path, command: list[str], names: list[str], each: int) -> tuple[float, float]:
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
    with contextlib.closing(sqlite3.connect(folder / "remote.sqlite")) as remote:
        for name in names:
            found = remote.execute(f"SELECT count(*), count(DISTINCT id), max(amount) FROM {name}").fetchone()
            assert found in ((each, each, 99.99), (1, 1, each)), found
    return each * len(names) / seconds, sum(int(text.split("Pss:")[1].split()[0]) for text in maps) / 1024


if __name__ == "__main__":
    sys.exit(main())
