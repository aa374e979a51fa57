//! SQLite, libSQL and MySQL store each value exactly or refuse it, also in the first batch after DDL.

use litepost_core::Value;
use mysql_async::prelude::Queryable as _;

use crate::desk::Desk;
use crate::targets::Target;

const ONCE: &str = "retry = { first = '5ms', cap = '20ms', max_attempts = 1 }";

fn text(text: &str) -> Value {
    Value::Text(text.into())
}

/// Enqueues a statement for the running relay, and returns its error code: empty if it was delivered.
async fn send(desk: &mut Desk, sql: &str, values: &[Value]) -> String {
    desk.values(sql, values.to_vec());
    let seq = desk.number("SELECT max(seq) FROM litepost_outbox");
    let settled = "SELECT coalesce(sum(delivered + dead), 0) FROM litepost_cursor";
    desk.until(sql, |d| d.number(settled) == seq).await;
    desk.text(&format!("SELECT coalesce((SELECT error_code FROM litepost_dead WHERE seq = {seq}), '')"))
}

#[tokio::test(flavor = "multi_thread")]
async fn sqlite_affinity_drops_no_digit_before_or_after_ddl() {
    const INSERT: &str = "INSERT INTO stock (v) VALUES (?)";
    let long = "12345678901234567890.5";
    for target in [Target::sqlite(), Target::libsql()] {
        let mut desk = Desk::new();
        target.config(&desk, ONCE);
        let relay = desk.start();
        for (column, value, stored) in [
            ("v TEXT)", text(long), Some(long)),
            ("v DECIMAL(30, 2))", text(long), None),
            ("v NUMERIC)", Value::Decimal(long.into()), None),
            ("v NUMERIC)", Value::Decimal("12.30".into()), Some("12.3")),
            ("v ANY) STRICT", text(long), Some(long)),
            ("v STRING)", text("123e4567"), None),
            ("v INTEGER)", text("9007199254740993"), Some("9007199254740993")),
            ("v REAL)", text("9007199254740993"), None),
            ("v DOUBLE)", Value::Integer((1 << 53) + 1), None),
            ("v TEXT)", text("007"), Some("007")),
            // A server's SQLite may write only 15 digits.
            ("v TEXT)", Value::Real(0.1 + 0.2), Some("0.30000000000000004").filter(|_| target.kind() == "sqlite")),
        ] {
            target.sql(&format!("DROP TABLE IF EXISTS stock; CREATE TABLE stock ({column}"));
            let code = send(&mut desk, INSERT, std::slice::from_ref(&value)).await;
            let expected = stored.map_or(("22023", ""), |stored| ("", stored));
            assert_eq!(
                (&*code, &*target.rows("SELECT v FROM stock")),
                expected,
                "{} {column} {value:?}",
                target.kind()
            );
        }
        // A table that is gone for a moment costs no attempt, although its statement is compiled already.
        target.sql("DROP TABLE stock");
        desk.values(INSERT, vec![text("back")]);
        desk.until("it is held", |d| d.number("SELECT count(*) FROM litepost_blocked") == 1).await;
        target.sql("CREATE TABLE stock (v)");
        desk.until("it has arrived", |_| target.rows("SELECT v FROM stock") == "back").await;
        relay.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mysql_changes_no_value_before_or_after_ddl() {
    const INSERT: &str = "INSERT INTO stock (id, v) VALUES (1, ?)";
    let target = Target::mariadb();
    target.sql("CREATE TABLE stock (id int PRIMARY KEY, v int)");
    let mut desk = Desk::new();
    target.config(&desk, ONCE);
    let relay = desk.start();
    for (kind, sql, value, expected) in [
        ("int", INSERT, text("007"), Ok("7")),
        ("varchar(9)", INSERT, text("007"), Ok("007")),
        ("decimal(9,3)", INSERT, text("1.239"), Ok("1.239")),
        ("decimal(9,2)", INSERT, text("1.239"), Err("22023")),
        ("decimal(9,3)", INSERT, text("1.239"), Ok("1.239")),
        ("decimal(9,2)", "INSERT INTO stock SET id = 1, v = ?", text("1.239"), Err("22023")),
        ("decimal(9,2)", "INSERT stock VALUES (1, 0) ON DUPLICATE KEY UPDATE v = ?", text("1.239"), Err("22023")),
        ("decimal(9,2)", "INSERT INTO stock SELECT 1, ?", Value::Json("1.239".into()), Err("22023")),
        ("datetime", INSERT, text("2026-11-30 04:05:06"), Ok("2026-11-30 04:05:06")),
        ("date", INSERT, text("2026-11-30 04:05:06"), Err("22023")),
        ("date", INSERT, text("2026-11-30"), Ok("2026-11-30")),
        ("time", INSERT, text("2026-11-30 04:05:06"), Err("22023")),
        ("time", INSERT, text("04:05:06.5"), Err("22023")),
        ("year", INSERT, Value::Integer(26), Err("22023")),
        ("double", INSERT, text("9007199254740993"), Err("22023")),
        ("double(9,2)", INSERT, Value::Real(0.125), Err("22023")),
        ("varchar(5)", INSERT, Value::Real(0.123_456_789), Err("22023")),
        ("varchar(3)", INSERT, text("ab   "), Err("22023")),
        ("binary(3)", INSERT, text("ab"), Err("22023")),
        ("varchar(3)", "INSERT IGNORE INTO stock VALUES (1, ?)", text("four"), Err("1265")),
        ("varchar(3)", "INSERT IGNORE INTO stock VALUES (1, ?), (1, 'dup')", text("one"), Ok("one")),
    ] {
        target.sql(&format!("DELETE FROM stock; ALTER TABLE stock MODIFY v {kind}"));
        let code = send(&mut desk, sql, std::slice::from_ref(&value)).await;
        let expected = expected.map_or_else(|code| (code, ""), |stored| ("", stored));
        assert_eq!((&*code, &*target.rows("SELECT v FROM stock")), expected, "{kind}: {sql} {value:?}");
    }
    // A parameter that is only compared, in a statement that was first executed for the old type.
    for (kind, left) in [("int", ""), ("varchar(9)", "7")] {
        target.sql(&format!("DELETE FROM stock; ALTER TABLE stock MODIFY v {kind}"));
        target.sql("INSERT INTO stock VALUES (1, '007'), (2, '7')");
        assert_eq!(send(&mut desk, "DELETE FROM stock WHERE v = ?", &[text("007")]).await, "");
        assert_eq!(target.rows("SELECT v FROM stock"), left);
    }
    relay.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mysql_notices_ddl_that_comes_while_a_batch_is_open() {
    let target = Target::mariadb();
    let Target::MariaDb(server) = &target else { unreachable!() };
    target.sql("CREATE TABLE stock (v decimal(9,3)); CREATE TABLE gate (n int); INSERT INTO gate VALUES (0)");
    let mut gate = mysql_async::Conn::from_url(server.url()).await.unwrap();
    gate.query_drop("START TRANSACTION; UPDATE gate SET n = 1").await.unwrap();
    let mut desk = Desk::new();
    target.config(&desk, ONCE);
    desk.values("UPDATE gate SET n = n + 1", vec![]);
    desk.values("INSERT INTO stock VALUES (?)", vec![text("1.239")]);
    let relay = desk.start();
    let waiting = "SELECT count(*) FROM information_schema.processlist WHERE info LIKE 'UPDATE gate%'";
    desk.until("the batch waits for the lock", |_| target.rows(waiting) == "1").await;
    target.sql("ALTER TABLE stock MODIFY v decimal(9,2)");
    gate.query_drop("COMMIT").await.unwrap();
    desk.until("both are settled", |d| d.number("SELECT sum(delivered + dead) FROM litepost_cursor") == 2).await;
    relay.stop().await;
    assert_eq!(target.rows("SELECT n, (SELECT count(*) FROM stock) FROM gate"), "2|0");
    assert_eq!(desk.text("SELECT error_code FROM litepost_dead"), "22023");
}
