"""How long to pause between two polls for SQLite's lock.

Used by ``_sqlite.wait``; the same rule as the Rust crate's busy handler. Short pauses are fair, but dozens of waiters
that poll so often take the processors from the one that holds the lock. So the pause is short unless sleeps end late.
Invariant: a longer pause is a small part of the wait so far, so a short wait stays short.
"""

from __future__ import annotations

import math
import threading

__all__ = ["PAUSE_MAX_S", "PAUSE_MIN_S", "Backoff"]

PAUSE_MIN_S = 0.000_05
"""The pause while processors are free."""
PAUSE_MAX_S = 0.005
"""The longest while they are not."""

# A sleep that ends this much later than the most punctual one has waited for a processor.
_LATE_S = 0.000_12
# With each such stretch of a wait its polls come more often: who has waited longest is likeliest to be next.
_AGEING_S = 0.5
_PART_OF_WAIT = 12


class Backoff(threading.local):
    """What each thread has learnt of the machine from its sleeps."""

    _pause_s = PAUSE_MIN_S
    # That much is the system's timer, not its load.
    _late_min_s = math.inf

    def pause(self, waited_s: float) -> float:
        """The next pause of a wait that has lasted so long, in seconds."""
        urgency = 1 + waited_s // _AGEING_S
        return max(PAUSE_MIN_S, min(self._pause_s / urgency, waited_s / _PART_OF_WAIT))

    def slept(self, late_s: float) -> None:
        """A sleep has ended so late. The pause grows while more than about one in five wait for a processor."""
        self._late_min_s = min(self._late_min_s, late_s)
        factor = 5 / 4 if late_s > self._late_min_s + _LATE_S else 15 / 16
        self._pause_s = min(PAUSE_MAX_S, max(PAUSE_MIN_S, self._pause_s * factor))
