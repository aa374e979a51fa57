//! SQLite, libSQL and MySQL store each value exactly or refuse it, also in the first batch after DDL.

use litepost_core::BindValue;
use mysql_async::prelude::Queryable as _;

use crate::desk::Desk;
use crate::targets::Target;

const ONCE: &str = "retry = { first = '5ms', cap = '20ms', max_attempts = 1 }\non_dead = 'continue'";

fn text(text: &str) -> BindValue {
    BindValue::Text(text.into())
}

/// Enqueues a statement for the running relay, and returns its error code: empty if it was delivered.
async fn send(desk: &mut Desk, sql: &str, values: &[BindValue]) -> String {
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
            ("v NUMERIC)", BindValue::Decimal(long.into()), None),
            ("v NUMERIC)", BindValue::Decimal("12.30".into()), Some("12.3")),
            ("v ANY) STRICT", text(long), Some(long)),
            ("v STRING)", text("123e4567"), None),
            ("v INTEGER)", text("9007199254740993"), Some("9007199254740993")),
            ("v REAL)", text("9007199254740993"), None),
            ("v DOUBLE)", BindValue::Integer((1 << 53) + 1), None),
            ("v TEXT)", text("007"), Some("007")),
            // A server's SQLite may write only 15 digits.
            ("v TEXT)", BindValue::Real(0.1 + 0.2), (target.kind() == "sqlite").then_some("0.30000000000000004")),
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
        ("decimal(9,2)", "INSERT INTO stock SELECT 1, ?", BindValue::Json("1.239".into()), Err("22023")),
        ("datetime", INSERT, text("2026-11-30 04:05:06"), Ok("2026-11-30 04:05:06")),
        ("date", INSERT, text("2026-11-30 04:05:06"), Err("22023")),
        ("date", INSERT, text("2026-11-30"), Ok("2026-11-30")),
        ("time", INSERT, text("2026-11-30 04:05:06"), Err("22023")),
        ("time", INSERT, text("04:05:06.5"), Err("22023")),
        ("year", INSERT, BindValue::Integer(26), Err("22023")),
        ("double", INSERT, text("9007199254740993"), Err("22023")),
        ("double(9,2)", INSERT, BindValue::Real(0.125), Err("22023")),
        ("varchar(5)", INSERT, BindValue::Real(0.123_456_789), Err("22023")),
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
    desk.until_transient("the batch waits for the lock", |_| target.rows(waiting) == "1").await;
    target.sql("ALTER TABLE stock MODIFY v decimal(9,2)");
    gate.query_drop("COMMIT").await.unwrap();
    desk.until("both are settled", |d| d.number("SELECT sum(delivered + dead) FROM litepost_cursor") == 2).await;
    relay.stop().await;
    assert_eq!(target.rows("SELECT n, (SELECT count(*) FROM stock) FROM gate"), "2|0");
    assert_eq!(desk.text("SELECT error_code FROM litepost_dead"), "22023");
}

