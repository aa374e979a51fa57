//! An application with a `db_dir` is deployed before its destination's migration. It inserts an order, and then marks it paid.

use litepost_testkit::cli::Project;
use litepost_testkit::servers::{MariaDb, Postgres};

const ORDER: &str = "SELECT concat(status, '|', paid) FROM orders";

fn table(method: &str) -> String {
    format!("CREATE TABLE orders (id int PRIMARY KEY, method {method}, status text, paid int DEFAULT 0)")
}

/// Enqueues both statements, and tries to deliver them.
fn deploy(kind: &str, url: &str, keys: &str) -> Project {
    let project = Project::new();
    let destination = format!("type = '{kind}'\ntables = ['orders']\nconnection.url = '{url}'\n{keys}");
    project.configure(&format!("[app.shop]\ndb_dir = 'q'\n[app.shop.db.copy]\n{destination}"));
    project.good(&["migrate"]);
    for payload in [
        r#"{"sql": "INSERT INTO orders (id, method, status) VALUES (?, ?, 'new')", "args": [2, "wallet"]}"#,
        r#"{"sql": "UPDATE orders SET status = 'paid', paid = paid + ? WHERE id = ?", "args": [4999, 2]}"#,
    ] {
        project.good(&["enqueue", "--topic", "orders", "--type", "sql", "--payload", payload]);
    }
    project.litepost(&["run", "--until-idle"]);
    project
}

fn dead_letters(project: &Project) -> i64 {
    project.column::<i64>("q/orders.db", "SELECT count(*) FROM litepost_dead")[0]
}

fn check_refused_value(project: &Project, migration: &str, sql: impl Fn(&str) -> String) {
    assert_eq!(dead_letters(project), 0);
    assert!(project.litepost(&["status"]).says("litepost skip"));
    sql(migration);
    project.good(&["retry", "shop.copy"]);
    project.good(&["run", "--until-idle"]);
    assert_eq!(sql(ORDER), "paid|4999");
}

#[test]
fn a_value_that_postgres_refuses_blocks_its_table() {
    let server = Postgres::start();
    server.psql(&format!("CREATE TYPE method AS ENUM ('card'); {}", table("method")));
    check_refused_value(&deploy("postgres", &server.url(), ""), "ALTER TYPE method ADD VALUE 'wallet'", |sql| {
        server.psql(sql)
    });
}

#[test]
fn a_value_that_mysql_refuses_blocks_its_table() {
    let server = MariaDb::start();
    server.sql(&table("enum('card')"));
    let migration = "ALTER TABLE orders MODIFY method enum('card', 'wallet')";
    check_refused_value(&deploy("mysql", &server.url(), ""), migration, |sql| server.sql(sql));
}

#[test]
fn a_held_table_gets_its_later_statements_after_a_replay_in_order() {
    let server = Postgres::start();
    server.psql(&table("text CONSTRAINT known CHECK (method = 'card')"));
    let project = deploy("postgres", &server.url(), "on_dead = 'hold'");
    assert_eq!(dead_letters(&project), 1);
    server.psql("ALTER TABLE orders DROP CONSTRAINT known");
    project.good(&["dead", "replay", "--destination", "shop.copy", "--topic", "orders", "--in-order"]);
    project.good(&["run", "--until-idle"]);
    assert_eq!(server.psql(ORDER), "paid|4999");
}
