"""Statuses, cancellations and hooks, with ``deliver`` in the relay's place. The system tier repeats this on PostgreSQL."""

import asyncio
import contextlib
import time
import uuid
from datetime import datetime, timedelta, timezone
from decimal import Decimal

import pytest

import litepost
from litepost import DeadJob, job_status, testing
from litepost.handler import Event, Permanent


@pytest.fixture
def db(tx):
    """A connection with a transaction open."""
    return tx


@pytest.fixture
def jobs():
    return litepost.Jobs()


def summary(db, id):
    status = job_status(db, id)
    return status.state, status.attempt, status.progress, status.result, status.reason, status.error


def test_a_stored_event_means_that_its_job_waits(db, jobs):
    export = jobs.job(name="export", track=True)(lambda: None)
    given = uuid.uuid4()
    export.using(id=given, headers={"tenant": "a"}).enqueue(db)
    later = export.using(deliver_after=timedelta(hours=1)).enqueue(db).id
    untracked = jobs.job(name="ping")(lambda: None).enqueue(db).id

    status = job_status(db, given)
    assert status == litepost.JobStatus("waiting", 0, None, None, None, None, False, status.updated_at)
    assert status.updated_at == pytest.approx(time.time() * 1000, abs=600_000)
    assert (status.finished, job_status(db, later).state) == (False, "scheduled")
    assert [job_status(db, id) for id in (untracked, "unknown", "a\0b", None)] == [None] * 4
    headers = [event.headers for event in testing.events(db)]
    assert headers == [{"tenant": "a", "litepost-track": "1"}, {"litepost-track": "1"}, {}]


def test_the_id_of_a_tracked_job_has_at_most_200_bytes(db, jobs):
    export = jobs.job(name="export", track=True)(lambda: None)
    assert job_status(db, export.using(id="é" * 100).enqueue(db).id).state == "waiting"
    with pytest.raises(litepost.EventRefused, match="at most 200 bytes"):
        export.using(id="é" * 100 + "x").enqueue(db)


def test_a_job_leaves_its_last_progress_and_its_result(db, jobs):
    @jobs.job(track=True)
    def total():
        litepost.progress(10)
        litepost.progress({"percent": 40})
        return {"total": Decimal("49.90")}

    @jobs.job(track=True)
    async def count():
        await asyncio.to_thread(litepost.progress, 0)
        return 0

    ids = [job.enqueue(db).id for job in (total, count)]
    testing.deliver(db, jobs)
    assert [summary(db, id) for id in ids] == [
        ("done", 1, {"percent": 40}, {"total": "49.90"}, None, None),
        ("done", 1, 0, 0, None, None),
    ]
    assert total() == {"total": Decimal("49.90")}


def test_a_value_that_cannot_be_stored_is_an_error_and_repeats_nothing(db, jobs):
    @jobs.job(track=True)
    def export(progress: int, result: int):
        litepost.progress("earlier")
        litepost.progress("x" * (progress - 2))
        return "x" * (result - 2) if result else {1}

    ids = [export.enqueue(db, *sizes).id for sizes in [(4096, 65_536), (4097, 2), (2, 65_537), (2, 0)]]
    assert len(testing.deliver(db, jobs)) == 4
    statuses = [job_status(db, id) for id in ids]
    assert [(each.state, len(each.progress), each.result and len(each.result)) for each in statuses] == [
        ("done", 4094, 65_534),
        ("done", 7, ""),
        ("done", 0, None),
        ("done", 0, None),
    ]
    assert [each.error for each in statuses] == [
        None,
        "the progress was not stored: it has 4097 bytes of JSON, and the limit is 4096",
        "the result was not stored: it has 65537 bytes of JSON, and the limit is 65536",
        "the result was not stored: it cannot be encoded as JSON: Object of type set is not JSON serializable",
    ]


def test_a_waiting_retrying_or_scheduled_job_is_cancelled_once_and_never_runs(db, jobs):
    calls = []

    @jobs.job(track=True)
    def export(name: str):
        calls.append(name)
        if name == "retrying":
            raise KeyError("total")

    done, retrying, waiting = (export.enqueue(db, name).id for name in ("done", "retrying", "waiting"))
    later = export.using(deliver_after=timedelta(hours=1), dedup_key="7").enqueue(db, "later").id
    with pytest.raises(KeyError):
        testing.deliver(db, jobs)
    assert summary(db, retrying) == ("retrying", 1, None, None, None, "KeyError: 'total'")

    assert [litepost.cancel(db, id) for id in (done, retrying, waiting, waiting)] == [False, True, True, False]
    assert litepost.cancel(db, topic=export.topic, dedup_key=f"{export.name}:7") is True
    assert testing.deliver(db, jobs, now=datetime(2100, 1, 1, tzinfo=timezone.utc)) == []
    assert calls == ["done", "retrying"]
    assert [job_status(db, id).state for id in (done, retrying, waiting, later)] == ["done", *["cancelled"] * 3]
    assert [event.cancelled for event in testing.events(db)] == [False, True, True, True]


