"""An application with deferred transactions (read, 20 ms, write) beside a relay.

Usage: python3 tests/bench/deferred.py BINARY [SECONDS]. Exits with status 1 if a target is missed.

For each journal mode and pause between transactions, it prints the share that failed with "database is locked",
the time from commit to delivery, and the longest time for which a delivered event was unsaved, which is what a crash
would repeat.
"""

from __future__ import annotations

import contextlib
import json
import random
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from checks import exit_status, expect

CONFIG = "[app.a]\ndatabase = 'a.db'\n[app.a.sink.s]\ntype = 'file'\nconnection = { path = 'out.jsonl' }\n"
WORK_S = 0.020
PAUSES_MS = (50, 15, 5, 0)
FAILED_MAX = 0.01
UNSAVED_S_MAX = 1.2


def follow(path: Path, arrivals: dict[int, float], done: threading.Event) -> None:
    """Records when each event appears in the destination's file."""
    with path.open() as file:
        line = ""
        while not done.is_set():
            line += file.readline()
            if line.endswith("\n"):
                arrivals[json.loads(line)["seq"]] = time.monotonic()
                line = ""
            else:
                time.sleep(0.001)


def write(
    db: sqlite3.Connection, pause_ms: int, seconds: float, arrivals: dict[int, float]
) -> tuple[int, dict[int, float], float]:
    """Returns the number of failures, the time of each commit, and the longest time that a delivery was unsaved."""
    failed, unsaved, end = 0, 0.0, time.monotonic() + seconds
    commits: dict[int, float] = {}
    while time.monotonic() < end:
        db.execute("BEGIN")
        (saved,) = db.execute("SELECT min(acked) FROM litepost_cursor").fetchone()
        now = time.monotonic()
        unsaved = max(unsaved, now - arrivals.get(saved + 1, now))
        time.sleep(WORK_S)
        try:
            seq = db.execute("INSERT INTO litepost_outbox (topic, payload) VALUES ('t', '{}')").lastrowid
            db.execute("COMMIT")
            commits[seq or 0] = time.monotonic()
        except sqlite3.OperationalError:
            db.execute("ROLLBACK")
            failed += 1
        if pause_ms:
            time.sleep(random.uniform(0.5, 1.5) * pause_ms / 1000)
    return failed, commits, unsaved


def measure(binary: str, mode: str, pause_ms: int, seconds: float) -> bool:
    """Prints one row, and returns whether it meets the targets."""
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        folder = Path(name)
        (folder / "litepost.toml").write_text(CONFIG)
        (folder / "out.jsonl").touch()
        db = stack.enter_context(contextlib.closing(sqlite3.connect(folder / "a.db", isolation_level=None)))
        db.execute(f"PRAGMA journal_mode = {mode}")
        subprocess.run([binary, "migrate"], cwd=folder, check=True, capture_output=True)
        relay = stack.enter_context(subprocess.Popen([binary, "run"], cwd=folder, stderr=subprocess.DEVNULL))
        stack.callback(relay.terminate)
        while relay.poll() is None and not db.execute("SELECT 1 FROM litepost_cursor WHERE owner <> ''").fetchall():
            time.sleep(0.05)
        arrivals: dict[int, float] = {}
        done = threading.Event()
        stack.callback(done.set)
        threading.Thread(target=follow, args=(folder / "out.jsonl", arrivals, done)).start()
        failed, commits, unsaved = write(db, pause_ms, seconds, arrivals)
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline and len(arrivals) < len(commits):
            time.sleep(0.05)
        expect(
            "delivered",
            [json.loads(line)["seq"] for line in (folder / "out.jsonl").read_text().splitlines()],
            list(commits),
        )
    total = failed + len(commits)
    latency = statistics.quantiles([(arrivals[seq] - at) * 1000 for seq, at in commits.items()], n=100)
    print(
        f"{mode:6} pause {pause_ms:2} ms: {failed:3} of {total:4} failed ({failed / total:5.1%}), "
        f"latency p50 {latency[49]:.1f} ms, p99 {latency[98]:.1f} ms, unsaved for {unsaved:.2f} s"
    )
    # Without a pause there is no moment at which the relay could write, so that row has no target for failures.
    return (failed / total < FAILED_MAX or pause_ms == 0) and unsaved <= UNSAVED_S_MAX


def main() -> None:
    binary, seconds = str(Path(sys.argv[1]).resolve()), float(sys.argv[2]) if len(sys.argv) > 2 else 30
    met = [measure(binary, mode, pause_ms, seconds) for mode in ("WAL", "DELETE") for pause_ms in PAUSES_MS]
    sys.exit(exit_status(targets_met=all(met)))


if __name__ == "__main__":
    main()
