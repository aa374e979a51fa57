"""Measures a relay with many mostly idle tenant databases. Linux only.

Usage: python3 tenants.py PATH_TO_LITEPOST [FILES] [SECONDS]
"""

import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

CONFIG = """
[app.shop]
database = "tenants/*.db"
[app.shop.sink.audit]
type = "file"
connection = { path = "events.jsonl" }
"""
SECONDS_PER_EVENT = 2
SETTLE_SECONDS = 10
MEGABYTES_MAX = 300
CPU_PERCENT_MAX = 5


def enqueue(database: Path) -> None:
    with closing(sqlite3.connect(database)) as connection, connection:
        connection.execute("INSERT INTO litepost_outbox (topic, payload) VALUES ('t', '{}')")


def wait_for(relay: subprocess.Popen[bytes], output: Path, events: int) -> None:
    deadline = time.monotonic() + 600
    while not output.exists() or output.read_bytes().count(b"\n") < events:
        if relay.poll() is not None or time.monotonic() > deadline:
            sys.exit(f"the relay did not deliver {events} events")
        time.sleep(0.1)
    if (lines := output.read_bytes().count(b"\n")) != events:
        sys.exit(f"the relay delivered {lines} events instead of {events}")


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def anonymous_megabytes(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0]) / 1024


def measure(relay: subprocess.Popen[bytes], output: Path, files: list[Path], seconds: int) -> bool:
    began = time.monotonic()
    wait_for(relay, output, len(files))
    print(f"{len(files)} files delivered in {time.monotonic() - began:.1f} s, {cpu_seconds(relay.pid):.1f} s of CPU")
    time.sleep(SETTLE_SECONDS)
    began, cpu, megabytes, descriptors = time.monotonic(), cpu_seconds(relay.pid), 0.0, 0
    events = seconds // SECONDS_PER_EVENT
    for event in range(events):
        enqueue(files[event % len(files)])
        time.sleep(SECONDS_PER_EVENT)
        megabytes = max(megabytes, anonymous_megabytes(relay.pid))
        descriptors = max(descriptors, len(list(Path(f"/proc/{relay.pid}/fd").iterdir())))
    percent = 100 * (cpu_seconds(relay.pid) - cpu) / (time.monotonic() - began)
    wait_for(relay, output, len(files) + events)
    print(f"{events} events in {seconds} s: {percent:.1f}% of a core, {megabytes:.0f} MB, {descriptors} descriptors")
    return (megabytes < MEGABYTES_MAX and percent < CPU_PERCENT_MAX) or "LITEPOST_BENCH_QUICK" in os.environ


def main(binary: str, count: str = "1000", seconds: str = "60") -> bool:
    litepost = Path(binary).resolve()
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "litepost.toml").write_text(CONFIG)
        (directory / "tenants").mkdir()
        template = directory / "template.db"
        subprocess.run([litepost, "migrate", "--database", template], check=True, stdout=subprocess.DEVNULL)
        files = [directory / "tenants" / f"{number}.db" for number in range(int(count))]
        for file in files:
            shutil.copy(template, file)
            with closing(sqlite3.connect(file)) as connection, connection:
                connection.execute("UPDATE litepost_meta SET value = lower(hex(randomblob(16))) WHERE name = 'origin'")
            enqueue(file)
        with subprocess.Popen([litepost, "run"], cwd=directory, env={"LOG_LEVEL": "warn"}) as relay:
            try:
                return measure(relay, directory / "events.jsonl", files, int(seconds))
            finally:
                relay.terminate()


if __name__ == "__main__":
    sys.exit(0 if main(*sys.argv[1:]) else 1)
