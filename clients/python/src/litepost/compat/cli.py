"""sqloutbox's command line as Python functions.

``init`` and ``cmd_verify`` are implemented here. Every other command runs the ``litepost`` program, which accepts
sqloutbox's arguments. A command that fails raises SystemExit with the program's status. As in sqloutbox, help and the
commands that report on files also raise it when they succeed.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from . import _program
from ._scaffold import FILES
from ._turso import TursoWriter
from ._verify import verify_db_path
from .toml import load_config_toml

__all__ = [
    "TursoWriter",
    "cmd_dead_letter",
    "cmd_init",
    "cmd_migrate",
    "cmd_preflight",
    "cmd_runservice",
    "cmd_skip",
    "cmd_status",
    "cmd_verify",
    "main",
]

_ALWAYS_EXIT = ("status", "verify", "preflight", "migrate")


def main(argv: Sequence[str] | None = None) -> None:
    """Runs a command line, by default that of the process."""
    arguments = list(sys.argv[1:] if argv is None else argv)
    if arguments[:1] == ["init"]:
        parser = argparse.ArgumentParser(prog="python -m litepost.compat init", description=cmd_init.__doc__)
        parser.add_argument("directory", nargs="?", type=Path, default=Path("outbox"))
        cmd_init(parser.parse_args(arguments[1:]).directory)
    elif arguments[:1] == ["runservice"]:
        parser = argparse.ArgumentParser(prog="python -m litepost.compat runservice")
        parser.add_argument("--config", "-c", type=Path, metavar="FILE")
        cmd_runservice(parser.parse_args(arguments[1:]).config)
    else:
        _forward(*arguments)


def cmd_init(config_dir: Path) -> None:
    """Writes a delivery service that is configured in Python. Existing files are kept."""
    directory = Path(config_dir)
    if (directory / "outbox_config.py").exists():
        _fail(f"{directory / 'outbox_config.py'} already exists")
    (directory / "data").mkdir(parents=True, exist_ok=True)
    for name, text in FILES.items():
        if not (directory / name).exists():
            (directory / name).write_text(text, encoding="utf-8")
    print(f"Edit {directory / 'outbox_config.py'}, then run: python {directory / 'run_service.py'}")


def cmd_runservice(config_path: Path | None) -> None:
    """Replaces this process with ``litepost runservice``, so that signals reach the relay."""
    candidates = [Path(config_path)] if config_path else [Path("litepost.toml"), Path("outbox.toml")]
    for path in filter(Path.is_file, candidates):
        program = _program.find()
        os.execve(program, [program, "runservice", f"--config={path}"], _program.environment())  # noqa: S606
    _fail(f"config file not found: {candidates[-1]}")


def cmd_verify(config_path: Path | None, db_dir_path: Path | None) -> NoReturn:
    """Checks the files of a configuration or a directory, and exits with status 1 if one fails."""
    if config_path is not None:
        config, _ = load_config_toml(config_path)
        files = [(t.db_dir or config.db_dir) / f"{table}.db" for t in config.targets for table in t.tables]
    elif db_dir_path is not None and Path(db_dir_path).is_dir():
        files = sorted(Path(db_dir_path).glob("*.db"))
    else:
        _fail("give a configuration file or an existing directory")
    results = [verify_db_path(file) for file in files if file.exists()]
    for result in results:
        print(f"{result.table}: {'OK' if result.ok else 'FAIL'}, {result.pending_count} pending")
        for error in result.errors:
            print(f"- {error}")
    passed = sum(result.ok for result in results)
    print(f"{passed}/{len(results)} passed" if results else "no outbox files: nothing to verify")
    sys.exit(0 if passed == len(results) else 1)


def cmd_status(config_path: Path | None, db_dir_path: Path | None) -> None:
    """Runs ``litepost status``."""
    _forward("status", config=config_path, db_dir=db_dir_path)


def cmd_preflight(config_path: Path | None, db_dir_path: Path | None) -> None:
    """Runs ``litepost preflight``."""
    _forward("preflight", config=config_path, db_dir=db_dir_path)


def cmd_migrate(config_path: Path | None, db_dir_path: Path | None) -> None:
    """Runs ``litepost migrate``."""
    _forward("migrate", config=config_path, db_dir=db_dir_path)


def cmd_dead_letter(config_path: Path | None, action: str, namespace: str | None, seq: int | None) -> None:
    """Runs ``litepost dead-letter`` with ``list``, ``show`` or ``replay``."""
    _forward("dead-letter", action, config=config_path, namespace=namespace, seq=seq)


def cmd_skip(config_path: Path | None, namespace: str | None, seq: int | None) -> None:
    """Runs ``litepost skip``."""
    _forward("skip", config=config_path, namespace=namespace, seq=seq)


def _forward(*arguments: str, **options: object) -> None:
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in options.items() if value is not None]
    done = _program.run(*arguments, *flags, check=False)
    sys.stdout.write(done.stdout)
    sys.stderr.write(done.stderr)
    if done.returncode != 0:
        sys.exit(done.returncode)
    if not arguments or arguments[0] in _ALWAYS_EXIT or {"-h", "--help"} & set(arguments):
        sys.exit(0)


def _fail(message: str) -> NoReturn:
    print(f"error: {message}", file=sys.stderr)
    sys.exit(1)
