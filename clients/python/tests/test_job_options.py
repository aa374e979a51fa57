"""A job's own retries and uniqueness: at its definition, and under the real relay."""

import json
import re
import time
from datetime import timedelta

import pytest

import litepost
from conftest import log
from litepost import testing
from servers import free_port
from test_handler_jobs import SHARED
from test_handler_jobs import jobs as site  # noqa: F401
from waiting import until

# ruff: noqa: F811


@pytest.mark.parametrize(
    "options",
    [
        *({"max_attempts": value} for value in (0, True, 2.0, 2**32)),
        *({"retry_delay": value} for value in (-1, "60", True, float("nan"), timedelta(days=1, seconds=1))),
        {"unique": "yes"},
    ],
)
def test_a_wrong_option_is_refused_at_the_definition(options):
    with pytest.raises((TypeError, ValueError), match=next(iter(options))):
        litepost.Jobs().job(name="export", **options)(lambda: None)


def test_equal_unique_jobs_get_one_key_and_keep_their_order(tx, path):
    index = litepost.Jobs().job(name="index", unique=True)(lambda row, language: None)
    index.enqueue(tx, [{"b": 1, "a": 2}], "en")
    index.using(key="").enqueue(tx, language="en", row=[{"a": 2, "b": 1}])
    index.enqueue(tx, 2, "en")
    index.using(key=7).enqueue(tx, 1, "en")
    tx.commit()

    first, equal, other, keyed = log(path, "key, payload")
    assert first == (equal[0], '{"row":[{"b":1,"a":2}],"language":"en"}')
    assert first[0].startswith("index:")
    assert other[0] != first[0]
    assert keyed == ("7", '{"row":1,"language":"en"}')


def test_the_upper_decorator_of_a_rename_inherits_what_it_does_not_set(tx, path):
    jobs, attempts = litepost.Jobs(), []
    lower = jobs.job(name="new", topic="slow", unique=True, takes_event=True)(
        lambda event: attempts.append(event.attempt)
    )
    jobs.job(name="old")(lower).enqueue(tx)
    jobs.job(name="older", topic="fast", unique=False)(lower).enqueue(tx)
    tx.commit()

    assert log(path, "type, topic, key IS NOT NULL") == [("old", "slow", 1), ("older", "fast", 0)]
    testing.deliver(tx, jobs)
    assert attempts == [1, 1]


def test_a_job_of_another_set_passes_nothing_on(tx, path):
    other = litepost.Jobs("other").job(name="export", unique=True)(lambda: None)
    litepost.Jobs().job(name="export")(other).enqueue(tx)
    tx.commit()

    assert log(path, "topic, key") == [("jobs", None)]


@pytest.mark.parametrize("option", ["deliver_after", "expires_at"])
def test_every_positive_number_below_ten_to_the_eleventh_is_refused(tx, path, option):
    export = litepost.Jobs().job(name="export")(lambda: None)
    for number in [1, 14 * 86_400_000, 10**11 - 1]:
        with pytest.raises(ValueError, match=f"{option}=timedelta"):
            export.using(**{option: number}).enqueue(tx)

    for number in [0, 1_800_000_000_000]:
        export.using(**{option: number}).enqueue(tx)
    tx.commit()
    assert len(log(path)) == 2


JOBS = f"""
import asyncio, dataclasses, os, socket, time, litepost
from litepost.handler import Permanent, Retry

jobs = litepost.Jobs()

def note(*words):
    with open("calls", "a") as calls:
        calls.write(" ".join(map(str, words)) + "\\n")

def connect():
    socket.create_connection(("127.0.0.1", {free_port()}))

@jobs.job(name="many")
@jobs.job(name="lower", max_attempts=12, retry_delay=0)
async def many():
    raise KeyError("total")

@jobs.job(max_attempts=2, retry_delay=lambda attempt: [0][attempt - 1])
def refused(): connect()

@jobs.job(max_attempts=2, retry_delay=0)
def crashes(): os._exit(3)

@jobs.job(max_attempts=1)
def overruns(): time.sleep(600)

@jobs.job(max_attempts=3, retry_delay=3600)
def asks(): raise Retry(0)

@jobs.job(max_attempts=3, retry_delay=lambda attempt: 10**400)
def waits(): raise KeyError("total")

@jobs.job(max_attempts=3)
def gives_up(): raise Permanent("never")

@jobs.job(retry_delay=lambda attempt: 1 / 0)
def has_broken_delay(): pass

@jobs.job(unique=True)
def index(row: int = 0, is_down: bool = False):
    connect() if is_down else note("index", row)

@jobs.job
def mail(): note("mail", "sent")

def fan_out(event):
    for name in ("index", "mail"):
        jobs(dataclasses.replace(event, type=name))
"""


