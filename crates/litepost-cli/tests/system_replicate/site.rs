//! An application's database in a project of its own, and ways to look at it.

use std::path::PathBuf;
use std::process::Command;

use litepost_testkit::cli::Project;
use litepost_testkit::servers::Postgres;
use rusqlite::Connection;
use rusqlite::types::ValueRef;
use serde_json::Value;

/// Two tables with two rows each.
pub(crate) const SHOP: &str = "
    CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, password TEXT);
    CREATE TABLE orders (id INTEGER PRIMARY KEY, user_id INTEGER REFERENCES users, total INTEGER);
    INSERT INTO users VALUES (1, 'ada', 'x'), (2, 'bob', 'y');
    INSERT INTO orders VALUES (10, 1, 4999), (11, 2, 120);";

/// A project with `app.db` in WAL mode.
pub(crate) fn site(schema: &str) -> Project {
    let project = Project::new();
    project.execute("app.db", &format!("PRAGMA journal_mode = WAL; {schema}"));
    project
}

pub(crate) fn postgres() -> Postgres {
    Postgres::start_with(&["fsync=off"])
}

/// The rows as psql prints them, or the error.
pub(crate) fn query(project: &Project, file: &str, sql: &str) -> String {
    let text = |value: ValueRef<'_>| match value {
        ValueRef::Null => String::new(),
        ValueRef::Integer(number) => number.to_string(),
        ValueRef::Real(number) => number.to_string(),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => String::from_utf8_lossy(bytes).into_owned(),
    };
    let line = |row: &rusqlite::Row<'_>| {
        Ok((0..row.as_ref().column_count()).map(|at| text(row.get_ref_unwrap(at))).collect::<Vec<_>>().join("|"))
    };
    let read = |connection: Connection| -> rusqlite::Result<Vec<String>> {
        connection.prepare(sql)?.query_map([], line)?.collect()
    };
    read(project.database(file)).map_or_else(|error| error.to_string(), |lines| lines.join("\n"))
}

/// The number of triggers on the application's tables.
pub(crate) fn triggers(project: &Project) -> usize {
    let sql = "SELECT count(*) FROM sqlite_schema WHERE type = 'trigger' AND tbl_name NOT LIKE 'litepost%'";
    query(project, "app.db", sql).parse().unwrap()
}

pub(crate) fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// The destinations that `status` reports; none while the file has no outbox.
pub(crate) fn destinations(project: &Project) -> Vec<Value> {
    let answer = project.litepost(&["status", "--database", "app.db", "--json"]);
    if answer.code == 0 { answer.json()["destinations"].as_array().unwrap().clone() } else { Vec::new() }
}

/// The Python that has Django, Alembic and psycopg.
pub(crate) fn python(project: &Project, script: &str, arguments: &[&str], variables: &[(&str, &str)]) -> String {
    let own = std::env::current_exe().unwrap();
    let python = own.ancestors().map(|folder| folder.join("venv-python-client/bin/python")).find(|path| path.exists());
    let mut command = Command::new(python.expect("there is no Python environment: run `cargo xtask setup`"));
    command.arg("-B").arg(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/system_replicate").join(script));
    let output =
        command.args(arguments).envs(variables.iter().copied()).current_dir(project.folder()).output().unwrap();
    assert!(output.status.success(), "{script} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Asserts that `text` has each of `parts`.
#[track_caller]
pub(crate) fn has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
}
