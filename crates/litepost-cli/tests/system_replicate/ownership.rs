//! Which of a target's rows are the application's: after a cutover, and in tables that are named like a migration history.

use litepost_testkit::cli::Project;
use litepost_testkit::servers::Postgres;

use crate::site::{has, postgres, query, site};

const ORDERS: &str = "CREATE TABLE orders (id integer PRIMARY KEY); CREATE TABLE carts (id integer PRIMARY KEY);";
const RELEASES: &str = "CREATE TABLE version (name text PRIMARY KEY); CREATE TABLE ticket (id integer PRIMARY KEY);";
const DROP_RECORDS: &str =
    "DROP TABLE litepost_ledger, litepost_ledger_event, litepost_target_state, litepost_target_table";

/// An application with the same schema in SQLite and in PostgreSQL.
struct Application {
    project: Project,
    server: Postgres,
}

impl Application {
    fn new(schema: &str, source_rows: &str, seed_rows: &str) -> Self {
        let server = postgres();
        server.psql(&format!("{schema} {seed_rows}"));
        Self { project: site(&format!("{schema} {source_rows}")), server }
    }

    fn with_releases() -> Self {
        let source_rows = "INSERT INTO version VALUES ('3.1'); INSERT INTO ticket VALUES (1)";
        Self::new(RELEASES, source_rows, "INSERT INTO version VALUES ('seed')")
    }

    /// It has added an order and deleted a cart in PostgreSQL, and litepost's tables there are gone.
    fn moved_without_records() -> Self {
        let source_rows = "INSERT INTO orders VALUES (1); INSERT INTO carts VALUES (1)";
        let app = Self::new(ORDERS, source_rows, "INSERT INTO orders VALUES (9)");
        app.replicate(0, &["--overwrite", "--until-idle"]);
        app.replicate(0, &["--cutover"]);

        app.server.psql(&format!("INSERT INTO orders VALUES (2); DELETE FROM carts; {DROP_RECORDS}"));
        app
    }

    #[track_caller]
    fn replicate(&self, code: i32, flags: &[&str]) -> String {
        self.project.output(code, &[&["replicate", "app.db", &self.server.url(), "--name", "shop.pg"], flags].concat())
    }

    fn target_rows(&self, table: &str) -> String {
        self.server.psql(&format!("SELECT * FROM {table} ORDER BY 1"))
    }
}

#[test]
fn a_fenced_replica_without_records_changes_nothing_in_the_target() {
    let app = Application::moved_without_records();

    for flags in [
        &["--overwrite", "--until-idle"][..],
        &["--overwrite", "--dry-run"],
        &["--overwrite", "--cutover"],
        &["--until-idle"],
        &["--repair"],
    ] {
        let output = app.replicate(1, flags);
        has(&output, &["in these tables: orders", "--repair --overwrite", "deletes everything"]);
        assert!(!output.contains("seed rows") && !output.contains("--remove"), "{output}");
    }
    assert_eq!([app.target_rows("orders"), app.target_rows("carts")], ["1\n2", ""]);
    assert_eq!(app.server.psql("SELECT count(*) FROM pg_tables WHERE tablename LIKE 'litepost%'"), "0");

    app.replicate(0, &["--repair", "--overwrite"]);
    app.replicate(0, &["--cutover"]);
    assert_eq!([app.target_rows("orders"), app.target_rows("carts")], ["1", "1"]);
}

#[test]
fn overwrite_in_a_configuration_does_not_undo_a_cutover() {
    let app = Application::moved_without_records();
    let replica = format!("type = 'postgres'\noverwrite = true\nconnection.url = '{}'", app.server.url());
    app.project.configure(&format!("[app.shop]\ndatabase = 'app.db'\n[app.shop.replica.pg]\n{replica}"));

    for arguments in [["run", "--until-idle"], ["replicate", "--repair"]] {
        has(&app.project.output(1, &arguments), &["the source was cut over"]);
    }
    assert_eq!(app.target_rows("orders"), "1\n2");

    app.project.output(0, &["replicate", "--repair", "--overwrite"]);
    assert_eq!(app.target_rows("orders"), "1");
}

#[test]
fn only_an_explicit_repair_replaces_what_was_written_after_a_cutover() {
    for (source, query, is_removed) in
        [("app.db", "", true), ("app.db", "?application_name=b", false), ("backup.db", "", false)]
    {
        let rows = "INSERT INTO orders VALUES (1)";
        let app = Application::new(ORDERS, rows, "");
        app.project.execute("backup.db", &format!("{ORDERS} {rows}"));
        app.replicate(0, &["--until-idle"]);
        app.replicate(0, &["--cutover"]);
        app.server.psql("INSERT INTO orders VALUES (2)");
        if is_removed {
            app.replicate(0, &["--remove"]);
        }

        let url = app.server.url() + query;
        let replicate = |code, flag| app.project.output(code, &["replicate", source, &url, "--overwrite", flag]);
        has(&replicate(1, "--until-idle"), &["--repair --overwrite"]);
        assert_eq!(app.target_rows("orders"), "1\n2", "{source} {query}");

        replicate(0, "--repair");
        assert_eq!(app.target_rows("orders"), "1", "{source} {query}");
    }
}

