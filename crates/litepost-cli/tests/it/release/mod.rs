//! Compatibility with earlier releases: their files open whole, and their interfaces remain.

mod data;
mod eighth;
mod fifth;
mod fourth;
mod http;
mod interfaces;
mod ninth;
mod older_formats;
mod rust_names;
mod second;
#[cfg(feature = "failpoints")]
mod sixth;
mod system;
mod third;

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;

use litepost_store::meta::{FAMILIES, MetaRowFamily};
use litepost_testkit::cli::Project;
use litepost_testkit::release::path;
use rusqlite::Connection;
use serde_json::Value;

/// An installation as the first release left it. `tests/release/record-format-1.sh` shows what it holds.
fn format_1() -> Project {
    installation("format-1")
}

/// A copy of a directory in `tests/release/`.
fn installation(name: &str) -> Project {
    let project = Project::new();
    restore(&path(&format!("tests/release/{name}")), project.folder());
    project
}

fn restore(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let mut copy = to.join(entry.file_name());
        if entry.path().is_dir() {
            restore(&entry.path(), &copy);
            continue;
        }
        std::fs::write(&copy, std::fs::read(entry.path()).unwrap()).unwrap();
        if copy.extension() == Some("gz".as_ref()) {
            assert!(Command::new("gzip").arg("-d").arg(&copy).status().unwrap().success());
            copy.set_extension("");
        }
        if copy.extension() == Some("db".as_ref()) {
            mark(&copy);
        }
    }
}

/// An upgrade keeps the file and a test copies it, so give an outbox the mark that the release would have written.
fn mark(database: &Path) {
    let connection = Connection::open(database).unwrap();
    if connection.table_exists(None, "litepost_meta").unwrap() {
        let patterns = serde_json::json!(FAMILIES.iter().map(MetaRowFamily::pattern).collect::<Vec<_>>()).to_string();
        let sql = "SELECT group_concat(name) FROM litepost_meta WHERE NOT EXISTS (SELECT 1 FROM json_each(?1) p WHERE name GLOB p.value)";
        assert_eq!(connection.query_row(sql, [patterns], |row| row.get(0)), Ok(None::<String>), "undeclared rows");
        let file = std::fs::metadata(database).unwrap();
        let created = file.created().map_or(0, |at| at.duration_since(UNIX_EPOCH).unwrap().as_nanos());
        let mark = format!("{}:{created}", file.ino());
        connection.execute("UPDATE litepost_meta SET value = ?1 WHERE name = 'file_mark'", [mark]).unwrap();
    }
}

/// Adds the path of every field in `value`, such as `status .files[].path`.
fn fields(value: &Value, path: &str, names: &mut BTreeSet<String>) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| fields(item, &format!("{path}[]"), names)),
        Value::Object(object) => {
            for (name, value) in object {
                let path = format!("{path}.{name}");
                fields(value, &path, names);
                names.insert(path);
            }
        }
        _ => {}
    }
}

/// A paragraph of a script in `tests/release/`. It runs on its own copy of an installation.
struct Scenario {
    /// The installation that a first line `@ DIRECTORY` names.
    fixture: Option<String>,
    steps: Vec<String>,
}

impl Scenario {
    /// The scenario's installation, in the current format.
    fn project(&self) -> Project {
        let project = self.fixture.as_deref().map_or_else(format_1, installation);
        if self.fixture.as_deref().is_none_or(|name| name.starts_with("0.1.1/")) {
            litepost::schema::migrate(&mut project.database("shop.db")).unwrap();
        }
        project
    }
}

fn scenarios(name: &str) -> Vec<Scenario> {
    let text = std::fs::read_to_string(path(&format!("tests/release/{name}"))).unwrap();
    let scenario = |paragraph: &str| {
        let mut lines = paragraph.lines().filter(|line| !line.starts_with('#')).peekable();
        let fixture = lines.next_if(|line| line.starts_with("@ ")).map(|line| line[2..].to_owned());
        Scenario { fixture, steps: lines.map(str::to_owned).collect() }
    };
    text.split("\n\n").map(scenario).filter(|scenario| !scenario.steps.is_empty()).collect()
}

#[test]
fn the_names_in_litepost_meta_keep_their_spellings() {
    let pinned = std::fs::read_to_string(path("tests/release/interfaces/meta.txt")).unwrap();
    assert_eq!(FAMILIES.iter().map(|family| family.name).collect::<BTreeSet<_>>(), pinned.lines().collect());
}
