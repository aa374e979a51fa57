from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = (("shop", "0001_initial"),)
    operations = (
        migrations.AddField("Order", "quantity", models.PositiveIntegerField(default=1)),
        migrations.RenameField("Order", "note", "comment"),
        migrations.RemoveField("Order", "legacy"),
    )
