from decimal import Decimal
from typing import Any

from django.core.management.base import BaseCommand, CommandParser
from shop.models import place_order


class Command(BaseCommand):
    help = "Places an order."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("customer")
        parser.add_argument("total", type=Decimal)

    def handle(self, customer: str, total: Decimal, **_: Any) -> str:
        return f"order {place_order(customer, total).pk}"
