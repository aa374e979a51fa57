"""Schema version 3 in SQLite, and 2 in PostgreSQL."""

from django.db import migrations

from litepost.django._operations import MigrateOutbox


class Migration(migrations.Migration):
    """Adds the cancellation of scheduled events."""

    dependencies = [("litepost", "0001_initial")]  # noqa: RUF012
    operations = [MigrateOutbox()]  # noqa: RUF012
