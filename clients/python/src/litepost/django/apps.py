"""Registers the system checks and the hooks for test databases."""

from __future__ import annotations

from django.apps import AppConfig
from django.core import checks
from django.db import connections
from django.db.backends.signals import connection_created
from django.db.models.signals import post_migrate

from ._checks import check_databases
from ._operations import install_if_recorded
from ._test_databases import install_without_migrations, reset_on_flush

__all__ = ["LitepostConfig"]


class LitepostConfig(AppConfig):
    """The app, under the label ``litepost``."""

    name = "litepost.django"
    label = "litepost"

    def ready(self) -> None:
        """Registers checks and signal receivers."""
        checks.register(check_databases, "litepost")
        post_migrate.connect(install_without_migrations, sender=self)
        post_migrate.connect(install_if_recorded, sender=self)
        connection_created.connect(reset_on_flush)
        for connection in connections.all(initialized_only=True):
            reset_on_flush(connection)
