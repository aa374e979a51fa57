"""``Jobs.around``: the context in which each job runs."""

import asyncio
import contextlib
import contextvars
import functools

import pytest

import litepost
from litepost import testing
from litepost.handler import Retry
from test_handler_jobs import SHARED
from test_handler_jobs import jobs as site  # noqa: F401

# ruff: noqa: F811

current = contextvars.ContextVar("current", default="outside")


def plain(function):
    return functools.wraps(function)(lambda: function())


def in_own_loop(function):
    return functools.wraps(function)(lambda: asyncio.run(function()))


def kinds_of(work):
    async def work_async():
        await asyncio.sleep(0.001)
        return work()

    return {"def": work, "async": work_async, "decorated": plain(work_async), "own loop": in_own_loop(work_async)}


def swallowing_context(notes):
    @contextlib.contextmanager
    def around(event):
        token = current.set(event.type)
        try:
            yield
        except Exception as error:
            notes.append(type(error))
        current.reset(token)
        notes.append("end")

    return around


@pytest.mark.parametrize("kind", kinds_of(print))
@pytest.mark.parametrize("ending", ["succeeds", "raises", "returns an error"])
def test_the_context_sees_the_whole_job_and_cannot_hide_its_error(tx, kind, ending):
    jobs, notes = litepost.Jobs(), []

    def work():
        notes.append(current.get())
        if ending == "raises":
            raise Retry(1)
        return Retry(1) if ending == "returns an error" else None

    jobs.job(name="export")(kinds_of(work)[kind]).enqueue(tx)
    jobs.around = swallowing_context(notes)
    with contextlib.nullcontext() if ending == "succeeds" else pytest.raises(Retry):
        testing.deliver(tx, jobs)

    assert notes == (["export", "end"] if ending == "succeeds" else ["export", Retry, "end"])
    assert current.get() == "outside"


def test_an_asynchronous_context_serves_only_async_jobs(tx):
    jobs, notes = litepost.Jobs(), []

    @contextlib.asynccontextmanager
    async def around(event):
        yield
        notes.append("end")

    jobs.around = around
    for kind in ("async", "def"):
        jobs.job(name=kind)(kinds_of(lambda: notes.append("run"))[kind]).enqueue(tx)

    with pytest.raises(TypeError, match="serves only jobs that are `async def`"):
        testing.deliver(tx, jobs)
    assert notes == ["run", "end"]


def test_a_subclass_that_wraps_its_jobs_itself_keeps_its_method_names(tx):
    notes = []

    class NotingJobs(litepost.Jobs):
        def __call__(self, event):
            return self._run(event)

        def _run(self, event):
            notes.append(event.type)
            return super().__call__(event)

    jobs = NotingJobs()
    jobs.job(lambda: notes.append("ran"), name="export").enqueue(tx)
    testing.deliver(tx, jobs)

    assert notes == ["export", "ran"]


def test_a_cancelled_job_leaves_its_context():
    jobs, notes = litepost.Jobs(), []

    @contextlib.contextmanager
    def around(event):
        try:
            yield
        except asyncio.CancelledError:
            notes.append("cancelled")

    jobs.around = around
    jobs.job(name="wait")(lambda: asyncio.sleep(600))

    with pytest.raises(asyncio.TimeoutError):
        asyncio.run(asyncio.wait_for(jobs(litepost.handler.Event(type="wait", payload={})), 0.01))
    assert notes == ["cancelled"]


FLASK = """
import asyncio, flask, litepost

app, jobs = flask.Flask("shop"), litepost.Jobs()
jobs.around = lambda event: app.app_context()

async def work(number: int):
    assert "number" not in flask.g
    flask.g.number = number
    await asyncio.sleep(0.05)
    assert flask.g.number == number

jobs.job(name="async")(work)
jobs.job(name="decorated")(lambda number: work(number))
jobs.job(name="own loop")(lambda number: asyncio.run(work(number)))
"""


def test_concurrent_jobs_in_one_process_each_get_their_own_flask_context(site):
    (site.folder / "jobs.py").write_text(FLASK)
    site.configure("ordering = 'keyed'", "concurrency = 6", SHARED, function="jobs")
    for number, name in enumerate(["async", "decorated", "own loop"] * 4):
        site.sql(
            "INSERT INTO litepost_outbox (topic, type, payload) VALUES ('jobs', ?, json_object('number', ?))",
            name,
            number,
        )

    assert "12 delivered, 0 dead" in site.cli("run", "--until-idle")
