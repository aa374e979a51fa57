"""What tracked jobs cost, each figure as a ratio in one run.

Usage: python tests/bench/tracked_jobs.py BINARY

Needs `pip install huey`. The two sides of a ratio alternate, and the median of the rounds is printed.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import os
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator
from pathlib import Path
from statistics import median

from checks import IS_QUICK, exit_status, expect

CLIENT = str(Path(__file__).resolve().parents[2] / "clients/python/src")
sys.path.insert(0, CLIENT)
litepost = importlib.import_module("litepost")

ROUNDS, CPU_ROUNDS, JOBS, BACKLOG, PENDING = (1, 1, 50, 200, 1_000) if IS_QUICK else (5, 41, 3_000, 50_000, 1_000_000)
ENVIRONMENT = {**os.environ, "PYTHONPATH": CLIENT}
CONFIG = """
[app.a]
database = "a.db"
[app.a.sink.s]
type = "handler"
ordering = "keyed"
concurrency = 4
connection.python = "shop:jobs"
connection.interpreter = [{interpreter}]
"""
SHOP = """
import litepost, os, time
jobs = litepost.Jobs()
log = os.open("done", os.O_WRONLY | os.O_APPEND | os.O_CREAT)

@jobs.job(track=True)
def tracked(n: int):
    return n + 1

@jobs.job
def untracked(n: int):
    os.write(log, b"%.6f\\n" % time.time())
"""
HUEY = """
from huey import SqliteHuey
huey = SqliteHuey(filename="huey.db", fsync={fsync})

@huey.task()
def tracked(n):
    return n + 1
"""
# Each side defines `enqueue(n)`, which commits one job, and `result(handle)`, which is None until that is stored.
LITEPOST_PRODUCER = """
import litepost, shop, sqlite3
db = sqlite3.connect("a.db", timeout=30)
db.execute("PRAGMA synchronous = {synchronous}")

def enqueue(n):
    with db:
        db.execute("BEGIN IMMEDIATE")
        return shop.tracked.enqueue(db, n).id

def result(id):
    return litepost.job_status(db, id).result
"""
HUEY_PRODUCER = """
from tasks import tracked as enqueue

def result(handle):
    return handle.get(preserve=True)
"""
MEASURE = """
import time

def seconds(jobs):
    started = time.perf_counter()
    for n, handle in enumerate([enqueue(n) for n in range(jobs)]):
        while (value := result(handle)) is None:
            time.sleep(0.002)
        assert value == n + 1
    return time.perf_counter() - started

