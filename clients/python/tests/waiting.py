"""Polling with a pause that grows with the wait, because many conditions start a program."""

import time


def pauses():
    """The seconds to sleep between polls. Fails after two minutes."""
    began = time.monotonic()
    while (waited := time.monotonic() - began) < 120:
        yield min(max(waited / 2, 0.01), 0.25)
    raise AssertionError("the condition did not come true")


def until(condition):
    """The first true result of ``condition``."""
    pause = pauses()
    while not (found := condition()):
        time.sleep(next(pause))
    return found
