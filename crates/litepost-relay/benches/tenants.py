"""Measures a relay with many tenant databases of 13 tables, which deliver to a webhook. Linux only.

Exits with status 1 if a target is missed.
"""

import argparse
import json
import os
import random
import resource
import shutil
import socket
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

CONFIG = """
[app.shop]
database = "{database}"
[app.shop.sink.hook]
type = "webhook"
connection = {{ url = "http://127.0.0.1:{port}/", allow_private_addresses = true }}
"""
PARTS = ["compare", "busy", "idle"]
IS_QUICK = "LITEPOST_BENCH_QUICK" in os.environ
TIMEOUT_S = 900

#: What was measured, its value, and its upper limit.
Target = tuple[str, float, float]


class Receiver(ThreadingHTTPServer):
    """Records the latency of each event, by its key."""

    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Request)
        self.latencies: list[tuple[str, float]] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Receiver

    def do_POST(self) -> None:
        key = json.loads(self.rfile.read(int(self.headers["content-length"])))["key"]
        self.server.latencies.append((key, time.time() - float(key)))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


class Relay:
    def __init__(self, process: subprocess.Popen[bytes], files: list[Path], receiver: Receiver, admin: int) -> None:
        self.process, self.files, self.receiver, self.admin = process, files, receiver, admin
        self.sent: list[str] = []

    def send(self, index: int) -> None:
        """Connects for each event, as a web application does for each request."""
        with closing(sqlite3.connect(self.files[index % len(self.files)], timeout=60)) as connection, connection:
            connection.execute("INSERT INTO t0 (name) VALUES ('')")
            self.sent.append(repr(time.time()))
            connection.execute(
                "INSERT INTO litepost_outbox (topic, key, payload) VALUES ('t', ?, '{}')", self.sent[-1:]
            )

    def wait_for_events(self) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while len(self.receiver.latencies) < len(self.sent) and time.monotonic() < deadline:
            time.sleep(0.1)
        if sorted(key for key, _ in self.receiver.latencies) != sorted(self.sent):
            sys.exit(f"{len(self.receiver.latencies)} deliveries differ from the {len(self.sent)} events")

    def wait_until_quiet(self) -> None:
        """Waits until every file has had its first turn."""
        while True:
            before = self.cpu_seconds()
            time.sleep(2)
            if self.process.poll() is not None:
                sys.exit("the relay has ended")
            if self.cpu_seconds() - before < 0.4:
                return

    def cpu_seconds(self) -> float:
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def megabytes(self) -> float:
        return int(Path(f"/proc/{self.process.pid}/status").read_text().split("VmHWM:")[1].split()[0]) / 1000

    def scrape(self) -> float:
        """Seconds until a scrape succeeds. One that times out is repeated, as Prometheus would."""
        began, series = time.monotonic(), None
        while series is None:
            try:
                with urllib.request.urlopen(f"http://127.0.0.1:{self.admin}/metrics") as answer:
                    series = answer.read().count(b"\nlitepost_log_head{")
            except urllib.error.HTTPError as error:
                if error.code != HTTPStatus.GATEWAY_TIMEOUT or time.monotonic() - began > TIMEOUT_S:
                    raise
        if series != len(self.files):
            sys.exit(f"/metrics has {series} files instead of {len(self.files)}")
        return time.monotonic() - began


