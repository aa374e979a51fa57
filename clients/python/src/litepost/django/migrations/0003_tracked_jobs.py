"""The objects for tracked jobs, which change no schema version."""

from django.db import migrations

from litepost.django._operations import MigrateOutbox


class Migration(migrations.Migration):
    """Adds the statuses of tracked jobs."""

    dependencies = [("litepost", "0002_cancel")]  # noqa: RUF012
    operations = [MigrateOutbox()]  # noqa: RUF012
