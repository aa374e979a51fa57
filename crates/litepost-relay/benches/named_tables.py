"""What it costs unrelated tables of a ``db_dir`` that a statement waits for the tables that it names.

``python named_tables.py BINARY``. Drains the same backlog into SQLite with the default settings and with
``ordered_tables = false``, in turns, and prints the ratio of their median rates.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

IS_QUICK = "LITEPOST_BENCH_QUICK" in os.environ
ROUNDS = 1 if IS_QUICK else 7
# The number of tables, and the statements of each.
SIZES = [(2, 100)] if IS_QUICK else [(2, 200_000), (8, 50_000), (40, 500)]
FILL = """
WITH RECURSIVE ids (id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids WHERE id < :count)
INSERT INTO litepost_outbox (topic, type, payload)
SELECT :table, 'sql', json_object('sql', 'INSERT INTO ' || :table || ' VALUES (?, ?)', 'args', json_array(id, 'text'))
FROM ids
"""


def measure_rate(binary: Path, table_count: int, statement_count: int, setting: str) -> float:
    """Statements per second of one run, including its start."""
    tables = [f"table_{number}" for number in range(table_count)]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "litepost.toml").write_text(
            f"[app.shop]\ndb_dir = 'data'\n[app.shop.db.copy]\ntype = 'sqlite'\ntables = {tables}\n"
            f"connection.path = 'copy.db'\n{setting}\n"
        )
        subprocess.run([binary, "migrate"], cwd=folder, check=True, capture_output=True)

        with contextlib.closing(sqlite3.connect(folder / "copy.db", isolation_level=None)) as destination:
            destination.execute("PRAGMA journal_mode = WAL")
            for table in tables:
                destination.execute(f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, note TEXT)")
                with contextlib.closing(sqlite3.connect(folder / "data" / f"{table}.db")) as outbox, outbox:
                    outbox.execute(FILL, {"table": table, "count": statement_count})

            started = time.perf_counter()
            subprocess.run([binary, "run", "--until-idle"], cwd=folder, check=True, capture_output=True)
            seconds = time.perf_counter() - started

            delivered = sum(destination.execute(f"SELECT count(*) FROM {table}").fetchone()[0] for table in tables)
    if delivered != table_count * statement_count:
        raise SystemExit(f"only {delivered} statements have arrived")
    return delivered / seconds


def main() -> None:
    binary = Path(sys.argv[1]).resolve()
    for size in SIZES:
        rounds = [
            [measure_rate(binary, *size, setting) for setting in ("", "ordered_tables = false")] for _ in range(ROUNDS)
        ]
        default_rate, unordered_rate = (statistics.median(rates) for rates in zip(*rounds, strict=True))
        print(
            f"{size[0]} tables of {size[1]}: {default_rate:.0f} per second, ratio {default_rate / unordered_rate:.2f}"
        )


if __name__ == "__main__":
    main()
