"""The inbox in Django's transactions, on each database and PostgreSQL driver."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest

# A process of its own, because Django is configured once and then keeps its driver.
CONSUMER = """
import json, sys
from datetime import timedelta

driver, database = sys.argv[1], json.loads(sys.argv[2])
if driver == "psycopg2":
    sys.modules["psycopg"] = None
if driver == "pymysql":
    import pymysql
    pymysql.install_as_MySQLdb()

import django, pytest
from django.conf import settings
from django.db import OperationalError, connection, connections, migrations, transaction
from litepost import NoTransaction
from litepost.inbox import Inbox, InboxCleaner, InboxError, PayloadMismatch, digest_of, is_retryable

settings.configure(DEBUG=True, DATABASES={"default": database, "other": dict(database)})
django.setup()
assert connection.Database.__name__.startswith(driver)
inbox = Inbox("django 100%s", results=True, digests=True)
cleaner = InboxCleaner(inbox, timedelta(0), redelivery=timedelta(0))
with connection.schema_editor() as editor:
    dialect = connection.vendor.replace("postgresql", "postgres")
    migrations.RunSQL(inbox.schema(dialect)).database_forwards("app", editor, None, None)

with pytest.raises(NoTransaction):
    inbox.claim(connection, "s", "1")
with pytest.raises(ZeroDivisionError), transaction.atomic():
    assert inbox.claim(connection, "s", "1")
    raise ZeroDivisionError
with transaction.atomic():
    assert [inbox.claim(connection, "s", "1", digest=digest_of(b"a")) for _ in range(2)] == [True, False]
    inbox.record(connection, "s", "1", b"\\0done")
    with pytest.raises(InboxError, match="one of its own"):
        cleaner.run(connection)
with transaction.atomic("other"):
    assert inbox.claim_or_answer(connections["other"], "s", "1") == (False, b"\\0done")
with pytest.raises(PayloadMismatch), transaction.atomic():
    inbox.claim(connection, "s", "1", digest=digest_of(b"b"))

impatient = {
    "sqlite": "PRAGMA busy_timeout = 0",
    "postgres": "SET lock_timeout = 1",
    "mysql": "SET innodb_lock_wait_timeout = 1",
}
connections["other"].cursor().execute(impatient[dialect])
transaction.set_autocommit(False)
assert inbox.claim(connection, "s", "2")
with pytest.raises(OperationalError) as found, transaction.atomic("other"):
    inbox.claim(connections["other"], "s", "2")
assert is_retryable(found.value)
transaction.rollback()
transaction.set_autocommit(True)
assert cleaner.run(connection).deleted_count == 1
"""


@pytest.mark.parametrize("driver", ["sqlite3", "psycopg", "psycopg2", "pymysql"])
def test_claims_and_cleanup(driver: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    server = {"HOST": "127.0.0.1", "USER": "test", "PASSWORD": "test"}
    if driver == "sqlite3":
        engine, database = "sqlite3", {"NAME": str(tmp_path / "consumer.db")}
    elif driver == "pymysql":
        engine, database = "mysql", {**server, "NAME": "test", "PORT": request.getfixturevalue("mariadb")}
    else:
        url = urlsplit(request.getfixturevalue("empty_postgres"))
        engine, database = "postgresql", {**server, "NAME": url.path[1:], "PORT": url.port}
    settings = json.dumps({"ENGINE": f"django.db.backends.{engine}", **database})
    done = subprocess.run([sys.executable, "-c", CONSUMER, driver, settings], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
