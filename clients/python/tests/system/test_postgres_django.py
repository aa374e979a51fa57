"""The Django example with only its DATABASES changed to PostgreSQL."""

from __future__ import annotations

import shutil
from urllib.parse import urlsplit

import pytest

import litepost
from litepost import testing
from test_django_app import EXAMPLE, Project
from test_postgres_enqueue import sql
from test_postgres_schema import OBJECTS

PASSWORD = "hunter2@/ %?"


def configure(directory, program, url, **overrides):
    ignore = shutil.ignore_patterns("*.db*", "*.jsonl", "__pycache__")
    project = Project(shutil.copytree(EXAMPLE, directory / "shop", ignore=ignore), program)
    parts = urlsplit(url)
    settings = {"ENGINE": "django.db.backends.postgresql", "NAME": parts.path[1:], "USER": parts.username}
    settings |= {"PASSWORD": PASSWORD, "HOST": parts.hostname, "PORT": parts.port, **overrides}
    project.append("settings.py", f"DATABASES = {{'default': {settings!r}}}")
    return project


@pytest.fixture
def project(tmp_path, empty_postgres):
    return configure(tmp_path, tmp_path / "no-program", empty_postgres)


def totals(url):
    return [event.payload["total"] for event in testing.events(url)]


def test_migrations_and_flush(project, empty_postgres):
    url = empty_postgres
    script = project.manage("sqlmigrate litepost 0001")
    assert sql(url, OBJECTS) == []
    assert "WARNING" not in project.manage("migrate")
    project.manage("place_order Ada 1.00")
    project.manage("flush --noinput")
    assert totals(url) == ["1.00"]
    assert "undelivered events" in project.manage("migrate litepost zero", status=1)
    testing.reset(url)
    project.manage("migrate litepost zero")
    assert sql(url, OBJECTS) == []
    sql(url, script)
    assert litepost.migrate(url) == (2, 2)


def test_recorded_migrations_that_were_copied_from_sqlite(project, empty_postgres):
    url = empty_postgres
    project.manage("migrate shop")
    for name in ("0001_initial", "0002_cancel", "0003_tracked_jobs"):
        sql(url, f"INSERT INTO django_migrations (app, name, applied) VALUES ('litepost', '{name}', now())")
    assert "No migrations to apply" in project.manage("migrate")
    project.manage("place_order Ada 1.00")
    # An outbox that another role has created stays as it is.
    sql(url, "CREATE ROLE django LOGIN; GRANT SELECT ON django_migrations TO django")
    project.append("settings.py", "DATABASES['default']['USER'] = 'django'")
    project.manage("migrate")
    assert totals(url) == ["1.00"]


ISOLATED = """
import litepost
from litepost.django import cancel, enqueue

class Twice:
    def test_a(self):
        with transaction.atomic():
            self.assertFalse(enqueue("t", b"\\0", key=1, version=1, dedup_key="d").duplicate)
            with self.assertRaises(litepost.DuplicateVersion):
                enqueue("t", "%s", key=1, version=1)
            self.assertIs(cancel(topic="t", dedup_key="d"), False)
        self.assertEqual([event.payload for event in events(connection)], [b"\\0"])
    test_b = test_a

class Plain(Twice, TestCase):
    pass

class FewApps(Twice, TransactionTestCase):
    available_apps = ["shop"]

    def test_outside(self):
        with self.assertRaises(litepost.NoTransaction):
            enqueue("t", {})
"""


@pytest.mark.parametrize(
    "settings",
    [
        "",
        "DATABASES['default'] |= {'TEST': {'MIGRATE': False}, 'OPTIONS': {'server_side_binding': True}}",
        "import sys; sys.modules['psycopg'] = None",
    ],
    ids=["psycopg", "no-migrations", "psycopg2"],
)
def test_tests_are_isolated(project, empty_postgres, settings):
    project.append("settings.py", settings)
    project.append("shop/tests.py", ISOLATED)
    assert "Ran 8 tests" in project.manage("test")
    assert sql(empty_postgres, OBJECTS) == []


def test_the_command_delivers_from_postgres(tmp_path, program, empty_postgres):
    # The port comes from libpq's environment, which the relay does not read.
    project = configure(tmp_path, program, empty_postgres, PORT="", OPTIONS={"connect_timeout": 30})
    project.env["PGPORT"] = str(urlsplit(empty_postgres).port)
    project.manage("migrate")
    project.manage("place_order Ada 1.00")
    output = project.manage("litepost run --until-idle") + project.manage("litepost status")
    assert project.delivered() == ["1.00"]
    project.replace("litepost.toml", "${LITEPOST_DATABASE:-shop.db}", f"{empty_postgres}_other")
    refusal = project.manage("litepost run --until-idle", status=1)
    assert "does not deliver from shop_" in refusal
    assert "hunter2" not in output + refusal
