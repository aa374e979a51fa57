"""What litepost's triggers cost an application that does not reuse its statements or its connections.

Usage: python3 tests/bench/producer_costs.py BINARY

Each figure is the CPU time per INSERT, with its commit. The cases alternate, and ratios are taken round by round.
"""

from __future__ import annotations

import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from itertools import count
from pathlib import Path
from statistics import median

from checks import IS_QUICK, expect

ROUNDS = 1 if IS_QUICK else 21
CODES = count(10**9)
PAYLOAD = "x" * 256
TABLE = "CREATE TABLE orders (id INTEGER PRIMARY KEY, code TEXT {}, note TEXT)"
INSERT = "INSERT INTO orders (code, note) VALUES (?, ?)"
ENQUEUE = "INSERT INTO litepost_outbox (topic, key, payload) VALUES ('orders', ?, ?)"
# For each case: its database, its statement, and the case that it is compared with.
CASES = {
    "bare INSERT": ("bare", INSERT, "bare INSERT"),
    "INSERT beside an outbox": ("outbox", INSERT, "bare INSERT"),
    "enqueue": ("outbox", ENQUEUE, "bare INSERT"),
    "replicated INSERT": ("replicated", INSERT, "bare INSERT"),
    "bare INSERT, unique index": ("bare-unique", INSERT, "bare INSERT, unique index"),
    "replicated INSERT, unique index": ("replicated-unique", INSERT, "bare INSERT, unique index"),
    "captured INSERT": ("captured", INSERT, "bare INSERT"),
    "captured INSERT, unique index": ("captured-unique", INSERT, "bare INSERT, unique index"),
}
# For each mode: the size of the statement cache, the transactions of a round, and the rows of a transaction.
MODES = {
    "prepared once": (8, 1000, 1),
    "prepared each time": (0, 200, 1),
    "the same, in bulk": (0, 2, 100),
    "new connection": (8, 40, 1),
}


def connect(path: Path, cache: int = 0) -> sqlite3.Connection:
    db = sqlite3.connect(path, isolation_level=None, cached_statements=cache)
    db.execute("PRAGMA synchronous = NORMAL")
    return db


def replicate(binary: str, path: Path) -> None:
    subprocess.run([binary, "replicate", path, f"{path}-copy.db", "--until-idle"], check=True, capture_output=True)


def create(binary: str, path: Path) -> sqlite3.Connection:
    db = connect(path)
    db.executescript("PRAGMA journal_mode = WAL;" + TABLE.format("UNIQUE" if "unique" in path.name else ""))
    if path.name == "outbox":
        subprocess.run([binary, "migrate", "--database", path], check=True, capture_output=True)
    if path.name.startswith("replicated"):
        replicate(binary, path)
    if path.name.startswith("captured"):
        config = path.with_suffix(".toml")
        sink = "[app.shop.sink.none]\ntype = 'blackhole'"
        config.write_text(f"[app.shop]\ndatabase = '{path.name}'\nchanges = ['orders']\n{sink}\n")
        subprocess.run([binary, "migrate", "--config", config], check=True, capture_output=True)
    return db


def write(db: sqlite3.Connection, sql: str, rows: int) -> None:
    db.execute("BEGIN IMMEDIATE")
    for _ in range(rows):
        db.execute(sql, (str(next(CODES)), PAYLOAD))
    db.execute("COMMIT")


def microseconds(path: Path, sql: str, mode: str) -> float:
    cache, transactions, rows = MODES[mode]
    with closing(connect(path, cache)) as db:
        write(db, sql, 1)
        started = time.process_time_ns()
        for _ in range(transactions):
            if mode == "new connection":
                with closing(connect(path, cache)) as fresh:
                    write(fresh, sql, rows)
            else:
                write(db, sql, rows)
        return (time.process_time_ns() - started) / 1000 / transactions / rows


def check(binary: str, directory: Path) -> None:
    """Every row was written, and the triggers have logged those of the replicated tables."""
    written = ROUNDS * sum(1 + transactions * rows for _, transactions, rows in MODES.values())
    for case, (name, sql, _) in CASES.items():
        path = directory / name
        if name.startswith("replicated"):
            replicate(binary, path)
            path = Path(f"{path}-copy.db")
        with closing(connect(path)) as db:
            expect(case, db.execute(f"SELECT count(*) FROM {sql.split()[2]}").fetchone()[0], written)


def main(binary: str, directory: Path) -> None:
    # These stay open, as a relay's connection does, so that closing another one causes no checkpoint.
    idle = [create(binary, directory / name) for name in {case[0] for case in CASES.values()}]
    print(f"SQLite {sqlite3.sqlite_version}")
    for mode in MODES:
        rounds = [
            {case: microseconds(directory / name, sql, mode) for case, (name, sql, _) in CASES.items()}
            for _ in range(ROUNDS)
        ]
        for case, (_, _, bare) in CASES.items():
            cost = median(times[case] for times in rounds)
            ratio = median(times[case] / times[bare] for times in rounds)
            print(f"{mode:20}{case:33}{cost:7.0f} us {ratio:5.1f} times bare")
    for db in idle:
        db.close()
    check(binary, directory)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(sys.argv[1], Path(temporary))
