"""The schedule of garbage collections after failed calls, on a simulated clock."""

from types import SimpleNamespace
from unittest.mock import Mock

from litepost import _handler_garbage


def test_full_collections_take_a_tenth_of_the_time(monkeypatch):
    clock = Mock(return_value=0)
    timer = Mock()
    generations = []

    def collect(generation=2):
        generations.append(generation)
        clock.return_value += 2 if generation == 2 else 0

    monkeypatch.setattr(_handler_garbage, "time", SimpleNamespace(monotonic=clock))
    monkeypatch.setattr(_handler_garbage, "gc", SimpleNamespace(collect=collect))
    monkeypatch.setattr(_handler_garbage.threading, "Timer", timer)
    collector = _handler_garbage.GarbageCollector()

    for _ in range(4):
        collector.collect_after_failure()
    assert generations == [2, 1, 1, 1]
    assert timer.call_count == 1

    pause, collect_postponed = timer.call_args.args
    assert pause == 18
    clock.return_value += pause
    collect_postponed()
    assert generations[4:] == [2]

    clock.return_value += 17
    collector.collect_after_failure()
    assert generations[5:] == [1]
    assert timer.call_args.args[0] == 1
