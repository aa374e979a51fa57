//! The folder that every run starts from, and what a run has changed in it.
//!
//! Invariant: the prepared files are copied back in place, because litepost treats a file at another inode as a copy.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use litepost_testkit::cli::Project;
use rusqlite::types::ValueRef;

/// The modification time of a file that no run has written to.
const UNTOUCHED: Duration = Duration::from_secs(1_000_000_000);

/// The text of each file, or of each table as `FILE:TABLE`.
pub(super) type Contents = BTreeMap<String, String>;

pub(super) struct Fixture {
    pub(super) project: Project,
    files: BTreeMap<PathBuf, PreparedFile>,
}

struct PreparedFile {
    bytes: Vec<u8>,
    contents: Contents,
}

impl Fixture {
    /// Runs `fixture.sh`.
    pub(super) fn prepare() -> Self {
        let project = Project::new();
        let answer = project.script(&super::tables::read_file("fixture.sh"));
        assert_eq!(answer.code, 0, "{answer:#?}");

        let mut files = BTreeMap::new();
        for path in list_data_files(project.folder()) {
            // Reading a database moves its WAL into the file, so the bytes are read afterwards.
            let contents = read_contents(&path);
            let bytes = std::fs::read(&path).unwrap();
            overwrite(&path, &bytes);
            files.insert(path, PreparedFile { bytes, contents });
        }
        Self { project, files }
    }

    /// Makes another relay hold the lanes, until the next [`Fixture::restore`].
    pub(super) fn lease_lanes(&self) {
        self.project.execute("shop.db", &self.project.read("lease.sql"));
    }

    /// Restores the prepared files, and returns what differed from them.
    pub(super) fn restore(&self) -> Contents {
        let mut changes = Contents::new();
        for path in list_data_files(self.project.folder()) {
            let Some(prepared) = self.files.get(&path) else {
                changes.extend(read_contents(&path));
                std::fs::remove_file(&path).unwrap();
                continue;
            };
            if is_untouched(&path) {
                continue;
            }

            let contents = read_contents(&path);
            changes.extend(contents.into_iter().filter(|(name, text)| prepared.contents.get(name) != Some(text)));
            overwrite(&path, &prepared.bytes);
        }

        for (path, prepared) in self.files.iter().filter(|(path, _)| !path.exists()) {
            changes.insert(path.display().to_string(), "deleted".into());
            overwrite(path, &prepared.bytes);
        }
        changes
    }
}

/// All files but those that SQLite and litepost keep beside a database, whose names have a hyphen or start with a dot.
fn list_data_files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        if entry.path().is_dir() {
            files.extend(list_data_files(&entry.path()));
        } else if !name.contains('-') && !name.starts_with('.') {
            files.push(entry.path());
        }
    }
    files
}

fn is_untouched(path: &Path) -> bool {
    let wal = PathBuf::from(format!("{}-wal", path.display()));
    let has_wal_content = wal.metadata().is_ok_and(|metadata| metadata.len() > 0);
    !has_wal_content && path.metadata().unwrap().modified().unwrap() == SystemTime::UNIX_EPOCH + UNTOUCHED
}

fn overwrite(path: &Path, bytes: &[u8]) {
    // A file that is truncated to nothing is flushed when it is closed, which is slow.
    let mut file = File::options().write(true).create(true).truncate(false).open(path).unwrap();
    file.write_all(bytes).unwrap();
    file.set_len(bytes.len() as u64).unwrap();
    file.set_modified(SystemTime::UNIX_EPOCH + UNTOUCHED).unwrap();
}

fn read_contents(path: &Path) -> Contents {
    let bytes = std::fs::read(path).unwrap();
    if !bytes.starts_with(b"SQLite format 3") {
        return [(path.display().to_string(), String::from_utf8_lossy(&bytes).into_owned())].into();
    }

    let connection = rusqlite::Connection::open(path).unwrap();
    let tables = read_rows(&connection, "SELECT name FROM sqlite_schema WHERE type = 'table'");
    let queries = tables.lines().map(|table| (table, format!("SELECT * FROM {table}")));
    queries
        .chain([("schema", "SELECT name FROM sqlite_schema".to_owned()), ("free", "PRAGMA freelist_count".to_owned())])
        .map(|(name, sql)| (format!("{}:{name}", path.display()), read_rows(&connection, &sql)))
        .collect()
}

/// One line for each row.
fn read_rows(connection: &rusqlite::Connection, sql: &str) -> String {
    let format_value = |value: ValueRef<'_>| match value {
        ValueRef::Null => "NULL".to_owned(),
        ValueRef::Integer(number) => number.to_string(),
        ValueRef::Real(number) => number.to_string(),
        ValueRef::Text(text) => String::from_utf8_lossy(text).into_owned(),
        ValueRef::Blob(bytes) => format!("({} bytes)", bytes.len()),
    };

    let mut statement = connection.prepare(sql).unwrap();
    let column_count = statement.column_count();
    let rows = statement.query_map([], |row| {
        Ok((0..column_count).map(|index| format_value(row.get_ref_unwrap(index))).collect::<Vec<_>>().join(" "))
    });
    rows.unwrap().map(Result::unwrap).collect::<Vec<_>>().join("\n")
}
