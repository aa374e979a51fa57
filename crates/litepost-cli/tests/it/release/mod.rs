//! Compatibility with earlier releases: their files open whole, and their interfaces remain.

mod data;
mod http;
mod interfaces;

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::time::UNIX_EPOCH;

use litepost_testkit::release::path;
use rusqlite::Connection;
use serde_json::Value;

use crate::support::Place;

/// An installation as the first release left it. `tests/release/record-format-1.sh` shows what it holds.
fn format_1() -> Place {
    let place = Place::new();
    for file in std::fs::read_dir(path("tests/release/format-1")).unwrap().map(Result::unwrap) {
        place.write(file.file_name().to_str().unwrap(), std::fs::read(file.path()).unwrap());
    }
    // An upgrade keeps the file and a test copies it, so give the copy the mark that the release would have written.
    let file = std::fs::metadata(place.path("shop.db")).unwrap();
    let created = file.created().map_or(0, |at| at.duration_since(UNIX_EPOCH).unwrap().as_nanos());
    let mark = format!("UPDATE litepost_meta SET value = '{}:{created}' WHERE name = 'file_mark'", file.ino());
    execute(&place, "shop.db", &mark);
    place
}

fn execute(place: &Place, database: &str, sql: &str) {
    Connection::open(place.path(database)).unwrap().execute_batch(sql).unwrap();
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

/// The paragraphs of a script in `tests/release/`, without comments. Each runs on its own copy of the installation.
fn scenarios(name: &str) -> Vec<Vec<String>> {
    let text = std::fs::read_to_string(path(&format!("tests/release/{name}"))).unwrap();
    let steps = |paragraph: &str| paragraph.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect();
    text.split("\n\n").map(steps).filter(|steps: &Vec<String>| !steps.is_empty()).collect()
}
