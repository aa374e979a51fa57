"""Whether a ``writer_class`` keeps up while some of its calls are refused, under litepost and under sqloutbox 0.6.

``python benches/writer_bad_link.py PROGRAM``. Both daemons run at once with their default settings. Two tables each get
20 statements a second, and a call takes 50 ms. The link turns bad once the first rows have arrived. A row's delay runs
from its push to its arrival, and a row that is missing 20 seconds after the last push is not delivered.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import sqlite3
import statistics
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

TABLES = ["orders", "payments"]
PUSHES_PER_SECOND = 20
CATCH_UP_S = 20
WRITER = """
import asyncio, itertools, os, random, sqlite3, time

class Writer:
    def __init__(self, rate, period):
        self.rate, self.period = float(rate), int(period)
        self.calls, self.chance = itertools.count(1), random.Random(1)
        self.db = sqlite3.connect("remote.sqlite", isolation_level=None, timeout=30)
        self.db.execute("PRAGMA synchronous = OFF")
        self.db.create_function("now", 0, time.time)

    async def write_batch(self, stmts):
        await asyncio.sleep(0.05)
        if os.path.exists("calls"):
            with open("calls", "a") as calls:
                calls.write(".")
            if self.chance.random() < self.rate or (self.period and next(self.calls) % self.period == 0):
                raise ConnectionRefusedError("connection refused")

        results = []
        for sql, args in stmts:
            try:
                results.append({"ok": True, "rows": self.db.execute(sql, args).fetchall()})
            except sqlite3.Error as error:
                results.append({"ok": False, "error": str(error)})
        return results
"""
SCHEMA = """
CREATE TABLE {table} (n, pushed_at, arrived_at);
CREATE TRIGGER {table}_arrival AFTER INSERT ON {table}
BEGIN UPDATE {table} SET arrived_at = now() WHERE rowid = new.rowid; END;
"""


class Link(NamedTuple):
    """Which calls are refused."""

    name: str
    rate: float = 0
    period: int = 0


LINKS = (
    Link("none"),
    Link("10% at random", rate=0.1),
    Link("30% at random", rate=0.3),
    Link("50% at random", rate=0.5),
    Link("every third", period=3),
    Link("every second", period=2),
)


class Site(contextlib.ExitStack):
    """One library's producer and daemon, and their target."""

    def __init__(self, library: Any, command: list[str], link: Link) -> None:
        super().__init__()
        self.name: str = library.__name__.partition(".")[0]
        self._folder = Path(self.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        self._producer = library.SQLMiddleware()
        self._producer._config = library.OutboxConfig(db_dir=self._folder / "q")

        self._remote = self.enter_context(contextlib.closing(sqlite3.connect(self._folder / "remote.sqlite")))
        self._remote.executescript("PRAGMA journal_mode = WAL;" + "".join(SCHEMA.format(table=t) for t in TABLES))
        (self._folder / "w.py").write_text(WRITER)
        (self._folder / "outbox.toml").write_text(
            f"[app.a]\ndb_dir = 'q'\n[app.a.db.r]\nwriter_class = 'w:Writer'\ntables = {TABLES}\n"
            f"connection = {{ rate = '{link.rate}', period = '{link.period}' }}\n"
        )
        self.push(0)

        environment = {**os.environ, "LITEPOST_PYTHON": sys.executable, "PYTHONPATH": str(SOURCE)}
        log = self.enter_context((self._folder / "log").open("w"))
        daemon = subprocess.Popen([*command, "runservice"], cwd=self._folder, env=environment, stdout=log, stderr=log)
        self.callback(daemon.wait)
        self.callback(daemon.terminate)

    def push(self, number: int) -> None:
        """Gives each table a row."""
        for table in TABLES:
            self._producer._push(table, f"INSERT INTO {table} (n, pushed_at) VALUES (?, ?)", [number, time.time()])

    def break_link(self) -> None:
        """From now on, calls are counted and refused."""
        (self._folder / "calls").touch()

    def calls(self) -> int:
        """The number of calls since then."""
        return (self._folder / "calls").stat().st_size

    def delays(self) -> list[float]:
        """Those of the rows that have arrived. Checks that they came in order, and each once."""
        delays: list[float] = []
        for table in TABLES:
            rows = self._remote.execute(f"SELECT n, arrived_at - pushed_at FROM {table} ORDER BY rowid").fetchall()
            assert [number for number, _ in rows] == list(range(len(rows))), f"{self.name}: {table}"
            delays += [delay or 0 for _, delay in rows]
        return delays


def wait_until(is_done: Callable[[], bool], seconds: float) -> bool:
    """Whether the condition came true in time."""
    deadline = time.monotonic() + seconds
    while not is_done() and time.monotonic() < deadline:
        time.sleep(0.1)
    return is_done()


def measure(sites: list[Site], link: Link, seconds: int) -> bool:
    """Prints each daemon's figures. Returns whether the first one has delivered every row."""
    if not wait_until(lambda: all(len(site.delays()) == len(TABLES) for site in sites), 60):
        raise RuntimeError("a daemon did not start")
    for site in sites:
        site.break_link()

    began_at = time.monotonic()
    pushes = seconds * PUSHES_PER_SECOND
    for number in range(1, pushes + 1):
        time.sleep(max(0, began_at + number / PUSHES_PER_SECOND - time.monotonic()))
        for site in sites:
            site.push(number)

    total = (pushes + 1) * len(TABLES)
    wait_until(lambda: all(len(site.delays()) == total for site in sites), CATCH_UP_S)
    for site in sites:
        delays = site.delays()
        print(
            f"refused: {link.name:14} {site.name:9} {len(delays) / total:4.0%} delivered, {site.calls():4} calls, "
            f"delay: median {statistics.median(delays):4.1f} s, longest {max(delays):4.1f} s",
            flush=True,
        )
    return len(sites[0].delays()) == total


def main() -> int:
    """Measures every link. Exits with 1 if litepost falls behind on one."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path)
    parser.add_argument("--seconds", type=int, default=60)
    options = parser.parse_args()

    has_kept_up = True
    for link in LINKS:
        with (
            Site(litepost.compat, [str(options.program.resolve())], link) as ours,
            Site(sqloutbox, [sys.executable, "-m", "sqloutbox"], link) as theirs,
        ):
            has_kept_up &= measure([ours, theirs], link, options.seconds)
    return int(not has_kept_up and "LITEPOST_BENCH_QUICK" not in os.environ)


if __name__ == "__main__":
    sys.exit(main())
