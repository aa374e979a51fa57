"""A small Django site on SQLITE_FILE or app.db, or on PostgreSQL at POSTGRES_PORT. Each argument names a step."""

import datetime
import os
import sys
import uuid
from decimal import Decimal

import django
from django.conf import settings
from django.core.management import call_command
from django.db import IntegrityError, connection, transaction
from django.db.migrations.loader import MigrationLoader

PORT = os.environ.get("POSTGRES_PORT")
OPTIONS = {"timeout": 60, "transaction_mode": "IMMEDIATE"}
SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ.get("SQLITE_FILE", "app.db"), "OPTIONS": OPTIONS}
POSTGRES = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1"}
settings.configure(
    DATABASES={"default": {**POSTGRES, "PORT": PORT} if PORT else SQLITE},
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions", "shop"],
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
    SECRET_KEY="for tests",
    TIME_ZONE="America/Chicago",
)
django.setup()

from django.contrib.auth import authenticate  # noqa: E402
from django.contrib.auth.models import Group, Permission, User  # noqa: E402
from django.contrib.sessions.backends.db import SessionStore  # noqa: E402
from django.contrib.sessions.models import Session  # noqa: E402


def models():
    """The models as the applied migrations define them."""
    loader = MigrationLoader(connection)
    return loader.project_state(list(loader.applied_migrations)).apps


def migrate(*target):
    call_command("migrate", *target, verbosity=0)
    return models()


def refused(write):
    try:
        with transaction.atomic():
            write()
    except IntegrityError:
        return True
    return False


def install():
    for app in ["auth", "sessions"]:
        migrate(app)
    apps = migrate("shop", "0001")
    ada = User.objects.create_user("ada", password="lovelace")
    ada.groups.create(name="staff").permissions.set(Permission.objects.filter(codename__startswith="view_"))
    tag = apps.get_model("shop.Tag").objects.create(id=uuid.UUID(int=0xABCDEF), label="grün")
    for number, total in enumerate(["0.10", "1234567.89", "-5.00"]):
        order = apps.get_model("shop.Order").objects.create(
            user_id=ada.id,
            number=f"A{number}",
            total=Decimal(total),
            weight=0.1 + number,
            paid=number == 1,
            placed=datetime.datetime(2024, 3, 10, 8, 30, number, 123456, tzinfo=datetime.timezone.utc),
            due=datetime.date(2024, 2, 29),
            slot=datetime.time(23, 59, 59, 5),
            delay=datetime.timedelta(days=-2, microseconds=7),
            details={"items": [1, 2.5, None], "name": "it's 茶"},
            label=bytes([0, 255, number]),
            counter=2**63 - 1,
            address="2001:db8::1",
            note="line\nbreak\t\\",
            legacy="unused",
        )
        order.tags.add(tag)


def evolve():
    """Writes before, between and after two migrations that rebuild the table of orders."""
    models().get_model("shop.Order").objects.filter(number="A0").update(paid=True)
    migrate("shop", "0002").get_model("shop.Order").objects.filter(number="A2").delete()
    apps = migrate("shop", "0003")
    bob = User.objects.create_user("bob", password="builder")
    session = SessionStore()
    session["cart"] = [1, 2]
    session.create()
    orders = apps.get_model("shop.Order").objects
    apps.get_model("shop.Review").objects.create(order=orders.get(number="A1"), stars=5)
    with transaction.atomic():
        orders.create(user_id=bob.id, number="B0", total=1, comment="after the migration")
        orders.create(user_id=bob.id, number="B1", total=2).delete()


def dump():
    for model in sorted(models().get_models(include_auto_created=True), key=lambda model: model._meta.label):
        for row in model.objects.order_by("pk").values():
            shown = {name: bytes(value) if isinstance(value, memoryview) else value for name, value in row.items()}
            if row.get("details"):
                shown["details"] = sorted(row["details"].items())
            if "total" in row:
                # SQLite's schema does not record the number of decimal places.
                shown["total"] = row["total"].normalize()
            print(model._meta.label, shown)


def carry_on():
    """Uses the database as the site would, and migrates it once more."""
    ada = authenticate(username="ada", password="lovelace")
    assert ada.has_perm("auth.view_user")
    assert SessionStore(Session.objects.get().session_key)["cart"] == [1, 2]
    assert User.objects.create_user("cy").id == 3
    assert Group.objects.create(name="guests").id == 2
    assert refused(lambda: User.objects.create_user("ada"))
    orders = models().get_model("shop.Order").objects
    assert orders.filter(details__name="it's 茶", placed__year=2024, delay__lt=datetime.timedelta()).count() == 2
    assert orders.filter(tags__id=uuid.UUID(int=0xABCDEF)).count() == 2
    # SQLite had already given 4 to a row that was deleted.
    assert orders.create(user_id=ada.id, number="C0", total=3).id == 5
    assert refused(lambda: orders.create(user_id=99, number="C1", total=3))
    assert refused(lambda: orders.create(user_id=ada.id, number="C0", total=3))
    assert refused(lambda: orders.create(user_id=ada.id, number="C2", total=3, quantity=-1))

    orders = migrate().get_model("shop.Order").objects
    assert orders.create(user_id=None, number="C0", total=4, comment="x" * 300).currency == "EUR"


for step in sys.argv[1:]:
    globals()[step]()
