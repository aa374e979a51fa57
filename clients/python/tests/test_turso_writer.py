"""The shipped ``TursoWriter`` at a stand-in with the habits of sqld that tursodb lacks."""

from __future__ import annotations

import asyncio
import contextlib
import http.server
import json
import sqlite3
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from litepost._writer import WriterServer
from litepost.compat import _turso
from litepost.compat.cli import TursoWriter
from test_writer import kinds

ADD_LINE = "INSERT INTO lines (price) VALUES (30)"
ADD_ORDER = "INSERT INTO orders (total) VALUES (0)"
BAD_LINE = "INSERT INTO lines (missing) VALUES (1)"


class Sqld(http.server.HTTPServer):
    """Executes statements without parameters. It parses a whole batch before it runs any step."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Pipeline)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.database = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        self.database.executescript("CREATE TABLE lines (price UNIQUE); CREATE TABLE orders (total)")
        self.statement_s = 0.0
        self.errors_after_batch: list[dict[str, str]] = []

    def answer(self, request: dict[str, Any]) -> dict[str, Any]:
        if request["type"] == "close":
            return {"type": "ok", "response": {"type": "close"}}

        steps = request["batch"]["steps"] if request["type"] == "batch" else [request]
        if any(" VALUE " in step["stmt"]["sql"] for step in steps):
            error = {"code": "SQL_PARSE_ERROR", "message": "SQL string could not be parsed: syntax error around L1:24"}
            return {"type": "error", "error": error}

        results, errors = self.run_steps(steps)
        if request["type"] == "execute":
            result, error = results[0], errors[0]
        else:
            result = {"step_results": results, "step_errors": errors}
            error = self.errors_after_batch.pop() if self.errors_after_batch else None
        return {"type": "error", "error": error} if error else {"type": "ok", "response": {"result": result}}

    def run_steps(self, steps: list[dict[str, Any]]) -> tuple[list[Any], list[Any]]:
        results: list[Any] = [None] * len(steps)
        errors: list[Any] = [None] * len(steps)
        for index, step in enumerate(steps):
            if "condition" in step and not results[step["condition"]["step"]]:
                continue

            time.sleep(self.statement_s)
            try:
                results[index] = {"affected_row_count": self.database.execute(step["stmt"]["sql"]).rowcount}
            except sqlite3.Error as error:
                errors[index] = {"message": f"SQLite error: {error}"}
        return results, errors

    def count(self, table: str) -> int:
        return self.database.execute(f"SELECT count(*) FROM {table}").fetchone()[0]


class Pipeline(http.server.BaseHTTPRequestHandler):
    server: Sqld

    def do_POST(self) -> None:
        requests = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["requests"]
        results = [self.server.answer(request) for request in requests]

        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"results": results}).encode())

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def sqld() -> Iterator[Sqld]:
    with Sqld() as server, contextlib.closing(server.database):
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield server
        server.shutdown()


def deliver(writer: object, options: dict[str, Any], statements: list[str], topic: str = "") -> list[dict[str, Any]]:
    """The outcomes of one batch of INSERTs. Without ``topic``, each has its table's."""
    events = [
        {"id": f"e{seq}", "seq": seq, "topic": topic or sql.split()[2], "type": "sql", "payload": {"sql": sql}}
        for seq, sql in enumerate(statements, 1)
    ]
    lines = [b"", json.dumps({"batch": 1, "parts": [["origin", len(events)]], "events": events}).encode() + b"\n"]
    answers: list[dict[str, Any]] = []

    async def receive() -> bytes:
        return lines.pop()

    asyncio.run(WriterServer(writer).converse({"destination": "a.r", "options": options}, receive, answers.append))
    return answers[-1]["outcomes"]


@pytest.mark.parametrize("first", [ADD_ORDER, ADD_LINE], ids=["one table", "two tables"])
def test_a_large_call_has_time_for_each_statement(
    sqld: Sqld, path: Path, monkeypatch: pytest.MonkeyPatch, first: str
) -> None:
    monkeypatch.setattr(_turso, "_TIMEOUT_S", 0)
    sqld.statement_s = 0.003

    outcomes = deliver(TursoWriter(sqld.url, ""), {"database": str(path)}, [first, *[ADD_ORDER] * 99])

    assert kinds(outcomes) == ["ok"] * 100
    assert sqld.count("lines") + sqld.count("orders") == 100


@pytest.mark.parametrize("topic", ["", "shop"], ids=["a topic each", "one topic"])
@pytest.mark.parametrize("bad_line", [BAD_LINE, "INSERT INTO lines (price) VALUE (1)"], ids=["run", "parse"])
@pytest.mark.parametrize("position", range(3))
def test_no_statement_of_another_table_overtakes_a_rejected_one(
    sqld: Sqld, path: Path, caplog: pytest.LogCaptureFixture, position: int, bad_line: str, topic: str
) -> None:
    statements = [ADD_ORDER] * 3
    statements[position] = bad_line

    outcomes = deliver(TursoWriter(sqld.url, ""), {"database": str(path)}, statements, topic)

    assert kinds(outcomes) == ["ok"] * position + ["rejected"] + ["deferred"] * (2 - position)
    assert sqld.count("orders") == position
    assert "outcome is unknown" not in caplog.text


def test_a_batch_that_the_server_cannot_parse_leaves_no_doubt_about_a_conflict(sqld: Sqld, path: Path) -> None:
    sqld.database.execute(ADD_LINE)

    outcomes = deliver(
        TursoWriter(sqld.url, ""), {"database": str(path)}, [ADD_LINE, "INSERT INTO orders (total) VALUE (1)"]
    )

    assert kinds(outcomes) == ["dead", "rejected"]


def test_a_batch_that_fails_as_a_whole_may_have_run(sqld: Sqld, path: Path) -> None:
    sqld.database.execute("CREATE UNIQUE INDEX totals ON orders (total)")
    sqld.errors_after_batch = [{"code": "RESPONSE_TOO_LARGE", "message": "Response is too large"}]

    outcomes = deliver(TursoWriter(sqld.url, ""), {"database": str(path)}, [ADD_LINE, ADD_ORDER])

    assert kinds(outcomes) == ["ok", "ok"]
    assert (sqld.count("lines"), sqld.count("orders")) == (1, 1)


class Subclass(TursoWriter):
    pass


@pytest.mark.parametrize(
    ("writer_class", "layout", "table"),
    [(Subclass, "database", "orders"), (TursoWriter, "db_dir", "orders"), (TursoWriter, "database", "lines")],
    ids=["subclass", "db_dir", "one table"],
)
def test_other_calls_continue_after_an_error(
    sqld: Sqld, path: Path, writer_class: type[TursoWriter], layout: str, table: str
) -> None:
    options = {layout: str(path if layout == "database" else path.parent)}
    statements = [BAD_LINE, ADD_LINE if table == "lines" else ADD_ORDER]

    deliver(writer_class(sqld.url, ""), options, statements, "shop")

    assert sqld.count(table) == 1
