"""An Alembic project from `alembic init` to a downgrade."""

from __future__ import annotations

import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.operations import Operations

import litepost
import litepost.alembic
from conftest import ROOT, log
from litepost.inbox import Inbox

MODELS = """
import sqlalchemy as sa
metadata = sa.MetaData()
sa.Table("orders", metadata, sa.Column("id", sa.Integer, primary_key=True), sa.Column("total", sa.Integer, nullable=True))
"""


def alembic(line: str, status: int = 0) -> str:
    done = subprocess.run([sys.executable, "-m", "alembic", *line.split()], capture_output=True, text=True)
    assert done.returncode == status, done.stdout + done.stderr
    assert "Warning" not in done.stderr
    return done.stderr if status else done.stdout


def replace(name: str, old: str, new: str) -> None:
    text = Path(name).read_text()
    assert old in text
    Path(name).write_text(text.replace(old, new))


def sql(script: str) -> list[str]:
    """Runs a script, and returns the names of the database's objects."""
    with closing(sqlite3.connect("shop.db")) as connection:
        connection.executescript(script)
        return [row[0] for row in connection.execute("SELECT name FROM sqlite_master")]


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    alembic("init db")
    Path("models.py").write_text(MODELS)
    replace("alembic.ini", "driver://user:pass@localhost/dbname", "sqlite:///shop.db")
    replace(
        "db/env.py", "target_metadata = None", "import litepost.alembic\nfrom models import metadata as target_metadata"
    )
    Path("db/versions/a.py").write_text(
        "import litepost.alembic\nrevision, down_revision = 'a', None\n"
        "def upgrade(): litepost.alembic.install()\ndef downgrade(): litepost.alembic.uninstall()\n"
    )


@pytest.mark.parametrize("hook", ["include_name", "include_object"])
def test_the_life_cycle(project, program, hook):
    replace(
        "db/env.py",
        "connection=connection,",
        f"connection=connection, render_as_batch=True, {hook}=litepost.alembic.{hook},",
    )
    alembic("upgrade head")
    alembic("revision --autogenerate --rev-id b")
    alembic("upgrade head")
    with litepost.Outbox("shop.db") as outbox:
        outbox.enqueue("orders", {"id": 1})
    replace("models.py", "nullable=True", "nullable=False")
    alembic("revision --autogenerate --rev-id c")
    alembic("upgrade head")
    alembic("check")
    assert [path.name for path in Path("db/versions").glob("*.py") if "litepost" in path.read_text()] == ["a.py"]
    # The application's own table is not hidden, whatever its name.
    sql("CREATE TABLE litepost_stamps (id INTEGER)")
    assert "litepost_stamps" in alembic("check", status=255)
    sql("DROP TABLE litepost_stamps")

    assert "undelivered events" in alembic("downgrade base", status=1)
    assert len(log("shop.db")) == 1
    shutil.copy(ROOT / "examples/minimal.toml", "litepost.toml")
    for command in (["run", "--until-idle"], ["verify"]):
        subprocess.run([program, *command], check=True, capture_output=True)
    assert len(Path("events.jsonl").read_text().splitlines()) == 1
    alembic("downgrade base")
    assert [name for name in sql("") if "litepost" in name] == []


def test_offline(project):
    script = alembic("upgrade head --sql")
    assert not Path("shop.db").exists()
    sql(script)
    assert litepost.migrate("shop.db") == (3, 3)
    assert "litepost_outbox" in sql(alembic("downgrade a:base --sql"))
    alembic("upgrade head")


@pytest.mark.parametrize("offline", [False, True])
def test_upgrading_format_1(project, offline):
    shutil.copy(ROOT / "tests/release/format-1/shop.db", ".")
    before = log("shop.db")
    replace("db/versions/a.py", "alembic.install()", "alembic.install(from_version=1)")
    sql(alembic("upgrade head --sql") if offline else alembic("upgrade head"))
    assert litepost.migrate("shop.db") == (3, 3)
    assert log("shop.db") == before


def test_autogenerate_keeps_an_inbox_of_any_name_but_not_a_table_named_inbox():
    with sa.create_engine("sqlite://").begin() as connection:
        context = MigrationContext.configure(connection, opts={"include_object": litepost.alembic.include_object})
        for statement in Inbox("handled", results=True).schema_statements("sqlite"):
            Operations(context).execute(statement)
        Operations(context).execute("CREATE TABLE inbox (message_id TEXT PRIMARY KEY, scope TEXT, processed_at INT)")
        assert len(sa.inspect(connection).get_indexes("handled")) == 1
        changes = compare_metadata(context, sa.MetaData())
    assert [(change, table.name) for change, table in changes] == [("remove_table", "inbox")]
