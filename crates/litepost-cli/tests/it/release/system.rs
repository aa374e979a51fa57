//! The stored installations that need a server.

use std::collections::BTreeSet;

use litepost_testkit::cli::Project;
use litepost_testkit::release::{assert_kept, path};
use litepost_testkit::servers::{MariaDb, Postgres};

use super::fourth::{check_records, finish_left_out};
use super::interfaces::json_fields;
use super::older_formats::{assert_refused, paste_hint, refuse_and_migrate};
use super::second::finish_outbox;
use super::third::{Warehouse, check_history, finish_cancelled};
use super::{installation, scenarios};

/// An installation whose dump is restored into `server`, in place of what was there.
fn in_postgres(server: &Postgres, name: &str, dump: &str) -> Project {
    let project = installation(name);
    server.psql("DROP SCHEMA public CASCADE; CREATE SCHEMA public");
    server.psql(&format!("\\i {}", project.path(dump).display()));
    project.write(".env", format!("DATABASE_URL={}\n", server.url()));
    project
}

fn postgres_outbox(server: &Postgres) -> Project {
    outbox_in_postgres(server, "0.1.1/postgres-outbox")
}

fn outbox_in_postgres(server: &Postgres, name: &str) -> Project {
    let project = in_postgres(server, name, "outbox.sql");
    // An upgrade keeps the database and a test restores it, so give it the mark that the release would have written.
    server.psql("UPDATE litepost_meta SET value = litepost_mark() WHERE name = 'file_mark'");
    project
}

#[test]
fn a_postgres_outbox_with_several_partitions_is_delivered() {
    let server = Postgres::start_with(&["fsync=off"]);
    let project = postgres_outbox(&server);
    let stored = "SELECT (SELECT count(DISTINCT tableoid) > 1 FROM litepost_log_data), \
                      (SELECT count(*) FROM litepost_aside), (SELECT count(*) FROM litepost_outbox)";
    assert_eq!(server.psql(stored), "t|10|3");

    let state = "SELECT (SELECT array_agg(c) FROM litepost_cursor c), (SELECT array_agg(m) FROM litepost_meta m), \
                 (SELECT h FROM litepost_head h), (SELECT count(*) FROM litepost_audit)";
    let before = server.psql(state);
    let refusal = assert_refused(&project);
    assert_eq!(server.psql(state), before);
    project.good(&["enqueue", "--topic", "unrouted", "--payload", &"x".repeat(2_000)]);

    paste_hint(&project, &refusal);
    finish_outbox(&project);
}

#[test]
fn released_json_fields_remain_in_postgres() {
    let (server, mut names) = (Postgres::start_with(&["fsync=off"]), BTreeSet::new());
    for scenario in scenarios("json-commands-postgres.txt") {
        let project = scenario.fixture.as_deref().map_or_else(
            || {
                let project = postgres_outbox(&server);
                project.good(&["migrate"]);
                project
            },
            |name| {
                if path(&format!("tests/release/{name}/target.sql")).exists() {
                    return in_postgres(&server, name, "target.sql");
                }
                server.psql("DROP SCHEMA public CASCADE; CREATE SCHEMA public");
                scenario.project()
            },
        );
        project.write("url", server.url());
        json_fields(&project, &scenario.steps, &mut names);
    }
    assert_kept("json-postgres", &names);
}

#[test]
fn an_old_outbox_moves_to_postgres_only_after_migrate() {
    let server = Postgres::start_with(&["fsync=off"]);
    let project = super::format_1();
    project.execute("shop.db", "CREATE TABLE notes (id INTEGER PRIMARY KEY)");
    let event_ids = project.column::<String>("shop.db", "SELECT id FROM litepost_outbox ORDER BY seq");
    let url = server.url();

    let refusal = project.bad(1, &["replicate", "shop.db", &url, "--cutover"]);
    assert_eq!(server.psql("SELECT count(*) FROM pg_tables WHERE schemaname = 'public'"), "0");

    paste_hint(&project, &refusal);
    project.good(&["replicate", "shop.db", &url, "--until-idle"]);
    project.good(&["replicate", "shop.db", &url, "--cutover"]);
    let moved_ids = server.psql("SELECT id FROM litepost_log WHERE topic !~ '^.litepost' ORDER BY seq");
    assert_eq!(moved_ids, event_ids.join("\n"));
}

