"""Counts the bytes that reach a block device while an application commits one event a second. Needs Linux and root.

Usage: python3 tests/bench/flash_wear.py BINARY

Each setup has an ext4 file system of its own on a loop device, so the count includes the file system's journal. The
relay delivers to its standard output, and so writes only to the outbox. Speed plays no part, so a debug build will do.
"""

import os
import sqlite3
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

from checks import IS_QUICK, expect
from replication import run, wait_until

SECONDS = 3 if IS_QUICK else 600
SETUPS = {"default settings": "", "durable_reads = false": "durable_reads = false", "no relay": None}
CONFIG = '[app.sensor]\ndatabase = "disk/sensor.db"\n{settings}\n[app.sensor.sink.out]\ntype = "stdout"\n'


def written_bytes(disk: Path) -> int:
    run("sync", "--file-system", disk)
    device = disk.stat().st_dev
    return 512 * int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6])


def megabytes_per_hour(binary: Path, settings: str | None) -> float:
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        image, disk, output = home / "image", home / "disk", home / "output"
        disk.mkdir()
        run("mkfs.ext4", "-q", "-b", "4096", "-E", "lazy_itable_init=0,lazy_journal_init=0", image, "2G")
        run("mount", "-o", "loop", image, disk)
        stack.callback(run, "umount", disk)
        run(binary, "migrate", "--database", disk / "sensor.db", "--create")
        application = stack.enter_context(closing(sqlite3.connect(disk / "sensor.db", isolation_level=None)))
        application.execute("PRAGMA synchronous = NORMAL")
        if settings is not None:
            (home / "litepost.toml").write_text(CONFIG.format(settings=settings))
            stdout = stack.enter_context(output.open("w"))
            relay = subprocess.Popen([binary, "run"], cwd=home, stdout=stdout, stderr=subprocess.DEVNULL)
            stack.callback(stack.enter_context(relay).terminate)
            wait_until(lambda: bool(application.execute("SELECT count(owner) FROM litepost_cursor").fetchone()[0]), 60)
        before, began = written_bytes(disk), time.monotonic()
        for second in range(SECONDS):
            application.execute("INSERT INTO litepost_outbox (topic, payload) VALUES ('readings', ?)", ["x" * 200])
            time.sleep(max(0, began + second + 1 - time.monotonic()))
        written = written_bytes(disk) - before
        if settings is not None:
            expect("delivered events", output.read_text().count("\n"), SECONDS)
    return written / 1e6 * 3_600 / SECONDS


def main() -> None:
    binary = Path(sys.argv[1]).resolve()
    with ThreadPoolExecutor(len(SETUPS)) as threads:
        results = threads.map(lambda settings: megabytes_per_hour(binary, settings), SETUPS.values())
        for name, megabytes in zip(SETUPS, results, strict=True):
            print(f"{name}: {megabytes:.0f} MB an hour")


if __name__ == "__main__":
    main()
