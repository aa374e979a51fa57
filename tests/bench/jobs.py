"""Handlers and slow calls, each figure as a ratio in one run.

Usage: python tests/bench/jobs.py BINARY [OTHER_BINARY]

Needs `pip install huey`. The trivial handler is also measured with OTHER_BINARY, such as that of the last release.
"""

from __future__ import annotations

import contextlib
import http.server
import os
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Generator
from pathlib import Path

from checks import IS_QUICK, expect

ROUNDS, REQUESTS, WAITING_JOBS, TRIVIAL_JOBS = (1, 20, 128, 1_000) if IS_QUICK else (3, 300, 2_560, 100_000)
ENVIRONMENT = {**os.environ, "PYTHONPATH": str(Path(__file__).resolve().parents[2] / "clients/python/src")}
JOBS = """
import asyncio, os, time
log = os.open("done", os.O_WRONLY | os.O_APPEND | os.O_CREAT)

def trivial(event):
    os.write(log, b"%.6f\\n" % time.time())

async def trivial_async(event):
    trivial(event)

def trivial_mixed(event):
    return trivial_async(event) if event.seq % 100 == 0 else trivial(event)

async def waiting(event):
    await asyncio.sleep(0.25)
    trivial(event)
"""
TYPED_JOBS = """
import jobs as handlers, litepost
jobs = litepost.Jobs()

@jobs.job
def trivial(order_id: int):
    handlers.trivial(None)
"""
HUEY = """
import jobs
from huey import SqliteHuey
huey = SqliteHuey(filename="huey.db", results=False)
task = huey.task()(jobs.trivial)
"""
INSERT = "INSERT INTO litepost_outbox (topic, type, key, payload) VALUES ('t', 'trivial', ?, '{\"order_id\":1}')"


@contextlib.contextmanager
def outbox(binary: str, sink: str) -> Generator[tuple[Path, sqlite3.Connection]]:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "jobs.py").write_text(JOBS)
        (folder / "typed_jobs.py").write_text(TYPED_JOBS)
        (folder / "litepost.toml").write_text(f"[app.a]\ndatabase = 'a.db'\n[app.a.sink.s]\n{sink}")
        with contextlib.closing(sqlite3.connect(folder / "a.db", timeout=30)) as connection:
            connection.execute("PRAGMA journal_mode = WAL")
            subprocess.run([binary, "migrate"], cwd=folder, check=True, capture_output=True)
            yield folder, connection


@contextlib.contextmanager
def running(folder: Path, *command: str) -> Generator[None]:
    with subprocess.Popen(command, cwd=folder, env=ENVIRONMENT, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 300
    while not condition():
        if time.monotonic() > deadline:
            sys.exit("gave up after 300 s")
        time.sleep(0.2)


def rate(folder: Path, events: int, skip: int, *command: str) -> float:
    """Calls a second, without the first `skip`, which include starting the processes."""
    done = folder / "done"
    line_bytes = len(f"{time.time():.6f}\n")
    with running(folder, *command):
        wait_until(lambda: done.exists() and done.stat().st_size >= events * line_bytes)
    times = sorted(map(float, done.read_text().split()))
    expect("calls", len(times), events)
    return (events - skip) / (times[-1] - times[skip - 1])


def handler_rate(binary: str, function: str, keys: str, events: int, skip: int) -> float:
    sink = f"type = 'handler'\nconnection.python = '{function}'\n{keys}"
    with outbox(binary, sink) as (folder, connection):
        with connection:
            connection.executemany(INSERT, [(str(key),) for key in range(events)])
        return rate(folder, events, skip, binary, "run")


def huey_rate(events: int) -> float:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "jobs.py").write_text(JOBS)
        (folder / "tasks.py").write_text(HUEY)
        enqueue = f"import tasks\nfor n in range({events}): tasks.task(n)"
        subprocess.run([sys.executable, "-c", enqueue], cwd=folder, check=True)
        consumer = [sys.executable, "-m", "huey.bin.huey_consumer", "tasks.huey", "-w4", "-kprocess", "-q"]
        return rate(folder, events, events // 5, *consumer)


def p90_wait_ms(binary: str, slow_s: float) -> float:
    """From commit to request, at 20 events a second. One request in 50 takes `slow_s`, and the others 20 ms."""
    sent: dict[int, float] = {}
    waits: dict[int, float] = {}

    class Receiver(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            key = int(self.headers["key"])
            waits[key] = time.monotonic() - sent[key]
            self.rfile.read(int(self.headers["content-length"]))
            time.sleep(slow_s if key % 50 == 10 else 0.02)
            self.send_response_only(204)
            self.end_headers()

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/"
        sink = (
            f"type = 'http'\nconnection = {{ url = '{url}', allow_private_addresses = true, headers.key = '{{key}}' }}"
        )
        with outbox(binary, sink) as (folder, connection), running(folder, binary, "run"):
            time.sleep(1)
            for key in range(REQUESTS):
                sent[key] = time.monotonic()
                with connection:
                    connection.execute(INSERT, (str(key),))
                time.sleep(0.05)
            wait_until(lambda: len(waits) == len(sent))
        server.shutdown()
    return 1000 * statistics.quantiles([wait for key, wait in waits.items() if key % 50 != 10], n=10)[-1]


def main(*binaries: str) -> None:
    binary = binaries[0]
    quick, beside_slow = p90_wait_ms(binary, 0.02), p90_wait_ms(binary, 4)
    print(f"p90 wait: {quick:.1f} ms, beside slow requests {beside_slow:.1f} ms ({beside_slow / quick:.2f})")
    waiting = handler_rate(binary, "jobs:waiting", "concurrency = 64\nconnection.processes = 1", WAITING_JOBS, 64)
    print(f"async handler that waits 250 ms: {waiting:.0f} a second ({waiting / 256:.2f} of the ideal)")
    jobs = TRIVIAL_JOBS
    rounds = [
        [
            huey_rate(jobs // 10),
            *[handler_rate(each, "jobs:trivial", "concurrency = 4", jobs, jobs // 5) for each in binaries],
        ]
        for _ in range(ROUNDS)
    ]
    huey, *rates = map(statistics.median, zip(*rounds, strict=True))
    print(f"Huey on SQLite: {huey:.0f} a second")
    for each, found in zip(binaries, rates, strict=True):
        print(f"trivial handler, {each}: {found:.0f} a second ({found / huey:.1f} times Huey)")
    for function, kind in [("jobs:trivial_async", "async"), ("jobs:trivial_mixed", "async once in 100 calls")]:
        found = statistics.median(
            handler_rate(binary, function, "concurrency = 4", jobs, jobs // 5) for _ in range(ROUNDS)
        )
        print(f"trivial handler, {kind}: {found:.0f} a second ({found / rates[0]:.2f} of the sync one)")

    pairs = [
        [handler_rate(binary, name, "concurrency = 4", jobs, jobs // 5) for name in ("typed_jobs:jobs", "jobs:trivial")]
        for _ in range(ROUNDS)
    ]
    job_rate = statistics.median(job for job, _ in pairs)
    ratio = statistics.median(job / handler for job, handler in pairs)
    print(f"trivial job: {job_rate:.0f} a second ({ratio:.2f} of a bare handler)")


if __name__ == "__main__":
    main(*[str(Path(argument).resolve()) for argument in sys.argv[1:]])
