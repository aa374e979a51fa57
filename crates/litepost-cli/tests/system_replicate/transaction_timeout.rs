//! A server's `transaction_timeout` ends none of the transactions that deliver or move data.

use litepost_inbox::{Dialect, Inbox, InboxOptions};
use litepost_testkit::servers::Postgres;

use crate::site::site;

const ORDERS: &str = "CREATE TABLE orders (id integer PRIMARY KEY)";

/// Sets a timeout, and makes each of `tables` refuse rows while it applies. That needs no slow transaction.
fn require_lifted_timeout(server: &Postgres, tables: &[&str]) {
    server.psql("ALTER DATABASE postgres SET transaction_timeout = '1h'");
    for table in tables {
        server.psql(&format!("ALTER TABLE {table} ADD CHECK (current_setting('transaction_timeout') = '0') NOT VALID"));
    }
}

#[test]
fn a_move_lifts_the_transaction_timeout() {
    let inbox = Inbox::with_options("litepost_inbox", InboxOptions::default()).unwrap();
    let project = site(&format!("{ORDERS}; INSERT INTO orders VALUES (1); {}", inbox.schema(Dialect::Sqlite)));
    project.execute("app.db", "INSERT INTO litepost_inbox (scope, message_id, processed_at) VALUES ('s', 'm', 1)");
    project.good(&["migrate", "--database", "app.db"]);
    project.good(&["enqueue", "--database", "app.db", "--topic", "orders", "--payload", "{}"]);

    let server = Postgres::start_version_18();
    let url = server.url();
    server.psql(&format!("{ORDERS}; {}", inbox.schema(Dialect::Postgres)));
    project.good(&["migrate", "--database", &url]);
    require_lifted_timeout(&server, &["orders", "litepost_inbox", "litepost_log_data"]);

    project.good(&["replicate", "app.db", &url, "--until-idle"]);
    project.good(&["replicate", "app.db", &url, "--cutover"]);

    assert_eq!(server.psql("SELECT id, message_id FROM orders, litepost_inbox"), "1|m");
    let first_topic = "SELECT topic FROM litepost_log_data WHERE seq = 1 UNION SELECT topic FROM litepost_aside";
    assert_eq!(server.psql(first_topic), "orders");
}

#[test]
fn a_sql_destination_lifts_the_transaction_timeout() {
    let server = Postgres::start_version_18();
    server.psql(ORDERS);
    require_lifted_timeout(&server, &["orders"]);

    let project = site("");
    let destination = format!("type = 'postgres'\ntables = ['orders']\nconnection.url = '{}'", server.url());
    project.configure(&format!("[app.shop]\ndatabase = 'app.db'\n[app.shop.db.pg]\n{destination}"));
    project.good(&["migrate"]);
    project.good(&[
        "enqueue",
        "--topic=orders",
        "--type=sql",
        "--payload",
        r#"{"sql": "INSERT INTO orders VALUES (1)"}"#,
    ]);

    project.good(&["run", "--until-idle"]);
    assert_eq!(server.psql("SELECT id FROM orders"), "1");
}
