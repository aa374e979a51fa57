# An order, and the event that announces it.

from decimal import Decimal

from django.db import models, transaction
from litepost.django import enqueue


class Order(models.Model):
    customer = models.CharField(max_length=50)
    total = models.DecimalField(max_digits=10, decimal_places=2)


@transaction.atomic
def place_order(customer: str, total: Decimal) -> Order:
    order = Order.objects.create(customer=customer, total=total)
    enqueue("orders", {"id": order.pk, "total": total}, key=order.pk, type="OrderPlaced")
    return order
