"""Recognises SQLAlchemy's greenlet, without importing either library."""

import sys


def is_in_greenlet() -> bool:
    """Whether the caller runs under ``run_sync``, where synchronous code can await."""
    greenlet = sys.modules.get("greenlet")
    return greenlet is not None and type(greenlet.getcurrent()).__module__.startswith("sqlalchemy.")
