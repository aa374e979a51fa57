"""The names that applications import from ``sqloutbox._outbox``."""

from .health import health_all
from .outbox import Outbox

__all__ = ["Outbox", "health_all"]
