"""Python functions as ``handler`` destinations of the real relay."""

from __future__ import annotations

import contextlib
import json
import sqlite3
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

HANDLERS = """
import asyncio, json, os, subprocess, sys, time
from litepost.handler import Permanent, Unavailable

print("imported")

def handle(event):
    with open("calls", "a") as calls:
        print(json.dumps(event.payload), file=calls)
    match event.payload:
        case "raise": raise ValueError("no \\ud800 such order")
        case "permanent": raise Permanent("never")
        case "down" if os.path.exists("down"): raise Unavailable("the mail server is down")
        case "once" if not os.path.exists("failed"): raise OSError(open("failed", "w").close())
        case "sys.exit": sys.exit(0)
        case "exit": os._exit(3)
        case "hang": time.sleep(600)
        case "print":
            print("{}", end="")
            os.write(1, b"raw\\n")
            subprocess.run("echo child; cat", shell=True)
        case int(): time.sleep(0.1)

async def handle_async(event):
    await asyncio.sleep(0)
    handle(event)

def handle_batch(events):
    for event in events:
        handle(event)
    print(json.dumps([[event.payload, event.attempt] for event in events]), file=open("batches", "a"))

def fail_once(events):
    if any(event.payload == "b" and event.attempt == 1 for event in events): raise ValueError
    handle_batch(events)

def show(event):
    print(ascii((event.topic, event.key, event.payload, event.headers, os.environ["REGION"])), file=open("shown", "a"))

def generator(event): yield
def two(event, other): pass
"""
DJANGO = """
import os
from asgiref.sync import sync_to_async
from django.contrib.contenttypes.models import ContentType
from django.db import connection

def handle(event):
    assert connection.connection is None
    connection.cursor().execute("INSERT INTO orders (total) VALUES (%s)", [event.payload])

async def handle_async(event):
    await sync_to_async(handle)(event)
"""
both_kinds = pytest.mark.parametrize("function", ["handle", "handle_async"])


class Site:
    def __init__(self, path: Path, program: str) -> None:
        self.path, self.folder, self.program = path, path.parent, program
        (self.folder / "handlers.py").write_text(HANDLERS)

    def configure(self, handler: str, keys: str = "") -> None:
        (self.folder / "litepost.toml").write_text(
            f"[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.work]\ntype = 'handler'\n{keys}\n"
            "retry = { first = '1ms', cap = '1ms', max_attempts = 2 }\n"
            f"connection.python = '{handler}'\nconnection.interpreter = ['{sys.executable}']\n"
        )

    def sql(self, sql: str, *args: object) -> list[Any]:
        with contextlib.closing(sqlite3.connect(self.path)) as connection, connection:
            return connection.execute(sql, args).fetchall()

    def enqueue(self, *events: tuple[str, str | bytes]) -> None:
        for key, payload in events:
            self.sql("INSERT INTO litepost_outbox (topic, key, payload) VALUES ('t', ?, ?)", key, payload)

    def litepost(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [self.program, *arguments, "--config", str(self.folder / "litepost.toml")]
        return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=120)

    def drain(self) -> str:
        """Runs the relay until no event waits for a retry."""
        output = self.litepost("run", "--until-idle").stdout
        for _ in range(10):
            if self.sql("SELECT 1 FROM litepost_blocked"):
                output += self.litepost("run", "--until-idle").stdout
        return output

    def calls(self) -> list[Any]:
        return [json.loads(line) for line in (self.folder / "calls").read_text().splitlines()]

    def batches(self) -> list[Any]:
        return [json.loads(line) for line in (self.folder / "batches").read_text().splitlines()]

    def dead(self) -> list[Any]:
        return self.sql("SELECT error_code, reason, attempts FROM litepost_dead ORDER BY seq")


@pytest.fixture
def site(path: Path, program: str) -> Site:
    return Site(path, program)


def test_the_function_gets_parsed_events_and_dotenv(site: Site) -> None:
    site.configure("handlers:show")
    (site.folder / ".env").write_text("REGION=eu\n")
    site.enqueue(("a", '{"n": 9007199254740993}'), ("b", "1" * 5000), ("c", "a\u2028\0"), ("d", b"\0\xff"))
    site.drain()
    shown = [("a", {"n": 9007199254740993}), ("c", "a\u2028\0"), ("d", b"\0\xff")]
    expected = [ascii(("t", key, payload, {}, "eu")) for key, payload in shown]
    assert (site.folder / "shown").read_text().splitlines() == expected
    assert site.dead() == [("Permanent", "permanent", 1)]


@both_kinds
def test_a_failure_affects_only_its_key(site: Site, function: str) -> None:
    site.configure(f"handlers:{function}")
    site.enqueue(("a", "first"), ("b", "once"), ("b", "after"), ("c", "permanent"), ("d", "print"), ("e", "sys.exit"))
    output = site.drain()
    calls = site.calls()
    assert [call for call in calls if call in ("once", "after")] == ["once", "once", "after"]
    assert [calls.count(call) for call in ("first", "permanent", "print")] == [1, 1, 1]
    assert site.dead() == [("Permanent", "permanent", 1), ("SystemExit", "max_attempts", 2)]
    assert all(printed in output for printed in ("imported", "raw", "child", "Traceback"))


@pytest.mark.parametrize("count", [1, 30])
def test_max_attempts_holds_when_every_event_raises(site: Site, count: int) -> None:
    site.configure("handlers:handle")
    site.enqueue(*[(str(key), "raise") for key in range(count)])
    site.drain()
    assert site.dead() == [("ValueError", "max_attempts", 2)] * count
    assert len(site.calls()) == 2 * count
    letters = json.loads(site.litepost("dead", "list", "--json").stdout)["dead"]
    assert {letter["error"] for letter in letters} == {"ValueError: no ? such order"}


