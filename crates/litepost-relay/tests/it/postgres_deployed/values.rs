//! Every value is stored exactly or refused, however it is spelled and whichever statement stores it.

use litepost_core::{Outcome, Value};
use litepost_testkit::servers::Postgres;

use super::{Writer, step, text};

fn is_inexact(outcomes: &[Outcome]) -> bool {
    matches!(outcomes, [Outcome::Rejected(rejection)] if rejection.code == "22023")
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_text_is_stored_exactly_or_refused() {
    let server = Postgres::start();
    // The type, a text that it would change, a text that it keeps, and how that is stored.
    let cases = [
        ("date", "2026-03-04 15:16:17", "2026-03-04 00:00", "2026-03-04"),
        ("time", "2026-03-04 15:16:17", "15:16:17.25", "15:16:17.25"),
        ("time(0)", "15:16:17.5", "15:16:17", "15:16:17"),
        ("timestamp", "2026-03-04 15:00 PST", "2026-03-04 15:00:00+02", "2026-03-04 13:00:00"),
        ("timestamp", "2026-03-04 15:00:00.1234567", "2026-03-04T15:00:00.123456", "2026-03-04 15:00:00.123456"),
        ("interval day", "1 day 2 hours", "2 days", "2 days"),
        ("real", "1234567.891", "0.1", "0.1"),
        ("float8", "9007199254740993", "0.1", "0.1"),
        ("money", "1.005", "1.25", "$1.25"),
        ("varchar(3)", "abc ", "ab ", "ab "),
        ("numeric(5,-2)", "1250", "1200", "1200"),
        ("numeric(5,2)[]", "{1,1.239}", "{1,NULL}", "{1.00,NULL}"),
        ("daterange", "[2026-03-04 12:00,)", "[2026-03-04,)", "[2026-03-04,)"),
        ("price", "1.239", "1.23", "1.23"),
    ];
    let columns: Vec<String> = cases.iter().enumerate().map(|(at, (ty, ..))| format!("c{at} {ty}")).collect();
    server.psql(&format!(
        "CREATE DOMAIN amount AS numeric(9,2); CREATE DOMAIN price AS amount; CREATE TABLE stock ({})",
        columns.join(", ")
    ));
    let mut writer = Writer::connect(&server.url(), "o").await.unwrap();
    for (at, (ty, changed, kept, stored)) in cases.into_iter().enumerate() {
        let sql = format!("INSERT INTO stock (c{at}) VALUES (?)");
        let outcomes = writer.send(&[step(&sql, [text(changed)])]).await;
        assert!(is_inexact(&outcomes), "{ty} {changed}: {outcomes:?}");
        // Alone, and in a block.
        writer.deliver(&[step(&sql, [text(kept)])]).await;
        writer.deliver(&vec![step(&sql, [text(kept)]); 16]).await;
        let found = server.psql(&format!("SELECT c{at}, count(*) FROM stock WHERE c{at} IS NOT NULL GROUP BY 1"));
        assert_eq!(found, format!("{stored}|17"), "{ty}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_form_of_write_is_checked() {
    let server = Postgres::start();
    server.psql(
        "CREATE TABLE stock (id int PRIMARY KEY, d date); INSERT INTO stock VALUES (1);
         CREATE PROCEDURE book(due date) LANGUAGE sql AS 'UPDATE stock SET d = due'",
    );
    let mut writer = Writer::connect(&server.url(), "o").await.unwrap();
    let forms = [
        "INSERT INTO stock AS s (id) VALUES (1) ON CONFLICT (id) DO UPDATE SET d = ?",
        "INSERT INTO stock SELECT 1, ? ON CONFLICT (id) DO UPDATE SET d = excluded.d",
        "UPDATE stock SET (id, d) = (1, ?)",
        "UPDATE stock SET d = coalesce(?, d) RETURNING id",
        "WITH w AS (UPDATE stock SET d = ? RETURNING id) SELECT * FROM w",
        "MERGE INTO stock USING (SELECT 1 AS n) u ON id = n WHEN MATCHED THEN UPDATE SET d = ?",
        "CALL book(?)",
    ];
    for (day, sql) in (1..).zip(forms) {
        let outcomes = writer.send(&[step(sql, [text("2026-03-04 15:16:17")])]).await;
        assert!(is_inexact(&outcomes), "{sql}: {outcomes:?}");
        writer.deliver(&vec![step(sql, [text(&format!("2026-03-0{day}"))]); 16]).await;
        assert_eq!(server.psql("SELECT d FROM stock"), format!("2026-03-0{day}"), "{sql}");
    }
    writer.deliver(&[step("UPDATE stock SET d = CAST(? AS date)", [text("2026-04-05 15:16:17")])]).await;
    assert_eq!(server.psql("SELECT d FROM stock"), "2026-04-05");
}

#[tokio::test(flavor = "multi_thread")]
async fn now_in_a_statements_text_is_the_time_of_its_own_transaction() {
    let server = Postgres::start();
    server.psql("CREATE TABLE stock (id int, written timestamptz, actual timestamptz DEFAULT now())");
    let mut writer = Writer::connect(&server.url(), "o").await.unwrap();
    for count in [1, 1, 20, 20] {
        writer
            .deliver(&vec![step("INSERT INTO stock (id, written) VALUES (?, 'now')", [Value::Integer(1)]); count])
            .await;
    }
    assert_eq!(server.psql("SELECT count(*), count(DISTINCT written) FROM stock WHERE written = actual"), "42|4");
}
