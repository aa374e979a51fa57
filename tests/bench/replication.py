"""Measures `litepost replicate` against a PostgreSQL server of its own, and pgloader if it is installed. Linux only.

Competitors take turns within each round, and a ratio is the median of the rounds' ratios. Exits with status 1 if a
target is missed, unless --json is given.
"""

import argparse
import json
import os
import shutil
import signal
import socket
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bulk_commands import peak_mib
from checks import exit_status

PARTS = ["open", "idle", "copy", "writes", "lag", "memory"]
WRITES_PER_SECOND = 1_000
ROWS_PER_BULK_COMMIT = 1_000
PATIENCE_S = 60
OPENED_TABLES = 80
IDLE_TABLES = 400

COLUMNS = "email TEXT NOT NULL, name TEXT, status TEXT, quantity BIGINT, price DOUBLE PRECISION, note TEXT, at BIGINT"
FILL = """
INSERT INTO orders WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?)
SELECT i, 'user' || i || '@example.com', 'Customer ' || (i % 5000), 'paid', i % 17, i / 7.0,
    'Leave it at the door', 1700000000000 + i
FROM n
"""
INSERT = "INSERT INTO orders VALUES (?, ?, ?, ?, ?, ?, ?, ?)"
UPDATE = "UPDATE orders SET quantity = quantity + 1 WHERE id = ?"

#: Each creates the table `t{0}`. A key that is not a constraint can be dropped, which needs longer triggers.
TABLES = {
    "primary keys": """CREATE TABLE t{0} (
        id TEXT PRIMARY KEY, slug TEXT UNIQUE, owner INTEGER, title TEXT, UNIQUE (owner, title));""",
    "only unique indexes": """CREATE TABLE t{0} (id TEXT, slug TEXT, owner INTEGER, title TEXT);
        CREATE UNIQUE INDEX slug{0} ON t{0} (slug); CREATE UNIQUE INDEX title{0} ON t{0} (owner, title);""",
}


class Target(NamedTuple):
    name: str
    limit: float
    rounds: list[float]
    is_minimum: bool = False


def order(number: int) -> tuple[object, ...]:
    email, name = f"user{number}@example.com", f"Customer {number % 5000}"
    return (number, email, name, "paid", number % 17, number / 7, "Leave it at the door", 1700000000000 + number)


def run(*command: object) -> str:
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{command[0]} failed:\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


