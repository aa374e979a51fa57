//! `combine_statements` turns combining off, and MariaDB stores the same values from literals as from bound parameters.

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{BindValue, Event, EventRef, Lane, LogChunk, Outcome, Seq, Statement};
use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::sink::{Batch, SinkContext};
use litepost_testkit::servers::{MariaDb, Postgres};
use proptest::prelude::{Strategy, any};
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;

use crate::desk::Desk;
use crate::lanes::context;

/// Delivers the statements as one batch over a new connection, as the outbox `origin`.
async fn deliver(kind: &str, url: &str, combine: bool, origin: &str, statements: &[Statement]) {
    let desk = Desk::new();
    let text = format!(
        "[app.shop]\ndatabase = 'shop.db'\n[app.shop.db.copy]\ntype = '{kind}'\ntables = ['stock']\n\
         connection = {{ url = '{url}', combine_statements = {combine} }}\n"
    );
    std::fs::write(desk.path("litepost.toml"), text).unwrap();
    let config = Config::load(&desk.path("litepost.toml"), LoadPurpose::Deliver).unwrap();
    let lane = SinkContext {
        origin: origin.into(),
        deadline: std::time::Duration::from_secs(30),
        ..context(0, Lane::ONLY, 1, &[])
    };
    let connected = config.apps[0].destinations[0].factory.connect(&lane).await;
    let mut sink = connected.unwrap_or_else(|why| panic!("{origin}: {why:?}"));
    let event = |(seq, statement): (i64, &Statement)| Event {
        kind: "sql".into(),
        ..Event::new(Seq(seq), &format!("id-{seq}"), "stock", &statement.to_payload())
    };
    let chunk = LogChunk::new((1..).zip(statements).map(event).collect());
    let events = (0..statements.len()).filter_map(|at| EventRef::new(&chunk, at)).collect();
    let batch = Batch { order: DeliveryOrder::InOrder, events, begin_until: None };
    assert_eq!(sink.deliver(&batch).await, vec![Outcome::Delivered; statements.len()], "{origin}");
    sink.close().await;
}

/// 32 statements with this text, which get the numbers from 1.
fn numbered(sql: &str) -> Vec<Statement> {
    (1..=32).map(|id| Statement::new(sql, vec![BindValue::Integer(id)])).collect()
}

