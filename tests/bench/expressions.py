"""The cost of `where` and `body` for a webhook, and the gain of a batch handler, as ratios in one run.

Usage: python tests/bench/expressions.py BINARY [OTHER_BINARY]

The rates without these settings are also measured with OTHER_BINARY, such as that of the last release.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

from checks import IS_QUICK
from jobs import ENVIRONMENT, outbox

EVENTS, ROUNDS = (200, 1) if IS_QUICK else (20_000, 5)
PAYLOAD = json.dumps({"total": 25_000, "note": "x" * 228})
# Every event passes, and its body stays about as large as its payload.
EXPRESSIONS = """
where = "CAST(payload ->> 'total' AS REAL) > 10000"
body = "json_object('text', concat('Order ', key, ': ', payload ->> 'note'))"
"""


class Receiver(asyncio.Protocol):
    """Answers without parsing, so that the relay sets the rate."""

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        if data.endswith(b"}"):
            self._transport.write(b"HTTP/1.1 204 No Content\r\n\r\n")


def start_receiver() -> int:
    loop = asyncio.new_event_loop()
    server = loop.run_until_complete(loop.create_server(Receiver, "127.0.0.1", 0))
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return server.sockets[0].getsockname()[1]


def rate(binary: str, sink: str, events: int) -> float:
    """Events a second, from the relay's start to its exit."""
    with outbox(binary, sink) as (folder, connection):
        with connection:
            insert = "INSERT INTO litepost_outbox (topic, key, payload) VALUES ('t', ?, ?)"
            connection.executemany(insert, [(str(key), PAYLOAD) for key in range(events)])
        began = time.monotonic()
        run = subprocess.run(
            [binary, "run", "--until-idle"], cwd=folder, env=ENVIRONMENT, check=True, capture_output=True
        )
        if f" {events} delivered".encode() not in run.stderr:
            sys.exit(run.stderr.decode())
        return events / (time.monotonic() - began)


def compare(title: str, cases: dict[str, tuple[str, str, int]]) -> None:
    """Runs the cases in turn, and prints the median of each one's ratio to the first."""
    rounds = [[rate(*case) for case in cases.values()] for _ in range(ROUNDS)]
    for at, name in enumerate(cases):
        ratio = statistics.median(rates[at] / rates[0] for rates in rounds)
        print(f"{title}, {name}: {statistics.median(rates[at] for rates in rounds):.0f} a second ({ratio:.2f})")


def main(binary: str, *others: str) -> None:
    url = f"http://127.0.0.1:{start_receiver()}/"
    hook = f"type = 'webhook'\nconnection = {{ url = '{url}', format = 'raw', allow_private_addresses = true }}\n"
    handler = "type = 'handler'\nconnection.python = 'jobs:trivial'\n"
    cases = {"plain": (binary, hook, EVENTS), "both expressions": (binary, hook + EXPRESSIONS, EVENTS)}
    compare("webhook", cases | {other: (other, hook, EVENTS) for other in others})
    cases = {"single": (binary, handler, EVENTS), "batch": (binary, handler + "connection.batch = true", 5 * EVENTS)}
    compare("handler", cases | {other: (other, handler, EVENTS) for other in others})


if __name__ == "__main__":
    main(*[str(Path(argument).resolve()) for argument in sys.argv[1:]])
