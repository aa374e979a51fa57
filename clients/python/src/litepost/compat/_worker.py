"""sqloutbox's ``OutboxWorker``: a polling loop over the consumer methods of ``Outbox``.

Invariant: an event is deleted only after ``_remote_write`` has confirmed it. One that cannot be decoded becomes a dead
letter.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import logging
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from typing import Any

from ._models import classify_write_error
from .exceptions import SqloutboxError
from .outbox import Outbox

__all__ = ["OutboxWorker", "_from_dict"]

_logger = logging.getLogger("litepost.compat")


def _from_dict(cls: Any, data: Mapping[str, Any]) -> Any:
    """Builds the dataclass ``cls`` from ``data``, ignoring keys that are not among its fields."""
    return cls(**{field.name: data[field.name] for field in dataclasses.fields(cls) if field.name in data})


class OutboxWorker(ABC):
    """Queues objects and delivers them in a background task. Subclasses implement ``_decode`` and ``_remote_write``."""

    def __init__(self, outbox: Outbox, flush_interval: float = 5.0, cleanup_every: int = 500) -> None:
        self._outbox = outbox
        self._flush_interval = flush_interval
        self._cleanup_every = cleanup_every
        self._task: asyncio.Task[None] | None = None
        self._cycle_count = 0

    @abstractmethod
    def _decode(self, tag: str, data: Any) -> Any:
        """Rebuilds an event from its parsed JSON. Raising makes the event a dead letter."""

    @abstractmethod
    async def _remote_write(self, batch: list[tuple[int, str, Any]]) -> list[int]:
        """Delivers ``(seq, tag, event)`` triples and returns the delivered numbers. The others are retried."""

    def _encode(self, event: Any) -> bytes | None:
        """Serializes a dataclass as JSON. An override may return None to leave an event out."""
        return json.dumps(dataclasses.asdict(event)).encode()

    def _push(self, tag: str, event: Any) -> None:
        """Enqueues one event and starts the background task."""
        payload = self._encode(event)
        if payload is not None:
            self._outbox.enqueue(tag, payload)
            self._ensure_worker()

    def _push_batch(self, items: Iterable[tuple[str, Any]]) -> None:
        """Enqueues events in one transaction and starts the background task."""
        encoded = [(tag, payload) for tag, event in items if (payload := self._encode(event)) is not None]
        if self._outbox.enqueue_batch(encoded):
            self._ensure_worker()

    def _ensure_worker(self) -> None:
        """Starts the background task, unless it is running or the caller has no event loop."""
        if self._task is None or self._task.done():
            with contextlib.suppress(RuntimeError):
                self._task = asyncio.get_running_loop().create_task(self._worker_loop())

    async def _worker_loop(self) -> None:
        while True:
            await asyncio.sleep(self._flush_interval)
            self._cycle_count += 1
            try:
                await self.__deliver_batch()
                if self._cycle_count % self._cleanup_every == 0:
                    await asyncio.to_thread(self._outbox.prune_sync_log)
            except Exception:
                _logger.exception("delivery of %r failed and will be retried", self._outbox.namespace)

    async def __deliver_batch(self) -> None:
        rows = await asyncio.to_thread(self._outbox.fetch_unsynced)
        intact, _ = await asyncio.to_thread(self._outbox.verify_chain, rows)
        batch: list[tuple[int, str, Any]] = []
        for row in rows if intact else ():
            try:
                batch.append((row.seq, row.tag, self._decode(row.tag, json.loads(row.payload))))
            except Exception:
                _logger.exception("event %d of %r cannot be decoded", row.seq, self._outbox.namespace)
                await asyncio.to_thread(self._outbox.dead_letter, row.seq, "undecodable")
        if not batch:
            return
        offered = [seq for seq, _, _ in batch]
        try:
            confirmed = set(await self._remote_write(batch))
        except Exception as error:
            await asyncio.to_thread(self.__settle, offered, set(), f"{type(error).__name__}: {error}")
            raise
        await asyncio.shield(asyncio.to_thread(self.__settle, offered, confirmed, "the event was not confirmed"))

    def __settle(self, offered: list[int], confirmed: set[int], error: str) -> None:
        delivered = [seq for seq in offered if seq in confirmed]
        self._outbox.mark_synced(delivered)
        self._outbox.delete_synced(delivered)
        failed = next((seq for seq in offered if seq not in confirmed), None)
        if failed is not None:
            # Only for health_all. A relay's file does not take attempts.
            with contextlib.suppress(SqloutboxError):
                self._outbox.record_attempt(failed, error, classify_write_error(error))
