"""``python -m litepost ...`` is the program ``litepost``, for services that start ``python -m sqloutbox`` so far.

Invariant: this process becomes the program, so signals and exit codes are the program's own.
"""

from __future__ import annotations

import os
import shutil
import sys
import sysconfig
from typing import NoReturn

__all__ = ["main"]


def find_program() -> str:
    """The program beside the interpreter, else the one in the ``PATH``. Exits if there is none."""
    program = shutil.which("litepost", path=sysconfig.get_path("scripts")) or shutil.which("litepost")
    if program is None:
        sys.exit(
            "error: the litepost executable is not installed; the pure-Python package does not include the relay\n"
            "  hint: install the platform wheel, or put the litepost binary on PATH (docs/start/install.md)"
        )
    return program


def main() -> NoReturn:
    """Replaces this process by the program."""
    program = find_program()
    os.execv(program, [program, *sys.argv[1:]])  # noqa: S606 (there is no shell in it)


if __name__ == "__main__":
    main()