def connect(path: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(path, isolation_level=None, timeout=PATIENCE_S)
    connection.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF")
    return connection


def create_source(path: Path, rows: int, *, unique: bool = False) -> Path:
    with closing(sqlite3.connect(path, isolation_level=None)) as source:
        source.execute(f"CREATE TABLE orders (id INTEGER PRIMARY KEY, {COLUMNS})")
        if unique:
            source.execute("CREATE UNIQUE INDEX orders_email ON orders (email)")
        source.execute(FILL, [rows])
        source.execute("PRAGMA journal_mode = WAL")
    return path


def create_tables(path: Path, count: int, definition: str) -> Path:
    with closing(connect(path)) as source:
        source.executescript(f"BEGIN; {' '.join(map(definition.format, range(count)))} COMMIT")
    return path


def in_turns(round_number: int, names: Sequence[str]) -> list[str]:
    first = round_number % len(names)
    return [*names[first:], *names[:first]]


class Bench:
    def __init__(self, options: argparse.Namespace, directory: Path, programs: Path, port: int) -> None:
        self.options, self.directory = options, directory
        self.psql = [str(programs / "psql"), "-XAtq", "-v", "ON_ERROR_STOP=1"]
        self.server = f"postgresql://postgres@127.0.0.1:{port}"
        self.url = f"{self.server}/target"

    def sql(self, statement: str) -> str:
        return run(*self.psql, self.url, "-c", statement)

    def empty_target(self) -> None:
        statements = ["DROP DATABASE IF EXISTS target WITH (FORCE)", "CREATE DATABASE target", "CHECKPOINT"]
        run(*self.psql, f"{self.server}/postgres", *(f"--command={statement}" for statement in statements))

    def expect(self, query: str, value: int) -> None:
        if (found := self.sql(query)) != str(value):
            sys.exit(f"`{query}` returned {found} instead of {value}")

    def replicate(self, source: Path, *flags: str) -> list[str]:
        return [str(self.options.binary), "replicate", str(source), self.url, *flags]

    def open(self) -> list[Target]:
        """Compares the CPU time of a new connection and its first query, which parses the schema."""
        targets = []
        for title, definition in TABLES.items():
            paths = {
                name: create_tables(self.directory / f"{name} {title}.db", OPENED_TABLES, definition)
                for name in ["bare", "captured"]
            }
            self.empty_target()
            run(*self.replicate(paths["captured"], "--until-idle"))
            millis: dict[str, list[float]] = {name: [] for name in paths}
            for number in range(self.options.open_rounds):
                for name in in_turns(number, list(paths)):
                    millis[name].append(statistics.mean(open_millis(paths[name]) for _ in range(20)))
            medians = ", ".join(f"{name} {statistics.median(times):.2f} ms" for name, times in millis.items())
            name = f"opening {OPENED_TABLES} tables, {title}"
            print(f"{name}: {medians}")
            targets.append(Target(f"{name}, times bare", 12, ratios(millis["captured"], millis["bare"])))
        return targets

    def idle(self) -> list[Target]:
        source = create_tables(self.directory / "idle.db", IDLE_TABLES, TABLES["primary keys"])
        self.empty_target()
        run(*self.replicate(source, "--until-idle"))
        with started(self.replicate(source), signal.SIGTERM) as relay, closing(connect(source)) as database:
            # A row's arrival shows that the relay has finished its start.
            database.execute("INSERT INTO t0 (id) VALUES ('first')")
            wait_until(lambda: self.sql("SELECT count(*) FROM t0") == "1", PATIENCE_S)
            time.sleep(2)
            before, begun = process_seconds(relay.pid), time.monotonic()
            time.sleep(self.options.idle_seconds)
            share = (process_seconds(relay.pid) - before) / (time.monotonic() - begun)
            if relay.poll() is not None:
                sys.exit("the idle replica has ended")
        return [Target(f"idle replica of {IDLE_TABLES} tables, % of a core", 2, [100 * share])]

    def copy(self) -> list[Target]:
        rows, text = self.options.rows, self.directory / "orders.tsv"
        original = create_source(self.directory / "original.db", rows)
        with closing(sqlite3.connect(original)) as database, text.open("w") as file:
            file.writelines("\t".join(map(str, row)) + "\n" for row in database.execute("SELECT * FROM orders"))
        create = f"CREATE TABLE orders (id BIGINT PRIMARY KEY, {COLUMNS})"
        limits = {"COPY": 2, "pgloader": 1 / 3}
        if not shutil.which("pgloader"):
            print("pgloader is not installed, so the first copy is compared only with COPY")
            del limits["pgloader"]
        seconds: dict[str, list[float]] = {name: [] for name in ["litepost", *limits]}
        for number in range(self.options.rounds):
            for name in in_turns(number, list(seconds)):
                with tempfile.TemporaryDirectory(dir=self.directory) as scratch:
                    source = Path(shutil.copy(original, scratch))
                    command = {
                        "litepost": self.replicate(source, "--until-idle"),
                        "COPY": [*self.psql, self.url, "-c", create, "-c", f"\\copy orders FROM '{text}'"],
                        "pgloader": ["pgloader", "--root-dir", scratch, f"sqlite://{source}", self.url],
                    }[name]
                    self.empty_target()
                    # litepost syncs its source, and must not pay for the file that was just copied.
                    with source.open("rb") as copied:
                        os.fsync(copied.fileno())
                    begun = time.monotonic()
                    run(*command)
                    seconds[name].append(time.monotonic() - begun)
                self.expect("SELECT count(*) FROM orders", rows)
        medians = ", ".join(f"{name} {statistics.median(times):.2f} s" for name, times in seconds.items())
        print(f"first copy of {rows:,} rows: {medians}")
        return [
            Target(f"first copy, times {name}", limit, ratios(seconds["litepost"], seconds[name]))
            for name, limit in limits.items()
        ]

    def writes(self) -> list[Target]:
        """Compares the writer's CPU time with and without triggers. No relay runs meanwhile."""
        count, existing = self.options.writes, max(self.options.writes, 10_000)
        paths = {
            name: create_source(self.directory / f"{name}.db", existing, unique=True) for name in ["bare", "captured"]
        }
        self.empty_target()
        run(*self.replicate(paths["captured"], "--until-idle"))
        databases = {name: connect(path) for name, path in paths.items()}
        targets = []
        for title, limit, statement, rows, per_commit in [
            ("one INSERT per commit", 1.7, INSERT, count, None),
            ("one UPDATE per commit", 1.7, UPDATE, count, None),
            (f"{ROWS_PER_BULK_COMMIT:,} INSERTs per commit", 3.2, INSERT, 10 * count, ROWS_PER_BULK_COMMIT),
        ]:
            micros: dict[str, list[float]] = {name: [] for name in databases}
            for number in range(self.options.write_rounds):
                if statement == INSERT:
                    values = [order(existing + 1 + at) for at in range(rows)]
                    existing += rows
                else:
                    values = [(1 + at,) for at in range(rows)]
                driver = driver_seconds(values)
                for name in in_turns(number, list(databases)):
                    spent = cpu_seconds(partial(write, databases[name], statement, values, per_commit))
                    micros[name].append((spent - driver) / rows * 1e6)
            medians = ", ".join(f"{name} {statistics.median(times):.1f} µs" for name, times in micros.items())
            print(f"{title}, CPU per row without Python's share: {medians}")
            targets.append(Target(f"{title}, times bare", limit, ratios(micros["captured"], micros["bare"])))
        if not databases["captured"].execute("SELECT max(seq) >= ? FROM litepost_outbox", [count]).fetchone()[0]:
            sys.exit("the writes were not captured")
        for database in databases.values():
            database.close()
        return targets

    def lag(self) -> list[Target]:
        """A row's lag lasts from the start of its INSERT to the first query of the target that shows it."""
        source, count = create_source(self.directory / "lag.db", 1), self.options.lag_seconds * WRITES_PER_SECOND
        self.empty_target()
        run(*self.replicate(source, "--until-idle"))
        written: list[float] = []
        seen: list[float] = []
        with (
            started(self.replicate(source), signal.SIGTERM),
            subprocess.Popen(
                [*self.psql, self.url], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            ) as reader,
            closing(connect(source)) as database,
        ):

            def newest() -> int:
                assert reader.stdin
                assert reader.stdout
                print("SELECT max(id) FROM orders;", file=reader.stdin, flush=True)
                return int(reader.stdout.readline())

            def has_seen_all() -> bool:
                arrived = newest() - 2 - len(seen)
                seen.extend([time.monotonic()] * arrived)
                return len(seen) == count

            database.execute(INSERT, order(2))
            wait_until(lambda: newest() == 2, PATIENCE_S)
            watcher = threading.Thread(target=wait_until, args=(has_seen_all, self.options.lag_seconds + PATIENCE_S))
            watcher.start()
            begun = time.monotonic()
            for at in range(count):
                time.sleep(max(0, begun + at / WRITES_PER_SECOND - time.monotonic()))
                written.append(time.monotonic())
                database.execute(INSERT, order(3 + at))
            watcher.join()
        if len(seen) < count:
            sys.exit(f"only {len(seen)} of {count} rows arrived")
        lags = sorted((end - start) * 1000 for start, end in zip(written, seen, strict=True))
        print(f"lag at {count / (written[-1] - begun):,.0f} writes/s: p99 {lags[count * 99 // 100]:.1f} ms")
        return [Target("median lag, ms", 50, [statistics.median(lags)])]

    def memory(self) -> list[Target]:
        rows = self.options.memory_rows
        source = create_source(self.directory / "memory.db", rows)
        self.empty_target()
        copying = peak_mb(self.replicate(source, "--until-idle"))
        self.expect("SELECT count(*) FROM orders", rows)
        changed = rows // 10
        with closing(connect(source)) as database:
            database.execute("UPDATE orders SET status = 'sent' WHERE id <= ?", [changed])
        applying = peak_mb(self.replicate(source, "--until-idle"))
        self.expect(f"SELECT count(*) FROM orders WHERE id <= {changed} AND status = 'sent'", changed)
        return [
            Target(f"peak memory, first copy of {rows:,} rows, MB", 128, [copying]),
            Target(f"peak memory, transaction of {changed:,} rows, MB", 128, [applying]),
        ]


def ratios(ours: list[float], theirs: list[float]) -> list[float]:
    return [one / other for one, other in zip(ours, theirs, strict=True)]


def cpu_seconds(work: Callable[[], object]) -> float:
    before = time.process_time()
    work()
    return time.process_time() - before


def process_seconds(pid: int) -> float:
    """The CPU time of all threads of a process."""
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def open_millis(path: Path) -> float:
    def query() -> None:
        with closing(sqlite3.connect(path)) as connection:
            connection.execute("SELECT count(*) FROM t0").fetchall()

    return 1000 * cpu_seconds(query)


def write(
    database: sqlite3.Connection, statement: str, values: list[tuple[object, ...]], per_commit: int | None
) -> None:
    if per_commit is None:
        database.executemany(statement, values)
        return
    for at in range(0, len(values), per_commit):
        database.execute("BEGIN")
        database.executemany(statement, values[at : at + per_commit])
        database.execute("COMMIT")


def driver_seconds(values: list[tuple[object, ...]]) -> float:
    """The cost of binding `values` to a statement that does nothing. Left in, it would pull every ratio towards 1."""
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as database:
        database.executescript("CREATE TABLE unused (x); BEGIN")
        statement = f"DELETE FROM unused WHERE 0 AND x IN ({', '.join('?' * len(values[0]))})"
        return cpu_seconds(lambda: database.executemany(statement, values))


def peak_mb(command: list[str]) -> float:
    peak = 0.0
    with tempfile.TemporaryFile("w+") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        while process.poll() is None:
            peak = max(peak, peak_mib(process.pid))
            time.sleep(0.01)
        if process.returncode:
            log.seek(0)
            sys.exit(f"litepost failed:\n{log.read()}")
    return peak * 2**20 / 1e6


def wait_until(holds: Callable[[], bool], patience_s: float) -> None:
    deadline = time.monotonic() + patience_s
    while not holds():
        if time.monotonic() > deadline:
            sys.exit(f"gave up after {patience_s} s")
        time.sleep(0.002)


@contextmanager
def started(command: list[str], stop: signal.Signals, user: str | None = None) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, user=user, cwd="/") as process:
        try:
            yield process
        finally:
            process.send_signal(stop)


