"""The package's annotations, as mypy reads them in an application."""

import os
import subprocess
import sys
from pathlib import Path


def test_mypy_accepts_every_documented_connection_and_checks_jobs():
    programs = [Path(__file__).with_name(name) for name in ("typed_application.py", "typed_jobs.py")]
    # asyncpg and psycopg2 declare no types.
    options = ["--strict", "--follow-untyped-imports", "--allow-untyped-calls", f"--cache-dir={os.devnull}"]
    command = [sys.executable, "-m", "mypy", *options, *programs]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
