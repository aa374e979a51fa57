"""Measures what events scheduled for next month cost: a relay's memory and start-up time, and the write lock.

Usage: python3 tests/bench/scheduled.py BINARY [SMALL LARGE]. Exits with status 1 if a target is missed. Linux only.
"""

import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from bulk_commands import peak_mib
from checks import exit_status, expect

RATIO_MAX = 2
HOLD_MAX_MS = 50
STARTS = 7

CONFIG = """
[app.shop]
database = "shop.db"
[app.shop.db.copy]
type = "sqlite"
tables = ["t"]
connection = { path = "copy.db" }
"""
FILL = """
INSERT INTO litepost_outbox (topic, key, type, payload, deliver_after)
WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?)
SELECT 't', i, 'sql', '{"sql": "INSERT INTO t VALUES (1)"}', ? FROM n
"""


class Measurement(NamedTuple):
    peak_mib: float
    start_ms: float
    hold_ms: float
    forget_ms: float


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 1800
    while not condition():
        if time.monotonic() > deadline:
            sys.exit("the relay makes no progress")
        time.sleep(0.001)


@contextmanager
def relay(binary: str, directory: Path) -> Iterator[int]:
    """Yields the process id."""
    with subprocess.Popen([binary, "run"], cwd=directory, stderr=subprocess.DEVNULL) as process:
        try:
            yield process.pid
        finally:
            process.terminate()


def longest_hold_ms(producer: sqlite3.Connection, is_done: Callable[[], object]) -> float:
    """Polls the write lock every millisecond. A hold lasts from the first refusal to the next success."""
    longest, blocked_since = 0.0, None
    while blocked_since or not is_done():
        try:
            producer.executescript("BEGIN IMMEDIATE; COMMIT")
            blocked_since = None
        except sqlite3.OperationalError:
            blocked_since = blocked_since or time.monotonic()
            longest = max(longest, time.monotonic() - blocked_since)
        time.sleep(0.001)
    return longest * 1000


def measure(binary: str, directory: Path, size: int) -> Measurement:
    (directory / "litepost.toml").write_text(CONFIG)
    subprocess.run([binary, "migrate"], cwd=directory, check=True, capture_output=True)
    with (
        closing(sqlite3.connect(directory / "shop.db", isolation_level=None, timeout=60)) as outbox,
        closing(sqlite3.connect(directory / "shop.db", isolation_level=None, timeout=0)) as producer,
        closing(sqlite3.connect(directory / "copy.db", isolation_level=None, timeout=60)) as copy,
    ):
        copy.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (n)")
        outbox.execute(FILL, [size, int(time.time() + 30 * 86400) * 1000])
        with relay(binary, directory) as pid:
            until(lambda: outbox.execute("SELECT min(seq) FROM litepost_outbox").fetchone() == (size,))
            peak = peak_mib(pid)
        starts: list[float] = []
        for _ in range(STARTS):
            outbox.execute(FILL, [1, None])
            began = time.monotonic()
            with relay(binary, directory) as pid:
                until(lambda: copy.execute("SELECT count(*) FROM t").fetchone()[0] > len(starts))
                starts.append(time.monotonic() - began)
                peak = max(peak, peak_mib(pid))
        (directory / "litepost.toml").write_text(CONFIG + "lanes = 2\n")
        with relay(binary, directory):
            held = "SELECT 1 FROM litepost_cursor WHERE lane = 1 AND owner IS NOT NULL"
            hold_ms = longest_hold_ms(producer, lambda: outbox.execute(held).fetchall())
        expect("applied statements", copy.execute("SELECT count(*) FROM t").fetchone()[0], STARTS)
        (directory / "litepost.toml").write_text(CONFIG.replace("db.copy", "db.other").replace("copy.db", "other.db"))
        command = [binary, "forget", "shop.copy", "--reapply"]
        with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL) as forget:
            forget_ms = longest_hold_ms(producer, lambda: forget.poll() is not None)
        if forget.returncode:
            sys.exit("forget has failed")
    return Measurement(peak, statistics.median(starts) * 1000, hold_ms, forget_ms)


def main() -> int:
    if len(sys.argv) not in (2, 4):
        sys.exit(__doc__)
    results: list[Measurement] = []
    print(f"{'scheduled':>10} {'peak, MiB':>10} {'start, ms':>10} {'lanes: lock, ms':>17} {'forget: lock, ms':>17}")
    for size in [int(size) for size in sys.argv[2:]] or [10_000, 1_000_000]:
        with tempfile.TemporaryDirectory() as name:
            results.append(measure(str(Path(sys.argv[1]).resolve()), Path(name), size))
        print("{:10,} {:10.1f} {:10.1f} {:17.1f} {:17.1f}".format(size, *results[-1]), flush=True)
    small, large = results
    ratios = large.peak_mib / small.peak_mib, large.start_ms / small.start_ms
    print("{:>10} {:10.2f} {:10.2f}".format("ratio", *ratios))
    return exit_status(targets_met=max(ratios) <= RATIO_MAX and max(*small[2:], *large[2:]) < HOLD_MAX_MS)


if __name__ == "__main__":
    sys.exit(main())
