from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = (("shop", "0002_rebuild"),)
    operations = (
        migrations.AlterField("Order", "number", models.CharField(max_length=20, unique=True)),
        migrations.AddIndex("Order", models.Index(fields=["-placed"], name="newest_orders")),
        migrations.CreateModel(
            "Review",
            [
                ("id", models.AutoField(primary_key=True)),
                ("order", models.ForeignKey("shop.Order", models.CASCADE)),
                ("stars", models.PositiveSmallIntegerField()),
            ],
        ),
        migrations.AlterUniqueTogether("Review", {("order", "stars")}),
        migrations.AddConstraint("Review", models.UniqueConstraint(fields=["order"], name="one_review")),
        migrations.AddConstraint("Review", models.CheckConstraint(condition=models.Q(stars__lte=5), name="five_stars")),
    )
