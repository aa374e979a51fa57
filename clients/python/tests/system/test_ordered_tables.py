"""What ends a table's wait for the earlier tables of its ``db_dir``, and what does not."""

from __future__ import annotations

import contextlib
import sqlite3

import pytest
import sqloutbox
from related_shop import INSERT_PAYMENT, SAVE_CUSTOMER, WRITER, Shop

import litepost
from waiting import until

TABLES = ["customers", "payments"]
# Payments would overtake these customers.
SLOW_CUSTOMERS = "[{ name = 'customers', batch_size = 1, rate_limit = 10 }, 'payments']"
both_kinds = pytest.mark.parametrize("kind", ["writer", "sqlite"])


@pytest.fixture
def kind():
    return "sqlite"


@pytest.fixture
def shop(tmp_path, program, request, kind):
    postgres_url = request.getfixturevalue("empty_postgres") if kind == "postgres" else None
    with Shop(tmp_path, program, "db_dir", kind, postgres_url) as shop:
        shop.configure(tables=TABLES)
        yield shop


def sign_up(shop, customers):
    for customer in customers:
        shop.push("customers", SAVE_CUSTOMER, customer, 1)
        shop.push("payments", INSERT_PAYMENT, customer, customer, 5)


def drain(shop):
    return shop.start("--until-idle").wait(50)


def reject_a_customer(shop):
    shop.push("customers", "UPDATE customers SET missing = 1", is_valid=False)


def pause_the_topic(shop):
    assert shop.run("pause", "shop.main", "--topic", "customers").returncode == 0


def pause_the_file(shop):
    assert shop.run("pause", "shop.main", "--database", "outbox/customers.db").returncode == 0


def put_the_ledger_ahead(shop):
    origin = shop.query_outbox("customers", "SELECT value FROM litepost_meta WHERE name = 'origin'")
    assert shop.remote.execute("UPDATE litepost_ledger SET seq = 99 WHERE origin = ?", [origin]).rowcount == 1


@pytest.mark.parametrize("arguments", [[], ["--until-idle"]], ids=["run", "drain"])
@pytest.mark.parametrize("obstacle", [reject_a_customer, pause_the_topic, pause_the_file, put_the_ledger_ahead])
def test_a_rejected_paused_or_stopped_table_holds_up_no_other(shop, obstacle, arguments):
    sign_up(shop, [1])
    assert drain(shop) == 0

    obstacle(shop)
    sign_up(shop, [2, 3])
    shop.start(*arguments)

    until(lambda: shop.count("payments") == 3)
    assert shop.count("customers") == 1


@pytest.mark.parametrize("arguments", [[], ["--until-idle"]], ids=["run", "drain"])
def test_a_table_waits_for_an_earlier_one_that_has_lost_data(shop, arguments):
    # By default, a relay that runs long enough prunes the events that the rewind needs.
    shop.configure("retain = '1h'", tables=TABLES)
    sign_up(shop, [1])
    assert drain(shop) == 0
    restore_backup = shop.back_up()
    shop.push("customers", SAVE_CUSTOMER, 2, 1)
    assert drain(shop) == 0

    restore_backup()
    shop.push("customers", SAVE_CUSTOMER, 3, 1)
    assert drain(shop) == 1
    shop.push("payments", INSERT_PAYMENT, 2, 2, 5)
    relay = shop.start(*arguments)

    until(lambda: "earlier table customers, which has lost data" in shop.log())
    assert not arguments or relay.wait(50) == 1
    assert shop.count("payments") == 1

    assert shop.run("rewind", "shop.main", "--lost").returncode == 0
    assert not arguments or drain(shop) == 0
    shop.wait_for_delivery(TABLES)
    shop.assert_exact()


def test_rows_in_sqloutboxs_queue_come_first(shop):
    shop.library = sqloutbox
    shop.configure(tables=SLOW_CUSTOMERS.replace("batch_size = 1", "max_pending = 4"))
    sign_up(shop, range(20))

    assert drain(shop) == 0
    shop.assert_exact()


