"""Neither an abandoned command nor a postponed change of order stops a sink, in either store."""

import contextlib
import json
import signal
import sqlite3
import subprocess
import time

import psycopg
import pytest

from waiting import until

# The key `export` runs until the file `go` exists, and the key `bad` fails until `repaired` exists.
WORKER = r"""read -r hello; echo '{"ready": {"protocol": 1}}'
while read -r call; do
  number=${call#*:} key=${call#*'"key":"'} seq=${call#*'"seq":'} outcome='{"ok": true}'
  key=${key%%'"'*}
  if test "$key" = bad && ! test -e repaired
  then outcome='{"rejected": "no"}'
  else echo "$key ${seq%%,*}" >> calls
  fi
  while test "$key" = export && ! test -e go; do sleep 0.1; done
  echo "{\"batch\": ${number%%,*}, \"outcomes\": [$outcome]}"
done"""
OLD_ORDER = "the old order still applies"


class Shop:
    def __init__(self, program, folder, database, connection):
        self.program, self.folder, self.database, self.connection = program, folder, database, connection
        self.processes = []
        (folder / "worker.sh").write_text(WORKER)
        (folder / "calls").touch()
        self.configure("")
        assert self.command("migrate").returncode == 0

    def configure(self, settings):
        (self.folder / "litepost.toml").write_text(
            f"[app.shop]\ndatabase = '{self.database}'\n[app.shop.sink.jobs]\ntype = 'handler'\ntimeout = '10m'\n"
            f"concurrency = 2\nretry = {{ first = '1s', cap = '1s', max_attempts = 1000 }}\n{settings}\n"
            "connection.command = ['sh', 'worker.sh']"
        )

    def command(self, *arguments):
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.run([self.program, *arguments], cwd=self.folder, text=True, check=False, **output)

    def spawn(self, *arguments):
        with (self.folder / f"{arguments[0]}.log").open("a") as log:
            self.processes.append(subprocess.Popen([self.program, *arguments], cwd=self.folder, stderr=log))
        return self.processes[-1]

    def start(self):
        return self.spawn("run", "--admin", "127.0.0.1:0")

    def read(self, name):
        return (self.folder / name).read_text()

    def send(self, keys, topic="mail"):
        for key in keys:
            self.connection.execute(
                f"INSERT INTO litepost_outbox (topic, key, payload) VALUES ('{topic}', '{key}', '1')"
            )

    def count(self, rows):
        return self.connection.execute(f"SELECT count(*) FROM {rows}").fetchone()[0]

    def expect(self, calls):
        until(lambda: len(self.read("calls").splitlines()) >= calls)
        lines = self.read("calls").splitlines()
        assert len(lines) == len(set(lines)) == calls

    def problems(self):
        return json.loads(self.command("status", "--json").stdout)["destinations"][0]["problems"]


@pytest.fixture(params=["sqlite", "postgres"])
def shop(request, program, path):
    if request.param == "postgres":
        database = request.getfixturevalue("empty_postgres")
        connection = psycopg.connect(database, autocommit=True)
    else:
        database, connection = path.name, sqlite3.connect(path, timeout=60, isolation_level=None)
    if request.param == "pattern":
        database = "shop*.db"
        for number in range(20):
            with contextlib.closing(sqlite3.connect(path.with_name(f"shop{number}.db"))) as tenant:
                tenant.execute("PRAGMA journal_mode = WAL")

    with contextlib.closing(connection):
        shop = Shop(program, path.parent, database, connection)
        yield shop
        (shop.folder / "go").touch()
        for process in shop.processes:
            process.kill()
            process.wait()


def test_a_request_withholds_calls_only_while_its_command_waits(shop):
    shop.configure("lanes = 2")
    shop.start()
    shop.send(["export"])
    shop.expect(1)

    assert shop.command("pause", "shop.jobs", "--wait", "1").returncode != 0
    shop.send(range(8))
    shop.expect(9)

    # What a command leaves behind when it is killed on another machine.
    shop.connection.execute(
        "INSERT INTO litepost_wanted (destination, lane, nonce, holder, patience_ms) "
        "SELECT destination, lane, 'gone', '{}', 600000 FROM litepost_cursor"
    )
    until(lambda: shop.count("litepost_cursor WHERE owner IS NULL") == 1)
    shop.send(range(8))
    shop.expect(17)


