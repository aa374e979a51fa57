from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = (("auth", "0012_alter_user_first_name_max_length"),)
    operations = (
        migrations.CreateModel("Tag", [("id", models.UUIDField(primary_key=True)), ("label", models.SlugField())]),
        migrations.CreateModel(
            "Order",
            [
                ("id", models.BigAutoField(primary_key=True)),
                ("user", models.ForeignKey("auth.User", models.CASCADE)),
                ("number", models.CharField(max_length=10, unique=True)),
                ("total", models.DecimalField(max_digits=12, decimal_places=2)),
                ("weight", models.FloatField(null=True)),
                ("paid", models.BooleanField(default=False)),
                ("placed", models.DateTimeField(null=True)),
                ("due", models.DateField(null=True)),
                ("slot", models.TimeField(null=True)),
                ("delay", models.DurationField(null=True)),
                ("details", models.JSONField(null=True)),
                ("label", models.BinaryField(null=True)),
                ("counter", models.BigIntegerField(null=True)),
                ("address", models.GenericIPAddressField(null=True)),
                ("note", models.CharField(max_length=100, default="")),
                ("legacy", models.TextField(null=True)),
                ("tags", models.ManyToManyField("shop.Tag")),
            ],
        ),
    )
