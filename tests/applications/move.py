"""Moves a real application from SQLite to PostgreSQL by the steps of docs/replicate-tables/sqlite-to-postgresql.md.

Usage: move.py LITEPOST APPLICATION PROGRAMS, where PROGRAMS is the directory with the application's programs.
"""

import sys
import tempfile
from pathlib import Path

from applications import APPLICATIONS
from support import background, postgres, run


def move(litepost, app, source, target):
    replicate = [litepost, "replicate", source, target.url]
    app.migrate(source)
    app.migrate(target)
    with app.serve(source):
        app.add("first")
    run(*replicate, "--dry-run", "--overwrite", *app.flags)
    with background([*replicate, "--overwrite", *app.flags], lambda log: "following" in log):
        with app.serve(source):
            app.add("second")
        run(*replicate, "--verify")
        report = run(*replicate, "--cutover", *app.cutover_flags)
    print(report)
    app.after_cutover(target)
    with app.serve(target):
        assert sorted(app.names()) == ["first", "second"]
        app.add("third")
        assert sorted(app.names()) == ["first", "second", "third"]


def main(litepost, name, programs):
    with tempfile.TemporaryDirectory() as home, postgres() as target:
        move(litepost, APPLICATIONS[name](programs, home), Path(home) / "app.db", target)
    print(f"{name} works on PostgreSQL with its data")


if __name__ == "__main__":
    main(*sys.argv[1:])
