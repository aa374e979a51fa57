//! Sources whose tables differ, and changes that an operator makes to the target's.

use std::process::{Command, Stdio};

use super::Tenants;
use crate::site::{SHOP, has};

#[test]
fn a_column_gets_another_type_only_while_it_has_no_values() {
    let schema = "CREATE TABLE t (id INTEGER PRIMARY KEY, at DATETIME); INSERT INTO t VALUES (1, NULL)";
    let tenants = Tenants::new(&["a", "b"], schema);
    tenants.good(&["--until-idle"]);
    tenants.execute("a", "UPDATE t SET at = 1700000000");
    tenants.good(&["--until-idle"]);
    tenants.execute("b", "UPDATE t SET at = '2024-01-01 10:00:00'");
    has(&tenants.bad(&["--until-idle"]), &["1 of 2 sources", "TYPE numeric"]);
    let refused = tenants.bad(&["--until-idle", "--type", "t.at=text"]);
    assert_eq!(tenants.rows("SELECT at FROM t WHERE tenant = 'a.db'"), "1700000000");
    let note = refused.lines().find(|line| line.contains("keeps the type bigint")).unwrap();
    tenants.server.psql(&note[note.find("ALTER TABLE").unwrap()..]);
    tenants.good(&["--until-idle"]);
    assert_eq!(tenants.rows("SELECT at FROM t ORDER BY tenant"), "1700000000 2024-01-01 10:00:00");
}

#[test]
fn a_date_column_that_meets_a_time_is_converted_to_a_timestamp() {
    for (declared, value, converted) in [
        ("DATE", "2026-03-02 10:30:00", "timestamp"),
        ("DATETIME", "2026-03-02 10:30:00", "timestamp"),
        ("TIMESTAMPTZ", "2026-03-02 12:30:00+02:00", "timestamptz"),
    ] {
        let schema = "CREATE TABLE t (id INTEGER PRIMARY KEY, at DATE); INSERT INTO t VALUES (1, '2026-03-01')";
        let tenants = Tenants::new(&["a", "b"], schema);
        tenants.good(&["--until-idle"]);
        let table =
            format!("CREATE TABLE t (id INTEGER PRIMARY KEY, at {declared}); INSERT INTO t VALUES (1, '{value}')");
        tenants.execute("a", &format!("BEGIN IMMEDIATE; DROP TABLE t; {table}; COMMIT"));
        let refused = tenants.bad(&["--until-idle"]);
        let statement = refused[refused.find("ALTER TABLE").unwrap()..].split([';', '\n']).next().unwrap();
        assert!(statement.ends_with(&format!("::{converted}")), "{declared}: {refused}");
        tenants.server.psql(&statement.replace("\\\"", "\""));
        tenants.good(&["--repair"]);
        tenants.good(&["--verify"]);
        let times = "SELECT to_char(to_timestamp(extract(epoch FROM at)) AT TIME ZONE 'UTC', 'MM-DD\"T\"HH24:MI') FROM t ORDER BY tenant";
        assert_eq!(tenants.rows(times), "03-02T10:30 03-01T00:00", "{declared}");
    }
}

#[test]
fn a_running_source_notices_a_new_type_and_a_column_that_was_dropped_and_added_again() {
    let schema = "CREATE TABLE t (id INTEGER PRIMARY KEY, code TEXT); INSERT INTO t VALUES (1, '1')";
    let tenants = Tenants::new(&["a", "b"], schema);
    let mut running = tenants.start();
    running.until_logged("following changes");
    let codes = || tenants.rows("SELECT to_jsonb(t) ->> 'code' FROM t ORDER BY tenant, id");
    tenants.server.psql("ALTER TABLE t DROP code");
    tenants.execute("a", "INSERT INTO t VALUES (2, '2')");
    running.until("the first source adds it again", |_| codes().starts_with("1 2"));
    tenants.execute("b", "INSERT INTO t VALUES (2, '3')");
    running.until("the second has written", |_| codes().ends_with('3'));
    assert_eq!(codes(), "1 2 1 3");

    tenants.server.psql("ALTER TABLE t ALTER code TYPE bigint USING code::bigint");
    tenants.execute("a", "UPDATE t SET code = '007' WHERE id = 1");
    running.until("it has tried", |running| running.log().contains("column code") || codes() != "1 2 1 3");
    assert_eq!(codes(), "1 2 1 3");
}

#[test]
fn a_reader_delays_only_the_source_that_needs_a_new_column() {
    let tenants = Tenants::new(&["a", "b"], SHOP);
    let mut running = tenants.start();
    running.until_logged("following changes");
    let arguments = ["-Xq", &tenants.url, "-c", "BEGIN", "-c", "LOCK orders IN ACCESS SHARE MODE", "-f", "-"];
    let mut reader = Command::new("psql").args(arguments).stdin(Stdio::piped()).spawn().unwrap();
    let locks = "SELECT count(*) FROM pg_locks JOIN pg_stat_activity USING (pid) WHERE relation = 'orders'::regclass AND application_name = 'psql'";
    running.until("the reader has its lock", |_| tenants.rows(locks) == "1");
    tenants.execute("a", "BEGIN IMMEDIATE; ALTER TABLE orders ADD note TEXT; UPDATE orders SET total = 1; COMMIT");
    running.until_logged("waits for a long transaction");
    tenants.execute("b", "UPDATE orders SET total = 2");
    running.until("the other source continues", |_| tenants.totals() == "a.db|5119 b.db|4");
    assert!(reader.wait().unwrap().success());
    running.until("the migrated source follows", |_| tenants.totals() == "a.db|2 b.db|4");
}

#[test]
fn keys_and_constraints_cannot_connect_the_rows_of_two_sources() {
    let tenants = Tenants::new(&["a"], SHOP);
    tenants.good(&["--until-idle"]);
    for (create, drop, expected) in [
        ("CREATE UNIQUE INDEX one ON users (name)", "DROP INDEX one", "applies across sources"),
        ("CREATE TABLE x (t text, id bigint, FOREIGN KEY (t, id) REFERENCES users)", "DROP TABLE x", "foreign key"),
    ] {
        tenants.server.psql(create);
        has(&tenants.bad(&["--verify"]), &[expected]);
        tenants.server.psql(drop);
    }
    tenants.server.psql("CREATE UNIQUE INDEX ON users (tenant, name)");
    tenants.execute("b", SHOP);
    tenants.good(&["--until-idle"]);
    tenants.execute("a", "UPDATE users SET name = id; UPDATE users SET name = iif(id = 1, 'bob', 'ada')");
    tenants.execute("c", "CREATE TABLE users (name TEXT PRIMARY KEY); INSERT INTO users VALUES ('cy')");
    has(&tenants.bad(&["--until-idle"]), &["2 of 3 sources", "needs the key"]);
    assert_eq!(tenants.rows("SELECT name FROM users ORDER BY tenant, id"), "bob ada ada bob");
}
