"""Measures the figures that open the manual's page on performance, mostly with `litepost bench`. Linux only.

Usage: python3 tests/bench/planning.py BINARY
"""

import json
import os
import socketserver
import sqlite3
import statistics
import sys
import tempfile
import threading
import time
from collections import defaultdict
from contextlib import closing
from pathlib import Path

from checks import IS_QUICK, expect
from replication import create_source, peak_mb, postgres, postgres_programs, run

ROUNDS, EVENTS, ROWS = (1, 200, 1_000) if IS_QUICK else (3, 30_000, 300_000)
STATEMENT = json.dumps({"sql": "INSERT INTO bench (note) VALUES (?)", "args": ["x" * 200]})
CONFIG = """
[app.shop]
database = "shop.db"
[app.shop.sink.file]
type = "file"
connection.path = "events.jsonl"
[app.shop.sink.webhook]
type = "webhook"
topics = ["*"]
connection = {{ url = "http://127.0.0.1:{hook}/", allow_private_addresses = true }}
[app.shop.sink.handler]
type = "handler"
concurrency = 4
connection.python = "jobs:run"
[app.shop.db.sqlite]
type = "sqlite"
tables = ["bench"]
connection.path = "warehouse.db"
[app.shop.db.postgres]
type = "postgres"
tables = ["bench"]
connection.url = "{url}"
"""


class Receiver(socketserver.StreamRequestHandler):
    """Answers each request without parsing more than its length."""

    def handle(self) -> None:
        length = 0
        for line in self.rfile:
            if line.lower().startswith(b"content-length:"):
                length = int(line[15:])
            elif line == b"\r\n":
                self.rfile.read(length)
                self.wfile.write(b"HTTP/1.1 204 No Content\r\n\r\n")


def deliver(binary: Path, name: str) -> dict[str, float]:
    statements = ["--type", "sql", "--payload", STATEMENT] if name in ("sqlite", "postgres") else []
    options = ["--sink", f"shop.{name}", "--topic", "bench", "--events", EVENTS, "--time", 300, *statements]
    found = json.loads(run(binary, "bench", "--database", "shop.db", "--json", *options))
    figures = {
        f"{name}: events/s": found["destination"]["per_s"],
        f"{name}: ms to the acknowledgement": found["destination"]["p50_us"] / 1_000,
        "a destination that discards: events/s": found["drain_per_s"],
    }
    return figures | {f"commits/s, {mode}": found[mode]["per_s"] for mode in ("bare", "normal", "full")}


def copy(binary: Path, server: str, number: int) -> dict[str, float]:
    psql, url = postgres_programs() / "psql", f"{server}/copy{number}"
    run(psql, f"{server}/postgres", "-c", f"CREATE DATABASE copy{number}")
    source = create_source(Path(f"source{number}.db").resolve(), ROWS)
    began = time.monotonic()
    megabytes = peak_mb([str(binary), "replicate", str(source), url, "--until-idle"])
    seconds = time.monotonic() - began
    expect("copied rows", int(run(psql, url, "-Atc", "SELECT count(*) FROM orders")), ROWS)
    return {"first copy: rows/s": ROWS / seconds, "first copy: MB": megabytes}


def main() -> None:
    binary, figures = Path(sys.argv[1]).resolve(), defaultdict(list)
    os.environ["PYTHONPATH"] = str(Path(__file__).resolve().parents[2] / "clients/python/src")
    hook = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Receiver)
    hook.daemon_threads = True
    threading.Thread(target=hook.serve_forever, daemon=True).start()
    with postgres(postgres_programs()) as port, tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        server = f"postgres://postgres@127.0.0.1:{port}"
        Path("litepost.toml").write_text(CONFIG.format(hook=hook.server_address[1], url=f"{server}/postgres"))
        Path("jobs.py").write_text("def run(event):\n    pass\n")
        run(binary, "migrate", "--database", "shop.db", "--create")
        run(postgres_programs() / "psql", f"{server}/postgres", "-c", "CREATE TABLE bench (note text)")
        with closing(sqlite3.connect("warehouse.db")) as warehouse:
            warehouse.executescript("PRAGMA journal_mode = WAL; CREATE TABLE bench (note TEXT)")
        for number in range(ROUNDS):
            parts = [deliver(binary, name) for name in ("file", "webhook", "handler", "sqlite", "postgres")]
            for name, value in [pair for part in [*parts, copy(binary, server, number)] for pair in part.items()]:
                figures[name].append(value)
    for name, values in figures.items():
        print(f"{name}: {statistics.median(values):,.1f} (from {min(values):,.1f} to {max(values):,.1f})")


if __name__ == "__main__":
    main()
