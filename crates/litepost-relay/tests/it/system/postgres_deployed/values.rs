//! Every value is stored exactly or refused, however it is spelled and whichever statement stores it.

use litepost_core::{BindValue, Outcome};
use litepost_testkit::servers::Postgres;

use super::{Writer, step, text};

fn is_inexact(outcomes: &[Outcome]) -> bool {
    matches!(outcomes, [Outcome::Rejected(rejection)] if rejection.code == "22023")
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_text_is_stored_exactly_or_refused() {
    let server = Postgres::start();
    // The type, a text that it would change, a text that it keeps, and how that is stored.
    let mut cases = vec![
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
        ("numeric(5,2)[]", "{1,1.239}", "{1,NULL}", "{1.00,NULL}"),
        ("daterange", "[2026-03-04 12:00,)", "[2026-03-04,)", "[2026-03-04,)"),
        ("price", "1.239", "1.23", "1.23"),
    ];
    if server.major_version() >= 15 {
        cases.push(("numeric(5,-2)", "1250", "1200", "1200"));
    }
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
    let mut forms = vec![
        "INSERT INTO stock AS s (id) VALUES (1) ON CONFLICT (id) DO UPDATE SET d = ?",
        "INSERT INTO stock SELECT 1, ? ON CONFLICT (id) DO UPDATE SET d = excluded.d",
        "UPDATE stock SET (id, d) = (1, ?)",
        "UPDATE stock SET d = coalesce(?, d) RETURNING id",
        "WITH w AS (UPDATE stock SET d = ? RETURNING id) SELECT * FROM w",
        "CALL book(?)",
    ];
    if server.major_version() >= 15 {
        forms.push("MERGE INTO stock USING (SELECT 1 AS n) u ON id = n WHEN MATCHED THEN UPDATE SET d = ?");
    }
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
async fn fields_and_elements_are_checked() {
    let server = Postgres::start();
    server.psql(
        "CREATE DOMAIN amount AS numeric(9,2); CREATE TYPE cost AS (note text, net amount);
         CREATE TYPE item AS (fine numeric(9,3), cost cost, taxes numeric(9,2)[]);
         CREATE TABLE stock (l item, ls item[], ns numeric(9,2)[])",
    );
    let mut writer = Writer::connect(&server.url(), "o").await.unwrap();
    // A statement, its value with # for the number, and where the number is stored.
    for (sql, value, place) in [
        ("UPDATE stock SET l.cost.net = ?", "#", "(l).cost.net"),
        ("INSERT INTO stock (l.fine, l.cost.net) VALUES (1.239, ?)", "#", "(l).cost.net"),
        ("UPDATE stock SET (l.fine, l.taxes[2]) = (0, ?)", "#", "(l).taxes[2]"),
        ("UPDATE stock SET ls[1].cost.net = coalesce(?, 0.0)", "#", "ls[1].cost.net"),
        ("UPDATE stock SET l.cost = ROW('a', ?)", "#", "(l).cost.net"),
        ("UPDATE stock SET l.cost = ?", r#"("1.239,"")",#)"#, "(l).cost.net"),
        ("UPDATE stock SET l = ?", r#"(1.239,"(a,#)",)"#, "(l).cost.net"),
        ("UPDATE stock SET ls = ?", r#"{NULL,"(1.239,,\"{1,#}\")"}"#, "ls[2].taxes[2]"),
        ("UPDATE stock SET ns[1] = ?", "#", "ns[1]"),
        ("INSERT INTO stock (ns[1][2]) VALUES (?)", "#", "ns[1][2]"),
        ("UPDATE stock SET ns[1:2] = ?", "{1,#}", "ns[2]"),
        ("UPDATE stock SET ns = ?", "[0:1]={1,#}", "ns[1]"),
        ("UPDATE stock SET ns = ARRAY[0.0, ?]", "#", "ns[2]"),
    ] {
        server.psql("DELETE FROM stock; INSERT INTO stock DEFAULT VALUES");
        let with = |number: &str| step(sql, [text(&value.replace('#', number))]);
        let outcomes = writer.send(&[with("1.239")]).await;
        assert!(is_inexact(&outcomes), "{sql}: {outcomes:?}");
        // Alone, and in a block.
        writer.deliver(&[with("1.23")]).await;
        writer.deliver(&vec![with("1.23"); 16]).await;
        assert_eq!(server.psql(&format!("SELECT max({place}) FROM stock")), "1.23", "{sql}");
    }
    // The first batch after a field is replaced by one that keeps fewer digits.
    let fine = [step("UPDATE stock SET ls[1].fine = ?", [text("1.239")])];
    writer.deliver(&fine).await;
    server.psql("ALTER TYPE item DROP ATTRIBUTE fine, ADD ATTRIBUTE fine numeric(9,1)");
    assert!(is_inexact(&writer.send(&fine).await));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_parameter_is_checked_against_the_type_of_the_other_branch() {
    let server = Postgres::start();
    server.psql("CREATE TABLE stock (at timestamp); INSERT INTO stock DEFAULT VALUES");
    let mut writer = Writer::connect(&server.url(), "o").await.unwrap();
    let or_else = |other: &str| {
        [step(&format!("UPDATE stock SET at = CASE WHEN true THEN ? ELSE {other} END"), [text("2026-03-04 15:00 PST")])]
    };
    assert!(is_inexact(&writer.send(&or_else("current_date")).await));
    writer.deliver(&or_else("now()")).await;
    assert_eq!(server.psql("SELECT at FROM stock"), "2026-03-04 23:00:00");
}

#[tokio::test(flavor = "multi_thread")]
async fn now_in_a_statements_text_is_the_time_of_its_own_transaction() {
    let server = Postgres::start();
    server.psql("CREATE TABLE stock (id int, written timestamptz, actual timestamptz DEFAULT now())");
    let mut writer = Writer::connect(&server.url(), "o").await.unwrap();
    for count in [1, 1, 20, 20] {
        writer
            .deliver(&vec![step("INSERT INTO stock (id, written) VALUES (?, 'now')", [BindValue::Integer(1)]); count])
            .await;
    }
    assert_eq!(server.psql("SELECT count(*), count(DISTINCT written) FROM stock WHERE written = actual"), "42|4");
}
