"""What a bad release and its repair cost, each figure as a ratio in one run. Linux only.

Usage: python tests/bench/incident.py BINARY [PART ...]

Needs PostgreSQL, Node.js and `pip install psycopg`. Exits with status 1 if a target is missed.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import os
import resource
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Generator
from datetime import datetime, timedelta, timezone
from functools import partial
from pathlib import Path

import psycopg
from checks import IS_QUICK, exit_status, expect
from replication import postgres, postgres_programs

CLIENTS = Path(__file__).resolve().parents[2] / "clients"
sys.path.insert(0, str(CLIENTS / "python/src"))
litepost = importlib.import_module("litepost")
testing = importlib.import_module("litepost.testing")

BINARY = str(Path(sys.argv[1]).resolve())
ENVIRONMENT = {**os.environ, "PYTHONPATH": str(CLIENTS / "python/src"), "LITEPOST_ADMIN_AUTH": "none"}
OWN_PID = os.getpid()
TIMEOUT_S = 300
FILE_SINK = '[app.a.sink.out]\ntype = "file"\nconnection.path = "out.jsonl"\n'
HANDLER_SINK = f"""[app.a.sink.out]
type = "handler"
ordering = "keyed"
concurrency = 4
connection.python = "shop:jobs"
connection.interpreter = [{json.dumps(sys.executable)}]
"""
SQL_DESTINATION = '[app.a.db.out]\ntype = "sqlite"\ntables = ["t"]\nconnection.path = "out.db"\n'
SHOP = """
import os, litepost
from litepost.handler import Permanent
jobs = litepost.Jobs()

def fail(error):
    if not os.path.exists("fixed"):
        raise error("a bad release")