@pytest.mark.parametrize("kind", ["postgres"])
def test_a_waiting_table_reports_the_outage_and_sends_nothing(shop):
    shop.configure("timeout = '2s'", tables=["customers", "orders", "payments"])
    shop.remote.execute("DROP TRIGGER pay ON payments")
    shop.oracle.execute("DROP TRIGGER pay")
    sign_up(shop, [1, 2])

    # Only the earlier table is unavailable.
    with shop.remote.transaction():
        shop.remote.execute("LOCK TABLE customers")
        assert drain(shop) == 1
        assert shop.log().count("0 delivered, 0 dead; unavailable") == 2
        assert shop.count("payments") == 0

    shop.start()
    shop.wait_for_delivery(TABLES)
    shop.assert_exact()


def test_a_table_waits_for_one_that_another_relay_delivers(shop):
    shop.configure(tables=SLOW_CUSTOMERS)
    config = (shop.folder / "litepost.toml").read_text()
    (shop.folder / "first.toml").write_text(config.replace(", 'payments'", ""))
    sign_up(shop, [100])
    first = shop.start("--config", "first.toml")
    shop.wait_for_delivery(["customers"])
    shop.start()
    shop.wait_for_delivery(TABLES)

    sign_up(shop, range(30))
    until(lambda: shop.count("payments") > 15)
    first.kill()
    first.wait()

    shop.wait_for_delivery(TABLES)
    shop.assert_exact()


@both_kinds
def test_a_pause_of_the_destination_reorders_nothing(shop):
    sign_up(shop, [0])
    shop.start()
    shop.wait_for_delivery(TABLES)

    assert shop.run("pause", "shop.main").returncode == 0
    paused_at = [shop.query_outbox(table, "SELECT at FROM litepost_audit WHERE action = 'pause'") for table in TABLES]
    assert paused_at == sorted(paused_at, reverse=True)

    sign_up(shop, range(1, 10))
    assert shop.run("resume", "shop.main").returncode == 0
    shop.wait_for_delivery(TABLES)
    shop.assert_exact()


@both_kinds
def test_a_drain_leaves_the_statements_that_wait_for_a_finished_table(shop):
    shop.configure("batch_size = 2", tables=TABLES)
    sign_up(shop, [1])
    assert drain(shop) == 0
    for payment in range(100, 110):
        shop.push("payments", INSERT_PAYMENT, payment, 1, 5)

    # The lock delays the payments until the customers have finished.
    token = shop.query_outbox("customers", "SELECT token FROM litepost_cursor")
    has_ended = f"SELECT token > {token} AND owner IS NULL FROM litepost_cursor"
    with contextlib.closing(sqlite3.connect(shop.folder / "outbox/payments.db", timeout=60)) as payments:
        payments.execute("BEGIN IMMEDIATE")
        relay = shop.start("--until-idle")
        until(lambda: shop.query_outbox("customers", has_ended))

        for customer in 2, 3, 4:
            shop.push("customers", SAVE_CUSTOMER, customer, 1)
            shop.oracle.execute(INSERT_PAYMENT, [customer, customer, 5])
            litepost.enqueue_statement(payments, "payments", INSERT_PAYMENT, [customer, customer, 5])
        payments.commit()

    assert relay.wait(50) == 0, shop.log()
    assert "10 delivered, 0 dead, 3 left for the next run" in shop.log()
    assert (shop.count("customers"), shop.count("payments")) == (1, 11)

    assert drain(shop) == 0
    shop.assert_exact()


@pytest.mark.parametrize("kind", ["writer"])
def test_a_drain_continues_without_a_table_that_the_writer_may_not_write(shop):
    refusal = "if 'INTO customers' in sql: raise sqlite3.Error('not authorized')"
    (shop.folder / "w.py").write_text(WRITER.replace("try:", f"try:\n                {refusal}"))
    shop.configure(tables="['customers', { name = 'payments', batch_size = 1 }]")
    sign_up(shop, range(20))

    assert drain(shop) == 1
    assert (shop.count("customers"), shop.count("payments")) == (0, 20)


def test_a_missing_key_causes_no_warning(shop):
    shop.configure(ordered=None, tables=TABLES)

    for arguments in ["check", "--strict"], ["run", "--until-idle"]:
        done = shop.run(*arguments)
        assert (done.returncode, "ordered_tables" in done.stderr) == (0, False)


@both_kinds
def test_a_table_does_not_wait_for_an_earlier_one_to_fill_its_batch(shop):
    shop.configure(tables="[{ name = 'customers', table_max_wait = '1h' }, 'payments']")
    shop.start()
    sign_up(shop, [1])

    until(lambda: shop.count("payments"))
    shop.wait_for_delivery(TABLES)
    shop.assert_exact()
