"""The Django app, driven through manage.py and pytest-django in a copy of examples/django."""

from __future__ import annotations

import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

import litepost
from conftest import ROOT, log
from litepost import schema

EXAMPLE = ROOT / "examples" / "django"


class Project:
    def __init__(self, directory: Path, program: str) -> None:
        self.directory, self.database = directory, directory / "shop.db"
        self.interpreter = sys.executable
        self.env = {**os.environ, "PATH": f"{Path(program).parent}{os.pathsep}{os.environ['PATH']}"}

    def python(self, *args: str, status: int = 0) -> str:
        command = [self.interpreter, *args]
        done = subprocess.run(command, cwd=self.directory, env=self.env, capture_output=True, text=True, timeout=120)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout + done.stderr

    def manage(self, line: str, status: int = 0) -> str:
        return self.python("manage.py", *line.split(), status=status)

    def append(self, name: str, text: str) -> None:
        with (self.directory / name).open("a") as file:
            file.write(f"\n{text}\n")

    def replace(self, name: str, old: str, new: str) -> None:
        path = self.directory / name
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))

    def delivered(self) -> list[str]:
        lines = (self.directory / "events.jsonl").read_text().splitlines()
        return [json.loads(line)["payload"]["total"] for line in lines]

    def objects(self, name: str = "shop.db") -> list[str]:
        with closing(sqlite3.connect(self.directory / name)) as connection:
            return [row[0] for row in connection.execute("SELECT name FROM sqlite_master WHERE name GLOB 'litepost*'")]


@pytest.fixture
def project(tmp_path: Path, program: str) -> Project:
    ignore = shutil.ignore_patterns("*.db*", "*.jsonl", "__pycache__")
    return Project(shutil.copytree(EXAMPLE, tmp_path / "my shop", ignore=ignore), program)


def test_the_example_from_creation_to_delivery(project):
    for line in (EXAMPLE / "README.md").read_text().splitlines():
        if line.startswith("python manage.py "):
            assert "WARNING" not in project.manage(line.removeprefix("python manage.py "))
    assert project.delivered() == ["49.90"]
    project.manage("makemigrations --check")
    project.manage("place_order Bob 0.10")
    project.replace("shop/models.py", "max_length=50", "max_length=80, null=True")
    assert "litepost" not in project.manage("makemigrations")
    assert 'CREATE TABLE "new__shop_order"' in project.manage("sqlmigrate shop 0002")
    project.manage("migrate")
    assert "Ran 3 tests" in project.manage("test")
    # On a real database, flush keeps pending events and positions.
    project.manage("flush --noinput")
    project.manage("place_order Eve 3.00")
    assert log(project.database, "seq")[-2:] == [(2,), (3,)]
    project.manage("litepost run --until-idle --settings settings")
    assert project.delivered() == ["49.90", "0.10", "3.00"]
    project.manage("litepost verify")


def test_each_schema_version_has_a_migration():
    migrations = (Path(litepost.__file__).parent / "django" / "migrations").glob("0*.py")
    # The first is for version 2. The one for tracked jobs changes no version.
    assert len([each for each in migrations if each.stem != "0003_tracked_jobs"]) == schema.VERSION - 1


def test_an_existing_outbox_is_adopted_and_upgraded(project):
    shutil.copy(ROOT / "tests/release/format-1/shop.db", project.database)
    before = log(project.database)
    assert "DROP VIEW" in project.manage("sqlmigrate litepost 0001")
    project.manage("migrate")
    assert litepost.migrate(project.database) == (3, 3)
    project.manage("migrate litepost zero --fake")
    project.manage("migrate")
    assert log(project.database) == before


def test_sqlmigrate_prints_a_working_script_and_changes_nothing(project):
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript(project.manage("sqlmigrate litepost 0001"))
        assert litepost.migrate(connection) == (3, 3)
    assert project.objects() == []


def test_reversing_keeps_undelivered_events(project):
    project.manage("migrate")
    project.manage("place_order Ada 1.00")
    assert "DROP" not in project.manage("sqlmigrate litepost 0001 --backwards")
    assert "undelivered events" in project.manage("migrate litepost zero", status=1)
    project.manage("litepost run --until-idle")
    project.manage("migrate litepost zero")
    assert project.objects() == []
    project.manage("migrate")
    project.manage("place_order Ada 2.00")
    project.manage("litepost run --until-idle")
    assert project.delivered() == ["1.00", "2.00"]


ROUTED = """
DATABASES["events"] = {**DATABASES["default"], "NAME": BASE_DIR / "events.db"}
class Router:
    def allow_migrate(self, db, app_label, **hints):
        return db == "events" if app_label == "litepost" else None
DATABASE_ROUTERS = [Router()]
"""

USING = """
import pytest, litepost
from django.db import transaction
from litepost.django import enqueue, enqueue_many
with transaction.atomic(), pytest.raises(litepost.NoTransaction):
    enqueue("t", {}, using="events")
with transaction.atomic(using="events"):
    enqueue("t", {"total": "1"}, using="events")
    enqueue_many([litepost.Event("t", {"total": "2"})], using="events")
"""


