"""sqloutbox's API on litepost: ``import litepost.compat as sqloutbox``.

``SQLMiddleware`` and ``Outbox`` write events into ``{db_dir}/{table}.db``. ``OutboxSyncService`` or ``litepost run``
delivers them, or the application consumes them through ``Outbox`` or ``OutboxWorker``. Errors are raised where
sqloutbox logged them and dropped the event.
"""

from __future__ import annotations

from .._sqlite import PACKAGE_VERSION
from ._models import DeadRow, QueueRow
from ._verify import TableVerifyResult, VerifyResult, verify_all, verify_outbox
from ._worker import OutboxWorker
from .config import OutboxConfig, TargetConfig
from .exceptions import (
    ChainIntegrityError,
    ConfigError,
    QueueFullError,
    SchemaVersionError,
    SqloutboxError,
    UnsupportedStatementError,
)
from .health import NamespaceHealth, health_all
from .middleware import SQLMiddleware
from .outbox import Outbox, clear_registry, shared_outbox
from .sync import OutboxSyncService, OutboxWriter, inject_outbox_seq
from .toml import load_config_toml

__version__ = PACKAGE_VERSION

__all__ = [
    "Outbox",
    "OutboxWorker",
    "QueueRow",
    "DeadRow",
    "OutboxConfig",
    "TargetConfig",
    "SQLMiddleware",
    "OutboxSyncService",
    "OutboxWriter",
    "inject_outbox_seq",
    "NamespaceHealth",
    "health_all",
    "load_config_toml",
    "shared_outbox",
    "clear_registry",
    "TableVerifyResult",
    "VerifyResult",
    "verify_outbox",
    "verify_all",
    "SqloutboxError",
    "ConfigError",
    "QueueFullError",
    "UnsupportedStatementError",
    "ChainIntegrityError",
    "SchemaVersionError",
]
