//! The installations of 0.1.1 that need a server or Python.

use std::collections::BTreeSet;

use litepost_testkit::release::assert_kept;
use litepost_testkit::servers::{MariaDb, Postgres};

use super::data::{stock, text};
use super::interfaces::json_fields;
use super::second::finish_outbox;
use super::{execute, installation, scenarios};
use crate::support::{Answer, Place};

/// An installation whose dump is restored into `server`, in place of what was there.
fn in_postgres(server: &Postgres, name: &str, dump: &str) -> Place {
    let place = installation(name);
    server.psql("DROP SCHEMA public CASCADE; CREATE SCHEMA public");
    server.psql(&format!("\\i {}", place.path(dump).display()));
    place.write(".env", format!("DATABASE_URL={}\n", server.url()));
    place
}

fn postgres_outbox(server: &Postgres) -> Place {
    let place = in_postgres(server, "0.1.1/postgres-outbox", "outbox.sql");
    // An upgrade keeps the database and a test restores it, so give it the mark that the release would have written.
    server.psql("UPDATE litepost_meta SET value = litepost_mark() WHERE name = 'file_mark'");
    place
}

#[test]
fn a_postgres_outbox_with_several_partitions_is_delivered() {
    let server = Postgres::start_with(&["fsync=off"]);
    for migrates in [false, true] {
        let place = postgres_outbox(&server);
        let stored = "SELECT (SELECT count(DISTINCT tableoid) > 1 FROM litepost_log_data), \
                      (SELECT count(*) FROM litepost_aside), (SELECT count(*) FROM litepost_outbox)";
        assert_eq!(server.psql(stored), "t|10|3");
        if migrates {
            place.good(&["migrate"]);
        }
        finish_outbox(&place);
    }
}

#[test]
fn released_json_fields_remain_in_postgres() {
    let (server, mut names) = (Postgres::start_with(&["fsync=off"]), BTreeSet::new());
    for scenario in scenarios("json-commands-postgres.txt") {
        let place = scenario.fixture.as_deref().map_or_else(
            || postgres_outbox(&server),
            |name| {
                server.psql("DROP SCHEMA public CASCADE; CREATE SCHEMA public");
                installation(name)
            },
        );
        place.write("url", server.url());
        json_fields(&place, &scenario.steps, &mut names);
    }
    assert_kept("json-postgres", &names);
}

/// bolt 2, nut 2 and late 1 were applied after the cursor was last saved. The key `blocked` waits for its item.
fn finish_ledger(place: &Place, sql: impl Fn(&str) -> String) {
    let rows = || sql("SELECT concat(item, n) FROM stock ORDER BY item, id").replace('\n', " ");
    assert_eq!(rows(), "bolt1 bolt2 late1 nut1 nut2");
    sql("INSERT INTO items VALUES ('blocked')");
    place.good(&["run", "--until-idle"]);
    assert_eq!(rows(), "blocked1 blocked2 bolt1 bolt2 bolt3 late1 nut1 nut2 nut3");
    place.good(&["verify", "--remote"]);
}

#[test]
fn a_postgres_ledger_prevents_repeats() {
    let server = Postgres::start_with(&["fsync=off"]);
    let place = in_postgres(&server, "0.1.1/postgres-ledger", "warehouse.sql");
    finish_ledger(&place, |sql| server.psql(sql));
    assert_eq!(server.psql("SELECT string_agg(n::text, ' ' ORDER BY outbox_seq) FROM numbered"), "1 2 3");
}

#[test]
fn a_mysql_ledger_prevents_repeats() {
    let (server, place) = (MariaDb::start(), installation("0.1.1/mysql-ledger"));
    server.sql(&std::fs::read_to_string(place.path("warehouse.sql")).unwrap());
    place.write(".env", format!("DATABASE_URL={}\n", server.url()));
    finish_ledger(&place, |sql| server.sql(sql));
}

#[test]
fn a_writer_journal_prevents_repeats() {
    let place = installation("0.1.1/writer");
    let rows = || ["bolt", "counter", "last"].map(|item| stock(&place, item));
    assert_eq!(rows(), ["1,2,3,4,5", "1", ""]);
    let mut run = place.command(&["run", "--until-idle"]);
    run.env("PYTHONPATH", litepost_testkit::release::path("clients/python/src"));
    let answer = Answer::of(run.output().unwrap());
    assert_eq!(answer.code, 0, "{answer:#?}");
    assert_eq!(rows(), ["1,2,3,4,5,6", "1", "1"]);
    let numbers = "SELECT count(*) || ' ' || count(DISTINCT nullif(outbox_seq, 0)) FROM stock";
    assert_eq!(text(&place, "warehouse.db", numbers), "8 8", "each row has a number of its own");
}

#[test]
fn a_newer_schema_with_the_same_contract_admits_only_enqueue() {
    let migration = "INSERT INTO litepost_schema VALUES (99, 0, 'later'); \
                     INSERT INTO litepost_meta VALUES ('min_producer_version_99', '1')";
    let server = Postgres::start_with(&["fsync=off"]);
    let (file, postgres) = (installation("0.1.1/sqlite-outbox"), postgres_outbox(&server));
    execute(&file, "shop.db", migration);
    server.psql(migration);
    for place in [file, postgres] {
        place.good(&["enqueue", "--topic", "orders", "--payload", "{}"]);
        for command in [&["migrate"][..], &["run", "--until-idle"], &["pause", "shop.audit"], &["prune", "--now"]] {
            assert!(place.bad(1, command).contains("schema version 99"), "{command:?}");
        }
    }
}