def test_routers_and_using(project):
    project.append("settings.py", ROUTED)
    project.manage("migrate")
    project.manage("migrate --database events")
    assert project.objects() == []
    project.python("manage.py", "shell", "-c", USING)
    project.manage("litepost --database events run --until-idle")
    assert project.delivered() == ["1", "2"]


def test_another_kind_of_database_gets_no_outbox(project):
    project.append("settings.py", "DATABASES = {'default': {'ENGINE': 'django.db.backends.dummy'}}")
    assert "litepost.W002" in project.manage("check")
    assert "is not SQLite or PostgreSQL" in project.manage("litepost run", status=1)


def test_the_check_asks_for_immediate_transactions(project):
    project.append("settings.py", 'DATABASES["default"]["OPTIONS"] = {}')
    assert "['transaction_mode'] = 'IMMEDIATE'" in project.manage("check --fail-level WARNING", status=1)
    project.append("settings.py", 'DATABASES["default"]["ENGINE"] = "litepost.django.sqlite3"')
    project.manage("check --fail-level WARNING")
    code = (
        "import pytest, sqlite3\nfrom django.db import transaction\n"
        "with transaction.atomic(), pytest.raises(sqlite3.OperationalError, match='locked'):\n"
        "    sqlite3.connect('shop.db', timeout=0).execute('BEGIN IMMEDIATE')"
    )
    project.python("manage.py", "shell", "-c", code)


def test_the_command_passes_on_signals_and_the_exit_status(project):
    project.manage("migrate")
    project.manage("place_order Ada 1.00")
    project.append("litepost.toml", '[app.shop.sink.out]\ntype = "stdout"')
    command = [sys.executable, project.directory / "manage.py", "litepost", "run", "-c", "my shop/litepost.toml"]
    with subprocess.Popen(command, cwd=project.directory.parent, env=project.env, stdout=subprocess.PIPE) as relay:
        try:
            assert b"OrderPlaced" in relay.stdout.readline()
        finally:
            relay.send_signal(signal.SIGTERM)
        assert relay.wait(60) == 0
    assert "missing.toml" in project.manage("litepost run --config missing.toml", status=1)
    project.replace("litepost.toml", "${LITEPOST_DATABASE:-shop.db}", "other.db")
    assert "does not deliver from" in project.manage("litepost run --until-idle", status=1)


def test_the_command_runs_an_application_with_its_own_flags(project):
    script = "import os, sys; os.system(f'{sys.executable} manage.py migrate'); print(sys.argv[1:]); sys.exit(3)"
    application = ["--", sys.executable, "-c", script, "--settings", "mine"]
    assert "['--settings', 'mine']" in project.python("manage.py", "litepost", "run", *application, status=3)
    project.python("manage.py", "litepost", "run", "--", sys.executable, "manage.py", "place_order", "Ada", "1.00")
    assert project.delivered() == ["1.00"]


ISOLATED = """
from django.core.management import call_command
from litepost.django import enqueue

class Twice:
    def test_a(self):
        with transaction.atomic():
            self.assertEqual(enqueue("t", {}, key=1, version=1, dedup_key="d").seq, 1)
    test_b = test_a

class Plain(Twice, TestCase):
    def test_flush(self):
        self.test_a()
        call_command("flush", interactive=False)
        self.test_a()

class Serialized(Twice, TransactionTestCase):
    serialized_rollback = True

class FewApps(Twice, TransactionTestCase):
    available_apps = ["shop"]
"""


@pytest.mark.parametrize(
    ("test", "flags"), [({}, "--parallel 2"), ({"NAME": "test.db"}, "--reverse"), ({"MIGRATE": False}, "")]
)
def test_tests_are_isolated(project, test, flags):
    project.append("settings.py", f'DATABASES["default"]["TEST"] = {test!r}')
    if sys.version_info >= (3, 14):  # Django 5.2 cannot clone a SQLite database for the new default, forkserver.
        project.append("settings.py", "import multiprocessing; multiprocessing.set_start_method('spawn', force=True)")
    project.append("shop/tests.py", ISOLATED)
    assert "Ran 10 tests" in project.manage(f"test {flags}")
    assert not project.database.exists()


PYTEST = """
import pytest
from shop.models import place_order
pytest_plugins = ["litepost.testing"]

@pytest.mark.parametrize("total", [1, 2])
def test_rolled_back(litepost_outbox, total):
    place_order("Ada", total)
    litepost_outbox.assert_enqueued("orders")

@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("total", [1, 2])
def test_committed(litepost_outbox, total):
    assert not litepost_outbox.database.in_atomic_block
    place_order("Ada", total)
    litepost_outbox.assert_enqueued("orders")
"""


@pytest.mark.parametrize("flag", ["--migrations", "--no-migrations"])
def test_pytest_django(project, flag):
    project.append("test_orders.py", PYTEST)
    assert "7 passed" in project.python("-m", "pytest", "--ds=settings", flag, "test_orders.py", "shop/tests.py")
    assert not project.database.exists()