class Bench:
    def __init__(self, options: argparse.Namespace, directory: Path) -> None:
        self.options, self.directory, self.template = options, directory, directory / "template.db"
        with closing(sqlite3.connect(self.template)) as connection:
            connection.execute("PRAGMA journal_mode = WAL")
            for table in range(13):
                connection.execute(f"CREATE TABLE t{table} (id INTEGER PRIMARY KEY, name TEXT NOT NULL, at INTEGER)")
                connection.execute(f"CREATE INDEX t{table}_at ON t{table} (at)")
        subprocess.run([options.binary, "migrate", "--database", self.template], check=True, stdout=subprocess.DEVNULL)

    @contextmanager
    def relay(self, count: int, descriptors: int | None = None, is_watched: bool = False) -> Iterator[Relay]:
        with tempfile.TemporaryDirectory(dir=self.directory) as name, Receiver() as receiver:
            files = [Path(name) / f"{number}.db" for number in range(count)]
            for file in files:
                shutil.copy(self.template, file)
            config = CONFIG.format(database="*.db" if count > 1 else "0.db", port=receiver.server_port)
            (Path(name) / "litepost.toml").write_text(config)
            with socket.create_server(("127.0.0.1", 0)) as free:
                admin = free.getsockname()[1]
            limit = f"ulimit -n {descriptors or resource.getrlimit(resource.RLIMIT_NOFILE)[1]}"
            listener = ["--admin", f"127.0.0.1:{admin}"] if is_watched else []
            command = ["sh", "-c", f'{limit}; exec "$0" run "$@"', self.options.binary, *listener]
            with subprocess.Popen(command, cwd=name, env={"LOG_LEVEL": "warn"}) as process:
                try:
                    relay = Relay(process, files, receiver, admin)
                    relay.wait_until_quiet()
                    yield relay
                finally:
                    process.terminate()
                    receiver.shutdown()

    def load(self, relays: list[Relay], per_second: int) -> list[tuple[float, float]]:
        """Sends each relay the same events after a warm-up. Returns its cores and its median latency in ms."""
        choose, count = random.Random(1).randrange, per_second * self.options.seconds
        for _ in ("warm-up", "measured"):
            began, before = time.monotonic(), [relay.cpu_seconds() for relay in relays]
            for number in range(count):
                index = choose(1 << 30)
                for at, relay in enumerate(relays):
                    time.sleep(max(0.0, began + (number + at / len(relays)) / per_second - time.monotonic()))
                    relay.send(index)
            for relay in relays:
                relay.wait_for_events()
        took, results = time.monotonic() - began, []
        for relay, cpu in zip(relays, before, strict=True):
            used = relay.cpu_seconds() - cpu
            median = 1000 * statistics.median(latency for _, latency in relay.receiver.latencies[-count:])
            print(
                f"{len(relay.files)} files: {count / took:.0f} events/s, {1000 * used / count:.1f} ms of CPU each,",
                end=" ",
            )
            print(f"median latency {median:.0f} ms, {relay.megabytes():.0f} MB", flush=True)
            results.append((used / took, median))
        return results

    def compare(self) -> list[Target]:
        count = self.options.files * 3 // 10
        with ExitStack() as stack:
            relays = [stack.enter_context(self.relay(*kind)) for kind in [(1,), (count,), (count, 256)]]
            (one, latency), (many, longer), (few_descriptors, _) = self.load(relays, 20)
        one = max(one, 0.001)
        return [
            (f"CPU of {count} files, relative to one", many / one, 4),
            ("their additional median latency, ms", longer - latency, 40),
            ("the same CPU with 256 descriptors", few_descriptors / one, 7),
        ]

    def busy(self) -> list[Target]:
        with self.relay(self.options.files) as relay:
            [(cores, latency)] = self.load([relay], 50)
            return [
                (f"cores for {len(relay.files)} files at 50 events/s", cores, 1),
                ("their peak memory, MB", relay.megabytes(), 600),
                ("their median latency, ms", latency, 100),
            ]

    def idle(self) -> list[Target]:
        with self.relay(self.options.files * 10, 1024, is_watched=True) as relay:
            time.sleep(self.options.seconds / 2)
            before = relay.cpu_seconds()
            time.sleep(2 * self.options.seconds)
            percent, megabytes = 50 * (relay.cpu_seconds() - before) / self.options.seconds, relay.megabytes()
            print(f"first scrape of {len(relay.files)} files: {relay.scrape():.1f} s", flush=True)
            return [
                (f"CPU of {len(relay.files)} idle files, percent of a core", percent, 3),
                ("their peak memory, MB", megabytes, 300),
                ("a later scrape of /metrics, s", statistics.median(relay.scrape() for _ in range(3)), 2),
            ]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda text: Path(text).resolve(), help="an optimised litepost")
    parser.add_argument("--only", choices=PARTS, action="append", help="run only this part")
    parser.add_argument(
        "--files", type=int, default=1_000, help="busy files; the other parts have 0.3 and 10 times as many"
    )
    parser.add_argument("--seconds", type=int, default=30, help="duration of each load, and of its warm-up")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        bench = Bench(options, Path(directory))
        targets = [target for part in options.only or PARTS for target in getattr(bench, part)()]
    for what, value, limit in targets:
        print(f"{what}: {value:.2f} (at most {limit})")
    return 0 if IS_QUICK or all(value <= limit for _, value, limit in targets) else 1


if __name__ == "__main__":
    sys.exit(main())
