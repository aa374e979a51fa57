"""Measures how much failing events delay healthy ones, with default settings. Needs PostgreSQL. Linux only.

postgres, webhook, handler: the healthy events that arrive in a fixed time beside ten failures a second, over those
that arrive without the failures. PostgreSQL is 10 ms away.
blocking: how the time to block keys in PostgreSQL grows with ten times as many, without added latency.

Exits with status 1 if a target is missed, unless --json is given.
"""

import argparse
import json
import queue
import socket
import sqlite3
import sys
import time
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from checks import exit_status, expect
from jobs import running
from replication import Target, connect, in_turns, postgres, postgres_programs, ratios, report, run
from slow_link import background

PARTS = ["postgres", "webhook", "handler", "blocking"]
FAILURES_PER_SECOND = 10
ROUND_TRIP_S = 0.01
RATIO_MIN = 0.9
#: Linear growth is 10, and quadratic growth 100.
GROWTH_MAX = 15
TIMEOUT_S = 900

URL = "postgres://postgres@127.0.0.1:{}/postgres"
STATEMENTS = {"healthy": "INSERT INTO healthy (id) VALUES (?)", "failing": "INSERT INTO failing (missing) VALUES (?)"}
HANDLER = """
import time

time.sleep({import_seconds})

def run(event):
    if event.topic == "failing":
        raise ValueError("no total")
    with open("done", "a") as done:
        done.write(event.key + "\\n")
"""


class Destination(NamedTuple):
    config: str
    #: Returns the keys of the healthy events that have arrived.
    arrived_keys: Callable[[], list[str]]


#: Sets up an empty destination for a relay in the given folder.
DestinationFactory = Callable[[Path], AbstractContextManager[Destination]]


def forward(source: socket.socket, sink: socket.socket) -> None:
    """Delays each packet by half a round trip. Pipelined packets share that delay."""
    packets: queue.SimpleQueue[tuple[float, bytes] | None] = queue.SimpleQueue()

    def write() -> None:
        with suppress(OSError):
            for arrives_at, data in iter(packets.get, None):
                time.sleep(max(0, arrives_at - time.monotonic()))
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    background(write)
    with suppress(OSError):
        while data := source.recv(1 << 16):
            packets.put((time.monotonic() + ROUND_TRIP_S / 2, data))
    packets.put(None)


def start_delaying_proxy(server_port: int) -> int:
    listener = socket.create_server(("127.0.0.1", 0))

    def accept() -> None:
        while True:
            client, _ = listener.accept()
            server = socket.create_connection(("127.0.0.1", server_port))
            background(forward, client, server)
            background(forward, server, client)

    background(accept)
    return listener.getsockname()[1]


