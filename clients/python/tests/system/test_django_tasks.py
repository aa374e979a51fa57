"""The backend for Django's tasks API, on Django 6 and on the backport, in a copy of examples/django."""

from __future__ import annotations

import json
import re
import shutil
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from conftest import ROOT, TARGET
from litepost import testing
from test_django_app import EXAMPLE, Project
from test_postgres_django import configure

DJANGO_6 = TARGET / "venv-django-6/bin/python"

JOBS = """
import asyncio, json, logging, os
from django.dispatch import receiver
from django.tasks import signals, task
from litepost.handler import Permanent
from shop.models import Order

logging.basicConfig()

def record(name, *values):
    with open(name, "a") as file:
        file.write(json.dumps(values) + "\\n")

@receiver([signals.task_enqueued, signals.task_started, signals.task_finished])
def observe(sender, task_result, **_):
    Order.objects.count()
    errors = [error.exception_class.__name__ for error in task_result.errors]
    record("signals", task_result.task.name, sender.__name__, task_result.status, errors)
    if task_result.task.name == "echo" and task_result.attempts:
        raise RuntimeError("a broken receiver")

@task
def echo(*args, **kwargs):
    record("calls", args, kwargs)
    return object()

@task(takes_context=True)
def flaky(context):
    result = context.task_result
    record("calls", result.id, result.task.queue_name, result.enqueued_at <= result.started_at)
    if not os.path.exists("failed"):
        record("failed")
        raise OSError("try again")

@task(takes_context=True)
async def count(context, fail):
    record("calls", context.attempt, await Order.objects.acount(), asyncio.get_running_loop().is_running())
    if fail:
        raise Permanent("never")

started = []

@task(takes_context=True)
async def hang(context):
    try:
        started.append(True)
        await asyncio.sleep(600)
    finally:
        record("calls", "finally", context.attempt)

def plain():
    record("calls", "not a task")

renamed = task(plain)
"""


