"""Schema version 2."""

from django.db import migrations

from litepost.django._operations import MigrateOutbox


class Migration(migrations.Migration):
    """Creates the outbox, or adopts an existing one."""

    initial = True
    operations = [MigrateOutbox(initial=True)]  # noqa: RUF012