#[test]
fn a_repeated_rehearsal_starts_with_a_repair() {
    let app = Application::new(ORDERS, "INSERT INTO orders VALUES (1)", "INSERT INTO orders VALUES (9)");
    for number in [2, 3] {
        let backup = format!("backup{number}.db");
        app.project.execute(&backup, &format!("{ORDERS} INSERT INTO orders VALUES ({number})"));
        app.project.output(0, &["replicate", &backup, &app.server.url(), "--repair", "--overwrite"]);
        app.project.output(0, &["replicate", &backup, &app.server.url(), "--cutover"]);
        assert_eq!(app.target_rows("orders"), number.to_string());
    }
}

#[test]
fn a_fenced_replica_takes_no_table_from_a_later_source() {
    let app = Application::moved_without_records();
    app.project.execute("later.db", &format!("{ORDERS} INSERT INTO orders VALUES (7)"));
    app.project.output(0, &["replicate", "later.db", &app.server.url(), "--overwrite", "--until-idle"]);

    has(&app.replicate(1, &["--overwrite", "--until-idle"]), &["another database"]);
    assert_eq!(app.target_rows("orders"), "7");
}

#[test]
fn status_does_not_advise_lifting_the_fence_and_removal_warns() {
    let app = Application::moved_without_records();

    let status = app.project.output(0, &["status", "--database", "app.db"]);
    assert!(status.contains("was cut over") && !status.contains("--remove"), "{status}");

    has(&app.replicate(0, &["--remove", "--dry-run"]), &["keep --overwrite from deleting"]);
    has(&app.project.output(0, &["forget", "shop.pg", "--database", "app.db"]), &["keep --overwrite from deleting"]);
}

#[test]
fn a_refusal_names_the_version_table_that_overwrite_would_replace() {
    let app = Application::with_releases();
    app.server.psql("INSERT INTO ticket VALUES (9)");

    has(&app.replicate(1, &["--until-idle"]), &["tables ticket, version have rows"]);
}

#[test]
fn a_fenced_source_can_fill_a_second_target() {
    let app = Application::moved_without_records();
    app.project.execute("second.db", &format!("{ORDERS} INSERT INTO orders VALUES (9)"));

    app.project.output(1, &["replicate", "app.db", "second.db", "--overwrite", "--until-idle"]);
    app.project.output(0, &["replicate", "app.db", "second.db", "--overwrite", "--repair"]);
    assert_eq!(query(&app.project, "second.db", "SELECT id FROM orders"), "1");
}

#[test]
fn the_applications_version_table_must_be_copied_before_the_cutover() {
    let app = Application::with_releases();
    app.replicate(0, &["--until-idle"]);
    assert_eq!([app.target_rows("version"), app.target_rows("ticket")], ["seed", "1"]);

    for flags in [&["--verify"][..], &["--cutover", "--dry-run"], &["--cutover"], &["--cutover"]] {
        has(&app.replicate(1, flags), &["--overwrite", "--exclude version"]);
    }
    app.project.execute("app.db", "INSERT INTO version VALUES ('3.2')");

    app.replicate(0, &["--overwrite", "--until-idle"]);
    app.replicate(0, &["--verify"]);
    app.replicate(0, &["--cutover"]);
    assert_eq!(app.target_rows("version"), "3.1\n3.2");
}

#[test]
fn a_version_table_can_be_excluded_later() {
    let app = Application::with_releases();
    app.replicate(0, &["--until-idle"]);

    app.replicate(0, &["--exclude", "version", "--until-idle"]);
    app.replicate(0, &["--cutover"]);
    assert_eq!(app.target_rows("version"), "seed");
}

#[test]
fn a_cutover_with_overwrite_does_not_pass_a_table_that_the_running_replica_leaves_alone() {
    let app = Application::with_releases();
    let mut replica = app.project.start(&["replicate", "app.db", &app.server.url(), "--name", "shop.pg"]);
    replica.until("the first copy", |_| app.target_rows("ticket") == "1");

    has(&app.replicate(1, &["--cutover", "--overwrite"]), &["table version is not copied"]);
}

#[test]
fn a_fenced_replica_leaves_a_version_table_without_a_record_alone() {
    let app = Application::with_releases();
    app.replicate(0, &["--overwrite", "--until-idle"]);
    app.replicate(0, &["--cutover"]);
    // As after a cutover by release 0.1.5.
    app.server.psql("DELETE FROM litepost_target_table WHERE name = 'version'; UPDATE version SET name = 'live'");

    for flags in [&["--overwrite", "--until-idle"][..], &["--verify"], &["--cutover"]] {
        app.replicate(0, flags);
    }
    assert_eq!(app.target_rows("version"), "live");
}

#[test]
fn migration_histories_stay_and_are_named_as_not_compared() {
    let schema = format!(
        "{ORDERS} CREATE TABLE version (id integer PRIMARY KEY, version integer);
         CREATE TABLE payload_migrations (id integer PRIMARY KEY);"
    );
    let rows = |number: i32| {
        format!("INSERT INTO version VALUES (1, {number}); INSERT INTO payload_migrations VALUES ({number})")
    };
    let app = Application::new(&schema, &rows(1), &rows(2));

    app.replicate(0, &["--overwrite", "--until-idle"]);
    has(&app.replicate(0, &["--verify"]), &["version is not compared", "payload_migrations is not compared"]);
    let answer =
        app.project.litepost(&["replicate", "app.db", &app.server.url(), "--name=shop.pg", "--verify", "--json"]);
    assert_eq!(answer.json()["replicas"][0]["ignored"][1]["name"], "version");

    app.replicate(0, &["--cutover"]);
    assert_eq!([app.target_rows("version"), app.target_rows("payload_migrations")], ["1|2", "2"]);
}