def block(name: str) -> str:
    """The code block of the page that has this file name."""
    page = (ROOT / "docs/deliver-events/django-tasks.md").read_text()
    [text] = re.findall(rf"^```\w+ {re.escape(name)}\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    return text


def example(directory: Path, program: str) -> Project:
    ignore = shutil.ignore_patterns("*.db*", "*.jsonl", "__pycache__")
    return Project(shutil.copytree(EXAMPLE, directory / "shop", ignore=ignore), program)


def lines(project: Project, name: str) -> list:
    path = project.directory / name
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def shell(project: Project, code: str) -> str:
    return project.python("-c", f"import django; django.setup()\n{code}")


def install(project: Project, api: str) -> Project:
    if api == "django.tasks":
        assert DJANGO_6.exists(), "Django 6 is missing; `cargo xtask setup` installs it"
    project.interpreter = str(DJANGO_6) if api == "django.tasks" else sys.executable
    project.env |= {"LITEPOST_PYTHON": project.interpreter, "DJANGO_SETTINGS_MODULE": "settings"}
    project.append("settings.py", block("settings.py"))
    project.append("shop/tasks.py", block("shop/tasks.py").replace("django.tasks", api))
    project.append("shop/jobs.py", JOBS.replace("django.tasks", api))
    retry = 'max_attempts = 2\nretry = { first = "1ms" }\n'
    (project.directory / "litepost.toml").write_text(block("litepost.toml") + retry)
    project.manage("migrate")
    return project


@pytest.fixture(params=["django.tasks", "django_tasks"])
def api(request):
    return request.param


@pytest.fixture
def project(tmp_path, program, api):
    return install(example(tmp_path, program), api)


def drain(project: Project, options: str = "", runs: int = 3) -> str:
    """Returns the relay's output. A run does not wait for retries; it exits with status 1."""
    command = [project.interpreter, "manage.py", "litepost", *options.split(), "run", "--until-idle"]
    output = ""
    for _ in range(runs):
        done = subprocess.run(
            command, cwd=project.directory, env=project.env, capture_output=True, text=True, timeout=120
        )
        output += done.stdout + done.stderr
        assert done.returncode in (0, 1), output
        if done.returncode == 0:
            break
    print(output)
    return output


CHECKOUT = """
import contextlib
from django.db import transaction
from shop.tasks import checkout
checkout("Ada", 1)
with contextlib.suppress(ZeroDivisionError), transaction.atomic():
    checkout("Bob", 2)
    1 / 0
"""


@pytest.mark.parametrize("database", ["sqlite", "postgres"])
def test_the_page_from_enqueue_to_execution(tmp_path, program, api, database, request):
    url = request.getfixturevalue("empty_postgres") if database == "postgres" else None
    project = install(configure(tmp_path, program, url) if url else example(tmp_path, program), api)
    shell(project, CHECKOUT)
    now, later = testing.assert_enqueued(url or project.database, "tasks.mail", type="shop.tasks.send_mail", count=2)
    assert (now.key, now.deliver_after) == (None, None)
    assert later.deliver_after / 1000 == pytest.approx(time.time() + 7 * 86_400, abs=120)
    output = drain(project, runs=1)
    assert output.count("Receipt for Ada") == 1
    assert "Survey" not in output


RESULT_TASKS = """
import decimal, litepost

@task
def add(a, b=0):
    litepost.progress(40)
    return {"sum": a + b}

@task
async def measure(text):
    return len(text)

@task
def divide(a):
    return decimal.Decimal(a) / 0

def show(result):
    errors = [error.exception_class.__name__ for error in result.errors]
    value = result.return_value if result.status == "SUCCESSFUL" else None
    times = [time for time in (result.enqueued_at, result.started_at, result.finished_at) if time]
    assert times == sorted(times)
    print(result.task.name, result.task.queue_name, result.args, result.kwargs, result.status, value, errors, result.attempts, len(times))
"""
ENQUEUE_FOR_RESULTS = """
from django.db import transaction
from litepost.django import cancel
from shop.jobs import *
results = [add.using(queue_name="mail").enqueue(1, b=2), measure.enqueue("x" * 70_000), divide.enqueue(1), echo.enqueue(), add.enqueue(9)]
with transaction.atomic():
    assert cancel(results[-1].id)
for result in (results[0], results[-1]):
    result.refresh()
    show(result)
record("ids", *(result.id for result in results))
newest_is_never_pruned = add.enqueue(0)
"""
READ_RESULTS = """
from unittest import TestCase
from django.db import connection
from litepost.django import job_status
from litepost.django.tasks import _exceptions
from litepost.testing import events
from shop.jobs import *
raises = TestCase().assertRaises

*ids, cancelled = json.load(open("ids"))
assert len(events(connection)) == 1
for id in ids:
    show(add.get_backend().get_result(id))
show(asyncio.run(add.aget_result(ids[0])))
assert job_status(ids[0]).progress == 40
raises(_exceptions.TaskResultMismatch, divide.get_result, ids[0])
for id in (cancelled, "unknown", "\\0"):
    raises(_exceptions.TaskResultDoesNotExist, add.get_result, id)
"""


@pytest.mark.parametrize(("api", "database"), [("django.tasks", "sqlite"), ("django_tasks", "postgres")])
def test_results_outlive_their_events(tmp_path, program, api, database, request):
    url = request.getfixturevalue("empty_postgres") if database == "postgres" else None
    project = install(configure(tmp_path, program, url) if url else example(tmp_path, program), api)
    project.append("shop/jobs.py", RESULT_TASKS)
    config = project.directory / "litepost.toml"
    config.write_text(config.read_text().replace('retain = "1d"', "").replace("concurrency = 4", ""))
    assert shell(project, ENQUEUE_FOR_RESULTS).splitlines() == [
        "add mail [1] {'b': 2} READY None [] 0 1",
        "add default [9] {} FAILED None ['Cancelled'] 0 2",
    ]

    drain(project)
    project.manage("litepost prune --now")
    assert shell(project, READ_RESULTS).splitlines() == [
        "add mail [1] {'b': 2} SUCCESSFUL {'sum': 3} [] 1 3",
        "measure default [] {} SUCCESSFUL 70000 [] 1 3",
        "divide default [1] {} FAILED None ['DivisionByZero'] 2 3",
        "echo default [] {} SUCCESSFUL None ['LitepostError'] 1 3",
        "add mail [1] {'b': 2} SUCCESSFUL {'sum': 3} [] 1 3",
    ]


REPORT = """
import sys
from django.conf import settings

@task
def report():
    record("calls", sys.prefix, settings.SETTINGS_MODULE)
"""


def test_a_task_has_the_interpreter_and_the_settings_of_manage_py(project):
    project.append("shop/jobs.py", REPORT)
    project.append("production.py", "from settings import *")
    prefix = shell(project, "from shop.jobs import *\nreport.enqueue()\nprint(sys.prefix)").strip()

    project.env["LITEPOST_PYTHON"] = "no-such-python"
    assert "no-such-python" in project.manage("litepost check --connect", status=1)

    del project.env["LITEPOST_PYTHON"]
    project.env["DJANGO_SETTINGS_MODULE"] = "production"
    drain(project, runs=1)
    assert lines(project, "calls") == [[prefix, "production"]]


def test_the_page_gives_the_mailer_a_timeout(tmp_path, program):
    project = install(example(tmp_path, program), "django.tasks")
    project.append("settings.py", block("mailers"))
    assert shell(project, "from django.core.mail import mailers\nprint(mailers['default'].timeout)") == "10\n"


def test_the_exception_of_a_task_is_logged_only_with_its_arguments_masked(project):
    project.append("shop/jobs.py", "@task\ndef bounce(name):\n    raise ValueError(f'no mailbox for {name}')\n")
    shell(project, "from shop.jobs import *\nbounce.using(queue_name='mail').enqueue('customer4711')")
    output = drain(project)
    assert "ValueError: no mailbox for [payload]" in output
    assert "customer4711" not in output


def test_arguments_retries_and_signals(project):
    code = """
import asyncio
from shop.jobs import *
echo.enqueue(2**70, "a\\0b", (None, 0.1), task={"self": True})
asyncio.run(count.aenqueue(fail=False))
count.enqueue(fail=True)
print(flaky.using(queue_name="mail").enqueue().id)
"""
    id = shell(project, code).strip()
    assert "a broken receiver" in drain(project)
    expected = [[[2**70, "a\0b", [None, 0.1]], {"task": {"self": True}}], [1, 0, True], [1, 0, True]]
    expected += [[id, "mail", True]] * 2
    assert sorted(lines(project, "calls"), key=str) == sorted(expected, key=str)
    signals = lines(project, "signals")
    assert {sender for _, sender, *_ in signals} == {"Backend"}
    assert [state for name, _, *state in signals if name == "flaky"] == [
        ["READY", []],
        ["RUNNING", []],
        ["FAILED", ["OSError"]],
        ["RUNNING", []],
        ["SUCCESSFUL", []],
    ]
    finished = [state for name, _, *state in signals if name == "count" and state[0] not in ("READY", "RUNNING")]
    assert sorted(finished) == [["FAILED", ["Permanent"]], ["SUCCESSFUL", []]]


RETURNING = """
async def job(name):
    record("calls", name, await Order.objects.acount())
    return Permanent("never") if name.endswith("late") else None

@task
def forward(name):
    return Permanent("never") if name.endswith("early") else job(name)

@task
async def forward_async(name):
    return forward.func(name)
"""


def test_a_returned_coroutine_runs_and_a_returned_error_fails_the_task(project):
    project.append("shop/jobs.py", RETURNING)
    code = """
from shop.jobs import *
for each in (forward, forward_async):
    for ending in ("good", "early", "late"):
        each.enqueue(f"{each.name} {ending}")
"""
    shell(project, code)
    assert "2 delivered, 4 dead" in drain(project, runs=1)

    for name in ("forward", "forward_async"):
        assert all([f"{name} {ending}", 0] in lines(project, "calls") for ending in ("good", "late"))
        states = [state for task, _, *state in lines(project, "signals") if task == name]
        finished = sorted(state for state in states if state[0] not in ("READY", "RUNNING"))
        assert finished == [["FAILED", ["Permanent"]], ["FAILED", ["Permanent"]], ["SUCCESSFUL", []]]


def test_the_context_has_the_attempt_and_an_async_task_can_be_cancelled(project):
    code = """
import asyncio, contextlib
from litepost.django.tasks import run
from litepost.handler import Event
from litepost.testing import events
from shop.jobs import hang, started

async def main(event):
    call = asyncio.ensure_future(run(event))
    while not started:
        await asyncio.sleep(0.01)
    call.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await call

hang.enqueue()
[stored] = events("shop.db")
asyncio.run(main(Event(type=stored.type, payload=stored.payload, attempt=3)))
"""
    shell(project, code)
    assert lines(project, "calls") == [["finally", 3]]
    assert lines(project, "signals")[-1] == ["hang", "Backend", "FAILED", ["CancelledError"]]


def test_a_recurring_event_runs_a_task(project):
    config = (ROOT / "docs/write-events/recurring-events.md").read_text().split("```")[1].split("\n", 1)[1]
    (project.directory / "litepost.toml").write_text(config.replace("shop.tasks.report", "shop.jobs.echo"))
    drain(project)
    with closing(sqlite3.connect(project.database)) as outbox, outbox:
        outbox.execute("UPDATE litepost_meta SET value = json_set(value, '$.time', 0) WHERE name = 'recurring:report'")
    drain(project)
    assert lines(project, "calls") == [[[7], {}]]


def test_an_event_can_name_only_a_task(project):
    code = """
import dataclasses
from litepost.django.tasks import run
from litepost.handler import Event, Permanent
from litepost.testing import events
from shop.jobs import echo
from unittest import TestCase
raises = TestCase().assertRaises

echo.enqueue()
[stored] = events("shop.db")
good = Event(id=stored.id, type=stored.type, topic=stored.topic, payload=stored.payload)
for path in ["shop.jobs.plain", "shop.jobs.Order", "shop.jobs.os", "shop.__main__.x", "plain", "", ".jobs.echo"]:
    raises(Permanent, run, dataclasses.replace(good, type=path))
for payload in ["text", b"bytes", [], {"backend": 1}, {**good.payload, "args": "ab"}, {**good.payload, "kwargs": []}]:
    raises(Permanent, run, dataclasses.replace(good, payload=payload))
raises(Permanent, run, dataclasses.replace(good, topic="orders", payload={}))
for path in ["shop.jobs.not_deployed", "shop.not_deployed.echo", "shop.jobs.echo.func"]:
    raises(ImportError, run, dataclasses.replace(good, type=path))
run(good)
"""
    shell(project, code)
    assert lines(project, "calls") == [[[], {}]]


def test_a_task_that_cannot_run_is_refused_and_leaves_the_transaction_usable(project):
    code = """
from decimal import Decimal
from django.db import transaction
from shop.jobs import *
from unittest import TestCase
raises = TestCase().assertRaisesRegex

with transaction.atomic():
    raises(TypeError, "Unsupported type", echo.enqueue, Decimal(1))
    raises(ValueError, "Out of range", echo.enqueue, float("nan"))
    raises(Exception, "cannot be imported as shop.jobs.plain", renamed.enqueue)
    raises(Exception, "priority", echo.using, priority=1)
    raises(Exception, "Queue 'other'", echo.using, queue_name="other")
    echo.enqueue()
with django.test.override_settings(TASKS={"default": {"BACKEND": "litepost.django.tasks.Backend", "OPTIONS": {"db": 1}}}):
    raises(django.core.exceptions.ImproperlyConfigured, "unknown option 'db'", echo.enqueue)
"""
    shell(project, "import django.test\n" + code)
    testing.assert_enqueued(project.database, "tasks.default")


def test_another_database_local_times_and_cancelling(project):
    settings = """
USE_TZ, TIME_ZONE = False, "Asia/Tokyo"
DATABASES["jobs"] = {**DATABASES["default"], "NAME": BASE_DIR / "jobs.db"}
TASKS["jobs"] = {"BACKEND": "litepost.django.tasks.Backend", "OPTIONS": {"database": "jobs", "track": False}}
"""
    code = """
from datetime import datetime
from django.db import transaction
from litepost.django import cancel
from shop.jobs import echo, flaky
from unittest import TestCase
result = flaky.using(backend="jobs", run_after=datetime(2020, 1, 1, 9)).enqueue()
TestCase().assertRaises(NotImplementedError, result.refresh)
with transaction.atomic(using="jobs"):
    result = echo.using(backend="jobs", run_after=datetime(2099, 1, 1)).enqueue()
    assert cancel(result.id, using="jobs")
    transaction.set_rollback(True, using="jobs")
"""
    project.append("settings.py", settings)
    project.manage("migrate --database jobs")
    shell(project, code)
    assert testing.events(project.database) == []
    [event] = testing.events(project.directory / "jobs.db")
    assert (event.deliver_after, event.headers) == (1_577_836_800_000, {})
    drain(project, "--database jobs")
    assert lines(project, "calls") == [[event.id, "default", True]] * 2


def test_autodiscovery_works_without_the_tasks_api():
    """Celery and Huey import the module ``tasks`` of every installed app."""
    program = """
import sys
sys.modules["django_tasks"] = sys.modules["django.tasks"] = None
from django.conf import settings
settings.configure(INSTALLED_APPS=["litepost.django"])
import celery, django
django.setup()
celery.Celery().autodiscover_tasks(["litepost.django"], force=True)
print("discovered")
from litepost.django.tasks import Backend
Backend("default", {})
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert ran.stdout == "discovered\n", ran.stderr
    assert "ImproperlyConfigured" in ran.stderr
    assert "pip install django-tasks" in ran.stderr


ASYNC_TEST = """

class AsyncTests(TestCase):
    def test_an_async_task_sees_the_tests_transaction(self):
        from shop.jobs import count

        checkout("Ada", 10)
        result = count.enqueue(False)
        self.assertEqual([event.type for event in deliver(connection, run, "tasks.default")], ["shop.jobs.count"])
        result.refresh()
        self.assertEqual((result.status, result.attempts), ("SUCCESSFUL", 1))
"""


def test_the_page_runs_tasks_in_a_test_without_a_relay(project):
    (project.directory / "shop/tests.py").write_text(block("shop/tests.py") + ASYNC_TEST)
    project.manage("test")
    assert lines(project, "calls") == [[1, 1, True]]
