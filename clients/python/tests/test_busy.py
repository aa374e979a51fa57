"""The pauses of a wait for the lock, on a clock of the test's own."""

from __future__ import annotations

import itertools
import sqlite3
from types import SimpleNamespace

import pytest

from litepost import _sqlite  # pyright: ignore[reportPrivateUsage]
from litepost._busy import PAUSE_MIN_S, Backoff


def pauses(monkeypatch: pytest.MonkeyPatch, late_us: list[int]) -> list[float]:
    """Those of 600 polls, whose sleeps end late by these microseconds in turn."""
    late = itertools.cycle(late_us)
    asked: list[float] = []
    now = 0.0

    def sleep(seconds: float) -> None:
        nonlocal now
        if seconds:
            asked.append(seconds)
            now += seconds + next(late) / 1e6

    monkeypatch.setattr(_sqlite, "time", SimpleNamespace(sleep=sleep, monotonic=lambda: now))
    for attempt in range(600):
        _sqlite.wait(0.0, attempt, 10, sqlite3.OperationalError("database is locked"))
    return asked


def test_pauses_grow_in_a_crowd_and_nowhere_else(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_sqlite, "_BACKOFF", Backoff())
    assert max(pauses(monkeypatch, [1_000, 1_050])) == PAUSE_MIN_S, "a coarse timer is no crowd"
    crowded = pauses(monkeypatch, [60, 900, 400])
    assert max(crowded) > 20 * PAUSE_MIN_S
    assert crowded[-1] < max(crowded) / 2, "a long wait is favoured"
    calm = pauses(monkeypatch, [70])
    assert calm[0] == PAUSE_MIN_S, "a short wait stays short"
    assert calm[-1] == PAUSE_MIN_S, "the crowd is forgotten"