#[tokio::test(flavor = "multi_thread")]
async fn mysql_checks_an_update_of_several_tables() {
    let target = Target::mariadb();
    target.sql(
        "CREATE TABLE stock (id int, v decimal(9,3), fine decimal(9,3)); INSERT INTO stock VALUES (1, 0, 0);
         CREATE TABLE price (id int, v decimal(9,2), coarse decimal(9,2)); INSERT INTO price VALUES (1, 0, 0)",
    );
    let mut desk = Desk::new();
    target.config(&desk, ONCE);
    let relay = desk.start();
    let all = "SELECT s.v + s.fine + p.v + p.coarse FROM stock s, price p";
    // A statement, a column of it that would round, and one that would not.
    for (sql, rounds, keeps) in [
        ("UPDATE stock JOIN price ON stock.id = price.id SET # = ?", "price.v", "stock.v"),
        ("UPDATE stock AS price, `price` stock SET # = ? WHERE stock.id = price.id", "stock.v", "price.v"),
        ("UPDATE price p LEFT JOIN stock s USING (id) SET # = ?", "coarse", "fine"),
        ("UPDATE (SELECT 1 AS n) d JOIN (stock s, price p) ON s.id = d.n SET # = coalesce(?, 0)", "p.v", "s.v"),
    ] {
        for (column, value, code, sum) in
            [(rounds, "1.239", "22023", "0.000"), (rounds, "1.23", "", "1.230"), (keeps, "1.239", "", "1.239")]
        {
            target.sql("UPDATE stock SET v = 0, fine = 0; UPDATE price SET v = 0, coarse = 0");
            let sql = sql.replace('#', column);
            let found = send(&mut desk, &sql, &[text(value)]).await;
            assert_eq!((&*found, &*target.rows(all)), (code, sum), "{sql} {value}");
        }
    }
    // The first batch after DDL on the second table.
    let sql = "UPDATE price p JOIN stock s USING (id) SET p.v = ?, s.fine = ?";
    assert_eq!(send(&mut desk, sql, &[text("1"), text("1.125")]).await, "");
    target.sql("UPDATE stock SET fine = 0; ALTER TABLE stock MODIFY fine decimal(9,1)");
    assert_eq!(send(&mut desk, sql, &[text("1"), text("1.125")]).await, "22023");
    relay.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chosen_parameter_is_checked_in_sqlite_postgres_and_mysql() {
    // A float would round it to 2^53.
    let (odd, even) = (text("9007199254740993"), text("12"));
    for start in [Target::sqlite, Target::libsql, Target::postgres, Target::mariadb] {
        let target = start();
        target.sql("CREATE TABLE stock (id int, v double precision, t varchar(9)); INSERT INTO stock (id) VALUES (1)");
        let mut desk = Desk::new();
        target.config(&desk, ONCE);
        let relay = desk.start();
        let mut choices = vec![
            "((?))",
            "coalesce(?, v)",
            "coalesce(v, nullif(?, v))",
            "CASE WHEN id = 1 THEN ? ELSE v END",
            "CASE id WHEN 2 THEN v ELSE (CASE WHEN id = 1 THEN coalesce(?, v) END) END",
        ];
        choices.extend(match target.kind() {
            "postgres" => vec![],
            "mysql" => vec!["ifnull(?, v)", "if(id = 1, ?, v)", "(SELECT ?)"],
            _ => vec!["ifnull(?, v)", "iif(id = 1, ?, v)", "(SELECT ?)"],
        });
        for choice in choices {
            target.sql("UPDATE stock SET v = NULL");
            let sql = format!("UPDATE stock SET v = {choice}");
            for (value, expected) in [(&odd, ("22023", "0")), (&even, ("", "1"))] {
                let code = send(&mut desk, &sql, std::slice::from_ref(value)).await;
                let stored = target.rows("SELECT count(*) FROM stock WHERE v = 12");
                assert_eq!((&*code, &*stored), expected, "{}: {sql}", target.kind());
            }
        }
        // A value that is not stored, or that the statement computes with, is not refused.
        for (choice, values, stored) in [
            ("coalesce(?, ?, v)", vec![text("3"), odd.clone()], "v = 3"),
            ("coalesce(?, v) * 0", vec![odd.clone()], "v = 0"),
            ("CASE WHEN v <> ? THEN 5 END", vec![odd.clone()], "v = 5"),
            ("nullif(?, 9007199254740993)", vec![BindValue::Integer((1 << 53) + 1)], "v IS NULL"),
        ] {
            let code = send(&mut desk, &format!("UPDATE stock SET v = {choice}"), &values).await;
            let found = target.rows(&format!("SELECT count(*) FROM stock WHERE {stored}"));
            assert_eq!((&*code, &*found), ("", "1"), "{}: {choice}", target.kind());
        }
        // PostgreSQL and Oracle's MySQL give the parameter the type of the other branch.
        assert_eq!(send(&mut desk, "UPDATE stock SET t = coalesce(?, 0)", &[text("70")]).await, "");
        let code = send(&mut desk, "UPDATE stock SET t = coalesce(?, 0)", &[text("007")]).await;
        let found = (&*code, &*target.rows("SELECT t FROM stock"));
        assert!([("", "007"), ("22023", "70")].contains(&found), "{}: {found:?}", target.kind());
        relay.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_float_next_to_a_parameter_rounds_nothing_in_postgres_and_mysql() {
    for start in [Target::postgres, Target::mariadb] {
        let target = start();
        target.sql(
            "CREATE TABLE stock (b bigint, d decimal(40,20), t varchar(40), f double precision);
             CREATE TABLE price (id bigint, p double precision); INSERT INTO price VALUES (0, 0)",
        );
        let mut desk = Desk::new();
        target.config(&desk, ONCE);
        let relay = desk.start();
        let zero = if target.kind() == "postgres" { "0.0::float8" } else { "0e0" };
        // `#` is the column, `@` a float. Whether a statement must accept every value.
        for (sql, is_exact) in [
            ("UPDATE stock SET # = coalesce(?, @)", false),
            ("UPDATE stock SET # = coalesce(?, f)", false),
            ("UPDATE stock SET # = coalesce(nullif(?, d), f)", false),
            ("UPDATE stock SET # = greatest(?, @)", false),
            ("UPDATE stock SET # = greatest(?, 0.5)", false),
            ("UPDATE stock SET # = CASE WHEN f IS NULL THEN ? ELSE (SELECT max(p) FROM price) END", false),
            ("INSERT INTO stock (#) SELECT coalesce(?, x.p) FROM price x", false),
            ("INSERT INTO stock (#) SELECT ? UNION ALL SELECT @ FROM price WHERE id = 1", false),
            ("INSERT INTO stock (#) SELECT * FROM (SELECT coalesce(?, @) AS v) s", false),
            ("UPDATE stock SET # = CASE WHEN f > @ THEN d ELSE ? END", true),
            ("INSERT INTO stock (#) SELECT coalesce(?, x.id + 0.5) FROM price x WHERE p = @", true),
        ] {
            for (column, value, stored) in [
                ("b", BindValue::Integer(12), "12"),
                ("b", BindValue::Integer((1 << 53) + 1), "9007199254740993"),
                ("b", text("1152921504606847000"), "1152921504606847000"),
                ("d", BindValue::Integer(1 << 60), "1152921504606846976.00000000000000000000"),
                ("d", BindValue::Integer(1_234_567_890_123_456), "1234567890123456.00000000000000000000"),
                ("d", BindValue::Decimal("1.23456789012345678901".into()), "1.23456789012345678901"),
                ("t", BindValue::Integer(1_000_000_000_000_000), "1000000000000000"),
            ] {
                let row = if sql.starts_with("UPDATE") { "; INSERT INTO stock (b) VALUES (NULL)" } else { "" };
                target.sql(&format!("DELETE FROM stock{row}"));
                let sql = sql.replace('#', column).replace('@', zero);
                let code = send(&mut desk, &sql, std::slice::from_ref(&value)).await;
                let found = target.rows(&format!("SELECT {column} FROM stock WHERE {column} IS NOT NULL"));
                let may_refuse = !is_exact && stored != "12";
                assert!(
                    (&*code, &*found) == ("", stored) || may_refuse && (&*code, &*found) == ("22023", ""),
                    "{}: {sql} {value:?}: {code} {found}",
                    target.kind()
                );
            }
        }
        relay.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_parameter_in_a_subquery_is_checked_in_sqlite_postgres_and_mysql() {
    for start in [Target::sqlite, Target::postgres, Target::mariadb] {
        let target = start();
        target.sql("CREATE TABLE stock (id int, v double precision)");
        let mut desk = Desk::new();
        target.config(&desk, ONCE);
        let relay = desk.start();
        // PostgreSQL would read a lone parameter as text.
        let inner = "SELECT 1 AS id, coalesce(?, 0.5) AS v";
        for list in ["*", "s.id, v"] {
            target.sql("DELETE FROM stock");
            let sql = format!("INSERT INTO stock SELECT {list} FROM ({inner}) s");
            for (value, expected) in [((1 << 53) + 1, ("22023", "0")), (12, ("", "1"))] {
                let code = send(&mut desk, &sql, &[BindValue::Integer(value)]).await;
                assert_eq!((&*code, &*target.rows("SELECT count(*) FROM stock")), expected, "{}: {sql}", target.kind());
            }
        }
        relay.stop().await;
    }
}

/// Only Oracle's MySQL has the fault; MariaDB takes a parameter's type from its value.
#[tokio::test(flavor = "multi_thread")]
async fn mysql_notices_ddl_between_preparing_and_executing() {
    let target = Target::mariadb();
    let Target::MariaDb(server) = &target else { unreachable!() };
    target.sql("CREATE TABLE stock (v int, n int)");
    // This lock lets a statement be prepared, but not executed.
    let mut migration = mysql_async::Conn::from_url(server.url()).await.unwrap();
    migration.query_drop("LOCK TABLES stock WRITE").await.unwrap();
    let mut desk = Desk::new();
    target.config(&desk, ONCE);
    desk.values("UPDATE stock SET n = n + 1 WHERE v = ?", vec![text("007")]);
    let relay = desk.start();
    let waiting =
        "SELECT count(*) FROM information_schema.processlist WHERE info LIKE 'UPDATE stock%' AND state LIKE 'Waiting%'";
    desk.until_transient("the statement waits for the lock", |_| target.rows(waiting) == "1").await;
    let ddl = "ALTER TABLE stock MODIFY v varchar(9); INSERT INTO stock VALUES ('007', 0), ('7', 0); UNLOCK TABLES";
    migration.query_drop(ddl).await.unwrap();
    desk.until("it is delivered", |d| d.number("SELECT sum(delivered) FROM litepost_cursor") == 1).await;
    relay.stop().await;
    assert_eq!(target.rows("SELECT min(v), sum(n) FROM stock WHERE n > 0"), "007|1");
}
