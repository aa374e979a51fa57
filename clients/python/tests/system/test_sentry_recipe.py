"""The recipe of docs/reference/handlers.md, with Sentry's SDK. A transport that writes a file stands in for the server."""

import json
import re

from conftest import ROOT
from test_handler_jobs import jobs as site  # noqa: F401

# ruff: noqa: F811

RECIPE = re.search(r"```python reporting.py\n(.*?)```", (ROOT / "docs/reference/handlers.md").read_text(), re.S)[1]
JOBS = """
import asyncio, functools, json, litepost, sentry_sdk
from litepost.handler import Retry
from sentry_sdk.transport import Transport

class FileTransport(Transport):
    def capture_envelope(self, envelope):
        if report := envelope.get_event():
            with open("reports", "a") as reports:
                print(json.dumps([report["tags"].get("event_id"), report.get("user")]), file=reports)

sentry_sdk.init = functools.partial(sentry_sdk.init, dsn="http://key@127.0.0.1/1", transport=FileTransport)
from reporting import report_errors

jobs = litepost.Jobs()
jobs.around = report_errors

@jobs.job
async def work(user: str | None, ending: str):
    if user:
        sentry_sdk.set_user({"id": user})
    await asyncio.sleep(0)
    if ending == "is cancelled":
        raise asyncio.CancelledError
    if ending != "succeeds":
        raise Retry(3600) if ending == "retries" else KeyError(user)

@jobs.job
def work_sync(user: str | None, ending: str):
    asyncio.run(work(user, ending))
"""


def test_an_error_has_the_user_of_its_own_job(site):
    (site.folder / "reporting.py").write_text(RECIPE)
    (site.folder / "jobs.py").write_text(JOBS)
    site.configure("ordering = 'keyed'", "retry = { first = '1d', cap = '1d' }", function="jobs")
    calls = {"a": ("ada", "succeeds"), "b": (None, "fails"), "c": ("bob", "is cancelled"), "d": (None, "retries")}
    for name in ("work", "work_sync"):
        for id, (user, ending) in calls.items():
            sql = "INSERT INTO litepost_outbox (topic, id, type, payload) VALUES ('jobs', ?, ?, ?)"
            site.sql(sql, f"{name} {id}", name, json.dumps({"user": user, "ending": ending}))

    assert "2 delivered" in site.cli("run", "--until-idle")

    reports = dict(map(json.loads, (site.folder / "reports").read_text().splitlines()))
    assert reports == {"work b": None, "work c": {"id": "bob"}, "work_sync b": None, "work_sync c": {"id": "bob"}}
