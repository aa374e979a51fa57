//! A Python class as the destination.

use litepost_testkit::until;
use rusqlite::Connection;

use crate::support::{Shop, enqueue_statements};

const CONFIG: &str = "retain = '1d'\n[app.shop.db.copy]\nwriter_class = 'writer:SqliteWriter'\ntables = ['stock']\n\
    connection = { path = 'target.db' }\n";

#[test]
fn a_writer_gets_each_statement_once_and_again_after_a_rewind() {
    let shop = Shop::start(CONFIG);
    shop.write("writer.py", include_str!("../it/sqloutbox/writer.py"));
    let target = Connection::open(shop.path("target.db")).unwrap();
    target.execute_batch("PRAGMA busy_timeout = 60000; CREATE TABLE stock (n)").unwrap();
    let applied = || -> String {
        let sql = "SELECT coalesce(group_concat(n, ' '), '') FROM (SELECT n FROM stock ORDER BY rowid)";
        target.query_row(sql, [], |row| row.get(0)).unwrap()
    };
    enqueue_statements(&shop, "stock", 1..=3);
    let _relay = shop.relay("relay");
    until("the statements are settled", || shop.status("copy")["delivered"] == 3);
    assert_eq!(applied(), "1 2 3");

    // The writer's process outlives the rewind, and remembers what it has confirmed.
    shop.good(&["rewind", "shop.copy", "--to", "2"]);
    enqueue_statements(&shop, "stock", 4..=4);
    until("the next statement is applied", || applied().ends_with('4'));
    assert_eq!(applied(), "1 2 3 2 3 4");
}