@contextmanager
def postgres(programs: Path) -> Iterator[int]:
    """Starts a server that syncs as PostgreSQL does by default, and yields its port."""
    user = "postgres" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory() as data:
        if user:
            shutil.chown(data, user)
        initdb = [
            programs / "initdb",
            "-A",
            "trust",
            "-U",
            "postgres",
            "-E",
            "UTF8",
            "--locale",
            "C",
            "--no-sync",
            data,
        ]
        subprocess.run(initdb, user=user, cwd="/", check=True, stdout=subprocess.DEVNULL)
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        address = ["-h", "127.0.0.1", "-p", str(port)]
        # A checkpoint in the middle of a round would slow one competitor only.
        server = [str(programs / "postgres"), "-D", data, "-k", data, *address, "-c", "max_wal_size=4GB"]
        with started(server, signal.SIGQUIT, user):
            wait_until(lambda: subprocess.call([programs / "pg_isready", "-q", *address]) == 0, PATIENCE_S)
            yield port


def postgres_programs() -> Path:
    installed = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda path: float(path.parts[-3]))
    initdb = installed[-1] if installed else shutil.which("initdb")
    if not initdb:
        sys.exit("PostgreSQL is not installed")
    return Path(initdb).resolve().parent


def report(targets: list[Target], *, as_json: bool) -> bool:
    """Returns whether every target was met."""
    print(f"\n{'target':56} {'asked':>16} {'seen':>8} {'range':>18}")
    all_met = True
    for name, limit, rounds, is_minimum in targets:
        seen, low, high = statistics.median(rounds), min(rounds), max(rounds)
        met = seen >= limit if is_minimum else seen <= limit
        asked = f"at {'least' if is_minimum else 'most'} {limit:.3g}"
        all_met &= met
        print(f"{name:56} {asked:>16} {seen:8.2f} {f'{low:.2f} to {high:.2f}':>18}  {'reached' if met else 'MISSED'}")
        if as_json:
            print(json.dumps({"target": name, "asked": asked, "seen": seen, "rounds": rounds, "met": met}))
    return all_met


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda text: Path(text).resolve(), help="an optimised litepost")
    parser.add_argument("--only", choices=PARTS, action="append", help="run only this part")
    parser.add_argument("--open-rounds", type=int, default=11, help="rounds of opening a database")
    parser.add_argument("--idle-seconds", type=int, default=30, help="duration of the idle measurement")
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows of the first copy")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of the first copy")
    parser.add_argument("--writes", type=int, default=3_000, help="single writes per round; ten times as many in bulk")
    parser.add_argument("--write-rounds", type=int, default=11, help="rounds of writes")
    parser.add_argument("--lag-seconds", type=int, default=10, help="duration of the lag measurement")
    parser.add_argument("--memory-rows", type=int, default=10_000_000, help="rows of the memory measurement")
    parser.add_argument("--json", action="store_true", help="also print each target as JSON, for `cargo xtask bench`")
    options = parser.parse_args()
    parts = options.only or PARTS
    programs = postgres_programs()
    with tempfile.TemporaryDirectory() as directory, postgres(programs) as port:
        bench = Bench(options, Path(directory), programs, port)
        targets = [target for part in parts for target in getattr(bench, part)()]
    return exit_status(targets_met=report(targets, as_json=options.json) or options.json)


if __name__ == "__main__":
    sys.exit(main())
