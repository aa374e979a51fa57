"""Measures delivery over a simulated mobile link: 64 kbit/s each way, with a round trip of 600 ms. Linux only.

Needs PostgreSQL, Mosquitto, nats-server and openssl. Every destination has default settings and a link of its own,
and all run at once. The link limits the rates, so a debug build will do.
Exits with status 1 if a target is missed.

rates:   events per second of a backlog, with and without a reset of all connections every 30 seconds.
connect: seconds from opening a connection to PostgreSQL until one event is delivered.
bytes:   TCP payload in both directions, and the size of a pending event in the outbox.
"""

import argparse
import contextlib
import getpass
import json
import queue
import random
import re
import signal
import socket
import sqlite3
import ssl
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import ClassVar

from checks import exit_status, expect
from replication import postgres, postgres_programs, run, started

PARTS = ["rates", "connect", "bytes"]
BYTES_PER_SECOND = 8_000
ROUND_TRIP_S = 0.6
RESET_EVERY_S = 30
KEPT_RATE_MIN = 0.4
CONNECT_S_MAX = 9
KEYS = 100
PATIENCE_S = 120

DESTINATIONS = {
    "PostgreSQL": """[app.a.db.d]\ntype = "postgres"\ntables = ["readings"]
connection.url = "postgres://postgres@127.0.0.1:{}/postgres"\n""",
    "HTTP": """[app.a.sink.d]\ntype = "webhook"
connection = {{ url = "http://127.0.0.1:{}/", allow_private_addresses = true }}\n""",
    "HTTPS": """[app.a.sink.d]\ntype = "webhook"
connection = {{ url = "https://127.0.0.1:{}/", allow_private_addresses = true, tls_root_cert = "../cert.pem" }}\n""",
    "MQTT, TLS": """[app.a.sink.d]\ntype = "mqtt"
connection = {{ url = "mqtts://127.0.0.1:{}", tls_root_cert = "../cert.pem", no_subscriber = "accept" }}\n""",
    "MQTT": """[app.a.sink.d]\ntype = "mqtt"
connection = {{ url = "mqtt://127.0.0.1:{}", no_subscriber = "accept" }}\n""",
    "NATS": """[app.a.sink.d]\ntype = "nats"
connection = {{ url = "nats://127.0.0.1:{}", stream = "S", subject = "s.{{topic}}", create_stream = true }}\n""",
}

#: The payloads that were written for each destination.
READINGS: dict[str, list[str]] = {name: [] for name in DESTINATIONS}


def background(work: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=work, args=arguments, daemon=True).start()


def abort(*ends: socket.socket) -> None:
    """Closes the sockets with a TCP reset."""
    for end in ends:
        with contextlib.suppress(OSError):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            end.shutdown(socket.SHUT_RD)
        end.close()


class Link:
    """A proxy whose connections share the bandwidth of each direction."""

    def __init__(self, target: int, *, is_slow: bool, resets: bool) -> None:
        self.target, self.is_slow = target, is_slow
        self.listener = socket.socket()
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)
        self.listener.bind(("127.0.0.1", 0))
        self.listener.listen(64)
        self.port: int = self.listener.getsockname()[1]
        self.lock = threading.Lock()
        self.ends: list[socket.socket] = []
        self.free_at = [0.0, 0.0]
        self.bytes = 0
        self.accepted_at: list[float] = []
        background(self.accept)
        if resets:
            background(self.reset)

    def accept(self) -> None:
        while True:
            near, far = self.listener.accept()[0], socket.create_connection(("127.0.0.1", self.target))
            self.accepted_at.append(time.monotonic())
            self.ends += [near, far]
            background(self.read, near, far, 0)
            background(self.read, far, near, 1)

    def reset(self) -> None:
        while True:
            time.sleep(RESET_EVERY_S)
            ends, self.ends = self.ends, []
            abort(*ends)

    def read(self, source: socket.socket, sink: socket.socket, direction: int) -> None:
        packets: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()
        background(self.write, packets, source, sink)
        # TCP's handshake.
        time.sleep(ROUND_TRIP_S if self.is_slow else 0)
        with contextlib.suppress(OSError):
            while data := source.recv(1_400):
                delay, byte_s = (ROUND_TRIP_S / 2, 1 / BYTES_PER_SECOND) if self.is_slow else (0, 0)
                with self.lock:
                    self.bytes += len(data)
                    sent_at = max(self.free_at[direction], time.monotonic()) + len(data) * byte_s
                    self.free_at[direction] = sent_at
                time.sleep(max(0, sent_at - time.monotonic()))
                packets.put((sent_at + delay, data))
        packets.put((0, b""))

    def write(
        self, packets: queue.SimpleQueue[tuple[float, bytes]], source: socket.socket, sink: socket.socket
    ) -> None:
        try:
            for arrives_at, data in iter(packets.get, (0, b"")):
                time.sleep(max(0, arrives_at - time.monotonic()))
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)
        except OSError:
            abort(source)


