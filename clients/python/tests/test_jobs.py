"""Defining, enqueuing and running jobs, with the test helper and under the real relay."""

from __future__ import annotations

import asyncio
import functools
import json
import subprocess
import sys
from datetime import timedelta
from uuid import UUID

import aiosqlite
import pytest

import litepost
from conftest import log
from litepost import testing
from litepost.handler import Event, Permanent
from test_handler_jobs import SHARED
from test_handler_jobs import jobs as site  # noqa: F401
from waiting import until

# ruff: noqa: F811


@pytest.fixture
def jobs():
    return litepost.Jobs()


@pytest.fixture
def send_receipt(jobs):
    @jobs.job
    def send_receipt(order_id: int, copies: int = 1, *, conn: str = "mail"):
        """Sends it."""
        return order_id, copies, conn

    return send_receipt


def test_an_event_has_the_name_and_the_given_arguments_by_name(tx, path, send_receipt):
    send_receipt.enqueue(tx, 7)
    send_receipt.enqueue(tx, 8, 2, conn="post")
    tx.commit()

    assert log(path, "topic, type, key, payload") == [
        ("jobs", "send_receipt", None, '{"order_id":7}'),
        ("jobs", "send_receipt", None, '{"order_id":8,"copies":2,"conn":"post"}'),
    ]


def test_a_direct_call_runs_the_function(send_receipt):
    assert send_receipt(7, conn="post") == (7, 1, "post")
    assert (send_receipt.__name__, send_receipt.__doc__) == ("send_receipt", "Sends it.")


@pytest.mark.parametrize(
    ("args", "kwargs", "problem"),
    [((), {}, "order_id"), ((7,), {"copy": 2}, "copy"), ((7, 2, "post"), {}, "too many")],
)
def test_arguments_that_do_not_fit_are_refused_at_the_enqueue(tx, send_receipt, args, kwargs, problem):
    with pytest.raises(TypeError, match=f"send_receipt: .*{problem}"):
        send_receipt.enqueue(tx, *args, **kwargs)
    assert testing.events(tx) == []


def test_options_apply_to_one_enqueue(tx, jobs):
    export = jobs.job(name="export", topic="slow")(lambda: None)
    times = {"deliver_after": timedelta(hours=1), "expires_at": timedelta(hours=2)}

    export.using(key=UUID(int=1), dedup_key="7", headers={"h": 1}, id="first", **times).enqueue(tx)
    export.enqueue(tx)

    first, second = testing.events(tx, "slow", type="export")
    assert (first.key, first.dedup_key, first.headers, first.id) == (str(UUID(int=1)), "export:7", {"h": 1}, "first")
    assert (first.deliver_after - first.created_at, first.expires_at - first.created_at) == (3_600_000, 7_200_000)
    assert (second.key, second.dedup_key, second.deliver_after) == (None, None, None)


def test_a_dedup_key_belongs_to_one_job(tx, jobs, send_receipt):
    remind = jobs.job(name="remind")(lambda order_id: None)

    def is_duplicate(job, dedup_key):
        return job.using(dedup_key=dedup_key, deliver_after=timedelta(hours=1)).enqueue(tx, 7).duplicate

    assert [is_duplicate(job, "7") for job in (send_receipt, remind, remind)] == [False, False, True]
    assert [is_duplicate(remind, "") for _ in range(2)] == [False, False]
    assert litepost.cancel(tx, topic="jobs", dedup_key="remind:7")
    assert [event.type for event in testing.events(tx) if event.cancelled] == ["remind"]
    with pytest.raises(TypeError, match="dedup_key must be a str"):
        is_duplicate(remind, 7)


def test_the_wrong_kind_of_connection_names_the_other_method(conn, path, send_receipt):
    async def main():
        with pytest.raises(TypeError, match=r"use enqueue\("):
            await send_receipt.aenqueue(conn, 7)

        async with aiosqlite.connect(path) as db:
            await db.execute("BEGIN IMMEDIATE")
            with pytest.raises(TypeError, match=r"aenqueue\("):
                send_receipt.enqueue(db, 7)
            await send_receipt.using(key=8).aenqueue(db, 8)
            await db.commit()

    asyncio.run(main())
    assert log(path, "key, payload") == [("8", '{"order_id":8}')]


