//! A statement waits for the earlier statements of the tables that it names, and for no others.

use super::*;

const COUNT_ORDERS: &str = "INSERT INTO totals SELECT count(*) FROM orders";

fn numbers(project: &Project, table: &str) -> Vec<i64> {
    project.column("copy.db", &format!("SELECT * FROM {table} ORDER BY rowid"))
}

/// A `db_dir` orders its files by the times of their events.
fn write(project: &Project, table: &str, sql: &str) {
    std::thread::sleep(std::time::Duration::from_millis(2));
    enqueue(project, table, None, sql);
}

#[test]
fn a_statement_waits_for_a_rejected_one_of_a_table_that_it_names() {
    for outbox in ["database = 'shop.db'", "db_dir = 'data'"] {
        let project = shop_with(outbox, "");
        refuse(&project, &[2]);
        write(&project, "orders", "INSERT INTO orders VALUES (1)");
        write(&project, "totals", COUNT_ORDERS);
        write(&project, "orders", "INSERT INTO orders VALUES (2)");
        write(&project, "totals", COUNT_ORDERS);
        write(&project, "notes", "INSERT INTO notes VALUES (7)");

        assert_eq!(deliver(&project).0, 1, "{outbox}");
        assert_eq!((numbers(&project, "totals"), numbers(&project, "notes")), (vec![1], vec![7]), "{outbox}");
        let reports = project.good(&["blocked"]) + &project.litepost(&["status"]).stdout;
        assert!(reports.contains("an earlier statement of the table orders"), "{reports}");

        refuse(&project, &[]);
        project.good(&["retry", "shop.copy"]);
        assert_eq!(deliver(&project).0, 0, "{outbox}");
        assert_eq!(numbers(&project, "totals"), [1, 2], "{outbox}");
    }
}

#[test]
fn a_waiting_statement_is_passed_by_new_rows_but_not_by_changes_of_the_table_that_it_reads() {
    let project = shop_with("database = 'shop.db'", "");
    refuse(&project, &[2]);
    enqueue(&project, "orders", Some("1"), "INSERT INTO orders VALUES (1)");
    enqueue(&project, "orders", Some("2"), "INSERT INTO orders VALUES (2)");
    enqueue(&project, "totals", None, "INSERT INTO totals SELECT count(*) FROM orders WHERE id < 3");
    enqueue(&project, "orders", Some("1"), "DELETE FROM orders WHERE id = 1");
    enqueue(&project, "orders", Some("3"), "INSERT INTO orders VALUES (3)");
    assert_eq!((deliver(&project).0, numbers(&project, "orders")), (1, vec![1, 3]));

    refuse(&project, &[]);
    project.good(&["retry", "shop.copy", "--key", "2"]);
    assert_eq!(deliver(&project).0, 0);
    assert_eq!((numbers(&project, "totals"), numbers(&project, "orders")), (vec![2], vec![2, 3]));
}

#[test]
fn a_dead_letter_ends_the_wait_for_its_table() {
    for outbox in ["database = 'shop.db'", "db_dir = 'data'"] {
        let project = shop_with(outbox, "retry = { first = '50ms', cap = '50ms', max_attempts = 3 }");
        refuse(&project, &[1]);
        write(&project, "orders", "INSERT INTO orders VALUES (1)");
        write(&project, "totals", COUNT_ORDERS);

        project.relay().until("the total has arrived", |_| numbers(&project, "totals") == [0]);
    }
}

#[test]
fn a_statement_in_a_db_dir_sees_the_whole_backlog_of_a_table_that_it_names() {
    let project = shop_with("db_dir = 'data'", "");
    write(&project, "orders", "INSERT INTO orders VALUES (0)");
    project.execute(
        "data/orders.db",
        "WITH RECURSIVE ids (id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids WHERE id < 2999)
         INSERT INTO litepost_outbox (topic, type, payload)
         SELECT 'orders', 'sql', json_object('sql', 'INSERT INTO orders VALUES (?)', 'args', json_array(id)) FROM ids",
    );
    write(&project, "totals", COUNT_ORDERS);

    assert_eq!(deliver(&project).0, 0);
    assert_eq!(numbers(&project, "totals"), [3_000]);
}

#[test]
fn a_keyless_update_keeps_its_place_among_the_keys_of_its_own_table() {
    let project = shop_with("database = 'shop.db'", "");
    refuse(&project, &[10]);
    set_balances(&project, &[(1, 10)]);
    enqueue(&project, "wallets", None, "UPDATE wallets SET balance = balance + 1");
    set_balances(&project, &[(2, 50)]);
    assert_eq!(deliver(&project), (1, vec![0, 0]));

    refuse(&project, &[]);
    project.good(&["retry", "shop.copy", "--key", "1"]);
    assert_eq!(deliver(&project), (0, vec![11, 50]));
}

#[test]
fn a_statement_waits_for_a_child_whose_parent_is_rejected() {
    let project = shop_with("database = 'shop.db'", "");
    project.configure(&(project.read("litepost.toml") + "connection.foreign_keys = true"));
    project.execute("copy.db", "DROP TABLE notes; CREATE TABLE notes (n REFERENCES orders)");
    refuse(&project, &[1]);
    write(&project, "orders", "INSERT INTO orders VALUES (1)");
    write(&project, "notes", "INSERT INTO notes VALUES (1)");
    write(&project, "totals", "INSERT INTO totals SELECT count(*) FROM notes");
    assert_eq!((deliver(&project).0, numbers(&project, "totals")), (1, vec![]));

    refuse(&project, &[]);
    project.good(&["retry", "shop.copy"]);
    assert_eq!((deliver(&project).0, numbers(&project, "totals")), (0, vec![1]));
}
