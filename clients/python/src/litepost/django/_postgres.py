"""Describes a PostgreSQL database of the settings to the litepost program."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote, urlencode

# What the driver has resolved by the time it connects, and options of Django and the drivers that libpq does not have.
_NOT_IN_URL = ("service", "passfile", "context", "cursor_factory", "prepare_threshold", "client_encoding")
_LOGIN = ("host", "port", "user", "password", "dbname")


def database_url(connection: Any) -> str:
    """The URL, with its password."""
    options: dict[str, Any] = connection.get_connection_params()
    if "service" in options or not all(options.get(name) for name in _LOGIN):
        # Only libpq knows its defaults, its environment variables, and the service and password files.
        connection.ensure_connection()
        info = connection.connection.info
        effective = info.get_parameters() if hasattr(info, "get_parameters") else info.dsn_parameters
        for name in ("options", "sslmode", "sslrootcert", "sslcert", "sslkey"):
            options.setdefault(name, effective.get(name))
        options |= {name: getattr(info, name) for name in _LOGIN if not options.get(name)}
    if role := connection.settings_dict["OPTIONS"].get("assume_role"):
        escaped = role.replace("\\", "\\\\").replace(" ", "\\ ")
        options["options"] = f"{options.get('options') or ''} -c role={escaped}"
    user, password, name = (quote(str(options.pop(key, None) or ""), safe="") for key in ("user", "password", "dbname"))
    servers = _servers(str(options.pop("host")).split(","), str(options.pop("port")).split(","))
    query = {key: value for key, value in options.items() if key not in _NOT_IN_URL and value not in (None, "")}
    login = f"{user}:{password}" if password else user
    return f"postgres://{login}@{servers}/{name}?{urlencode(query, quote_via=quote)}".removesuffix("?")


def _servers(hosts: list[str], ports: list[str]) -> str:
    written = [f"[{host}]" if ":" in host and not host.startswith("/") else quote(host, safe="") for host in hosts]
    return ",".join(f"{host}:{ports[min(at, len(ports) - 1)]}" for at, host in enumerate(written))