@contextmanager
def tables(server_port: int, relay_port: int, _folder: Path) -> Generator[Destination]:
    query = partial(run, postgres_programs() / "psql", URL.format(server_port), "-XAtc")
    query("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    query("CREATE TABLE healthy (id int); CREATE TABLE failing (id int)")

    connection = f"connection.url = '{URL.format(relay_port)}'"
    config = f"[app.a.db.d]\ntype = 'postgres'\ntables = ['healthy', 'failing']\n{connection}"
    yield Destination(config, lambda: query("SELECT 'healthy-' || id FROM healthy").split())


@contextmanager
def webhook(_folder: Path) -> Generator[Destination]:
    keys: list[str] = []

    class Receiver(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            event = json.loads(self.rfile.read(int(self.headers["content-length"])))
            is_healthy = event["topic"] == "healthy"
            if is_healthy:
                keys.append(event["key"])

            self.send_response_only(200 if is_healthy else 422)
            self.send_header("content-length", "0")
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        background(server.serve_forever)
        connection = f"{{ url = 'http://127.0.0.1:{server.server_port}/', allow_private_addresses = true }}"
        yield Destination(f"[app.a.sink.d]\ntype = 'webhook'\nconnection = {connection}", keys.copy)
        server.shutdown()


@contextmanager
def handler(import_seconds: float, folder: Path) -> Generator[Destination]:
    (folder / "jobs.py").write_text(HANDLER.format(import_seconds=import_seconds))
    done = folder / "done"
    done.touch()
    config = "[app.a.sink.d]\ntype = 'handler'\nconnection.python = 'jobs:run'"
    yield Destination(config, lambda: done.read_text().split())


@contextmanager
def installation(binary: str, factory: DestinationFactory) -> Generator[tuple[Path, sqlite3.Connection, Destination]]:
    with TemporaryDirectory() as name:
        folder = Path(name)
        with factory(folder) as destination, closing(connect(folder / "a.db")) as outbox:
            (folder / "litepost.toml").write_text(f"[app.a]\ndatabase = 'a.db'\n{destination.config}")
            run(binary, "migrate", "--config", folder / "litepost.toml")
            yield folder, outbox, destination


def enqueue(outbox: sqlite3.Connection, topic: str, number: int) -> None:
    payload = json.dumps({"sql": STATEMENTS[topic], "args": [number]})
    insert = "INSERT INTO litepost_outbox (topic, type, key, payload) VALUES (?, 'sql', ?, ?)"
    outbox.execute(insert, (topic, f"{topic}-{number}", payload))


def count_blocked(outbox: sqlite3.Connection) -> int:
    """Includes the keys that have used all their attempts in a long run."""
    query = "SELECT (SELECT count(*) FROM litepost_blocked) + (SELECT count(*) FROM litepost_dead)"
    return outbox.execute(query).fetchone()[0]


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"gave up waiting until {what}")
        time.sleep(0.05)


def count_arrivals(options: argparse.Namespace, factory: DestinationFactory, *, has_failures: bool) -> int:
    rates = {"healthy": options.rate, "failing": FAILURES_PER_SECOND if has_failures else 0}
    schedule = sorted(
        (number / rate, topic, number) for topic, rate in rates.items() for number in range(rate * options.seconds)
    )

    with installation(options.binary, factory) as (folder, outbox, destination), running(folder, options.binary, "run"):
        enqueue(outbox, "healthy", -1)
        wait_until("the first event arrives", destination.arrived_keys)

        started_at = time.monotonic()
        for offset, topic, number in schedule:
            time.sleep(max(0, started_at + offset - time.monotonic()))
            enqueue(outbox, topic, number)
        time.sleep(max(0, started_at + options.seconds - time.monotonic()))

        keys = destination.arrived_keys()
        expect("distinct healthy events", len(set(keys)), len(keys))
        if has_failures:
            wait_until("a failing event awaits its retry", lambda: count_blocked(outbox))
    return len(keys) - 1


def measure_isolation(options: argparse.Namespace, name: str, factory: DestinationFactory) -> Target:
    arrivals: dict[str, list[float]] = {"beside failures": [], "alone": []}
    for number in range(options.rounds):
        for load in in_turns(number, list(arrivals)):
            count = count_arrivals(options, factory, has_failures=load != "alone")
            arrivals[load].append(count)
            print(f"{name}, {load}: {count} of {options.rate * options.seconds} healthy events", flush=True)

    title = f"{name}: healthy events beside failures, over alone"
    return Target(title, RATIO_MIN, ratios(*arrivals.values()), is_minimum=True)


def time_blocking(binary: str, factory: DestinationFactory, keys: int) -> float:
    with installation(binary, factory) as (folder, outbox, _):
        for number in range(keys):
            enqueue(outbox, "failing", number)

        started_at = time.monotonic()
        with running(folder, binary, "run"):
            wait_until(f"{keys:,} keys are blocked", lambda: count_blocked(outbox) == keys)
            seconds = time.monotonic() - started_at

    print(f"blocking {keys:,} keys: {seconds:.1f} s", flush=True)
    return seconds


def measure_blocking(options: argparse.Namespace, factory: DestinationFactory) -> Target:
    growth: list[float] = []
    for _ in range(options.rounds):
        baseline = time_blocking(options.binary, factory, options.keys)
        growth.append(time_blocking(options.binary, factory, 10 * options.keys) / baseline)
    return Target(f"time to block {10 * options.keys:,} keys, over {options.keys:,}", GROWTH_MAX, growth)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda text: str(Path(text).resolve()), help="an optimised litepost")
    parser.add_argument("--only", choices=PARTS, action="append", help="run only this part")
    parser.add_argument("--seconds", type=int, default=60, help="duration of each load")
    parser.add_argument("--rate", type=int, default=10, help="healthy events per second")
    parser.add_argument("--import-seconds", type=float, default=0, help="how long the handler's import takes")
    parser.add_argument("--keys", type=int, default=2_000, help="the smaller number of keys to block")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of each part")
    parser.add_argument("--json", action="store_true", help="also print each target as JSON, for `cargo xtask bench`")
    options = parser.parse_args()

    targets: list[Target] = []
    with postgres(postgres_programs()) as port:
        distant_tables = partial(tables, port, start_delaying_proxy(port))
        factories = {
            "postgres": distant_tables,
            "webhook": webhook,
            "handler": partial(handler, options.import_seconds),
        }
        for part in options.only or PARTS:
            if part == "blocking":
                targets.append(measure_blocking(options, partial(tables, port, port)))
            else:
                targets.append(measure_isolation(options, part, factories[part]))
    return exit_status(targets_met=report(targets, as_json=options.json) or options.json)


if __name__ == "__main__":
    sys.exit(main())