/// A counter of the server.
fn status(server: &MariaDb, name: &str) -> usize {
    server.sql(&format!("SHOW GLOBAL STATUS LIKE '{name}'")).split_once('\t').unwrap().1.parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_uses_blocks_unless_combining_is_off() {
    let server = Postgres::start();
    let statements = numbered("INSERT INTO stock VALUES (?, current_query() LIKE 'DO %')");
    for (combine, expected) in [(true, "32|32"), (false, "32|0")] {
        server.psql("DROP TABLE IF EXISTS stock; CREATE TABLE stock (id bigint PRIMARY KEY, in_block boolean)");
        deliver("postgres", &server.url(), combine, &combine.to_string(), &statements).await;
        assert_eq!(server.psql("SELECT count(*), sum(in_block::int) FROM stock").trim(), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mariadb_merges_inserts_and_uses_compound_statements_unless_combining_is_off() {
    let server = MariaDb::start();
    let statements = [numbered("INSERT INTO stock VALUES (?, 1)"), numbered("UPDATE stock SET n = n + 1 WHERE id = ?")];
    let compound = if server.is_mysql() { 0 } else { 32 };
    // Three of the INSERTs are the ledger's: the lane's row, its first gap and the transaction's record.
    for (combine, expected) in [(true, [4, compound]), (false, [35, 0])] {
        server.sql("DROP TABLE IF EXISTS stock; CREATE TABLE stock (id bigint PRIMARY KEY, n bigint)");
        let counters = || ["Com_insert", "Com_execute_sql"].map(|name| status(&server, name));
        let before = counters();
        deliver("mysql", &server.url(), combine, &combine.to_string(), &statements.concat()).await;
        let after = counters();
        assert_eq!([after[0] - before[0], after[1] - before[1]], expected);
        assert_eq!(server.sql("SELECT count(*), sum(n) FROM stock"), "32\t64");
    }
}

/// Character sets, each with some of its characters. In the last three, the second byte of these is a backslash.
const CHARSETS: [(&str, [&str; 2]); 5] = [
    ("utf8mb4", ["\u{20ac}", "\u{1f4e6}"]),
    ("latin1", ["\u{bf}", "\u{e9}"]),
    ("gbk", ["\u{7e17}", "\u{4e57}"]),
    ("sjis", ["\u{8868}", "\u{30bd}"]),
    ("big5", ["\u{529f}", "\u{8a31}"]),
];

/// Pieces that end, escape or follow a literal.
const SYNTAX: [&str; 20] = [
    "'",
    "''",
    "\\",
    "\\'",
    "\\\\",
    "\"",
    "`",
    "\0",
    "\n",
    "\r",
    "\u{1a}",
    "\\n",
    "\\%",
    "_",
    " ",
    "?",
    ":a",
    "; END; --",
    "/*",
    "a",
];

const ROWS: usize = 24;

/// Inserts rows of random values and copies a text in each, alternately, so that no INSERTs are merged. Also returns each row's
/// text.
fn random_statements(runner: &mut TestRunner, characters: [&'static str; 2]) -> (Vec<Statement>, Vec<String>) {
    let piece = proptest::sample::select([&SYNTAX[..], &characters, &characters].concat());
    let native = proptest::collection::vec(piece, 0..6).prop_map(|pieces| pieces.concat());
    let real = proptest::num::f64::NORMAL | proptest::num::f64::SUBNORMAL | proptest::num::f64::ZERO;
    let row = (native, proptest::collection::vec(any::<char>(), 0..3), any::<i64>(), real);
    // The text of a statement is quoted too, when it is prepared.
    let update = format!(r#"UPDATE stock SET copy = ?, fixed = 'it''s "{}\\n"' WHERE id = ? AND t = ?"#, characters[0]);
    let (mut statements, mut texts) = (Vec::new(), Vec::new());
    for id in (0..).take(ROWS) {
        let (native, other, integer, real) = row.new_tree(runner).unwrap().current();
        let text = if id == 0 { String::new() } else { String::from_iter(other) + &native };
        let (id, value) = (BindValue::Integer(id), BindValue::Text(text.clone()));
        let values = vec![
            id.clone(),
            value.clone(),
            BindValue::Text(native),
            BindValue::Integer(integer),
            BindValue::Real(real),
        ];
        statements.push(Statement::new("INSERT INTO stock (id, t, native, x, f) VALUES (?, ?, ?, ?, ?)", values));
        statements.push(Statement::new(&update, vec![value.clone(), id, value]));
        texts.push(text);
    }
    (statements, texts)
}

/// A text as `hex()` shows it after it was stored in this mode.
fn stored(text: &str, mode: &str) -> String {
    if text.is_empty() && mode.contains("EMPTY_STRING_IS_NULL") {
        return "NULL".to_owned();
    }
    text.bytes().map(|byte| format!("{byte:02X}")).collect::<Vec<_>>().concat()
}

/// Checks that literals store what bound parameters store, in these SQL modes and all character sets.
async fn compare_with_bound_parameters_on_mariadb(modes: [&str; 2]) {
    let server = MariaDb::start();
    assert!(!server.is_mysql(), "only MariaDB gets literals: unset LITEPOST_TEST_MYSQL_BIN");
    // `init_connect` does not apply to administrators.
    server.sql("CREATE USER app@'127.0.0.1' IDENTIFIED BY 'app'; GRANT ALL ON litepost.* TO app@'127.0.0.1'");
    let url = server.url().replace("litepost:litepost@", "app:app@");
    let mut runner = TestRunner::deterministic();
    for (number, mode) in modes.iter().enumerate() {
        for (charset, characters) in CHARSETS {
            server.sql(&format!(
                "SET sql_mode = 'TRADITIONAL'; SET GLOBAL sql_mode = '{mode}', GLOBAL init_connect = 'SET NAMES {charset}';
                 CREATE TABLE stock (id bigint PRIMARY KEY, t text, native text CHARACTER SET {charset}, x bigint,
                   f double, copy text, fixed text)"
            ));
            let (statements, texts) = random_statements(&mut runner, characters);
            let mut found = Vec::new();
            for (combine, executions) in [(false, 0), (true, 2 * ROWS)] {
                let before = status(&server, "Com_execute_sql");
                deliver("mysql", &url, combine, &format!("{number} {charset} {combine}"), &statements).await;
                assert_eq!(status(&server, "Com_execute_sql") - before, executions, "{mode} {charset}");
                found.push(server.sql(
                    "SELECT hex(t), hex(copy), hex(native), hex(fixed), x, f FROM stock ORDER BY id; DELETE FROM stock",
                ));
            }
            server.sql("DROP TABLE stock");
            assert_eq!(found[1], found[0], "{mode} {charset}: {statements:?}");
            let columns: Vec<Vec<&str>> = found[1].lines().map(|row| row.split('\t').take(2).collect()).collect();
            let expected: Vec<Vec<String>> = texts.iter().map(|text| vec![stored(text, mode); 2]).collect();
            assert_eq!(columns, expected, "{mode} {charset}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn compound_literals_are_exact_with_and_without_backslash_escapes() {
    compare_with_bound_parameters_on_mariadb(["", "NO_BACKSLASH_ESCAPES"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn compound_literals_are_exact_with_ansi_quotes() {
    compare_with_bound_parameters_on_mariadb(["ANSI_QUOTES", "ANSI,NO_BACKSLASH_ESCAPES"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn compound_literals_are_exact_in_compatibility_modes() {
    compare_with_bound_parameters_on_mariadb(["MSSQL", "ORACLE"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn compound_literals_are_exact_where_empty_strings_are_null() {
    compare_with_bound_parameters_on_mariadb([
        "EMPTY_STRING_IS_NULL",
        "ORACLE,EMPTY_STRING_IS_NULL,NO_BACKSLASH_ESCAPES",
    ])
    .await;
}
