"""Seeded histories of related tables must end as if their statements had run in push order.

Each history uses only the order that "Related tables" in the manual promises for its layout. A repair pastes the
command that ``status`` prints, beside a running relay.
"""

from __future__ import annotations

import itertools
import random
import re
import shlex
from datetime import datetime, timezone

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

    def push_round(self, max_visits=None, interrupt=lambda: None, needs_keys=False):
        visits = self.plan_round()[:max_visits]
        interrupted_visit = self.rng.randrange(len(visits))
        is_keyed = self.rng.random() < 0.25 or needs_keys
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


class RevisingVisitors(Visitors):
    """Also changes the rows of the last two tables, so that the order within each of them shows."""

    def visit(self, customer, is_keyed):
        super().visit(customer, is_keyed)
        key = str(customer) if is_keyed else None
        self.shop.push("lines", sql.DOUBLE_PRICES, customer, key=key)
        self.shop.push("payments", sql.ADD_FEES, customer, key=key)


def operate(shop, *arguments):
    result = shop.run(*arguments)
    assert result.returncode == 0, (arguments, result.stdout, result.stderr)


def first_hint(shop, command):
    """The arguments of the first ``litepost COMMAND`` that ``status`` suggests, if any."""
    match = re.search(rf"`litepost ({command}[^`]*)`", shop.run("status").stdout)
    return match and shlex.split(match[1])


def wait_until_idle(shop):
    """Waits until every statement is applied, dead or held."""
    shop.wait_for_delivery()
    moving_groups = "SELECT count(*) FROM litepost_blocked WHERE state != 'held'"
    until(lambda: all(shop.query_outbox(table, moving_groups) == 0 for table in TABLES))


def push_rejected_round(shop, visitors):
    """Leaves keys or tables held. Only a key keeps its order across tables, so in a db_dir no parent is rejected."""
    rng = visitors.rng
    tables = rng.sample(TABLES if shop.layout == "database" else ["lines", "payments"], rng.randint(1, 2))
    with shop.rejecting(tables):
        visitors.push_round(rng.choice([1, None, None]), needs_keys=True)
        wait_until_idle(shop)
    assert shop.query_outbox(tables[0], "SELECT count(*) FROM litepost_blocked") > 0


def release_holds(shop):
    # One command releases the keys of a file, and the rejected tables of a db_dir are two files.
    for _ in range(1 if shop.layout == "database" else 2):
        if hint := first_hint(shop, "dead replay [^`]*--in-order"):
            operate(shop, *hint)


def hold(shop, visitors):
    push_rejected_round(shop, visitors)
    release_holds(shop)


def plain_replay(shop, visitors):
    """The operator forgets ``--in-order`` at first."""
    push_rejected_round(shop, visitors)
    operate(shop, "dead", "replay", "--all")
    release_holds(shop)


def restore(shop, visitors):
    """Only the last table gets a new statement, so in a db_dir the others do not notice the loss."""
    restore_backup = shop.back_up()
    visitors.push_round()
    wait_until_idle(shop)

    restore_backup()
    shop.push("payments", sql.ADD_FEES, visitors.customers[-1])
    operate(shop, *until(lambda: first_hint(shop, "rewind")))


def rewind(shop, visitors):
    """The operator returns to the time of a backup, while keys are held and may have waiting replays."""
    restore_backup = shop.back_up()
    backup_time = datetime.now(timezone.utc).isoformat(timespec="milliseconds")
    push_rejected_round(shop, visitors)
    if visitors.rng.random() < 0.75:
        operate(shop, "dead", "replay", "--all")
        wait_until_idle(shop)

    restore_backup()
    operate(shop, "rewind", "shop.main", "--to", backup_time, "--reapply")
    wait_until_idle(shop)
    release_holds(shop)


@pytest.mark.parametrize("seed", seeds(1))
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
@pytest.mark.parametrize("layout", ["db_dir", "database"])
def test_repairs_leave_the_destination_as_in_push_order(tmp_path, program, request, layout, kind, seed):
    postgres_url = request.getfixturevalue("empty_postgres") if kind == "postgres" else None
    rng = random.Random(f"{layout} {kind} repairs {seed}")

    with Shop(tmp_path, program, layout, kind, postgres_url) as shop:
        shop.configure("on_dead = 'hold'\nmax_attempts = 1", app_keys="retain = '1h'")
        visitors = RevisingVisitors(shop, rng)
        shop.start()
        visitors.push_round()
        wait_until_idle(shop)

        for repair in rng.sample([hold, plain_replay, restore, rewind], 4):
            print(repair.__name__)
            repair(shop, visitors)
            wait_until_idle(shop)
            shop.assert_exact()
        operate(shop, "verify", "--remote")