def start(site, events, *keys, function="jobs"):
    (site.folder / "jobs.py").write_text(JOBS)
    site.configure("ordering = 'keyed'", *keys, function=function)
    site.sql(
        "INSERT INTO litepost_outbox (topic, type, key, payload) "
        "SELECT 'jobs', json_extract(value, '$[0]'), json_extract(value, '$[1]'), json_extract(value, '$[2]') FROM json_each(?)",
        json.dumps([[name, None, {}] if isinstance(name, str) else name for name in events]),
    )
    site.spawn("run")


def dead(site):
    return site.sql("SELECT type, attempts, reason, error_code FROM litepost_dead ORDER BY seq")


@pytest.mark.parametrize("processes", ["concurrency = 1", f"concurrency = 2\n{SHARED}"])
def test_own_retries_apply_to_every_failure_and_keep_its_error(site, processes):
    start(site, ["many", "refused", "asks", "has_broken_delay", "crashes"], processes)
    until(lambda: len(dead(site)) == 4 and site.delivered() == 1)

    assert dead(site) == [
        ("many", 12, "max_attempts", "KeyError"),
        ("refused", 2, "max_attempts", "connect_failed"),
        ("asks", 3, "max_attempts", "retry_requested"),
        ("crashes", 2, "max_attempts", "exited"),
    ]
    # Each process warns once, and each of the two crashes starts another.
    assert 1 <= site.log().count("using the sink's backoff") <= 3


def test_own_retries_apply_to_a_timeout(site):
    start(site, ["overruns"], "timeout = '4s'")

    assert until(lambda: dead(site)) == [("overruns", 1, "max_attempts", "timeout")]


def test_lists_show_the_limit_that_applies(site):
    start(site, ["waits", "gives_up", ["overruns", None, {"unknown": 1}]], "retry = { first = '1h', cap = '1h' }")
    until(lambda: dead(site) and len(site.sql("SELECT 1 FROM litepost_blocked")) == 2)

    blocked = site.cli("blocked")
    assert "attempt 1 of 3: KeyError: 'total'\n" in blocked
    assert "attempt 1 of 10: TypeError: overruns: this release has no parameter" in blocked
    assert "attempt 1 of 3: litepost.handler.Permanent: never\n" in site.cli("dead", "list")
    assert "max_attempts" not in site.cli("dead", "show", "1")

    [(next_attempt,)] = site.sql("SELECT next_attempt FROM litepost_blocked WHERE first_seq = 1")
    assert next_attempt / 1000 - time.time() == pytest.approx(86_400, abs=300)


def test_a_thousand_equal_jobs_run_once_and_count_as_delivered(site):
    start(site, [["index", f"row-{row}", {"row": row}] for row in (1, 2) * 1000], "concurrency = 2", "rate_limit = 2")
    until(lambda: site.delivered() == 2000)

    assert sorted(site.keys("index")) == ["1", "2"]


def test_a_job_that_is_only_unique_keeps_the_detection_of_outages(site):
    start(site, [["index", None, {"is_down": True}]])

    assert until(lambda: site.sql("SELECT attempts, error_code FROM litepost_blocked")) == [(0, "connect_failed")]


def test_options_do_not_apply_to_a_handler_that_runs_other_jobs(site):
    start(site, [["order", "7", {}]] * 3, function="fan_out")
    until(lambda: site.delivered() == 3)

    assert len(site.calls("mail")) == 3
    assert site.log().count("retries and uniqueness are ignored") == 1


def test_one_job_as_the_handler_serves_its_whole_set(site):
    start(site, [["index", None, {"row": 1}]], function="mail")
    until(lambda: site.delivered() == 1)

    assert (site.keys("index"), site.calls("mail")) == (["1"], [])


def test_two_sinks_that_name_jobs_of_one_set_run_no_job_twice(site):
    (site.folder / "jobs.py").write_text(JOBS)
    site.configure("ordering = 'keyed'", function="jobs")
    config = site.folder / "litepost.toml"
    first_sink = re.search(r"\[app\.\w+\.sink\.\w+\].*", config.read_text(), re.S)[0]
    config.write_text(config.read_text() + "\n" + first_sink.replace("]", "2]", 1).replace("jobs:jobs", "jobs:mail"))
    site.sql("""INSERT INTO litepost_outbox (topic, type, payload) VALUES ('jobs', 'index', '{"row":1}')""")

    assert "so a job could run twice" in site.cli("run", "--until-idle")
    assert site.keys("index") == ["1"]


def test_a_handler_that_is_a_job_of_two_sets_is_refused(path):
    def mail(): ...

    sets = [litepost.Jobs(), litepost.Jobs()]
    first, _ = (jobs.job(mail) for jobs in sets)
    with pytest.raises(TypeError, match="several sets"):
        testing.deliver(path, first)
