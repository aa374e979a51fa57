//! The defaults of the tables that litepost creates, compared with what SQLite computes.

use litepost_testkit::cli::Project;
use litepost_testkit::servers::MariaDb;

use crate::site::{has, postgres, query, site};

/// A column's type and default.
const DEFAULTS: [(&str, &str); 15] = [
    ("DATETIME", "CURRENT_DATE"),
    ("DATETIME", "(date('now'))"),
    ("TEXT", "CURRENT_TIMESTAMP"),
    ("TEXT", "(strftime('%Y-%m-%dT%H:%M:%fZ', 'now'))"),
    ("TEXT", "(strftime('%Y%m%d%H%M%S'))"),
    ("TEXT", r#"(strftime('Day %d/%m, "%Y" %f'))"#),
    ("INTEGER", "(unixepoch())"),
    ("INTEGER", "(unixepoch() * 1000)"),
    ("INTEGER", "(strftime('%s','now') * 1000)"),
    ("INTEGER", "(cast(unixepoch('subsecond') * 1000 as integer))"),
    ("INTEGER", "(cast((julianday('now') - 2440587.5)*86400000 as integer))"),
    ("REAL", "(julianday('now'))"),
    ("REAL", "(unixepoch('subsec'))"),
    ("TEXT", "(lower(hex(randomblob(16))))"),
    ("TEXT", "(hex(randomblob(4)))"),
];

/// Moves a table with each of [`DEFAULTS`], and one whose default needs the user. `run` executes SQL in the target.
fn move_and_compare(url: &str, run: impl Fn(&str) -> String) {
    let columns = DEFAULTS.iter().enumerate().map(|(at, (kind, sql))| format!("c{at} {kind} NOT NULL DEFAULT {sql}"));
    let create_table =
        format!("CREATE TABLE made (id INTEGER PRIMARY KEY, {});", columns.collect::<Vec<_>>().join(", "));
    let project = site(&format!(
        "{create_table} INSERT INTO made (id) VALUES (1);
         CREATE TABLE offers (id INTEGER PRIMARY KEY, ends INTEGER NOT NULL DEFAULT (unixepoch() + 1000))"
    ));
    let replicate = |code, flags: &[&str]| project.output(code, &[&["replicate", "app.db", url], flags].concat());
    replicate(0, &["--until-idle"]);

    has(&replicate(1, &["--cutover", "--dry-run"]), &["INSERTs that omit offers.ends would fail"]);
    let refusal = replicate(1, &["--cutover"]);
    assert!(!refusal.contains("start the application"), "{refusal}");
    let alter_table = refusal.lines().find_map(|line| line.split_once("run it there: ")).unwrap().1;
    run(&alter_table.replace("EXPRESSION", "7"));
    replicate(0, &["--cutover"]);
    run("INSERT INTO offers (id) VALUES (1)");

    let reference = site(&format!("{create_table} INSERT INTO made (id) VALUES (1)"));
    run("INSERT INTO made (id) VALUES (2)");
    reference.execute("app.db", "INSERT INTO made (id) VALUES (2)");
    for at in 0..DEFAULTS.len() {
        assert_is_between(&reference, at, run(&format!("SELECT c{at} FROM made WHERE id = 2")).trim());
    }
}

/// The reference has what SQLite has computed just before and after the target computed `value`.
fn assert_is_between(reference: &Project, at: usize, value: &str) {
    let (kind, default) = DEFAULTS[at];
    let expected = query(reference, "app.db", &format!("SELECT c{at} FROM made ORDER BY id"));
    let (before, after) = expected.split_once('\n').unwrap();

    let is_right = if default.contains("random") {
        let digits = if default.contains("lower") { "0123456789abcdef" } else { "0123456789ABCDEF" };
        value.len() == before.len() && value.chars().all(|digit| digits.contains(digit))
    } else if kind == "DATETIME" {
        [before, after].iter().any(|day| value.trim_end_matches(".000000") == format!("{day} 00:00:00"))
    } else if kind != "TEXT" {
        let [before, value, after] = [before, value, after].map(|number| number.parse::<f64>().unwrap());
        // A millisecond as a Julian day.
        (before - 2e-8..=after + 2e-8 + f64::from(default.contains("julianday('now') -"))).contains(&value)
    } else {
        let shape = |text: &str| text.replace(|character: char| character.is_ascii_digit(), "0");
        shape(value) == shape(before) && (before > after || (before..=after).contains(&value))
    };
    assert!(is_right, "{default}: {value} is not between {before} and {after}");
}

#[test]
fn postgresql_computes_the_same_defaults() {
    let server = postgres();
    move_and_compare(&server.url(), |sql| server.psql(&format!("SET timezone = 'Asia/Tokyo'; {sql}")));
}

#[test]
fn mysql_computes_the_same_defaults() {
    for server in [MariaDb::start(), MariaDb::start_mysql()] {
        move_and_compare(&server.url(), |sql| server.sql(&format!("SET time_zone = '+09:00'; {sql}")));
    }
}