def test_a_waiting_command_says_why_and_gets_the_lanes(shop):
    shop.configure("lanes = 2")
    shop.start()
    shop.send(["export"])
    shop.expect(1)

    command = shop.spawn("pause", "shop.jobs")
    until(lambda: "to finish the running calls of shop.jobs" in shop.read("pause.log"))
    # Both lanes delete the request meanwhile.
    time.sleep(7)
    until(lambda: shop.count("litepost_wanted") == 2)
    assert command.poll() is None

    (shop.folder / "go").touch()
    assert command.wait(60) == 0
    shop.expect(1)


@pytest.mark.parametrize("shop", ["sqlite", "postgres", "pattern"], indirect=True)
def test_a_new_priority_applies_when_the_blocked_key_is_repaired(shop):
    relay = shop.start()
    shop.send(["bad", "bad"])
    until(lambda: shop.count("litepost_blocked") == 1)
    relay.send_signal(signal.SIGTERM)
    assert relay.wait(60) == 0

    shop.configure("priority = ['alarms']\nlanes = 2")
    check = shop.command("check", "--connect")
    assert (check.returncode, OLD_ORDER in check.stdout) == (0, True), check.stdout
    shop.start()
    shop.send(["bad", "a", "b"], topic="alarms")
    shop.expect(2)
    assert shop.count("litepost_cursor") == 1
    assert OLD_ORDER in shop.command("status").stdout
    assert OLD_ORDER in shop.command("reload").stdout

    (shop.folder / "repaired").touch()
    until(lambda: shop.count("litepost_cursor") == 3)
    shop.send(["a", "b"], topic="alarms")
    shop.expect(7)
    assert [line for line in shop.read("calls").splitlines() if "bad" in line] == ["bad 1", "bad 2", "bad 3"]
    assert shop.read("run.log").count(OLD_ORDER) == 1
    until(lambda: shop.problems() == [])


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_a_postponed_change_makes_no_job_wait_for_a_running_export(shop):
    shop.start()
    shop.send(["bad"])
    until(lambda: shop.count("litepost_blocked") == 1)
    shop.configure("priority = ['alarms']")
    assert OLD_ORDER in shop.command("reload").stdout

    shop.send(["export"])
    shop.expect(1)
    (shop.folder / "repaired").touch()
    until(lambda: shop.count("litepost_blocked") == 0)
    # The relay checks every two seconds.
    time.sleep(3)
    shop.send(range(4))
    shop.expect(6)

    (shop.folder / "go").touch()
    until(lambda: shop.count("litepost_cursor") == 2)


def test_status_shows_a_reloaded_change_of_lanes_that_waits_for_a_call(shop):
    relay = shop.start()
    shop.send(["export"])
    shop.expect(1)

    shop.configure("lanes = 2")
    relay.send_signal(signal.SIGHUP)
    assert [(problem["kind"], problem["severity"]) for problem in shop.problems()] == [("lanes_unchanged", "notice")]

    (shop.folder / "go").touch()
    until(lambda: shop.count("litepost_cursor") == 2 and shop.problems() == [])


def test_a_skip_lets_a_strict_sink_become_keyed(shop):
    shop.configure("ordering = 'strict'")
    shop.start()
    shop.send(["bad", "a"])
    until(lambda: shop.count("litepost_blocked") == 1)

    shop.configure("ordering = 'keyed'")
    assert OLD_ORDER in shop.command("reload").stdout
    shop.send(["b"], topic="alarms")
    shop.expect(1)
    assert shop.read("calls") == "b 3\n"

    skip = shop.command("skip", "shop.jobs", "1")
    assert skip.returncode == 0, skip.stdout
    until(lambda: shop.count("litepost_cursor WHERE ordering = 'key'") == 1)
    shop.send(["bad", "c"])
    shop.expect(3)
