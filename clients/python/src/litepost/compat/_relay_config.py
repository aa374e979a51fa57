"""Translates an ``OutboxConfig`` into the configuration file of the relay that ``OutboxSyncService`` starts.

Invariant: a target named ``app.db`` by ``load_config_toml`` keeps that name, so the service and ``litepost run`` share
their delivery state.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from .config import OutboxConfig, TargetConfig, TomlName

__all__ = ["destination_names", "directory", "render", "render_one"]

# The relay delivers at once unless one of these is set, so sqloutbox's defaults are left out.
_PACING = ("flush_interval", "table_flush_threshold", "table_max_wait")
_BATCH_SIZE_MAX = 100_000
_RETAIN_DAYS_MAX = 36_500


def directory(config: OutboxConfig, target: TargetConfig) -> Path:
    """The directory of a target's files."""
    return Path(target.db_dir or config.db_dir).resolve()


def destination_names(config: OutboxConfig) -> dict[str, str]:
    """The relay's ``app.name`` for each target that has tables. The relay needs one app per directory."""
    apps: dict[Path, str] = {}
    names: dict[str, str] = {}
    for target in config.targets:
        app, name = _split(target.name)
        path = directory(config, target)
        if path not in apps:
            apps[path] = _unused(_legal(app), set(apps.values()))
        if target.tables:
            names[target.name] = _unused(f"{apps[path]}.{_legal(name)}", set(names.values()))
    return names


def _split(name: str) -> tuple[str, str]:
    if isinstance(name, TomlName):
        return name.app, name[len(name.app) + 1 :]
    app, _, own = name.rpartition(".")
    return app or "outbox", own


def _legal(name: str) -> str:
    """The relay applies the same rule to the names in a TOML file."""
    return re.sub(r"[^\w-]", "_", name) or "_"


def _unused(name: str, used: set[str]) -> str:
    return _unused(name + "_", used) if name in used else name


def render(config: OutboxConfig, sockets: Mapping[str, Path]) -> str:
    """The TOML text. Each target's writer listens on the socket given for its name."""
    names = destination_names(config)
    sections: dict[str, dict[str, Any]] = {}
    for target in (target for target in config.targets if target.name in names):
        app, name = map(_toml, names[target.name].split("."))
        sections[f"app.{app}"] = {
            "db_dir": str(directory(config, target)),
            "auto_schema": bool(config.auto_schema),
            "resend_in_doubt": config.resend_in_doubt or None,
            "backoff_cap_minutes": config.backoff_cap_minutes,
            **{key: getattr(config, key) for key in _PACING if getattr(config, key) != getattr(OutboxConfig, key)},
        }
        sections[f"app.{app}.db.{name}"] = {
            "writer_class": "litepost.host:socket",
            "connection": {"path": str(sockets[target.name])},
            "tables": [_table(config, target, table) for table in dict.fromkeys(target.tables)],
            "batch_size": min(_inherited(config, target, "batch_size"), _BATCH_SIZE_MAX),
            "max_attempts": _inherited(config, target, "max_attempts") or "never",
            "max_batch_bytes": _inherited(config, target, "max_batch_bytes"),
        }
    return "".join(f"[{name}]\n" + "\n".join(_pairs(keys)) + "\n" for name, keys in sections.items())


def render_one(destination: str, file: Path, socket: Path) -> str:
    """A configuration with one destination of one file, for a command that must leave the other files alone."""
    target = TargetConfig(destination, (file.stem,))
    return render(OutboxConfig(file.parent, (target,)), {destination: socket})


def _inherited(config: OutboxConfig, target: TargetConfig, key: str) -> Any:
    value = getattr(target, key)
    return getattr(config, key) if value == getattr(TargetConfig, key) else value


def _table(config: OutboxConfig, target: TargetConfig, table: str) -> dict[str, Any]:
    # Targets that share a file must agree on its settings.
    path = directory(config, target)
    sharing = [other for other in config.targets if table in other.tables and directory(config, other) == path]
    days: list[Any] = [
        dict(other.table_retain_overrides).get(table, _inherited(config, other, "retain_log_days")) for other in sharing
    ]
    return {
        "name": table,
        "inject_outbox_seq": target.should_inject_seq(table),
        "retain_log_days": min(max(days), _RETAIN_DAYS_MAX),
        "max_pending": _inherited(config, sharing[0], "max_pending"),
    }


def _pairs(keys: Mapping[str, Any]) -> list[str]:
    return [f"{key} = {_toml(value)}" for key, value in keys.items() if value is not None]


def _toml(value: Any) -> str:
    if isinstance(value, dict):
        return "{ " + ", ".join(_pairs(value)) + " }"  # pyright: ignore[reportUnknownArgumentType]
    if isinstance(value, list):
        return "[" + ", ".join(map(_toml, value)) + "]"  # pyright: ignore[reportUnknownArgumentType]
    # The relay would read ${NAME} as a variable.
    return json.dumps(value, ensure_ascii=False).replace("${", "$${")
