"""Seeded histories of related tables must end as if their statements had run in push order.

Each history uses only the order that "Related tables" in the manual promises for its layout.
"""

from __future__ import annotations

import itertools
import random

import pytest
import related_shop as sql
from related_shop import TABLES, Shop
from test_writer_differential import seeds

from waiting import until

ROUNDS = 3
VISITS = 8
# Enough failed calls for the tables to share one, or for the relay to suspect a statement.
REFUSALS = {"db_dir": 4, "database": 8}


class Visitors:
    """Pushes the statements of random visits to a shop."""

    def __init__(self, shop, rng):
        self.shop = shop
        self.rng = rng
        self.ids = itertools.count(1)
        self.customers = []

    def plan_round(self):
        """The customers who visit before the relay catches up. At least half of them are new."""
        returning = self.rng.sample(self.customers, min(len(self.customers), VISITS // 2))
        new = [next(self.ids) for _ in range(VISITS - len(returning))]
        self.customers += new

        # In a db_dir, a second visit could overtake the children of the first.
        repeats = self.rng.choices(returning + new, k=VISITS // 2) if self.shop.layout == "database" else []
        visits = returning + new[1:] + repeats
        self.rng.shuffle(visits)

        # After an outage the relay probes with a table's first statement, which should depend on a pending one.
        return [new[0], *visits]

    def visit(self, customer, is_keyed):
        def push(*statement):
            self.shop.push(*statement, key=str(customer) if is_keyed else None)

        order = customer
        push("customers", sql.SAVE_CUSTOMER, customer, self.rng.randrange(100))
        if self.shop.oracle.execute("SELECT 1 FROM orders WHERE id = ?", [order]).fetchall():
            push("orders", sql.DELETE_ORDER, order)
        push("orders", sql.INSERT_ORDER, order, customer, customer)
        for _ in range(self.rng.randint(1, 3)):
            push("lines", sql.INSERT_LINE, next(self.ids), order, self.rng.randrange(100))
        push("payments", sql.INSERT_PAYMENT, next(self.ids), customer, self.rng.randrange(1, 100))

        # Only one log lets a parent depend on its children.
        if self.shop.layout == "database":
            push("orders", sql.SUM_LINES, order, order)
            if self.rng.random() < 0.2:
                push("orders", sql.DELETE_ORDER, order)

    def push_round(self, max_visits=None, interrupt=lambda: None):
        visits = self.plan_round()[:max_visits]
        interrupted_visit = self.rng.randrange(len(visits))
        is_keyed = self.rng.random() < 0.25
        for index, customer in enumerate(visits):
            self.visit(customer, is_keyed)
            if index == interrupted_visit:
                interrupt()


def backlog(shop, visitors):
    for _ in range(ROUNDS):
        visitors.push_round()
        assert shop.start("--until-idle").wait(120) == 0, shop.log()


def live(shop, visitors):
    shop.start()
    for _ in range(ROUNDS):
        visitors.push_round()
        shop.wait_for_delivery()


def outage(shop, visitors):
    if shop.kind == "writer":
        # With numbered rows, most attempts would fail at a query, before a call is planned.
        shop.configure("inject_outbox_seq = false")
    shop.start()
    visitors.push_round()
    shop.wait_for_delivery()

    # The statements of a single visit fit into the probes, which a writer gets in one call.
    for max_visits in [1, 1, 1, None] if shop.kind == "writer" else [None]:
        with shop.outage():
            visitors.push_round(max_visits)
            until(lambda: all(map(shop.stored_error, TABLES)))
            if shop.kind == "writer":
                until(lambda: len((shop.folder / "refusals").read_text()) >= REFUSALS[shop.layout])
        shop.wait_for_delivery()


def kill(shop, visitors):
    """A writer's process survives, and finishes its call. If it were killed too, that call could be repeated."""
    relays = [shop.start()]
    visitors.push_round()
    shop.wait_for_delivery()

    for _ in range(ROUNDS - 1):
        visitors.push_round(interrupt=relays[-1].kill)
        relays[-1].wait()
        relays.append(shop.start())
        shop.wait_for_delivery()


@pytest.mark.parametrize("seed", seeds(1))
@pytest.mark.parametrize("history", [backlog, live, outage, kill])
@pytest.mark.parametrize("kind", ["writer", "sqlite", "postgres"])
@pytest.mark.parametrize("layout", ["db_dir", "database"])
def test_the_destination_ends_as_in_push_order(tmp_path, program, request, layout, kind, history, seed):
    postgres_url = request.getfixturevalue("empty_postgres") if kind == "postgres" else None
    rng = random.Random(f"{layout} {kind} {history.__name__} {seed}")

    with Shop(tmp_path, program, layout, kind, postgres_url) as shop:
        history(shop, Visitors(shop, rng))
        shop.assert_exact()