def test_an_exit_or_a_hang_rejects_only_its_event(site: Site) -> None:
    site.configure("handlers:handle", "timeout = '5s'")
    site.enqueue(("a", "before"), ("b", "exit"), ("c", "between"), ("d", "hang"), ("e", "after"))
    site.drain()
    assert sorted(site.calls()) == ["after", "before", "between", "exit", "exit", "hang", "hang"]
    assert site.dead() == [("exited", "max_attempts", 2), ("timeout", "max_attempts", 2)]


def test_a_backlog_that_outlasts_the_timeout_repeats_nothing(site: Site) -> None:
    site.configure("handlers:handle", "timeout = '5s'")
    site.enqueue(*[(str(n % 3), str(n)) for n in range(80)])
    site.drain()
    assert site.calls() == list(range(80))


def test_an_outage_costs_no_attempt(site: Site) -> None:
    site.configure("handlers:handle")
    site.enqueue(("a", "before"), ("a", "down"), ("a", "after"))
    (site.folder / "down").touch()
    for _ in range(3):
        assert "the mail server is [payload]" in site.drain()
    (site.folder / "down").unlink()
    site.drain()
    assert [call for call in site.calls() if call != "down"] == ["before", "after"]
    assert site.dead() == []


@pytest.mark.parametrize(
    ("handler", "error"),
    [
        ("absent:handle", "No module named 'absent'"),
        ("handlers:absent", "has no attribute 'absent'"),
        ("handlers:os", "not a callable"),
        ("handlers:generator", "a generator cannot be a handler"),
        ("handlers:two", "missing a required argument"),
    ],
)
def test_a_bad_name_is_reported_and_costs_no_attempt(site: Site, handler: str, error: str) -> None:
    site.configure(handler)
    site.enqueue(("a", "x"))
    for command in (["check", "--connect"], ["run", "--until-idle"]):
        result = site.litepost(*command)
        assert result.returncode != 0
        assert error in result.stdout
    assert site.dead() == site.sql("SELECT 1 FROM litepost_blocked") == []


@both_kinds
def test_django_is_set_up_and_its_connections_are_closed(site: Site, function: str) -> None:
    site.configure(f"tasks:{function}")
    (site.folder / "tasks.py").write_text(DJANGO)
    (site.folder / ".env").write_text("DJANGO_SETTINGS_MODULE=settings\n")
    (site.folder / "settings.py").write_text(
        "INSTALLED_APPS = ['django.contrib.contenttypes']\n"
        "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': 'shop.db'}}\n"
    )
    site.enqueue(("a", "1"), ("a", "2"))
    output = site.drain()
    assert site.sql("SELECT total FROM orders") == [(1,), (2,)], output
    assert "Traceback" not in output


def test_a_batch_has_up_to_batch_size_events_with_their_attempts(site: Site) -> None:
    site.configure("handlers:fail_once", "connection.batch = true\nbatch_size = 3")
    site.enqueue(*[("k", payload) for payload in "xyzab"])
    site.drain()
    assert site.batches() == [[["x", 1], ["y", 1], ["z", 1]], [["a", 1]], [["b", 2]]]


@pytest.mark.parametrize("keys", ["", "concurrency = 2\nconnection.processes = 1"])
def test_a_failing_batch_costs_only_its_bad_events_an_attempt(site: Site, keys: str) -> None:
    site.configure("handlers:handle_batch", f"connection.batch = true\n{keys}")
    bad = {3: "raise", 8: "permanent", 13: "exit"}
    site.enqueue(*[(str(n % 3), bad.get(n, f"[{n}]")) for n in range(16)])
    site.drain()
    assert site.dead() == [
        ("ValueError", "max_attempts", 2),
        ("Permanent", "permanent", 1),
        ("exited", "max_attempts", 2),
    ]
    # A process that ends can lose the answer to a call that ran beside the bad one.
    handled = dict.fromkeys((n, attempt) for batch in site.batches() for [n], attempt in batch)
    for key in range(3):
        assert [event for event in handled if event[0] % 3 == key] == [
            (n, 1) for n in range(key, 16, 3) if n not in bad
        ]


def test_a_host_that_knows_no_batches_gets_none(site: Site) -> None:
    site.configure("handlers:handle_batch", "connection.batch = true")
    (site.folder / "litepost").mkdir()
    (site.folder / "litepost/__init__.py").touch()
    ready = json.dumps({"ready": {"protocol": 1, "revision": 2}})
    (site.folder / "litepost/_handler_host.py").write_text(f"input(); print('{ready}', flush=True); open(0).read()")
    assert "connection.batch requires a newer litepost package" in site.litepost("check", "--connect").stdout


def test_a_relay_without_job_options_is_refused_before_the_handler_is_imported(tmp_path: Path) -> None:
    (tmp_path / "handlers.py").write_text(HANDLERS)
    options = {"handler": "handlers:handle", "revision": 2, "concurrent": False, "detect_outages": True}
    hello = json.dumps({"hello": {"protocol": 1, "options": options}}) + "\n"

    command = [sys.executable, "-m", "litepost._handler_host"]
    host = subprocess.run(command, cwd=tmp_path, input=hello, capture_output=True, text=True, timeout=120)

    error = "the application's litepost package requires a relay of version 0.1.8 or later; upgrade the relay"
    assert json.loads(host.stdout) == {"error": error}
    assert (host.returncode, host.stderr) == (1, "")
