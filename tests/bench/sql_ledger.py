"""Compares the delivery of statements by two builds, such as the last release and this one. Linux only.

Needs PostgreSQL and MariaDB. Both builds deliver the same backlog in turns, with default settings. A proxy counts the
round trips of one-statement transactions. Exits with status 1 if the second build is too slow or needs more of them.
"""

import argparse
import contextlib
import getpass
import json
import select
import signal
import socket
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from checks import exit_status, expect
from replication import in_turns, postgres, postgres_programs, ratios, run, started, wait_until

RATIO_MIN = 0.85
TRANSACTIONS = 200
TABLE = "CREATE TABLE orders (id bigint, note text)"
COUNT = "SELECT count(*) FROM orders"
URLS = {"postgres": "postgres://postgres@127.0.0.1:{}/postgres", "mysql": "mysql://root@127.0.0.1:{}/target"}


class Proxy:
    """Counts how often a client sends again after it has had an answer."""

    def __init__(self, target: int) -> None:
        self.target, self.round_trips = target, 0
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self.listener.getsockname()[1]
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            threading.Thread(target=self.serve, args=(self.listener.accept()[0],), daemon=True).start()

    def serve(self, client: socket.socket) -> None:
        with client, socket.create_connection(("127.0.0.1", self.target)) as server, contextlib.suppress(OSError):
            is_answered = True
            while True:
                source = select.select([client, server], [], [])[0][0]
                if source is client:
                    # Pipelined requests arrive meanwhile, and count as one.
                    time.sleep(0.01)
                    self.round_trips += is_answered
                is_answered = source is server
                if not (data := source.recv(1 << 20)):
                    return
                (client if source is server else server).sendall(data)


@contextlib.contextmanager
def mariadb() -> Iterator[int]:
    with tempfile.TemporaryDirectory() as data:
        with socket.create_server(("127.0.0.1", 0)) as free:
            port: int = free.getsockname()[1]
        common = ["--no-defaults", f"--datadir={data}", f"--user={getpass.getuser()}"]
        run("mariadb-install-db", *common, "--auth-root-authentication-method=normal")
        with started(["/usr/sbin/mariadbd", *common, f"--port={port}", f"--socket={data}/socket"], signal.SIGTERM):
            create = [
                "mariadb",
                f"--socket={data}/socket",
                "-uroot",
                "-e",
                f"CREATE DATABASE target; USE target; {TABLE}",
            ]
            wait_until(lambda: subprocess.run(create, capture_output=True, check=False).returncode == 0, 60)
            yield port


def deliver_seconds(binary: str, kind: str, port: int, events: int, keys: str = "") -> float:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        connection = f'url = "{URLS[kind].format(port)}"' if kind in URLS else f'path = "{folder}/target.db"'
        config = folder / "litepost.toml"
        destination = f'type = "{kind}"\ntables = ["orders"]\n{keys}\nconnection.{connection}'
        config.write_text(f'[app.a]\ndatabase = "a.db"\n[app.a.db.d]\n{destination}\n')
        run(binary, "migrate", "--config", config)
        with contextlib.closing(sqlite3.connect(folder / "target.db")) as target:
            target.executescript(f"PRAGMA journal_mode = WAL; {TABLE}")
        with contextlib.closing(sqlite3.connect(folder / "a.db")) as outbox, outbox:
            sql = "INSERT INTO orders (id, note) VALUES (?, ?)"
            rows = ((str(n % 100), json.dumps({"sql": sql, "args": [n, "x" * 100]})) for n in range(events))
            outbox.executemany(
                "INSERT INTO litepost_outbox (topic, type, key, payload) VALUES ('orders', 'sql', ?, ?)", rows
            )
        start = time.monotonic()
        run(binary, "run", "--until-idle", "--config", config)
        seconds = time.monotonic() - start
        if kind == "sqlite":
            with contextlib.closing(sqlite3.connect(folder / "target.db")) as target:
                expect("rows in SQLite", target.execute(COUNT).fetchone()[0], events)
        return seconds


def round_trips(binary: str, kind: str, port: int) -> float:
    """Per transaction, without those of connecting."""
    counts = []
    for events in (10, 10 + TRANSACTIONS):
        proxy = Proxy(port)
        deliver_seconds(binary, kind, proxy.port, events, "batch_size = 1")
        counts.append(proxy.round_trips)
    return round((counts[1] - counts[0]) / TRANSACTIONS, 1)


def compare(options: argparse.Namespace, kind: str, port: int) -> bool:
    seconds: dict[str, list[float]] = {"earlier": [], "later": []}
    binaries = dict(zip(seconds, options.binaries, strict=True))
    for number in range(options.rounds):
        for build in in_turns(number, list(seconds)):
            seconds[build].append(deliver_seconds(binaries[build], kind, port, options.events))
    rates = ratios(*seconds.values())
    trips = [round_trips(binary, kind, port) if port else 0 for binary in options.binaries]
    rate = statistics.median(rates)
    print(
        f"{kind:9} rate {rate:.2f} ({min(rates):.2f} to {max(rates):.2f}), round trips {trips[0]} and {trips[1]}",
        flush=True,
    )
    return rate >= RATIO_MIN and trips[1] <= trips[0]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", nargs=2, help="the earlier and the later build")
    parser.add_argument("--events", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    programs = postgres_programs()
    met = [compare(options, "sqlite", 0)]
    rows = str(2 * (options.rounds * options.events + 10 + 10 + TRANSACTIONS))
    with postgres(programs) as port:
        run(programs / "psql", URLS["postgres"].format(port), "-c", TABLE)
        met.append(compare(options, "postgres", port))
        expect("rows in PostgreSQL", run(programs / "psql", "-At", URLS["postgres"].format(port), "-c", COUNT), rows)
    with mariadb() as port:
        met.append(compare(options, "mysql", port))
        expect(
            "rows in MariaDB", run("mariadb", "-N", "-uroot", "-h127.0.0.1", f"-P{port}", "target", "-e", COUNT), rows
        )
    return exit_status(targets_met=all(met))


if __name__ == "__main__":
    sys.exit(main())
