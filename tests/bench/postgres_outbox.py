"""Measures an outbox in PostgreSQL, on a server of its own that flushes to disk. Linux only.

Needs pgbench, and the Python package pgmq for its SQL. Competitors take turns within each round, and a ratio is the
median of the rounds' ratios. Exits with status 1 if a target is missed, unless --json is given.
"""

import argparse
import importlib.util
import json
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from checks import IS_QUICK, exit_status
from replication import Target, in_turns, peak_mb, postgres, postgres_programs, ratios, report, run, started

PARTS = ["producers", "drain", "latency", "size", "status", "memory"]
# The competitors' batch, which is also the sequencer's.
BATCH = 2_000
PAYLOAD = """'{"note":"' || repeat('x', 245) || '"}'"""

BUSINESS = """
CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, account int, amount int);
CREATE TABLE accounts AS SELECT id, 0::bigint AS total FROM generate_series(1, 200) id;
ALTER TABLE accounts ADD PRIMARY KEY (id)
"""
PRODUCE = f"""\\set account random(1, 200)
BEGIN;
INSERT INTO orders (account, amount) VALUES (:account, 5);
UPDATE accounts SET total = total + 5 WHERE id = :account;
INSERT INTO litepost_outbox (topic, key, type, payload) VALUES ('orders', :account, 'placed', {PAYLOAD});
COMMIT;
"""
HAS_KEPT_UP = "SELECT (count(*) * 5 < (SELECT seq FROM litepost_head))::int FROM litepost_outbox"
PRODUCE_TIME = "INSERT INTO litepost_outbox (topic, payload) VALUES ('t', extract(epoch FROM clock_timestamp()));"

# One row for each event and destination, as a status column needs. Sorting by `position` and not by the primary key
# keeps the planner on the partial index.
STATUS_TABLE = f"""
CREATE TABLE queue (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, destination int, position bigint,
  topic text, key text, type text, payload text, created_at timestamptz DEFAULT now(), status text DEFAULT 'pending');
CREATE INDEX ON queue (destination, position) WHERE status = 'pending';
INSERT INTO queue (destination, position, topic, key, type, payload)
  SELECT d, n, 'orders', n % 200, 'placed', {PAYLOAD}
  FROM generate_series(1, :events) n, generate_series(0, :destinations - 1) d ORDER BY n
"""
STATUS_DRAIN = f"""
UPDATE queue SET status = 'sent' WHERE id = ANY (ARRAY(SELECT id FROM queue
  WHERE status = 'pending' AND destination = :client_id ORDER BY position LIMIT {BATCH} FOR UPDATE SKIP LOCKED))
RETURNING id, topic, key, type, payload, created_at;
"""
PGMQ_DRAIN = f"""
SELECT array_agg(msg_id) AS ids, string_agg(message::text, '') AS bodies FROM pgmq.read('q', 30, {BATCH}) \\gset
SELECT count(*) FROM pgmq.delete('q', ':ids'::bigint[]);
"""
UNTIL_PRUNED = """DO $$ BEGIN
  WHILE (SELECT count(*) FROM litepost_log_data) > :rows OR EXISTS (TABLE litepost_outbox) LOOP
    COMMIT;
    PERFORM pg_sleep(0.2);
  END LOOP;
END $$"""
# The size is measured after each of this many equal parts of the events.
STEPS = 10