seconds({jobs} // 10)  # starts the workers
print(seconds({jobs}))
"""

jobs = litepost.Jobs()
tracked = jobs.job(name="tracked", track=True)(lambda n: None)
untracked = jobs.job(name="untracked")(lambda n: None)


def connect(folder: Path) -> sqlite3.Connection:
    db = sqlite3.connect(folder / "a.db", isolation_level=None, timeout=30)
    db.execute("PRAGMA synchronous = NORMAL")
    return db


@contextlib.contextmanager
def outbox(*, has_job_objects: bool = True) -> Generator[tuple[Path, sqlite3.Connection]]:
    with tempfile.TemporaryDirectory() as name, contextlib.closing(connect(Path(name))) as db:
        folder = Path(name)
        (folder / "shop.py").write_text(SHOP)
        (folder / "litepost.toml").write_text(CONFIG.format(interpreter=json.dumps(sys.executable)))
        db.execute("PRAGMA journal_mode = WAL")
        litepost.migrate(db)

        if not has_job_objects:
            for kind, object_name in job_objects(db):
                db.execute(f"DROP {kind} IF EXISTS {object_name}")
        yield folder, db
        expect("objects for tracked jobs", bool(job_objects(db)), has_job_objects)


def job_objects(db: sqlite3.Connection) -> list[tuple[str, str]]:
    return db.execute("SELECT type, name FROM sqlite_master WHERE name LIKE 'litepost_relay_job%'").fetchall()


@contextlib.contextmanager
def running(folder: Path, *command: str) -> Generator[None]:
    with subprocess.Popen(command, cwd=folder, env=ENVIRONMENT, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()


def produce(folder: Path, producer: str) -> float:
    """Seconds per job, from the first enqueue until every result has been read."""
    command = [sys.executable, "-c", producer + MEASURE.format(jobs=JOBS)]
    return float(subprocess.check_output(command, cwd=folder, env=ENVIRONMENT, timeout=300)) / JOBS


def tracked_job_s(binary: str, *, fsync: bool) -> float:
    with outbox() as (folder, _), running(folder, binary, "run"):
        return produce(folder, LITEPOST_PRODUCER.format(synchronous="FULL" if fsync else "NORMAL"))


def huey_job_s(*, fsync: bool) -> float:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "tasks.py").write_text(HUEY.format(fsync=fsync))
        subprocess.run([sys.executable, "-c", "import tasks"], cwd=folder, check=True)
        # By default, an idle worker sleeps for up to ten seconds.
        options = ["-w4", "-kprocess", "-q", "--delay=0.01", "--max-delay=0.01"]
        with running(folder, sys.executable, "-m", "huey.bin.huey_consumer", "tasks.huey", *options):
            return produce(folder, HUEY_PRODUCER)


def untracked_delivery_s(binary: str, *, has_job_objects: bool) -> float:
    """Seconds per job of a backlog, without its first fifth, which includes starting the processes."""
    with outbox(has_job_objects=has_job_objects) as (folder, db):
        db.execute("BEGIN")
        for n in range(BACKLOG):
            untracked.enqueue(db, n)
        db.execute("COMMIT")

        command = [binary, "run", "--until-idle"]
        subprocess.run(command, cwd=folder, env=ENVIRONMENT, check=True, capture_output=True, timeout=300)
        times = sorted(map(float, (folder / "done").read_text().split()))
    expect("calls", len(times), BACKLOG)
    return (times[-1] - times[BACKLOG // 5]) / (BACKLOG - BACKLOG // 5)


def cpu_s(work: Callable[[], object], calls: int) -> float:
    started = time.process_time()
    for _ in range(calls):
        work()
    return (time.process_time() - started) / calls


def commit_job(db: sqlite3.Connection) -> None:
    db.execute("BEGIN IMMEDIATE")
    untracked.enqueue(db, 1)
    db.execute("COMMIT")


def commit_job_on_new_connection(folder: Path) -> None:
    with contextlib.closing(connect(folder)) as db:
        commit_job(db)


def compare(label: str, rounds: int, first: Callable[[], float], second: Callable[[], float]) -> float:
    """Prints and returns the first time as a multiple of the second."""
    pairs = [(first(), second()) if turn % 2 else (second(), first())[::-1] for turn in range(rounds)]
    first_us, second_us = (median(times) * 1e6 for times in zip(*pairs, strict=True))
    ratio = median(first_s / second_s for first_s, second_s in pairs)
    print(f"{label}: {first_us:.1f} µs and {second_us:.1f} µs ({ratio:.2f})", flush=True)
    return ratio


def compare_with_huey(binary: str, *, fsync: bool) -> float:
    """With `fsync`, the producers' connections and Huey's workers have SQLite's default durability."""
    label = f"enqueue to stored result, Huey and a tracked job, {'default settings' if fsync else 'without fsync'}"
    return compare(label, ROUNDS, lambda: huey_job_s(fsync=fsync), lambda: tracked_job_s(binary, fsync=fsync))


def compare_producers() -> tuple[float, float]:
    with outbox() as (folder, db), outbox(has_job_objects=False) as (bare_folder, bare_db):
        enqueue = compare(
            "untracked enqueue, with and without the objects",
            CPU_ROUNDS,
            lambda: cpu_s(lambda: commit_job(db), 1_000),
            lambda: cpu_s(lambda: commit_job(bare_db), 1_000),
        )
        connection = compare(
            "the same on a new connection",
            CPU_ROUNDS,
            lambda: cpu_s(lambda: commit_job_on_new_connection(folder), 50),
            lambda: cpu_s(lambda: commit_job_on_new_connection(bare_folder), 50),
        )
    return enqueue, connection


def compare_statuses() -> float:
    """Half of the pending events are tracked jobs, so the index by id is large too."""
    fill = """
        WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < ?)
        INSERT INTO litepost_outbox (topic, payload, headers)
        SELECT 'jobs', '{}', iif(n % 2, '{"litepost-track":"1"}', NULL) FROM numbers
    """
    with outbox() as (_, full_db), outbox() as (_, empty_db):
        full_db.execute(fill, (PENDING,))
        for db in (full_db, empty_db):
            db.execute("BEGIN")
            tracked.using(id="wanted").enqueue(db, 1)
            db.execute("COMMIT")
            db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            expect("state", litepost.job_status(db, "wanted").state, "waiting")

        return compare(
            f"job_status, with {PENDING:,} other pending events and with none",
            CPU_ROUNDS,
            lambda: cpu_s(lambda: litepost.job_status(full_db, "wanted"), 1_000),
            lambda: cpu_s(lambda: litepost.job_status(empty_db, "wanted"), 1_000),
        )


def main(binary: str) -> int:
    huey = compare_with_huey(binary, fsync=True)
    compare_with_huey(binary, fsync=False)
    delivery = compare(
        "untracked delivery, with and without the objects",
        ROUNDS,
        lambda: untracked_delivery_s(binary, has_job_objects=True),
        lambda: untracked_delivery_s(binary, has_job_objects=False),
    )
    enqueue, connection = compare_producers()
    status = compare_statuses()
    return exit_status(
        targets_met=huey >= 2 and max(delivery, enqueue) <= 1.05 and connection <= 1.12 and status <= 1.1
    )


if __name__ == "__main__":
    sys.exit(main(str(Path(sys.argv[1]).resolve())))
