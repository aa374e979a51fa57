//! A Python class as the destination.

use crate::support::{Shop, enqueue_statements};

const CONFIG: &str = "retain = '1d'\n[app.shop.db.copy]\nwriter_class = 'writer:SqliteWriter'\ntables = ['stock']\n\
    connection = { path = 'target.db' }\n";

#[test]
fn a_writer_gets_each_statement_once_and_again_after_a_rewind() {
    let shop = Shop::start(CONFIG);
    shop.write("writer.py", include_str!("../it/sqloutbox/writer.py"));
    shop.execute("target.db", "CREATE TABLE stock (n)");
    let applied = || -> String {
        let sql = "SELECT coalesce(group_concat(n, ' '), '') FROM (SELECT n FROM stock ORDER BY rowid)";
        shop.column("target.db", sql).remove(0)
    };
    enqueue_statements(&shop, "stock", 1..=3);
    let mut relay = shop.relay();
    relay.until("the statements are settled", |_| shop.status("copy")["delivered"] == 3);
    assert_eq!(applied(), "1 2 3");

    // The writer's process outlives the rewind, and remembers what it has confirmed.
    shop.good(&["rewind", "shop.copy", "--to", "2"]);
    enqueue_statements(&shop, "stock", 4..=4);
    relay.until("the next statement is applied", |_| applied().ends_with('4'));
    assert_eq!(applied(), "1 2 3 2 3 4");
}

#[test]
fn a_table_that_moves_to_or_from_a_writer_repeats_nothing() {
    const WRITER: &str = "writer_class = 'writer:SqliteWriter'";
    let destination = |name: &str, kind: &str, tables: &str| {
        format!("[app.shop.db.{name}]\n{kind}\ntables = [{tables}]\nconnection = {{ path = 'target.db' }}\n")
    };
    let shop = Shop::start(CONFIG);
    shop.write("writer.py", include_str!("../it/sqloutbox/writer.py"));
    shop.execute("target.db", "CREATE TABLE stock (n)");
    let (mut kept, mut last) = (String::new(), 0);
    for (name, kind) in [("copy", WRITER), ("second", WRITER), ("third", "type = 'sqlite'"), ("fourth", WRITER)] {
        shop.configure_app(&format!("retain = '1d'\n{kept}{}", destination(name, kind, "'stock'")));
        enqueue_statements(&shop, "stock", last + 1..=last + 2);
        shop.good(&["run", "--until-idle"]);
        // These are pending when the table moves on.
        enqueue_statements(&shop, "stock", last + 3..=last + 3);
        // The first destination stays, with another table. The others are removed.
        (kept, last) = (destination("copy", WRITER, "'other'"), last + 3);
    }
    shop.good(&["run", "--until-idle"]);
    let sql = "SELECT group_concat(n, ' ') FROM (SELECT n FROM stock ORDER BY n)";
    let applied = || -> String { shop.column("target.db", sql).remove(0) };
    assert_eq!(applied(), "1 2 3 4 5 6 7 8 9 10 11 12");
    shop.good(&["verify"]);

    shop.good(&["rewind", "shop.fourth", "--to", "9"]);
    shop.good(&["run", "--until-idle"]);
    assert_eq!(applied(), "1 2 3 4 5 6 7 8 9 9 10 10 11 11 12 12");
}

#[test]
fn inserts_behind_a_failing_one_are_not_repeated_after_a_restart() {
    let shop = Shop::start(&format!("{CONFIG}retry = {{ first = '1h', cap = '1h' }}\n"));
    shop.write("writer.py", include_str!("../it/sqloutbox/writer.py"));
    let schema = "CREATE TABLE stock (n); \
        CREATE TRIGGER no BEFORE INSERT ON stock WHEN new.n = 2 BEGIN SELECT RAISE(ABORT, 'no'); END";
    shop.execute("target.db", schema);
    // 2, 12 and 22 have the same key.
    enqueue_statements(&shop, "stock", 1..=30);
    shop.bad(1, &["run", "--until-idle"]);
    shop.execute("target.db", "DROP TRIGGER no");
    shop.good(&["retry", "shop.copy"]);
    shop.good(&["run", "--until-idle"]);
    let sql = "SELECT group_concat(n, ' ') FROM (SELECT n FROM stock WHERE n % 10 = 2 ORDER BY rowid)";
    assert_eq!(shop.column::<String>("target.db", sql), ["2 12 22"]);
}
