# Every test starts with an empty outbox.

from decimal import Decimal

from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase
from litepost.testing import assert_enqueued, events

from shop.models import place_order


class OrderTests(TestCase):
    def test_an_order_is_announced(self) -> None:
        order = place_order("Ada", Decimal("49.90"))
        assert_enqueued(connection, "orders", {"id": order.pk, "total": "49.90"}, type="OrderPlaced")


class CommitTests(TransactionTestCase):
    def test_a_committed_order_is_announced(self) -> None:
        order = place_order("Ada", Decimal("49.90"))
        assert_enqueued(connection, "orders", key=order.pk)

    def test_a_rolled_back_order_is_not_announced(self) -> None:
        with self.assertRaises(ValueError), transaction.atomic():
            place_order("Ada", Decimal("49.90"))
            raise ValueError("the card was declined")
        self.assertEqual(events(connection), [])
