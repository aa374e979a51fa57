//! The notes and errors that guide a move to PostgreSQL.

use litepost_testkit::cli::Project;
use litepost_testkit::servers::Postgres;

use crate::site::{has, postgres, site};

const SOURCE: &str =
    "CREATE TABLE users (id INTEGER PRIMARY KEY, email TEXT); CREATE TABLE notes (id INTEGER PRIMARY KEY);
    INSERT INTO users VALUES (1, 'ada@example.test')";
const MOVE_STEPS: [&[&str]; 4] = [&["--dry-run"], &["--until-idle"], &["--cutover", "--dry-run"], &["--cutover"]];

/// What each step of a move prints.
fn move_to(project: &Project, url: &str) -> [String; 4] {
    MOVE_STEPS.map(|flags| project.output(0, &[&["replicate", "app.db", url], flags].concat()))
}

fn reset_target(server: &Postgres, sql: &str) {
    server.psql(&format!("DROP SCHEMA IF EXISTS public, app CASCADE; CREATE SCHEMA public; CREATE SCHEMA app; {sql}"));
}

#[test]
fn the_applications_tables_in_another_schema_are_noticed() {
    const NOTES: &str = "CREATE TABLE app.notes (id serial PRIMARY KEY)";
    let both_tables = format!("{NOTES}; CREATE TABLE app.users (id serial PRIMARY KEY, \"Email\" text, added int)");
    let server = postgres();

    for (target_sql, query, is_noticed) in [
        (both_tables.clone(), "", true),
        (both_tables.clone(), "?options=-csearch_path%3Dpublic,app", true),
        (both_tables.clone(), "?schema=public", false),
        (format!("{both_tables}; CREATE TABLE app.litepost_target_table ()"), "", false),
        // Half of the tables, a table that lacks a column, and one of which the source's columns are only half.
        (NOTES.to_owned(), "", false),
        (format!("{NOTES}; CREATE TABLE app.users (id int)"), "", false),
        (format!("{NOTES}; CREATE TABLE app.users (id int, email text, role text, phone text)"), "", false),
    ] {
        reset_target(&server, &target_sql);
        let (project, url) = (site(SOURCE), format!("{}{query}", server.url()));
        for flags in &MOVE_STEPS[..if is_noticed { 2 } else { 4 }] {
            let output = project.output(i32::from(is_noticed), &[&["replicate", "app.db", &url], *flags].concat());
            assert_eq!(output.contains("with ?schema=app"), is_noticed, "{target_sql} {query}: {output}");
        }
    }
}

#[test]
fn another_schema_stops_the_cutover_but_not_a_running_replica() {
    let (server, project) = (postgres(), site(SOURCE));
    let replicate = |code, flag| project.output(code, &["replicate", "app.db", &server.url(), flag]);
    replicate(0, "--until-idle");
    server.psql("CREATE SCHEMA app; CREATE TABLE app.notes (id int); CREATE TABLE app.users (id int, email text)");

    has(&replicate(1, "--cutover"), &["with ?schema=app"]);
    project.execute("app.db", "INSERT INTO notes VALUES (1)");
    replicate(0, "--until-idle");
    assert_eq!(server.psql("SELECT id FROM public.notes"), "1");
}

#[test]
fn tables_that_are_added_beside_the_applications_own_are_listed() {
    let server = postgres();
    for (target_sql, is_listed) in [("CREATE TABLE users (id serial PRIMARY KEY, email text)", true), ("", false)] {
        reset_target(&server, target_sql);
        for output in move_to(&site(SOURCE), &server.url()) {
            assert_eq!(output.contains("litepost chooses: notes;") && output.contains("--type"), is_listed, "{output}");
            assert!(!output.contains("until --remove"), "{output}");
        }
    }
}

#[test]
fn a_refused_row_is_named_by_its_key_and_blames_no_innocent_column() {
    let server = postgres();
    server.psql(
        "CREATE TABLE links (id serial PRIMARY KEY, address text, tags tsvector); CREATE INDEX ON links (address)",
    );
    server.psql("CREATE DATABASE latin ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0");
    let latin_url = format!("{}/latin", server.url().rsplit_once('/').unwrap().0);

    for (url, value, reason) in [
        (server.url(), "hex(randomblob(3000))", "index row size"),
        (latin_url, "'日本'", "has no equivalent in encoding"),
    ] {
        let project = site(&format!(
            "CREATE TABLE links (id INTEGER PRIMARY KEY, address TEXT, tags TEXT);
             INSERT INTO links (address) VALUES ('short'), ({value})"
        ));
        let answer = project.litepost(&["replicate", "app.db", &url, "--until-idle"]);
        has(&answer.stderr, &["table links, key 2: the target refused the row", reason]);
        assert!(answer.code == 1 && !answer.says("--dry-run"), "{answer:#?}");
    }
}