class Device:
    """An outbox with one destination behind a link."""

    def __init__(self, options: argparse.Namespace, folder: Path, name: str, link: Link) -> None:
        self.options, self.name, self.link = options, name, link
        self.folder = Path(tempfile.mkdtemp(dir=folder))
        config = '[app.a]\ndatabase = "a.db"\n' + DESTINATIONS[name].format(link.port)
        (self.folder / "litepost.toml").write_text(config)
        subprocess.run([options.binary, "migrate"], cwd=self.folder, check=True, capture_output=True)
        self.db = sqlite3.connect(self.folder / "a.db", timeout=PATIENCE_S)
        self.written = 0

    def write(self, count: int) -> None:
        rows, readings = [], []
        for number in range(self.written, self.written + count):
            reading = json.dumps({"v": random.randbytes((self.options.bytes - 8) // 2).hex()}, separators=(",", ":"))
            readings.append(reading)
            statement = json.dumps({"sql": "INSERT INTO readings VALUES (?)", "args": [reading]})
            rows.append((number % KEYS, *(("sql", statement) if self.name == "PostgreSQL" else ("Read", reading))))
        with self.db:
            insert = "INSERT INTO litepost_outbox (topic, key, type, payload) VALUES ('readings', 'k' || ?, ?, ?)"
            self.db.executemany(insert, rows)
        self.written += count
        READINGS[self.name].extend(readings)

    def number(self, query: str) -> int:
        return int(self.db.execute(query).fetchall()[0][0])

    def delivered(self) -> int:
        return self.number("SELECT coalesce(sum(delivered), 0) FROM litepost_cursor")

    def deliver(self, count: int) -> int:
        """Writes events, waits for their delivery, and returns the bytes that crossed the link meanwhile."""
        before, deadline = self.link.bytes, time.monotonic() + PATIENCE_S
        self.write(count)
        while self.delivered() < self.written:
            if time.monotonic() > deadline:
                sys.exit(f"{self.name}: the events were not delivered")
            time.sleep(0.05)
        return self.link.bytes - before

    def relay(self) -> contextlib.AbstractContextManager[object]:
        command = [str(self.options.binary), "run", "--config", str(self.folder / "litepost.toml")]
        return started(command, signal.SIGTERM)


class Bench:
    def __init__(self, options: argparse.Namespace, folder: Path, ports: dict[str, int]) -> None:
        self.options, self.folder, self.ports = options, folder, ports

    def device(self, name: str, *, is_slow: bool, resets: bool = False) -> Device:
        return Device(self.options, self.folder, name, Link(self.ports[name], is_slow=is_slow, resets=resets))

    def rate(self, name: str, *, resets: bool) -> float:
        device = self.device(name, is_slow=True, resets=resets)
        device.write(self.options.seconds * BYTES_PER_SECOND // self.options.bytes)
        with device.relay():
            time.sleep(self.options.seconds)
            delivered = device.delivered()
            device.link.is_slow = False
            device.deliver(0)
        return float(delivered / self.options.seconds)

    def connect_s(self) -> float:
        """The ledger exists already, as it does after a dropped connection."""
        device = self.device("PostgreSQL", is_slow=True)
        with device.relay():
            device.deliver(1)
        earlier = len(device.link.accepted_at)
        with device.relay():
            device.deliver(1)
            return time.monotonic() - device.link.accepted_at[earlier]

    def sizes(self, name: str) -> list[int]:
        """Bytes per event: in a backlog, alone, alone with a new connection, and pending in the outbox."""
        device = self.device(name, is_slow=False)
        with device.relay():
            device.deliver(1)
            alone = min(device.deliver(1) for _ in range(5))
            in_backlog = device.deliver(2_000) // 2_000
        before = device.link.bytes
        with device.relay():
            device.deliver(1)
            connecting = device.link.bytes - before
        used = "SELECT (page_count - freelist_count) * page_size FROM pragma_page_count, pragma_freelist_count, "
        empty = device.number(used + "pragma_page_size")
        device.write(10_000)
        on_disk = (device.number(used + "pragma_page_size") - empty) // 10_000
        with device.relay():
            device.deliver(0)
        return [in_backlog, alone, connecting, on_disk]


class Receiver(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    values: ClassVar[set[str]] = set()

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        self.values.update(re.findall(r'"v":"(\w+)"', body.decode()))
        with contextlib.suppress(OSError):
            self.wfile.write(b"HTTP/1.1 204 No Content\r\n\r\n")

    def handle(self) -> None:
        with contextlib.suppress(OSError):
            super().handle()

    def log_message(self, *_: object) -> None:
        pass


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return int(free.getsockname()[1])


def certificate(folder: Path) -> tuple[Path, Path]:
    """With its 100 other names it has 3 kB, like the chain of a public server."""
    cert, key = folder / "cert.pem", folder / "key.pem"
    names = "".join(f",DNS:name-{number}.receiver.example" for number in range(100))
    command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=receiver -addext basicConstraints=critical,CA:FALSE"
    run(*command.split(), "-addext", f"subjectAltName=IP:127.0.0.1{names}", "-keyout", key, "-out", cert)
    return cert, key


def webhook(tls: tuple[Path, Path] | None) -> int:
    receiver = ThreadingHTTPServer(("127.0.0.1", 0), Receiver)
    if tls:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*tls)
        receiver.socket = context.wrap_socket(receiver.socket, server_side=True, do_handshake_on_connect=False)
    background(receiver.serve_forever)
    return receiver.server_port


@contextlib.contextmanager
def servers(folder: Path) -> Iterator[dict[str, int]]:
    programs, mqtt, mqtts, nats = postgres_programs(), free_port(), free_port(), free_port()
    cert, key = certificate(folder)
    (folder / "mosquitto.conf").write_text(
        f"user {getpass.getuser()}\nallow_anonymous true\nlistener {mqtt} 127.0.0.1\n"
        f"listener {mqtts} 127.0.0.1\ncertfile {cert}\nkeyfile {key}\n"
    )
    ports = {"HTTP": webhook(None), "HTTPS": webhook((cert, key)), "MQTT": mqtt, "MQTT, TLS": mqtts, "NATS": nats}
    with (
        started(["mosquitto", "-c", str(folder / "mosquitto.conf")], signal.SIGKILL),
        started(["nats-server", "-js", "-sd", str(folder), "-a", "127.0.0.1", "-p", str(nats)], signal.SIGKILL),
        postgres(programs) as port,
    ):
        run(programs / "psql", f"postgres://postgres@127.0.0.1:{port}", "-c", "CREATE TABLE readings (body text)")
        yield {"PostgreSQL": port, **ports}
        # The brokers' acknowledgements are checked through the cursors.
        rows = run(programs / "psql", "-At", f"postgres://postgres@127.0.0.1:{port}", "-c", "TABLE readings").split()
        expect("PostgreSQL has each reading once", sorted(rows) == sorted(READINGS["PostgreSQL"]), True)
        sent = {json.loads(reading)["v"] for reading in READINGS["HTTP"] + READINGS["HTTPS"]}
        expect("the webhooks have every reading", Receiver.values >= sent, True)


def measure(bench: Bench, parts: list[str]) -> bool:
    """Prints the results, and returns whether they meet the targets."""
    met = True
    if "bytes" in parts:
        print(f"{'bytes per event':16} {'backlog':>8} {'alone':>8} {'connect':>8} {'on disk':>8}")
        for name in DESTINATIONS:
            print(f"{name:16}", *(f"{size:8}" for size in bench.sizes(name)))
    with ThreadPoolExecutor(max_workers=2 * len(DESTINATIONS) + 1) as pool:
        connect = pool.submit(bench.connect_s) if "connect" in parts else None
        names = DESTINATIONS if "rates" in parts else []
        rates = {name: [pool.submit(bench.rate, name, resets=resets) for resets in (False, True)] for name in names}
        for name, futures in rates.items():
            steady, with_resets = (future.result() for future in futures)
            kept = with_resets / steady if steady else 0
            print(f"{name:10} {steady:5.1f} events/s, with resets {with_resets:5.1f}: keeps {kept:.2f}")
            met &= kept >= KEPT_RATE_MIN
        if connect:
            print(f"PostgreSQL has the first event {connect.result():.1f} s after the connection is opened")
            met &= connect.result() <= CONNECT_S_MAX
    return met


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=lambda text: Path(text).resolve())
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--seconds", type=int, default=180, help="how long the rates are measured")
    parser.add_argument("--bytes", type=int, default=200, help="the size of a reading")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, servers(Path(folder)) as ports:
        return exit_status(targets_met=measure(Bench(options, Path(folder), ports), options.parts))


if __name__ == "__main__":
    sys.exit(main())