def test_only_stop_reaches_a_running_job_and_calls_no_hook(db, jobs):
    seen = []

    @jobs.job(track=True, takes_event=True)
    def export(event):
        litepost.progress(40)
        seen.extend(litepost.cancel(db, event.id, stop=stop) for stop in (False, True, True))
        seen.append(job_status(db, event.id).stopping)
        with contextlib.suppress(Exception):
            litepost.progress(50)
        seen.append("continued")

    export.on_dead(seen.append)
    id = export.enqueue(db).id
    testing.deliver(db, jobs)
    assert testing.deliver(db, jobs) == []
    assert seen == [False, True, False, True]
    assert summary(db, id) == ("cancelled", 1, 40, None, None, None)


def test_a_hook_runs_once_in_the_next_call_for_its_topic(db, jobs):
    calls = []

    @contextlib.contextmanager
    def around(event):
        calls.append((event.topic, event.type, list(event.headers)))
        yield

    @jobs.job(name="old")
    @jobs.job(track=True, takes_event=True)
    def charge(event, fee: Decimal, currency: str = "EUR"):
        raise Permanent("no card")

    @charge.on_dead
    async def charge_died(dead, fee, currency="other"):
        calls.append((dead, fee, currency))
        raise Permanent("the hook has a bug")

    jobs.around = around
    id = charge.using(headers={"tenant": "a"}).enqueue(db, Decimal(5)).id
    with pytest.raises(Permanent, match="no card"):
        testing.deliver(db, jobs, "jobs")
    assert testing.deliver(db, jobs, "other") == testing.deliver(db, calls.append) == []
    with pytest.raises(Permanent, match="has a bug"):
        testing.deliver(db, jobs, "jobs")
    assert testing.deliver(db, jobs) == []

    error = "litepost.handler.Permanent: no card"
    assert calls == [
        ("jobs", "old", ["tenant", "litepost-track"]),
        ("$litepost.dead", "old:dead", ["tenant", "litepost-dead"]),
        (DeadJob(id, "permanent", error, 1), Decimal(5), "EUR"),
    ]
    assert summary(db, id) == ("dead", 1, None, None, "permanent", error)


@pytest.mark.parametrize("track", [False, True])
def test_an_expired_job_calls_its_hook(db, jobs, track):
    calls = []
    export = jobs.job(name="export", track=track)(lambda: calls.append("ran"))
    export.on_dead(calls.append)
    id = export.using(expires_at=timedelta(seconds=-1)).enqueue(db).id

    assert [event.type for event in testing.deliver(db, jobs)] == ["export:dead"]
    assert calls == [DeadJob(id, "expired", None, 0)]
    assert (summary(db, id) if track else None) == (("dead", 0, None, None, "expired", None) if track else None)


def test_a_wrapper_cannot_run_a_tracked_job(db, jobs):
    id = jobs.job(name="export", track=True)(lambda: pytest.fail("it ran")).enqueue(db).id
    with pytest.raises(RuntimeError, match="older than 0.2.0, or the sink names a wrapper"):
        testing.deliver(db, lambda event: jobs(event))
    assert job_status(db, id).state == "waiting"


def test_a_reset_forgets_statuses(db, jobs):
    id = jobs.job(name="export", track=True)(lambda: None).enqueue(db).id
    testing.deliver(db, jobs)
    testing.reset(db)
    assert job_status(db, id) is None


def test_a_wrong_definition_is_refused(jobs):
    export = jobs.job(name="export")(lambda user_id: None)
    with pytest.raises(TypeError, match="track must be True or False"):
        jobs.job(track="yes")
    with pytest.raises(TypeError, match=r"the on_dead hook of export must take \(dead, user_id\)"):
        export.on_dead(lambda dead, id: None)
    with pytest.raises(LookupError, match="unknown on_dead hook 'export:dead'; this handler has hooks for: none"):
        jobs(Event(topic="$litepost.dead", type="export:dead"))

    export.on_dead(lambda dead, **arguments: None)
    with pytest.raises(ValueError, match="already has an on_dead hook"):
        export.on_dead(lambda dead, user_id: None)
