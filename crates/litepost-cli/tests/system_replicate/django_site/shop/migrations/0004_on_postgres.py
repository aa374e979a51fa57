from django.db import migrations, models


class Migration(migrations.Migration):
    """Most of these operations must find an index or a constraint that the cutover has created."""

    dependencies = (("shop", "0003_reviews"),)
    operations = (
        migrations.AddField("Order", "currency", models.CharField(max_length=3, default="EUR")),
        migrations.AlterField("Order", "comment", models.TextField(default="")),
        migrations.AlterField("Order", "number", models.CharField(max_length=20)),
        migrations.AlterField("Order", "user", models.ForeignKey("auth.User", models.SET_NULL, null=True)),
        migrations.AlterField("Review", "id", models.BigAutoField(primary_key=True)),
        migrations.RemoveIndex("Order", "newest_orders"),
        migrations.AlterUniqueTogether("Review", set()),
        migrations.RemoveConstraint("Review", "one_review"),
        migrations.RemoveConstraint("Review", "five_stars"),
    )
