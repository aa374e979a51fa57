"""Runs jobs of 300 ms on one relay and on three, with an outbox on a PostgreSQL server of its own. Linux only.

Usage: python3 tests/bench/servers.py BINARY

Exits with status 1 if a target is missed.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from checks import IS_QUICK, exit_status, expect
from replication import postgres, postgres_programs, run

JOBS = 24 if IS_QUICK else 600
TIMEOUT_S = 300
CONFIG = """
[app.shop]
database = "{url}"
[app.shop.sink.tasks]
type = "handler"
ordering = "none"
lanes = {lanes}
concurrency = 4
connection.python = "jobs:run"
"""
HANDLER = """
import os, time

def run(event):
    time.sleep(0.3)
    with open("done", "a") as done:
        done.write(f"{event.payload} {os.environ['SERVER']}\\n")
"""


def wait(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out until {what}")
        time.sleep(0.05)


def measure(binary: Path, server: str, relays: int) -> tuple[float, Counter[str]]:
    """Returns the jobs per second, and how many each relay ran."""
    psql, url = postgres_programs() / "psql", f"{server}/shop{relays}"
    run(psql, f"{server}/postgres", "-c", f"CREATE DATABASE shop{relays}")
    run(binary, "migrate", "--database", url)
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        done = Path(name, "done")
        done.touch()
        Path(name, "jobs.py").write_text(HANDLER)
        Path(name, "litepost.toml").write_text(CONFIG.format(url=url, lanes=relays))
        client = Path(__file__).resolve().parents[2] / "clients/python/src"
        for number in range(relays):
            environment = {**os.environ, "PYTHONPATH": str(client), "SERVER": str(number), "LOG_LEVEL": "warn"}
            stack.callback(stack.enter_context(subprocess.Popen([binary, "run"], cwd=name, env=environment)).terminate)
        owners = "SELECT count(DISTINCT owner) FROM litepost_cursor"
        wait("each relay has a lane", lambda: run(psql, url, "-Atc", owners) == str(relays))
        began = time.monotonic()
        insert = "INSERT INTO litepost_outbox (topic, payload) SELECT 'tasks', n::text FROM generate_series"
        run(psql, url, "-c", f"{insert}(1, {JOBS}) n")
        wait("all jobs have run", lambda: done.read_text().count("\n") >= JOBS)
        rate, lines = JOBS / (time.monotonic() - began), [line.split() for line in done.read_text().splitlines()]
    expect("jobs", sorted(int(job) for job, _ in lines), list(range(1, JOBS + 1)))
    return rate, Counter(relay for _, relay in lines)


def main() -> int:
    binary = Path(sys.argv[1]).resolve()
    with postgres(postgres_programs()) as port:
        (one, _), (three, shares) = [measure(binary, f"postgres://postgres@127.0.0.1:{port}", n) for n in (1, 3)]
    print(f"one relay: {one:.1f} jobs/s; three: {three:.1f} jobs/s, {three / one:.2f} times as many (at least 2.5)")
    print(f"jobs of each relay: {sorted(shares.values())} (at least {JOBS // 4})")
    return exit_status(targets_met=three >= 2.5 * one and all(shares[relay] >= JOBS // 4 for relay in "012"))


if __name__ == "__main__":
    sys.exit(main())
