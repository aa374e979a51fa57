"""What a handler returns means the same under the real relay, in every mode, and in ``deliver``."""

from __future__ import annotations

import runpy

import pytest

from litepost import testing
from litepost.handler import Permanent, Retry, Unavailable
from test_handler_jobs import SHARED, jobs  # noqa: F401

# ruff: noqa: F811

HANDLERS = """
import asyncio
from concurrent.futures import ThreadPoolExecutor
from litepost.handler import Permanent, Retry, Unavailable

async def job(name):
    await asyncio.sleep(0)
    with open("calls", "a") as calls:
        print("ran", name, file=calls)

async def returning(value):
    return value

async def failing():
    raise KeyError

async def start(make):
    return make()

def steps(name):
    yield
    with open("calls", "a") as calls:
        print("ran", name, file=calls)

class Client:
    def __await__(self):
        raise AssertionError("a client that connects when it is awaited is no job")

def work(event):
    match event.key:
        case "coroutine": return job(event.key)
        case "nested": return returning(returning(job(event.key)))
        case "task": return start(lambda: asyncio.create_task(job(event.key)))
        case "future": return ThreadPoolExecutor().submit(asyncio.run, job(event.key))
        case "coroutines": return [None, job(event.key)]
        case "generator": return steps(event.key)
        case "iterator": return iter(int, 1)
        case "failing gather": return start(lambda: asyncio.gather(failing()))
        case "failing future": return ThreadPoolExecutor().submit({}.pop, "")
        case "failing generator": return ({}[name] for name in "a")
        case "failing coroutines": return (returning(1), failing())
        case "client": return returning(Client())
        case "list": return [Permanent()]
        case "exception": return ValueError()
        case "false": return False
        case "failing": return returning(failing())
        case "permanent": return Permanent("never")
        case "class": return Permanent
        case "retry": return returning(returning(Retry(0)))
        case "unavailable": return Unavailable("the mail API is down")

async def work_async(event):
    return work(event)

def work_batch(events):
    results = [work(event) for event in events]
    return next((result for result in results if isinstance(result, Permanent)), results)
"""
RUN = ["coroutine", "coroutines", "future", "generator", "nested", "task"]
DELIVERED = [*RUN, "iterator", "client", "list", "exception", "false"]
FAILING = ["failing", "failing gather", "failing future", "failing generator", "failing coroutines"]
FAILED = {**dict.fromkeys(FAILING, KeyError), "permanent": Permanent, "class": Permanent, "retry": Retry}

functions = pytest.mark.parametrize("function", ["work", "work_async"])


@functions
@pytest.mark.parametrize("processes", ["", SHARED])
def test_the_relay_finishes_returned_work_and_raises_a_returned_error(jobs, function, processes):
    (jobs.folder / "jobs.py").write_text(HANDLERS)
    jobs.configure("max_attempts = 1", "concurrency = 2", processes, function=function)
    for key in [*DELIVERED, *FAILED]:
        jobs.enqueue(key)

    jobs.cli("run", "--until-idle")
    assert jobs.delivered() == len(DELIVERED)
    assert sorted(jobs.keys("ran")) == RUN
    codes = {key: "retry_requested" if error is Retry else error.__name__ for key, error in FAILED.items()}
    assert {key: code for key, code, _ in jobs.dead()} == codes

    jobs.enqueue("unavailable")
    assert "the mail API is down" in jobs.cli("run", "--until-idle")
    assert (jobs.delivered(), len(jobs.dead())) == (len(DELIVERED), len(FAILED))


def test_a_returned_error_fails_a_batch_and_a_returned_list_does_not(jobs):
    (jobs.folder / "jobs.py").write_text(HANDLERS)
    jobs.configure("connection.batch = true", function="work_batch")
    for key in ["list", "permanent", "false"]:
        jobs.enqueue(key)

    jobs.cli("run", "--until-idle")
    assert (jobs.delivered(), jobs.dead()) == (2, [("permanent", "Permanent", 1)])


@functions
def test_deliver_follows_the_same_rules(jobs, path, function, monkeypatch):
    monkeypatch.chdir(jobs.folder)
    (jobs.folder / "jobs.py").write_text(HANDLERS)
    handler = runpy.run_path("jobs.py")[function]
    for key in DELIVERED:
        jobs.enqueue(key)

    assert [event.key for event in testing.deliver(path, handler)] == DELIVERED
    assert jobs.keys("ran") == RUN

    for key, error in {**FAILED, "unavailable": Unavailable}.items():
        jobs.enqueue(key)
        with pytest.raises(error):
            testing.deliver(path, handler)
        assert len(testing.deliver(path, lambda _: None)) == (error is not Permanent)
