"""Finds and runs the ``litepost`` program, for everything that changes the relay's state."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

from .exceptions import SqloutboxError

__all__ = ["environment", "find", "run"]


def find() -> str:
    """The program named by ``LITEPOST_BIN``, else the one installed with this package, else the one in ``PATH``."""
    program = (
        os.environ.get("LITEPOST_BIN")
        or shutil.which("litepost", path=sysconfig.get_path("scripts"))
        or shutil.which("litepost")
    )
    if program is None:
        raise SqloutboxError(
            "the litepost program was not found; the pure-Python package does not include the relay. "
            "Install the platform wheel, put the litepost binary on PATH, or set LITEPOST_BIN to its path"
        )
    return program


def environment() -> dict[str, str]:
    """The program's environment: writers run in this interpreter and import this copy of the package."""
    variables = dict(os.environ)
    variables.setdefault("LITEPOST_PYTHON", sys.executable)
    package = Path(__file__).resolve().parents[2]
    if package != Path(sysconfig.get_path("purelib")).resolve():
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, [variables.get("PYTHONPATH"), str(package)]))
    return variables


def run(*arguments: object, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Runs a command to its end. With ``check``, a failure raises SqloutboxError with the program's message."""
    done = subprocess.run(  # noqa: S603 - no shell
        [find(), *map(str, arguments)], stdin=subprocess.DEVNULL, capture_output=True, encoding="utf-8", check=False
    )
    if check and done.returncode != 0:
        raise SqloutboxError(f"`litepost {arguments[0]}` failed: {done.stderr.strip()}")
    return done