/// bolt 2, nut 2 and late 1 were applied after the cursor was last saved. The key `blocked` waits for its item.
fn finish_ledger(project: &Project, sql: impl Fn(&str) -> String) {
    let rows = || sql(ROWS).replace('\n', " ");
    assert_eq!(rows(), "bolt1 bolt2 late1 nut1 nut2");
    sql("INSERT INTO items VALUES ('blocked')");
    refuse_and_migrate(project, "shop.db");
    project.good(&["run", "--until-idle"]);
    assert_eq!(rows(), "blocked1 blocked2 bolt1 bolt2 bolt3 late1 nut1 nut2 nut3");
    project.good(&["verify", "--remote"]);
}

#[test]
fn a_postgres_ledger_prevents_repeats() {
    let server = Postgres::start_with(&["fsync=off"]);
    let project = in_postgres(&server, "0.1.1/postgres-ledger", "warehouse.sql");
    finish_ledger(&project, |sql| server.psql(sql));
    assert_eq!(server.psql("SELECT string_agg(n::text, ' ' ORDER BY outbox_seq) FROM numbered"), "1 2 3");
}

#[test]
fn a_mysql_ledger_prevents_repeats() {
    let (server, project) = (MariaDb::start(), installation("0.1.1/mysql-ledger"));
    server.sql(&project.read("warehouse.sql"));
    project.write(".env", format!("DATABASE_URL={}\n", server.url()));
    finish_ledger(&project, |sql| server.sql(sql));
}

#[test]
fn a_newer_schema_with_the_same_contract_admits_only_enqueue() {
    let migration = "INSERT INTO litepost_schema VALUES (99, 0, 'later'); \
                     INSERT INTO litepost_meta VALUES ('min_producer_version_99', '1')";
    let server = Postgres::start_with(&["fsync=off"]);
    let (file, postgres) = (installation("0.1.1/sqlite-outbox"), postgres_outbox(&server));
    file.execute("shop.db", migration);
    server.psql(migration);
    for project in [file, postgres] {
        project.good(&["enqueue", "--topic", "orders", "--payload", "{}"]);
        for command in [&["migrate"][..], &["run", "--until-idle"], &["pause", "shop.audit"], &["prune", "--now"]] {
            assert!(project.bad(1, command).contains("schema version 99"), "{command:?}");
        }
    }
}

#[test]
fn a_postgres_outbox_of_format_2_is_delivered() {
    let server = Postgres::start_with(&["fsync=off"]);
    for migrates in [false, true] {
        let project = outbox_in_postgres(&server, "0.1.2/postgres-outbox");
        if migrates {
            project.good(&["migrate"]);
        }
        finish_outbox(&project);
    }
    finish_cancelled(&outbox_in_postgres(&server, "0.1.2/postgres-cancelled"));
}

const ROWS: &str = "SELECT concat(item, n) FROM stock ORDER BY item, id";

impl Warehouse for Postgres {
    fn install(&self, name: &str, backup: &str) -> Project {
        in_postgres(self, &name.replace("TYPE", "postgres"), &format!("{backup}.sql"))
    }

    fn execute(&self, _: &Project, sql: &str) {
        self.psql(sql);
    }

    fn rows(&self, _: &Project) -> String {
        self.psql(ROWS).replace('\n', " ")
    }
}

impl Warehouse for MariaDb {
    fn install(&self, name: &str, backup: &str) -> Project {
        let project = installation(&name.replace("TYPE", "mysql"));
        self.sql("DROP DATABASE litepost; CREATE DATABASE litepost CHARACTER SET utf8mb4");
        self.sql(&project.read(&format!("{backup}.sql")));
        project.write(".env", format!("DATABASE_URL={}\n", self.url()));
        project
    }

    fn execute(&self, _: &Project, sql: &str) {
        self.sql(sql);
    }

    fn rows(&self, _: &Project) -> String {
        self.sql(ROWS).replace('\n', " ")
    }
}

#[test]
fn a_postgres_ledger_keeps_its_history() {
    check_history(&Postgres::start_with(&["fsync=off"]));
}

#[test]
fn a_mysql_ledger_keeps_its_history() {
    check_history(&MariaDb::start());
}

