"""Measures `litepost replicate` with many files of ten tables, against a PostgreSQL server of its own. Linux only.

Exits with status 1 if a target is missed, unless --json is given.
"""

import argparse
import os
import random
import resource
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from bulk_commands import peak_mib
from checks import exit_status
from replication import (
    COLUMNS,
    FILL,
    Bench,
    Target,
    connect,
    in_turns,
    postgres,
    postgres_programs,
    report,
    run,
    started,
)

PARTS = ["copy", "follow"]
TABLES = [f"t{number}" for number in range(10)]
TIMEOUT_S = 900

#: The target notes when each row arrives. `at` is when it was written, in milliseconds.
ARRIVAL = "ALTER TABLE t0 ADD arrived timestamptz; ALTER TABLE t0 ALTER arrived SET DEFAULT clock_timestamp()"
LAGS = "SELECT extract(epoch FROM arrived) - at / 1000.0 FROM t0 WHERE email = '{}' ORDER BY at"
CONNECTIONS = """SELECT count(*) FROM pg_stat_activity
    WHERE backend_type = 'client backend' AND application_name <> 'psql' \\watch 0.1\n"""


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class ManySources:
    def __init__(self, bench: Bench) -> None:
        self.bench, self.options = bench, bench.options
        self.folder = bench.directory / "tenants"
        self.command = bench.replicate(self.folder / "*.db", "--source-column", "tenant")
        self.overrun = self.cores = 0.0

    def create(self, count: int, rows: int) -> list[Path]:
        """Makes new files and an empty target."""
        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.mkdir()
        files = [self.folder / f"{number:04}.db" for number in range(count)]
        with closing(connect(files[0])) as first:
            for table in TABLES:
                first.execute(f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, {COLUMNS})")
                first.execute(FILL.replace("orders", table), [rows])
        for file in files[1:]:
            shutil.copy(files[0], file)
        self.bench.empty_target()
        os.sync()
        return files

    def copy_by_script(self, files: list[Path]) -> None:
        """Pipes each table from sqlite3 into COPY, with one connection and a transaction for each file."""
        lines = [f"CREATE TABLE {t} (tenant text, id bigint, {COLUMNS}, PRIMARY KEY (tenant, id));" for t in TABLES]
        for file in files:
            exports = {table: f"sqlite3 -csv {file} \"SELECT ''{file.name}'', * FROM {table}\"" for table in TABLES}
            lines += [
                "BEGIN;",
                *(f"\\copy {t} FROM PROGRAM '{export}' CSV" for t, export in exports.items()),
                "COMMIT;",
            ]
        subprocess.run([*self.bench.psql, self.bench.url], input="\n".join(lines), text=True, check=True)

    def copy(self) -> list[Target]:
        count, rows, ratios = self.options.copied_files, self.options.rows, []
        for number in range(self.options.rounds):
            seconds = {}
            for name in in_turns(number, ["script", "litepost"]):
                files = self.create(count, rows)
                began = time.monotonic()
                if name == "script":
                    self.copy_by_script(files)
                else:
                    run(*self.command, "--until-idle")
                seconds[name] = time.monotonic() - began
                for table in TABLES:
                    self.bench.expect(f"SELECT count(*) FROM {table}", count * rows)
                print(f"first copy of {count} files by {name}: {seconds[name]:.1f} s", flush=True)
            ratios.append(seconds["litepost"] / seconds["script"])
        return [Target(f"first copy of {count} files, relative to COPY", 3, ratios)]

    def wait_for(self, query: str, value: int) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while self.bench.sql(query) != str(value) and time.monotonic() < deadline:
            time.sleep(1)
        self.bench.expect(query, value)

    @contextmanager
    def connections(self) -> Iterator[list[int]]:
        """Counts litepost's connections ten times a second."""
        counts: list[int] = []
        script = self.bench.directory / "connections.sql"
        script.write_text(CONNECTIONS)
        with subprocess.Popen([*self.bench.psql, self.bench.url, "-f", script], stdout=subprocess.PIPE) as psql:
            reader = threading.Thread(target=lambda: counts.extend(int(n) for n in psql.stdout or [] if n.strip()))
            reader.start()
            try:
                yield counts
            finally:
                psql.terminate()
                reader.join()

    def lags(self, pid: int, files: list[Path], per_second: int, seconds: int) -> list[float]:
        """Writes to random files, and returns the lag of each write in order."""
        label, choose = f"{per_second} writes a second in {len(files)} files for {seconds} s", random.Random(1).choice
        with ExitStack() as stack:
            sources = [stack.enter_context(closing(connect(file))) for file in files]
            began, cpu = time.monotonic(), cpu_seconds(pid)
            for number in range(per_second * seconds):
                time.sleep(max(0.0, began + number / per_second - time.monotonic()))
                choose(sources).execute("INSERT INTO t0 (email, at) VALUES (?, ?)", [label, round(time.time() * 1000)])
            took, cpu = time.monotonic() - began, cpu_seconds(pid) - cpu
        self.overrun, self.cores = max(self.overrun, took / seconds), cpu / took
        self.wait_for(f"SELECT count(*) FROM t0 WHERE email = '{label}'", per_second * seconds)
        lags = [float(line) for line in self.bench.sql(LAGS.format(label)).splitlines()]
        print(
            f"{label} ({len(lags) / took:.0f} reached): median lag {statistics.median(lags):.2f} s,",
            f"longest {max(lags):.2f} s, {cpu / took:.0%} of a core",
            flush=True,
        )
        return lags

    def follow(self) -> list[Target]:
        files, seconds = self.create(self.options.files, 10), self.options.seconds
        with self.connections() as counts, started(self.command, signal.SIGTERM) as process:
            began = time.monotonic()
            self.wait_for("SELECT count(to_regclass('t0'))", 1)
            self.wait_for("SELECT count(DISTINCT tenant) FROM t0", len(files))
            print(f"first copy of {len(files)} small files: {time.monotonic() - began:.0f} s", flush=True)
            self.bench.sql(ARRIVAL)
            time.sleep(15)
            cpu = cpu_seconds(process.pid)
            time.sleep(seconds)
            idle = (cpu_seconds(process.pid) - cpu) / seconds
            spread = self.lags(process.pid, files, 5, seconds)
            # The first run lets the files become warm.
            self.lags(process.pid, files, 25, seconds)
            busy, cores = self.lags(process.pid, files, 25, seconds + 1), self.cores
            few = self.lags(process.pid, files[:10], 100, seconds)
            everywhere = self.lags(process.pid, files, 100, 6 * seconds)
            megabytes = peak_mib(process.pid) * 1.048576
        third = len(everywhere) // 3
        growth = statistics.median(everywhere[-third:]) / statistics.median(everywhere[third:-third])
        return [
            Target(f"connections for {len(files)} files", 8, [max(counts)]),
            Target("peak memory, MB", 256, [megabytes]),
            Target("idle CPU, percent of a core", 10, [100 * idle]),
            Target("median lag at 5 writes/s in all files, s", 2, [statistics.median(spread)]),
            Target("median lag at 25 writes/s in all files, s", 1, [statistics.median(busy)]),
            Target("cores at 25 writes/s in all files", 1, [cores]),
            Target("median lag at 100 writes/s in ten files, s", 2, [statistics.median(few)]),
            Target("lag at 100 writes/s in all files, last third to second", 1.25, [growth]),
            Target("time that the writes took, relative to their schedule", 1.1, [self.overrun]),
        ]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda text: Path(text).resolve(), help="an optimised litepost")
    parser.add_argument("--only", choices=PARTS, action="append", help="run only this part")
    parser.add_argument("--files", type=int, default=1_000, help="files that are followed")
    parser.add_argument("--seconds", type=int, default=30, help="duration of each load; six times that for the last")
    parser.add_argument("--copied-files", type=int, default=100, help="files of the first copy")
    parser.add_argument("--rows", type=int, default=10_000, help="rows in each table of the first copy")
    parser.add_argument("--rounds", type=int, default=2, help="rounds of the first copy")
    parser.add_argument("--json", action="store_true", help="also print each target as JSON, for `cargo xtask bench`")
    options = parser.parse_args()
    # The writer keeps every file open.
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    programs = postgres_programs()
    with tempfile.TemporaryDirectory() as directory, postgres(programs) as port:
        bench = ManySources(Bench(options, Path(directory), programs, port))
        targets = [target for part in options.only or PARTS for target in getattr(bench, part)()]
    return exit_status(targets_met=report(targets, as_json=options.json) or options.json)


if __name__ == "__main__":
    sys.exit(main())
