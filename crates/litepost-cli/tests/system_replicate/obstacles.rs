//! What a move to PostgreSQL refuses before the source becomes read-only, and what it removes.

use litepost_testkit::cli::Project;
use litepost_testkit::servers::Postgres;

use crate::site::{SHOP, has, postgres, site};

#[track_caller]
fn replicate(project: &Project, url: &str, code: i32, flags: &[&str]) -> String {
    project.output(code, &[&["replicate", "app.db", url], flags].concat())
}

#[test]
fn a_cutover_reports_every_obstacle_and_the_replica_keeps_running() {
    const SHARED: &str = "CREATE TABLE django_migrations (id integer PRIMARY KEY, name text);
        INSERT INTO django_migrations VALUES (1, 'first');";
    const MIGRATION: &str = "INSERT INTO django_migrations VALUES (2, 'cents')";
    let server = postgres();
    let url = server.url();
    server.psql(&format!("{SHARED} CREATE TABLE visits (id int PRIMARY KEY, starts timestamp)"));
    let project = site(&format!(
        "{SHARED} CREATE TABLE visits (id INTEGER PRIMARY KEY, starts INTEGER);
         CREATE TABLE bills (id INTEGER PRIMARY KEY, gross decimal); INSERT INTO bills VALUES (1, 23.7881)"
    ));
    replicate(&project, &url, 0, &["--until-idle"]);
    project.execute("app.db", &format!("{MIGRATION}; INSERT INTO visits VALUES (1, 202605040930), (2, 202606040930)"));
    replicate(&project, &url, 0, &["--until-idle"]);

    for flags in [&["--cutover", "--dry-run"][..], &["--cutover"]] {
        let output = replicate(&project, &url, 1, flags);
        has(&output, &["error: the application has migrated", "error: Django would show other amounts"]);
        has(&output, &["is 2026-05-04 with the unit compact, and 1976-06-02 with the unit ms"]);
        project.execute("app.db", "UPDATE bills SET id = id");
    }

    server.psql(MIGRATION);
    let types = ["--type=bills.gross=numeric(10,2)", "--type=visits.starts=timestamp:compact"];
    replicate(&project, &url, 0, &[&["--until-idle", "--round"], &types[..]].concat());
    replicate(&project, &url, 0, &["--cutover"]);
    assert_eq!(server.psql("SELECT gross, starts FROM bills JOIN visits USING (id)"), "23.79|2026-05-04 09:30:00");
}

#[test]
fn a_unit_is_inferred_only_if_the_column_has_one_reading() {
    const TICKS: &str = "638452278000000000";
    let server = postgres();
    let url = server.url();
    let start = |values: &str| {
        server.psql(
            "DROP SCHEMA public CASCADE; CREATE SCHEMA public; CREATE TABLE t (id int PRIMARY KEY, at timestamp)",
        );
        site(&format!("CREATE TABLE t (id INTEGER PRIMARY KEY, at BIGINT); INSERT INTO t (at) VALUES {values}"))
    };

    let project = start(&format!("({TICKS})"));
    for flags in ["--dry-run", "--until-idle"] {
        let readings = "2024-03-05 with the unit ticks, and 1990-03-26 with the unit ns";
        has(&replicate(&project, &url, 1, &[flags]), &[readings, "--type t.at=timestamp:ticks"]);
    }
    assert_eq!(server.psql("SELECT count(*) FROM pg_tables WHERE schemaname = 'public'"), "1");
    replicate(&project, &url, 0, &["--until-idle", "--type", "t.at=timestamp:ticks"]);
    replicate(&project, &url, 0, &["--cutover"]);
    assert_eq!(server.psql("SELECT at FROM t"), "2024-03-05 09:30:00");

    let project = start(&format!("({TICKS}), (1709631000000000000)"));
    for flags in ["--dry-run", "--until-idle", "--verify", "--cutover"] {
        replicate(&project, &url, 0, &[flags]);
    }
    assert_eq!(server.psql("SELECT at::date FROM t ORDER BY id"), "1990-03-26\n2024-03-05");
}

fn with_outbox_in(server: &Postgres, schemas: &[&str]) -> Project {
    let project = site(SHOP);
    for schema in schemas {
        server.psql(&project.good(&["schema", "--postgres", "--schema", schema]));
    }
    project.good(&["migrate", "--database", "app.db"]);
    project.good(&["enqueue", "--database", "app.db", "--topic", "orders", "--payload", "{}"]);
    replicate(&project, &server.url(), 0, &["--until-idle"]);
    project
}

#[test]
fn the_outbox_moves_into_the_applications_unused_one() {
    let server = postgres();
    let project = with_outbox_in(&server, &["litepost"]);

    for _ in 0..2 {
        has(&replicate(&project, &server.url(), 0, &["--cutover"]), &["the target's URL with ?schema=litepost"]);
    }
    assert_eq!(server.psql("SELECT schemaname FROM pg_tables WHERE tablename = 'litepost_outbox'"), "litepost");

    let sink = "[app.a.sink.s]\ntype = 'file'\nconnection.path = 'out.jsonl'";
    // As SQLAlchemy writes it.
    let url = server.url().replace("postgres://", "postgresql+psycopg://") + "?options=-c+search_path%3Dlitepost";
    project.configure(&format!("[app.a]\ndatabase = '{url}'\n{sink}"));
    project.good(&["run", "--until-idle"]);
    assert_eq!(project.json_lines("out.jsonl").len(), 1);
}

#[test]
fn a_second_outbox_needs_its_schema_in_the_url() {
    let server = postgres();
    let project = with_outbox_in(&server, &["first", "second"]);

    has(&replicate(&project, &server.url(), 1, &["--cutover"]), &["?schema=first, ?schema=second", "?schema=public"]);
    has(&project.bad(1, &["migrate", "--database", &server.url()]), &["?schema=first", "?schema=public"]);
    project.execute("app.db", "DELETE FROM orders");

    replicate(&project, &format!("{}?schema=public", server.url()), 0, &["--cutover"]);
    assert_eq!(server.psql("SELECT count(*) FROM pg_tables WHERE tablename = 'litepost_outbox'"), "3");
}

#[test]
fn an_exclusion_removes_the_copied_values_once() {
    const ROWS: &str = "SELECT id, password FROM users UNION ALL SELECT id, password FROM admins ORDER BY 1";
    let admins = "CREATE TABLE admins (id int PRIMARY KEY, password text NOT NULL);";
    let server = postgres();
    let url = server.url();
    server.psql(admins);
    let project = site(&format!("{SHOP} {admins} INSERT INTO admins VALUES (3, 'z')"));
    replicate(&project, &url, 0, &["--until-idle"]);

    let output =
        replicate(&project, &url, 0, &["--until-idle", "--exclude=users.password", "--exclude=admins.password"]);
    has(&output, &["users.password is left out now", "admins.password is left out, but"]);
    assert_eq!(server.psql(ROWS), "1|\n2|\n3|z");

    server.psql("UPDATE users SET password = 'own' WHERE id = 1");
    project.execute("app.db", "ALTER TABLE users ADD plan; ALTER TABLE admins ADD plan");
    replicate(&project, &url, 0, &["--until-idle"]);
    assert_eq!(server.psql(ROWS), "1|own\n2|\n3|z");

    server.psql(output.lines().find_map(|line| line.split_once("run there: ")).unwrap().1);
    assert_eq!(server.psql(ROWS), "1|own\n2|\n3|");
}
