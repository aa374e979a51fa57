"""The names that applications import from ``sqloutbox._registry``."""

from .outbox import clear_registry, shared_outbox

__all__ = ["clear_registry", "shared_outbox"]
