"""Measures the operator commands at two sizes: CPU time, peak memory, and how long they block a producer.

Usage: python3 tests/bench/bulk_commands.py BINARY [SMALL LARGE]. Exits with status 1 if a target is missed. Linux only.
"""

import os
import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from checks import exit_status, expect

CPU_FACTOR_MAX = 1.2  # 12 times the CPU for 10 times the size
GROWTH_MAX_MIB = 16
HOLD_P99_MAX_MS = 50
PORTION = 100_000  # Expired events that one run of the relay turns into dead letters

CONFIG = """
[app.shop]
database = "shop.db"
retain = "never"
[app.shop.sink.audit]
type = "file"
connection = { path = "events.jsonl" }
"""
FILL = """
INSERT INTO litepost_outbox (topic, key, payload, expires_at)
WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?)
SELECT 'orders', 'k' || (i % 1000), json_object('n', i), 1700000000000 FROM n
"""
# Each sequence starts from a file in which every event is a dead letter. A command's query counts what it has changed.
DEAD = "SELECT count(*) FROM litepost_dead"
SEQUENCES = [
    {
        "dead replay --all --dry-run": f"{DEAD} WHERE replayed_at IS NULL",
        "dead replay --all": f"{DEAD} WHERE replayed_at IS NOT NULL",
        "dead purge --older-than 0s": f"SELECT :size - ({DEAD})",
    },
    {
        "dead discard --all --json": f"{DEAD} WHERE discarded_at IS NOT NULL",
        "forget shop.audit --reapply": "SELECT :size - count(*) FROM litepost_cursor",
    },
    {
        "rewind shop.audit --to 1": "SELECT :size - acked FROM litepost_cursor",
        "skip shop.audit --all": "SELECT count(*) FROM litepost_skip",
    },
]


class Measurement(NamedTuple):
    cpu_s: float
    peak_mib: float
    hold_p99_ms: float


def peak_mib(pid: int) -> float:
    """Reads the peak from /proc, because ru_maxrss includes this script's memory from before the exec."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return max((int(line.split()[1]) / 1024 for line in lines if line.startswith("VmHWM")), default=0.0)


def measure(binary: str, command: str, directory: Path) -> Measurement:
    """Polls the write lock every millisecond. A hold lasts from the first refusal to the next success."""
    holds: list[float] = []
    blocked_since, peak = None, 0.0
    with closing(sqlite3.connect(directory / "shop.db", isolation_level=None, timeout=0)) as producer:
        producer.execute("SELECT count(*) FROM sqlite_schema").fetchall()
        arguments = [binary, *command.split(), "--database", "shop.db"]
        process = subprocess.Popen(arguments, cwd=directory, stdout=subprocess.DEVNULL)
        while not (ended := os.wait4(process.pid, os.WNOHANG))[0]:
            peak = max(peak, peak_mib(process.pid))
            try:
                producer.executescript("BEGIN IMMEDIATE; COMMIT")
                if blocked_since is not None:
                    holds.append(time.monotonic() - blocked_since)
                blocked_since = None
            except sqlite3.OperationalError:
                blocked_since = blocked_since or time.monotonic()
            time.sleep(0.001)
    if blocked_since is not None:
        holds.append(time.monotonic() - blocked_since)
    process.returncode = os.waitstatus_to_exitcode(ended[1])
    if process.returncode:
        sys.exit(f"`{command}` failed")
    p99 = sorted(holds)[len(holds) * 99 // 100] if holds else 0.0
    return Measurement(ended[2].ru_utime + ended[2].ru_stime, peak, p99 * 1000)


def measure_all(binary: str, size: int) -> dict[str, Measurement]:
    results: dict[str, Measurement] = {}
    for commands in SEQUENCES:
        with tempfile.TemporaryDirectory() as name:
            directory = Path(name)
            (directory / "litepost.toml").write_text(CONFIG)
            subprocess.run([binary, "migrate"], cwd=directory, check=True, capture_output=True)
            for written in range(0, size, PORTION):
                with closing(sqlite3.connect(directory / "shop.db", isolation_level=None)) as database:
                    database.execute(FILL, [min(PORTION, size - written)])
                subprocess.run([binary, "run", "--until-idle"], cwd=directory, check=True, capture_output=True)
            for command, query in commands.items():
                results[command] = measure(binary, command, directory)
                with closing(sqlite3.connect(directory / "shop.db")) as database:
                    expect(f"after `{command}`, {query}", database.execute(query, {"size": size}).fetchone()[0], size)
    return results


def main() -> int:
    if len(sys.argv) not in (2, 4):
        sys.exit(__doc__)
    binary = str(Path(sys.argv[1]).resolve())
    sizes = [int(size) for size in sys.argv[2:]] or [100_000, 1_000_000]
    smaller, larger = (measure_all(binary, size) for size in sizes)
    print(f"{f'{sizes[0]:,} and {sizes[1]:,}':28} {'CPU, s':>13} {'ratio':>6} {'peak, MiB':>11} {'p99 hold, ms':>13}")
    missed = False
    for command, small in smaller.items():
        large = larger[command]
        ratio = large.cpu_s / small.cpu_s
        is_met = (
            ratio <= CPU_FACTOR_MAX * sizes[1] / sizes[0]
            and large.peak_mib - small.peak_mib <= GROWTH_MAX_MIB
            and max(small.hold_p99_ms, large.hold_p99_ms) < HOLD_P99_MAX_MS
        )
        missed |= not is_met
        print(
            f"{command:28} {small.cpu_s:6.2f} {large.cpu_s:6.2f} {ratio:6.1f} {small.peak_mib:5.0f} "
            f"{large.peak_mib:5.0f} {small.hold_p99_ms:6.1f} {large.hold_p99_ms:6.1f} {'' if is_met else 'MISSED'}"
        )
    return exit_status(targets_met=not missed)


if __name__ == "__main__":
    sys.exit(main())