#[test]
fn a_postgres_ledger_keeps_its_records() {
    check_records(&Postgres::start_with(&["fsync=off"]));
}

#[test]
fn a_mysql_ledger_keeps_its_records() {
    check_records(&MariaDb::start());
}

#[test]
fn left_out_events_stay_left_out_in_postgres() {
    let server = Postgres::start_with(&["fsync=off"]);
    finish_left_out(&outbox_in_postgres(&server, "0.1.3/postgres-left-out"));
}

/// A sink whose hash differed would start as a new one, beside the cursor of its old name.
#[test]
fn sinks_of_every_type_are_recognised_under_new_names() {
    let project = installation("0.1.3/receivers");
    let config = project.read("litepost.toml");
    project.configure(&config.replace("sink.old_", "sink.new_"));
    let delivered = project.good(&["run", "--until-idle"]);
    let ids = ["order-1", "email-1", "email-2", "order-2", "email-3"].map(|id| delivered.matches(id).count() > 0);
    assert_eq!(ids, [false, false, false, true, true], "{delivered}");
    let cursors = |name| {
        project.column::<i64>(
            "shop.db",
            &format!("SELECT count(*) FROM litepost_cursor WHERE destination GLOB 'shop.{name}_*'"),
        )
    };
    assert_eq!([cursors("old"), cursors("new")], [[0], [9]]);
}

#[test]
fn a_replica_keeps_its_time_zones_and_its_copy() {
    let server = Postgres::start_with(&["fsync=off"]);
    let project = in_postgres(&server, "0.1.3/time-zones", "target.sql");
    // Another copy of the table would undo this.
    server.psql("UPDATE visits SET note = 'kept'");
    project.good(&["replicate", "shop.db", &server.url(), "--name", "shop.copy", "--until-idle"]);
    let visits = "SELECT local AT TIME ZONE 'UTC', created AT TIME ZONE 'UTC', note FROM visits ORDER BY id";
    assert_eq!(
        server.psql(visits),
        "2026-07-01 14:00:00|2026-07-01 09:00:00|kept\n2026-01-01 15:00:00|2026-01-01 09:00:00|second"
    );
}

#[test]
fn sources_keep_their_rows_and_names_in_shared_tables() {
    let server = Postgres::start_with(&["fsync=off"]);
    let project = in_postgres(&server, "0.1.3/shared", "target.sql");
    let rows = || server.psql("SELECT * FROM orders ORDER BY tenant, id").replace('\n', " ");
    // Another copy of the sources would undo this.
    server.psql("UPDATE orders SET total = 41 WHERE id = 1");
    project.execute("tenants/acme.db", "UPDATE orders SET currency = 'USD' WHERE id = 2");
    project.good(&["replicate", "--until-idle"]);
    let expected = "acme.db|1|41|EUR acme.db|2|50|USD bolt.db|1|41| bolt.db|3|60|";
    assert_eq!(rows(), expected);

    let refusal = project.bad(1, &["replicate", "device.db", &server.url(), "--name", "shop.device", "--until-idle"]);
    assert!(refusal.contains("pump-17") && refusal.contains("removed"), "{refusal}");
    assert_eq!(rows(), expected);

    server.psql("UPDATE orders SET total = 40 WHERE id = 1");
    project.good(&["replicate", "--verify"]);
}

#[cfg(feature = "failpoints")]
#[test]
fn a_recurring_event_in_postgres_continues_from_its_stored_time() {
    let server = Postgres::start_with(&["fsync=off"]);
    super::fifth::check_recurring(|| outbox_in_postgres(&server, "0.1.4/postgres-recurring"));
}

#[test]
fn a_moved_topic_in_postgres_repeats_and_strands_nothing() {
    let server = Postgres::start_with(&["fsync=off"]);
    super::fifth::check_moved_topic(|| outbox_in_postgres(&server, "0.1.4/postgres-moved-topic"));
}

#[cfg(feature = "failpoints")]
#[test]
fn a_recurring_event_in_postgres_waits_for_its_stored_occurrence() {
    let server = Postgres::start_with(&["fsync=off"]);
    super::sixth::check_wait_for(&outbox_in_postgres(&server, "0.1.5/postgres-wait-for"));
}