jobs.job(name="succeed")(lambda: None)
jobs.job(name="fail", retry_delay=3600)(lambda: fail(ValueError))
jobs.job(name="die")(lambda: fail(Permanent))
jobs.job(name="tracked", track=True)(lambda: None)
jobs.job(name="hooked")(lambda: fail(Permanent)).on_dead(lambda dead: None)
"""
NODE_DELIVER = """
const { DatabaseSync } = require("node:sqlite");
const { deliver } = require("./testing.js");
const started = process.cpuUsage();
deliver(new DatabaseSync(process.argv[1]), () => {}, { now: new Date("2200-01-01") }).then((events) => {
  const { user, system } = process.cpuUsage(started);
  console.log(events.length, (user + system) / 1e6);
});
"""
NUMBERS = "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {})"
NEXT_MONTH = f"{int(time.time() + 30 * 86_400) * 1000} + n"

missed_targets: list[str] = []


def size(full: int) -> int:
    return max(full // 200, 5) if IS_QUICK else full


def report(label: str, ours: float, baseline: float, limit: float | None = None) -> None:
    ratio = ours / max(baseline, 1e-9)
    print(f"{label}: {ours:.4g} and {baseline:.4g} ({ratio:.1f}{f', at most {limit}' if limit else ''})", flush=True)
    if limit and ratio > limit:
        missed_targets.append(label)


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            sys.exit("timed out")
        time.sleep(0.05)


def elapsed(work: Callable[[], object], clock: Callable[[], float] = time.monotonic, rounds: int = 1) -> float:
    times = []
    for _ in range(rounds):
        started = clock()
        work()
        times.append(clock() - started)
    return min(times)


def children_cpu() -> float:
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def process_cpu(pid: int) -> float:
    return time.clock_gettime((~pid << 3) | 2)


class App:
    """A directory with a configuration, whose outbox is in SQLite unless `database` is a URL."""

    def __init__(self, folder: str, destination: str, database: str) -> None:
        self.folder, self.database = Path(folder), database
        self.relay: subprocess.Popen[bytes] | None = None
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.address = f"127.0.0.1:{free.getsockname()[1]}"
        (self.folder / "shop.py").write_text(SHOP)
        (self.folder / "litepost.toml").write_text(f'[app.a]\ndatabase = "{database}"\n{destination}')

    def command(self, *arguments: str) -> str:
        return subprocess.check_output(
            [BINARY, *arguments], cwd=self.folder, env=ENVIRONMENT, stderr=subprocess.DEVNULL, text=True
        )

    def sql(self, statement: str, database: str | None = None) -> int:
        """Returns the first value, or 0."""
        name = database or self.database
        db = psycopg.connect(name) if "://" in name else sqlite3.connect(self.folder / name, timeout=60)
        with contextlib.closing(db):
            cursor = db.execute(statement)  # pyright: ignore[reportArgumentType]
            row = cursor.fetchone() if cursor.description else None
            db.commit()
        return int(row[0] or 0) if row else 0

    def enqueue(self, count: int, kind: str, due: str = "NULL", payload: str = "'{}'", headers: str = "NULL") -> None:
        """Event `n` has the key `n`."""
        columns = "topic, key, type, payload, deliver_after, headers"
        values = f"'t', 'k' || n, '{kind}', {payload}, {due}, {headers}"
        self.sql(f"{NUMBERS.format(count)} INSERT INTO litepost_outbox ({columns}) SELECT {values} FROM numbers")

    def wait_for(self, total: str, count: int) -> None:
        wait_until(lambda: self.sql(f"SELECT sum({total}) FROM litepost_cursor") >= count)

    def start(self) -> None:
        command = [BINARY, "run", "--admin", self.address]
        self.relay = subprocess.Popen(command, cwd=self.folder, env=ENVIRONMENT, stderr=subprocess.DEVNULL)

    def stop(self) -> None:
        if self.relay:
            self.relay.terminate()
            self.relay.wait()

    def relay_cpu(self) -> float:
        return process_cpu(self.relay.pid) if self.relay else 0

    def request(self, path: str, body: dict[str, object] | None = None) -> bytes:
        data = json.dumps(body).encode() if body else None
        request = urllib.request.Request(f"http://{self.address}{path}", data, {"Content-Type": "application/json"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            return response.read()


@contextlib.contextmanager
def new_app(destination: str, database: str = "a.db") -> Generator[App]:
    with tempfile.TemporaryDirectory() as folder:
        app = App(folder, destination, database)
        if "*" not in database:
            app.command("migrate", "--database", database)
        try:
            yield app
        finally:
            app.stop()


@contextlib.contextmanager
def postgres_url() -> Generator[str]:
    with postgres(postgres_programs()) as port:
        yield f"postgres://postgres@127.0.0.1:{port}/postgres"


def replay_s(keys: int, *, is_sql: bool, beside_relay: bool) -> float:
    """Each key is held behind a dead letter, with one more event."""
    with new_app(SQL_DESTINATION if is_sql else HANDLER_SINK + 'on_dead = "hold"') as app:
        app.sql("CREATE TABLE t (key TEXT, step INTEGER)", "out.db")
        app.sql("CREATE TRIGGER bug BEFORE INSERT ON t BEGIN SELECT raise(ABORT, 'a bad release'); END", "out.db")
        for step, job in enumerate(["die", "succeed"]):
            statement = f"json_object('sql', 'INSERT INTO t VALUES (?, ?)', 'args', json_array(n, {step}))"
            app.enqueue(keys, "sql" if is_sql else job, payload=statement if is_sql else "'{}'")
        configuration = app.folder / "litepost.toml"
        configuration.write_text(configuration.read_text() + "\nretry = { max_attempts = 1 }")
        app.start()
        app.wait_for("dead", keys)
        app.wait_for("acked", 2 * keys)

        (app.folder / "fixed").touch()
        app.sql("DROP TRIGGER bug", "out.db")
        if not beside_relay:
            app.stop()
        flags = [] if is_sql else ["--in-order"]
        seconds = elapsed(lambda: app.command("dead", "replay", "--destination", "a.out", *flags))

        if not beside_relay:
            app.start()
        app.wait_for("delivered", 2 * keys)
        ordered = "SELECT count(*) FROM (SELECT group_concat(step) AS steps FROM t GROUP BY key) WHERE steps = '0,1'"
        expect("keys in order", app.sql(ordered, "out.db"), keys if is_sql else 0)
        return seconds


def replay() -> None:
    for label, is_sql in [("replay in order, a handler", False), ("plain replay, a SQL destination", True)]:
        beside, alone = (replay_s(size(10_000), is_sql=is_sql, beside_relay=flag) for flag in (True, False))
        report(f"{label}: seconds beside a relay and without", beside, alone, 2)


def failures_in(database: str) -> None:
    store, count = "PostgreSQL" if "://" in database else "SQLite", size(20_000)
    with new_app(HANDLER_SINK, database) as app:
        app.start()
        app.enqueue(100, "succeed")
        app.wait_for("delivered", 100)

        def cpu_until(total: str, begin: Callable[[], object]) -> float:
            goal = app.sql(f"SELECT sum({total}) FROM litepost_cursor") + count
            return elapsed(lambda: (begin(), app.wait_for(total, goal)), app.relay_cpu)

        def repair() -> None:
            (app.folder / "fixed").touch()
            app.command("retry", "a.out")

        success = cpu_until("delivered", lambda: app.enqueue(count, "succeed"))
        failure = cpu_until("acked", lambda: app.enqueue(count, "fail"))
        report(f"{store}: the relay's CPU for first failures and successes", failure, success, 7)
        report(f"{store}: for recoveries", cpu_until("delivered", repair), success, 4)

        app.command("pause", "a.out", "--topic", "t")
        cpu_until("acked", lambda: app.enqueue(count, "succeed"))
        resumed = cpu_until("delivered", lambda: app.command("resume", "a.out", "--topic", "t"))
        report(f"{store}: for resumed keys", resumed, success, 4)

        tracked = cpu_until("delivered", lambda: app.enqueue(count, "tracked", headers="""'{"litepost-track":"1"}'"""))
        report(f"{store}: for tracked jobs", tracked, success)

        (app.folder / "fixed").unlink()
        dead = cpu_until("dead", lambda: app.enqueue(count, "die"))
        report(f"{store}: for dead jobs", dead, success)
        report(f"{store}: for those with a hook", cpu_until("delivered", lambda: app.enqueue(count, "hooked")), success)

        scheduling = elapsed(lambda: cpu_until("acked", lambda: app.enqueue(count, "remind", due=NEXT_MONTH)))
        skipping = elapsed(lambda: app.command("skip", "a.out", "--type", "remind"))
        report(f"{store}: seconds for skipping scheduled jobs, and for scheduling them", skipping, scheduling)


def failures() -> None:
    failures_in("a.db")
    with postgres_url() as url:
        failures_in(url)


def delayed() -> None:
    """The CPU time is that of the relay and the server, from the due time on."""
    count = size(40_000)
    for has_statistics in (False, True):
        with postgres_url() as url, new_app(FILE_SINK, url) as app:
            app.start()
            wait_until(lambda: app.sql("SELECT count(owner) FROM litepost_cursor"))
            undelayed = elapsed(lambda: (app.enqueue(count, "e"), app.wait_for("delivered", count)), descendants_cpu)

            due = time.time() + 3 + count / 1_500
            app.enqueue(count, "e", due=str(int(due * 1000)))
            app.wait_for("acked", 2 * count)
            if has_statistics:
                app.sql("ANALYZE")
            time.sleep(due - time.time())
            seconds = elapsed(lambda: app.wait_for("delivered", 2 * count), descendants_cpu)
            expect("lines", (app.folder / "out.jsonl").read_text().count("\n"), 2 * count)
        report(f"CPU for delayed and undelayed events, statistics: {has_statistics}", seconds, undelayed, 4)


def descendants_cpu(pid: int = OWN_PID) -> float:
    """Of the processes that still run, which are the relay and the server."""
    total = 0.0
    with contextlib.suppress(OSError):
        for child in map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()):
            total += process_cpu(child) + descendants_cpu(child)
    return total


def bulk() -> None:
    def forward(source: socket.socket, target: socket.socket, delay_s: float) -> None:
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 20):
                time.sleep(delay_s)
                target.sendall(data)

    def link(listener: socket.socket, port: int) -> None:
        with listener.accept()[0] as client, socket.create_connection(("127.0.0.1", port)) as server:
            threading.Thread(target=forward, args=(server, client, 0.002), daemon=True).start()
            forward(client, server, 0)

    payloads = [json.dumps({"n": n}) for n in range(size(10_000))]
    events = [litepost.Event("t", payload) for payload in payloads]
    with postgres(postgres_programs()) as port, socket.create_server(("127.0.0.1", 0)) as listener:
        litepost.migrate(f"postgres://postgres@127.0.0.1:{port}/postgres")
        threading.Thread(target=link, args=(listener, port), daemon=True).start()
        with psycopg.connect(host="127.0.0.1", port=listener.getsockname()[1], user="postgres") as db:
            insert = "INSERT INTO litepost_outbox (topic, payload) SELECT 't', unnest(%s::text[])"
            plain = elapsed(lambda: db.execute(insert, [payloads]), rounds=3)
            ours = elapsed(lambda: litepost.enqueue_many(db, events), rounds=3)
            expect("rows", db.execute("SELECT count(*) FROM litepost_outbox").fetchone(), (6 * len(events),))
    report("seconds for enqueue_many and one INSERT, over a link of 2 ms", ours, plain, 5)


def scheduled_costs(count: int) -> dict[str, float]:
    with new_app(FILE_SINK) as app:
        # The ids of one statement have one time, by which `where` searches.
        for _ in range(count // size(1_000)):
            app.enqueue(size(1_000), "remind", due=NEXT_MONTH)
        with contextlib.closing(sqlite3.connect(app.folder / "a.db")) as db:
            (event_id,) = db.execute("SELECT id FROM litepost_outbox WHERE seq = ?", [count // 2]).fetchone()
        app.start()
        app.wait_for("acked", count)

        def request_cpu(path: str) -> float:
            time.sleep(0 if IS_QUICK else 3)  # an answer is reused for a while
            return elapsed(lambda: app.request(path), app.relay_cpu)

        costs = {path: min(request_cpu(path) for _ in range(2)) for path in ("/ready", "/metrics")}
        app.stop()
        for command in ("status", "retry a.out", "scheduled", f"where {event_id}"):
            costs[command.split()[0]] = elapsed(partial(app.command, *command.split()), children_cpu, 3)

        rows = "SELECT count(*) FROM litepost_blocked WHERE destination = 'a.out' AND lane = 0 AND state = 'scheduled'"
        expect("scheduled events", app.sql(rows), count)
        return costs | {"count": elapsed(lambda: app.sql(rows), time.process_time, 3)}


def scheduled() -> None:
    few, many = scheduled_costs(size(1_000)), scheduled_costs(size(1_000_000))
    for name in ("status", "/ready", "/metrics"):
        report(f"CPU for {name} and a count of the scheduled jobs", many[name], many["count"], 2)
    for name in ("retry", "scheduled", "where"):
        report(f"CPU for {name} with a million and a thousand scheduled jobs", many[name], few[name], 2)


def helper_s(count: int, client: str) -> float:
    with new_app(FILE_SINK) as app:
        app.enqueue(count, "remind", due=NEXT_MONTH)
        if client == "Node.js":
            command = ["node", "-e", NODE_DELIVER, app.folder / "a.db"]
            delivered, seconds = map(float, subprocess.check_output(command, cwd=CLIENTS / "node").split())
        else:
            calls: list[object] = []
            later = datetime.now(timezone.utc) + timedelta(days=60)
            with contextlib.closing(sqlite3.connect(app.folder / "a.db")) as db:
                seconds = elapsed(lambda: testing.deliver(db, calls.append, now=later), time.process_time)
            delivered = len(calls)
    expect("delivered events", delivered, count)
    return seconds


def helper() -> None:
    for client in ("Python", "Node.js"):
        many, few = helper_s(size(10_000), client), helper_s(size(1_000), client)
        report(f"{client}: CPU for deliver, with ten times the delayed jobs", many, few, 12)


def clean_s(count: int) -> float:
    """The markers have random ids, and are a year old."""
    with new_app(FILE_SINK) as app, contextlib.closing(sqlite3.connect(app.folder / "inbox.db")) as db:
        db.executescript("PRAGMA journal_mode = WAL;" + app.command("inbox", "schema", "--dialect", "sqlite"))
        marker = f"'s', hex(randomblob(16)), {int(time.time() - 365 * 86_400) * 1000} + n"
        insert = f"INSERT INTO inbox (scope, message_id, processed_at) SELECT {marker} FROM numbers"
        db.executescript(f"{NUMBERS.format(count)} {insert}")

        command = "inbox clean --url sqlite:inbox.db --retention 30d --redelivery 1d"
        seconds = elapsed(lambda: app.command(*command.split()), children_cpu)
        expect("markers", app.sql("SELECT count(*) FROM inbox", "inbox.db"), 0)
        return seconds


def inbox() -> None:
    report("CPU for inbox clean, with ten times the markers", clean_s(size(1_000_000)), clean_s(size(100_000)), 12)


def tenants() -> None:
    """Each tenant has a scheduled event."""
    names = [f"tenant-{number}.db" for number in range(size(1_000))]
    with new_app(FILE_SINK, "tenant-*.db") as app:
        app.command("migrate", "--database", names[0])
        for name in names:
            with contextlib.closing(sqlite3.connect(app.folder / name)) as db:
                db.execute("PRAGMA journal_mode = WAL")
                litepost.migrate(db)
            app.sql("INSERT INTO litepost_outbox (topic, payload, deliver_after) VALUES ('t', '', 4e12)", name)
        app.command("migrate")
        app.command("run", "--until-idle")

        def open_all() -> None:
            expect("events", sum(app.sql("SELECT count(*) FROM litepost_outbox", name) for name in names), len(names))

        opening = elapsed(open_all, time.process_time, 3)
        for command in ("migrate", "status", "scheduled", "blocked", "dead list", "pause a.out", "resume a.out"):
            limit, rounds = (3, 3) if command == "migrate" else (None, 1)
            seconds = elapsed(partial(app.command, *command.split()), children_cpu, rounds)
            report(f"CPU for {command}, and for opening the tenants", seconds, opening, limit)

        app.start()
        time.sleep(2 if IS_QUICK else 15)
        for path in ("/scheduled", "/blocked", "/events", "/dead", "/api/destinations/pause"):
            body: dict[str, object] | None = {"destination": "a.out"} if "pause" in path else None
            report(f"seconds for {path}, and the same", elapsed(partial(app.request, path, body)), opening)


PARTS = [replay, failures, delayed, bulk, scheduled, helper, inbox, tenants]

if __name__ == "__main__":
    for part in PARTS:
        if part.__name__ in sys.argv[2:] or not sys.argv[2:]:
            part()
    sys.exit(exit_status(targets_met=not missed_targets))