class Bench:
    def __init__(self, options: argparse.Namespace, directory: Path, programs: Path, port: int) -> None:
        self.options, self.directory, self.programs = options, directory, programs
        self.server = f"postgresql://postgres@127.0.0.1:{port}"
        self.url = f"{self.server}/bench"

    def psql(self, *arguments: str, url: str | None = None) -> str:
        return run(self.programs / "psql", "-XAtq", "-v", "ON_ERROR_STOP=1", url or self.url, *arguments)

    def sql(self, *statements: str, url: str | None = None) -> str:
        return self.psql(*(f"--command={statement}" for statement in statements), url=url)

    def new_database(self) -> None:
        self.sql("DROP DATABASE IF EXISTS bench WITH (FORCE)", "CREATE DATABASE bench", url=f"{self.server}/postgres")

    def new_outbox(self, destinations: int = 1, kind: str = "blackhole") -> list[str]:
        """Returns the command of its relay."""
        self.new_database()
        config = self.directory / "litepost.toml"
        sinks = "".join(f"[app.bench.sink.d{n}]\ntype = '{kind}'\nconnection = {{}}\n" for n in range(destinations))
        config.write_text(f"[app.bench]\ndatabase = '{self.url}'\n{sinks}")
        run(self.options.binary, "migrate", "--config", config)
        return [str(self.options.binary), "run", "--config", str(config)]

    def pgbench(self, script: str, *flags: object) -> list[str]:
        file = self.directory / "script.sql"
        file.write_text(script)
        return [str(word) for word in [self.programs / "pgbench", "-n", "-f", file, *flags, self.url]]

    def expect(self, query: str, value: int) -> None:
        if (found := self.sql(query)) != str(value):
            sys.exit(f"`{query}` returned {found} instead of {value}")

    def timed(self, command: list[str]) -> float:
        self.sql("VACUUM ANALYZE", "CHECKPOINT")
        begun = time.monotonic()
        run(*command)
        return time.monotonic() - begun

    def producers(self) -> list[Target]:
        rates: dict[str, list[float]] = {"alone": [], "beside a relay": []}
        for number in range(self.options.rounds):
            for name in in_turns(number, list(rates)):
                relay = self.new_outbox()
                self.sql(BUSINESS, "CHECKPOINT")
                produce = self.pgbench(PRODUCE, "-M", "prepared", "-c", 16, "-T", self.options.seconds)
                if name == "alone":
                    output = run(*produce)
                else:
                    with started(relay, signal.SIGTERM):
                        output = run(*produce)
                        if not IS_QUICK:
                            self.expect(HAS_KEPT_UP, 1)
                    run(*relay, "--until-idle")
                    self.expect(
                        "SELECT sum(delivered) FROM litepost_cursor", int(self.sql("SELECT count(*) FROM orders"))
                    )
                rates[name].append(float(re.findall(r"tps = ([\d.]+)", output)[0]))
        print("16 producers: " + ", ".join(f"{name} {statistics.median(tps):,.0f}/s" for name, tps in rates.items()))
        return [Target("producers' time, times that without a relay", 1 / 0.85, ratios(*rates.values()))]

    def fill(self, events: int, payload: str) -> None:
        self.sql(
            "INSERT INTO litepost_outbox (topic, key, type, payload) "
            f"SELECT 'orders', n % 200, 'placed', {payload} FROM generate_series(1, {events}) n"
        )

    def drain_litepost(self, destinations: int) -> float:
        """From the relay's start until it has pruned the log and exited."""
        relay = self.new_outbox(destinations)
        self.fill(self.options.events, PAYLOAD)
        seconds = self.timed([*relay, "--until-idle"])
        self.expect(f"SELECT (count(*) <= {BATCH})::int FROM litepost_log_data", 1)
        self.expect("SELECT sum(delivered) FROM litepost_cursor", self.options.events * destinations)
        return seconds

    def drain_status(self, destinations: int) -> float:
        self.new_database()
        self.sql(STATUS_TABLE.replace(":events", str(self.options.events)).replace(":destinations", str(destinations)))
        seconds = self.timed(self.pgbench(STATUS_DRAIN, "-c", destinations, "-t", self.options.events // BATCH))
        self.expect("SELECT count(*) FROM queue WHERE status = 'pending'", 0)
        return seconds

    def drain_pgmq(self, _destinations: int) -> float:
        self.new_database()
        self.psql("-f", str(pgmq_sql()))
        messages = f"ARRAY(SELECT ({PAYLOAD})::jsonb FROM generate_series(1, {self.options.events}))"
        self.sql("SELECT pgmq.create('q')", f"SELECT count(*) FROM pgmq.send_batch('q', {messages})")
        seconds = self.timed(self.pgbench(PGMQ_DRAIN, "-t", self.options.events // BATCH))
        self.expect("SELECT count(*) FROM pgmq.q_q", 0)
        return seconds

    def compare_drains(self, competitor: str, destinations: int, rate: float) -> Target:
        """`rate` is the share of the competitor's rate that litepost must reach."""
        seconds: dict[str, list[float]] = {"litepost": [], competitor: []}
        for number in range(self.options.rounds):
            for name in in_turns(number, list(seconds)):
                seconds[name].append(getattr(self, f"drain_{name}")(destinations))
        rates = (f"{name} {self.options.events / statistics.median(times):,.0f}/s" for name, times in seconds.items())
        print(f"drain, {destinations} destination(s): " + ", ".join(rates))
        title = f"drain time, times {competitor}, {destinations} destination(s)"
        return Target(title, 1 / rate, ratios(*seconds.values()))

    def drain(self) -> list[Target]:
        return [self.compare_drains("pgmq", 1, 1)]

    def status(self) -> list[Target]:
        return [self.compare_drains("status", 1, 0.8), self.compare_drains("status", 4, 2)]

    def latency(self) -> list[Target]:
        """An event's latency lasts from its INSERT, before the commit, until its line is read from the relay."""
        relay, count = self.new_outbox(kind="stdout"), 200 * self.options.seconds
        with subprocess.Popen(relay, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
            assert process.stdout
            self.sql(PRODUCE_TIME)
            process.stdout.readline()
            with started(self.pgbench(PRODUCE_TIME, "-c", 4, "-R", 200, "-T", 600), signal.SIGTERM):
                lines = ((process.stdout.readline(), time.time()) for _ in range(count))
                delays = sorted((now - float(json.loads(line)["payload"])) * 1000 for line, now in lines)
            process.kill()
        print(f"latency at 200 events/s: p99 {delays[count * 99 // 100]:.1f} ms")
        return [Target("median latency, ms", 30, [statistics.median(delays)])]

    def size(self) -> list[Target]:
        """A running relay prunes. VACUUM stands in for autovacuum, which would visit the table only once a minute."""
        relay, events, sizes = self.new_outbox(), self.options.total // STEPS, []
        with started(relay, signal.SIGTERM):
            for _ in range(STEPS):
                self.fill(events, PAYLOAD)
                self.sql("SET statement_timeout = '2min'", UNTIL_PRUNED.replace(":rows", str(events // 10)), "VACUUM")
                sizes.append(int(self.sql("SELECT pg_total_relation_size('litepost_log_data')")) / 1e6)
        self.expect("SELECT seq FROM litepost_head", events * STEPS)
        print(f"log after each {events:,} events, MB: " + ", ".join(f"{size:.1f}" for size in sizes))
        # Without pruning or reuse, this would be STEPS / 2.
        return [Target(f"log after {events * STEPS:,} events, times that after a fifth", 1.5, [sizes[-1] / sizes[1]])]

    def memory(self) -> list[Target]:
        relay, events = self.new_outbox(), self.options.backlog
        self.fill(events, "'{}'")
        peak = peak_mb([*relay, "--until-idle"])
        self.expect("SELECT sum(delivered) FROM litepost_cursor", events)
        return [Target(f"peak memory, backlog of {events:,}, MB", 64, [peak])]


def pgmq_sql() -> Path:
    package = importlib.util.find_spec("pgmq")
    if not package or not package.origin:
        sys.exit("pgmq is not installed; run `pip install --no-deps pgmq`")
    return Path(package.origin).parent / "sql" / "pgmq.sql"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda text: Path(text).resolve(), help="an optimised litepost")
    parser.add_argument("--only", choices=PARTS, action="append", help="run only this part")
    parser.add_argument("--rounds", type=int, default=5, help="rounds of the producers and the drain")
    parser.add_argument("--seconds", type=int, default=5, help="duration of a round of producers, and of the latency")
    parser.add_argument("--events", type=int, default=100_000, help=f"events of the drain, a multiple of {BATCH}")
    parser.add_argument("--total", type=int, default=1_000_000, help="events of the size measurement")
    parser.add_argument("--backlog", type=int, default=10_000_000, help="events of the memory measurement")
    parser.add_argument("--json", action="store_true", help="also print each target as JSON, for `cargo xtask bench`")
    options = parser.parse_args()
    parts = options.only or PARTS
    if "drain" in parts:
        pgmq_sql()
    programs = postgres_programs()
    with tempfile.TemporaryDirectory() as directory, postgres(programs) as port:
        bench = Bench(options, Path(directory), programs, port)
        targets = [target for part in parts for target in getattr(bench, part)()]
    return exit_status(targets_met=report(targets, as_json=options.json) or options.json)


if __name__ == "__main__":
    sys.exit(main())