def test_deliver_runs_plain_and_async_jobs_and_passes_the_event(tx, jobs):
    calls = []

    @jobs.job
    def plain(number: int):
        calls.append(number)

    @jobs.job(takes_event=True)
    async def waiting(event: Event, number: int):
        await asyncio.sleep(0)
        calls.append((event.id, number))
        return Permanent("never") if number == 3 else None

    plain.enqueue(tx, 1)
    waiting.using(id="second").enqueue(tx, 2)
    waiting.using(id="third").enqueue(tx, 3)

    with pytest.raises(Permanent):
        testing.deliver(tx, jobs)
    assert calls == [1, ("second", 2), ("third", 3)]


def test_a_job_can_have_a_second_name(tx, jobs):
    calls = []

    @jobs.job
    @jobs.job(name="send_receipt")
    def send_invoice(order_id: UUID):
        calls.append(order_id)

    litepost.enqueue(tx, "jobs", {"order_id": UUID(int=1)}, type="send_receipt")
    send_invoice.enqueue(tx, UUID(int=2))

    assert [event.type for event in testing.deliver(tx, jobs)] == ["send_receipt", "send_invoice"]
    assert calls == [UUID(int=1), UUID(int=2)]


def test_a_duplicate_name_raises(jobs, send_receipt):
    with pytest.raises(ValueError, match="test_jobs already has a job named 'send_receipt'"):
        jobs.job(name="send_receipt")(lambda: None)

    def register(channel):
        @jobs.job
        def notify():
            return channel

    register("mail")
    with pytest.raises(ValueError, match="'notify'"):
        register("post")


def generator():
    yield


@pytest.mark.parametrize(
    ("function", "options", "problem"),
    [
        (generator, {}, "generator"),
        (lambda: None, {}, "needs a name"),
        (functools.partial(generator), {"name": "a"}, "generator"),
        (lambda *items: None, {"name": "a"}, "stored by name"),
        (lambda: None, {"name": "a", "takes_event": True}, "first parameter"),
        ("send_receipt", {}, "name="),
    ],
)
def test_what_cannot_be_a_job_is_refused_at_its_definition(jobs, function, options, problem):
    with pytest.raises(TypeError, match=problem):
        jobs.job(function, **options)


SHOP = """
import litepost
jobs = litepost.Jobs(modules=["mail"])

def task(function):
    return jobs.job(function)
"""
MAIL = """
from shop import jobs

@jobs.job
def send():
    print("sent")
"""


def python(folder, *arguments):
    return subprocess.run([sys.executable, "-B", *arguments], cwd=folder, capture_output=True, text=True)


@pytest.mark.parametrize(
    "source",
    [
        "from shop import jobs\n@jobs.job\ndef other(): pass",
        "from shop import task\n@task\ndef other(): pass",
        "from mail import jobs, send\njobs.job(name='other')(send)",
    ],
)
@pytest.mark.parametrize("command", [("-c", "import billing"), ("billing.py",)])
def test_a_job_in_an_unlisted_module_raises(tmp_path, source, command):
    for name, text in {"shop": SHOP, "mail": MAIL, "billing": source}.items():
        (tmp_path / f"{name}.py").write_text(text)

    assert "the job 'other'; add 'billing' to Jobs(modules=" in python(tmp_path, *command).stderr


