"""The exec protocol for one writer object, over any asyncio stream.

Invariant: calls of the writer never overlap, also when the relay reconnects while a batch is executing.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sqlite3
from collections.abc import Awaitable, Callable
from typing import Any

from .delivery import DESTINATION_DOWN, Delivery, Destination
from .entry import Entry
from .handover import Handover
from .journal import Journal
from .target import Outage, Target

__all__ = ["LINE_LIMIT", "WriterServer", "read_hello"]

PROTOCOL = 1
"""The version of the exec protocol."""

LINE_LIMIT = 1 << 31
"""The ``limit`` for the stream that is given to ``WriterServer.serve``. The relay bounds the size of a batch."""


def read_hello(line: bytes) -> dict[str, Any]:
    """The content of the relay's first line. Raises ValueError if it is something else."""
    try:
        hello: dict[str, Any] = json.loads(line)["hello"]
        protocol = hello.get("protocol")
    except (ValueError, LookupError, TypeError, AttributeError):
        raise ValueError("this program is started by litepost's relay") from None
    if protocol != PROTOCOL:
        raise ValueError(f"litepost.host speaks version {PROTOCOL} of the protocol, not {protocol}")
    return hello


def _read_batch(line: bytes) -> tuple[int, list[Entry], dict[int, list[str]]]:
    """The batch's number, its entries, and for each part the earlier tables that have finished a drain."""
    try:
        message = json.loads(line)
    except ValueError:
        # Python refuses integers of thousands of digits. As an array, such a value makes its own event malformed.
        message = json.loads(line, parse_int=lambda digits: int(digits) if len(digits) < 600 else [[]])
    events: list[dict[str, Any]] = message["events"]
    entries: list[Entry] = []
    part_details: list[dict[str, Any]] = message.get("details") or [{}] * len(message["parts"])
    for part, ((origin, count), details) in enumerate(zip(message["parts"], part_details, strict=True)):
        ordering: str = details.get("ordering", "key")
        is_out_of_order: bool = details.get("out_of_order", False)
        appended: set[int] = set(details.get("appended", ()))
        entries += [
            Entry(event, origin, part, ordering, is_out_of_order, event["seq"] in appended)
            for event in events[len(entries) : len(entries) + count]
        ]

    finished_tables: list[list[str]] = message.get("finished", [])
    return message["batch"], entries, dict(enumerate(finished_tables))


class WriterServer:
    """Serves the relay with a writer, which is awaited in the running event loop."""

    def __init__(self, writer: object) -> None:
        self._target = Target(writer)
        self._busy = asyncio.Lock()

    async def idle(self) -> None:
        """Returns when no batch is executing."""
        async with self._busy:
            pass

    async def serve(self, reader: asyncio.StreamReader, stream: asyncio.StreamWriter) -> None:
        """Serves one connection until it is closed."""

        def send(message: dict[str, Any]) -> None:
            stream.write(json.dumps(message).encode() + b"\n")

        with contextlib.closing(stream), contextlib.suppress(ConnectionError):
            try:
                hello = read_hello(await reader.readline())
            except ValueError as error:
                send({"error": str(error)})
            else:
                await self.converse(hello, reader.readline, send)

    async def converse(
        self, hello: dict[str, Any], receive: Callable[[], Awaitable[bytes]], send: Callable[[dict[str, Any]], None]
    ) -> None:
        """Answers the hello, and then every batch until the input ends."""
        options: dict[str, Any] = hello.get("options") or {}
        journal = Journal(hello.get("destination", ""), options)
        destination, handover = Destination(self._target, journal, options), Handover(journal, options)
        with contextlib.closing(journal), contextlib.closing(handover):
            send({"ready": {"protocol": PROTOCOL}})
            while (line := await receive()).endswith(b"\n"):
                batch, entries, finished_tables = _read_batch(line)
                del line
                try:
                    answer = await self._answer(destination, handover, entries, finished_tables)
                except (sqlite3.Error, OSError) as error:
                    outage = {"unavailable": f"the writer's journal cannot be used: {error}", "code": DESTINATION_DOWN}
                    answer = {"outcomes": [outage] * len(entries)}
                send({"batch": batch, **answer})
                del entries, answer

    async def _answer(
        self, destination: Destination, handover: Handover, entries: list[Entry], finished_tables: dict[int, list[str]]
    ) -> dict[str, Any]:
        await handover.begin(entries)
        async with self._busy, destination.journal.locked():
            if topic := handover.lost_topic(entries):
                return {"unavailable": f"the table {topic} has moved to another writer; reload the configuration"}
            try:
                await destination.at_most_once.settle_open_call()
            except Outage as outage:
                return {"outcomes": [{"unavailable": str(outage), "code": DESTINATION_DOWN}] * len(entries)}

            handover.recall(entries)
            delivery = Delivery(destination, entries, finished_tables)
            outcomes = await delivery.run()

        # Another relay may need the journal's lock to deliver the table that this batch waits for.
        if delivery.pause_s:
            await asyncio.sleep(delivery.pause_s)
        return {"outcomes": outcomes}
