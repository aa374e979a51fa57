"""``manage.py litepost ...`` runs the litepost program on a database from the settings.

Invariant: from the command line this process becomes the program, so signals and the exit status are the program's.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import DEFAULT_DB_ALIAS, connections

from litepost.__main__ import find_program
from litepost._location import database_path
from litepost.django._postgres import database_url

__all__ = ["Command"]


class Command(BaseCommand):
    """The ``litepost`` management command."""

    help = "Runs a litepost command, such as `run` or `status`, with LITEPOST_DATABASE set to Django's database."

    def add_arguments(self, parser: CommandParser) -> None:
        """Everything after the name of the litepost command belongs to that command."""
        parser.add_argument("--database", default=DEFAULT_DB_ALIAS, choices=tuple(connections), help="database alias")
        # One argument, because argparse drops a `--` between two.
        parser.add_argument("command", nargs=argparse.PARSER, help="the litepost command, with its arguments")

    def handle(self, *_: Any, **options: Any) -> None:
        """Runs the program."""
        database = _database(options["database"])
        # In the environment, because other users can read a command line and a URL may hold a password.
        environment = {**os.environ, "LITEPOST_DATABASE": str(database)}
        environment["LITEPOST_PYTHON"] = os.environ.get("LITEPOST_PYTHON") or sys.executable
        words: list[str] = options["command"]
        # What follows `--` is an application's command line.
        end = words.index("--") if "--" in words else len(words)
        # Django has already applied these two, wherever they were given.
        _applied, arguments = _extract(words[1:end], ["--settings"], ["--pythonpath"])
        program = find_program()
        if words[0] == "run":
            _require_configured(program, arguments, environment, database)
        command = [program, words[0], *arguments, *words[end:]]
        if os.name == "posix" and getattr(self, "_called_from_command_line", False):
            connections.close_all()
            sys.stdout.flush()
            os.execve(program, command, environment)  # noqa: S606 (no shell)
        status = subprocess.run(command, env=environment, check=False).returncode  # noqa: S603
        if status != 0:
            raise CommandError(f"litepost exited with status {status}", returncode=status)


def _database(alias: str) -> Path | str:
    """The file of a SQLite database, or the URL of a PostgreSQL one."""
    connection: Any = connections[alias]
    if connection.vendor == "postgresql":
        return database_url(connection)
    if connection.vendor != "sqlite":
        raise CommandError(f"the database {alias!r} is not SQLite or PostgreSQL; choose another with --database ALIAS")
    try:
        return database_path(connection.settings_dict["NAME"]).absolute()
    except ValueError as error:
        raise CommandError(f"the relay needs a file, and the database {alias!r} does not name one") from error


def _extract(arguments: list[str], *flags: list[str]) -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for names in flags:
        parser.add_argument(*names)
    return parser.parse_known_args(arguments)


def _require_configured(program: str, arguments: list[str], environment: dict[str, str], database: Path | str) -> None:
    """Refuses to start a relay that would deliver from other databases only."""
    config = _extract(arguments, ["--config", "-c"])[0].config
    command = [program, "check", "--json", *([f"--config={config}"] if config else [])]
    report = subprocess.run(command, env=environment, capture_output=True, check=False)  # noqa: S603
    if report.returncode != 0:
        # The relay reports an invalid configuration itself.
        return
    configured: list[str] = [outbox["database"] for outbox in json.loads(report.stdout)["outboxes"]]
    if isinstance(database, Path):
        name, found = database, database.resolve() in [Path(each).resolve() for each in configured]
    else:
        # By name only: the relay may reach the same server as another user, or without the application's pooler.
        name = unquote(_database_name(database))
        found = name in [_database_name(each) for each in configured if each.startswith("postgres://")]
    if not found:
        raise CommandError(f'the configuration does not deliver from {name}; set database = "${{LITEPOST_DATABASE}}"')


def _database_name(url: str) -> str:
    return url.split("/", 3)[-1].partition("?")[0]