def test_a_listed_module_can_be_run_as_a_script(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    run = "if __name__ == '__main__':\n    from litepost.handler import Event\n    jobs(Event(type='send', payload={}))"
    (tmp_path / "mail.py").write_text(MAIL + run)

    result = python(tmp_path, "mail.py")
    assert (result.stdout, result.stderr) == ("sent\n", "")


def test_the_handler_imports_the_listed_modules_when_it_starts(site):
    (site.folder / "shop.py").write_text(SHOP)
    (site.folder / "jobs.py").write_text("from shop import jobs")
    site.configure("ordering = 'keyed'", function="jobs")
    assert "No module named 'mail'" in site.cli("check", "--connect")

    (site.folder / "mail.py").write_text(MAIL)
    site.sql("INSERT INTO litepost_outbox (topic, type, payload) VALUES ('jobs', 'send', '{}')")
    assert "1 delivered, 0 dead" in site.cli("run", "--until-idle")


RELEASE = """
import asyncio, os, time
from decimal import Decimal
import litepost

jobs = litepost.Jobs()

def note(*words):
    with open("calls", "a") as calls:
        print(*words, file=calls)

@jobs.job
def block():
    note("begin", "block")
    while not os.path.exists("go"):
        time.sleep(0.01)

@jobs.job(takes_event=True)
async def echo(event, total: Decimal, document=None):
    await asyncio.sleep(0)
    note("echo", event.attempt, repr(total), ascii(document).replace(" ", ""))
"""


def insert(site, name, payload):
    site.sql("INSERT INTO litepost_outbox (topic, type, payload) VALUES ('jobs', ?, ?)", name, payload)


@pytest.mark.parametrize("processes", ["", SHARED])
def test_a_blocking_job_does_not_delay_an_async_one(site, processes):
    (site.folder / "jobs.py").write_text(RELEASE)
    site.configure("ordering = 'keyed'", "concurrency = 2", processes, function="jobs")
    document = [2**80, -0.0, 0.1, 1e308, "\0\u2028", functools.reduce(lambda inner, _: [inner], range(200), [])]
    insert(site, "block", "{}")

    site.spawn("run")
    until(lambda: site.keys("begin"))
    insert(site, "echo", json.dumps({"total": "49.90", "document": document}))
    until(lambda: site.delivered() == 1)
    assert site.calls("echo") == [["1", "Decimal('49.90')", ascii(document).replace(" ", "")]]

    site.release()
    until(lambda: site.delivered() == 2)
    assert site.keys("begin") == ["block"]


def test_a_job_of_another_release_is_retried_with_its_reason(site):
    (site.folder / "jobs.py").write_text(RELEASE)
    site.configure("ordering = 'keyed'", "retry = { first = '1ms', cap = '1ms', max_attempts = 2 }", function="jobs")
    problems = {
        ("refund", "{}"): "unknown job 'refund' in the topic 'jobs'; this handler has: block, echo",
        ("echo", "{}"): "echo: the event lacks 'total'",
        ("echo", '{"total": "1", "copies": 2}'): "echo: this release has no parameter 'copies'",
        ("echo", '{"total": "many"}'): "echo: the argument 'total' does not fit its annotation",
        ("echo", "[1]"): "echo: the payload must be a JSON object",
    }
    for event in problems:
        insert(site, *event)

    site.spawn("run")
    until(lambda: len(site.dead()) == len(problems))

    letters = site.sql("SELECT attempts, error FROM litepost_dead ORDER BY seq")
    for (attempts, error), problem in zip(letters, problems.values(), strict=True):
        assert attempts == 2
        assert problem in error


def test_a_sink_that_takes_batches_pauses_and_loses_no_job(site):
    (site.folder / "jobs.py").write_text(RELEASE)
    site.configure("ordering = 'keyed'", "connection.batch = true", "max_attempts = 1", function="jobs")
    insert(site, "echo", '{"total": "1"}')

    assert "remove connection.batch" in site.cli("run", "--until-idle")
    assert (site.delivered(), site.dead()) == (0, [])


@pytest.mark.parametrize(("function", "is_warned"), [("jobs", True), ("note", False)])
def test_only_a_jobs_object_is_warned_of_the_default_ordering(site, function, is_warned):
    (site.folder / "jobs.py").write_text(RELEASE)
    site.configure(function=function)

    report = site.cli("check", "--connect")
    assert "litepost.toml: good" in report
    assert ('set ordering = "keyed"' in report) is is_warned
