"""Whatever the edits and crashes, a run of a unique job sees each row's last edit.

`LITEPOST_SEEDS=FIRST..END` runs other seeds.
"""

import os
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import create_engine, text

import litepost
from test_handler_jobs import Jobs as Site
from waiting import until

SEEDS = range(*map(int, os.environ.get("LITEPOST_SEEDS", "0..1").split("..")))
ROWS = 4
PHASES = 4
JOBS = """
import os, random, time, litepost
from sqlalchemy import create_engine, text

engine = create_engine(os.environ["SHOP_URL"])
jobs = litepost.Jobs()
chance = random.Random(os.environ["SEED"])

@jobs.job(unique=True, retry_delay=0.01, max_attempts=1000)
def index(row: int, language: str = "en"):
    with engine.connect() as connection:
        edit = connection.scalar(text("SELECT edit FROM pages WHERE id = :row"), {"row": row})
    time.sleep(chance.random() / 10)
    if chance.random() < 0.1:
        raise RuntimeError
    with open("calls", "a") as calls:
        calls.write(f"run {row} {edit} {language}\\n")
"""
EXPRESSIONS = """
where = "payload ->> 'row' <> 0"
body = "json_set(payload, '$.language', 'de')"
"""


def edit_rows(engine, index, chance):
    for _ in range(25):
        row = chance.randrange(ROWS)
        with engine.connect() as connection:
            connection.execute(text("UPDATE pages SET edit = edit + 1 WHERE id = :row"), {"row": row})
            index.enqueue(connection, row)
            # In PostgreSQL, later enqueues commit meanwhile.
            time.sleep(chance.random() / 100)
            connection.commit() if chance.random() < 0.9 else connection.rollback()
        time.sleep(chance.random() / 100)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("expressions", ["", EXPRESSIONS], ids=["plain", "where-and-body"])
@pytest.mark.parametrize("store", ["sqlite", "postgres"])
def test_a_run_sees_the_last_edit_of_every_row(request, path, program, store, expressions, seed):
    database = str(path) if store == "sqlite" else request.getfixturevalue("empty_postgres")
    url = f"sqlite:///{path}?timeout=60" if store == "sqlite" else "postgresql+psycopg:" + database.partition(":")[2]
    litepost.migrate(database)
    engine = create_engine(url)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE pages (id INTEGER PRIMARY KEY, edit INTEGER)"))
        connection.execute(text("INSERT INTO pages VALUES (:id, 0)"), [{"id": row} for row in range(ROWS)])

    site = Site(path.parent, program)
    (site.folder / "jobs.py").write_text(JOBS)
    (site.folder / "litepost.toml").write_text(
        f"[app.shop]\ndatabase = '{database}'\n[app.shop.sink.jobs]\ntype = 'handler'\nordering = 'keyed'\n"
        f"concurrency = 3\nlease = '3s'\n{expressions}\nconnection.processes = 1\nconnection.python = 'jobs:jobs'\n"
        f"connection.interpreter = ['{sys.executable}']\nconnection.env = {{ SHOP_URL = '{url}', SEED = '{seed}' }}"
    )
    index = litepost.Jobs().job(name="index", unique=True)(lambda row: None)
    chance = random.Random(seed)

    try:
        # The first edits all wait, so that some are certain to need no run.
        edit_rows(engine, index, chance)
        site.spawn("run")
        until(lambda: site.calls("run"))
        assert site.spawn("drain", "shop.jobs", "--timeout", "100").wait() == 0, site.log()
        assert len(site.calls("run")) <= ROWS

        for phase in range(PHASES):
            runs_before = len(site.calls("run"))
            with ThreadPoolExecutor(3) as threads:
                editors = [threads.submit(edit_rows, engine, index, random.Random(chance.random())) for _ in range(3)]
                if phase % 2:
                    until(lambda: len(site.calls("run")) > runs_before)  # noqa: B023
                    time.sleep(chance.random() / 4)
                    site.relays[-1].kill()
                    site.relays[-1].wait()
                    site.spawn("run")
                for editor in editors:
                    editor.result()

            assert site.spawn("drain", "shop.jobs", "--timeout", "100").wait() == 0, site.log()
            with engine.connect() as connection:
                edits = dict(connection.execute(text("SELECT id, edit FROM pages")).all())
            last_runs = {int(row): (int(edit), language) for row, edit, language in site.calls("run")}
            language = "de" if expressions else "en"
            expected = {row: (edit, language) for row, edit in edits.items() if row or not expressions}
            assert last_runs == expected, f"phase {phase}"

        with engine.connect() as connection:
            delivered = connection.scalar(text("SELECT sum(delivered) FROM litepost_cursor"))
        assert delivered == sum(edit for edit, _ in expected.values())
    finally:
        engine.dispose()
        for process in site.relays:
            process.kill()
            process.wait()
