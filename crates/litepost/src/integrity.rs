//! What SQLite itself finds wrong with a file.
//!
//! Called by verify, and by restore before a backup takes the file's place. Invariant: what the application's own schema needs
//! and is not known here (its collations, its functions) is no reason to call a file damaged, or not to look at the rest.

use rusqlite::{Connection, ffi};

use crate::error::{ErrorContext as _, StoreError};

/// At most so many reports.
const LISTED: i64 = 100;

#[derive(Clone, Copy, Debug)]
pub(crate) enum IntegrityCheckMode {
    /// Indexes are held against their tables as well.
    Whole,
    /// They are not.
    Quick,
}

/// What is damaged; nothing when all is well.
pub(crate) fn reports(
    connection: &Connection,
    check: IntegrityCheckMode,
    doing: &'static str,
) -> Result<Vec<String>, StoreError> {
    match run(connection, check, &LISTED.to_string(), doing) {
        Err(StoreError::Sqlite { code, .. }) if code & 0xff == ffi::SQLITE_ERROR => {}
        other => return other,
    }
    // Something of the schema cannot be compiled here: each table by itself, without those.
    let mut statement =
        connection.prepare("SELECT name FROM main.sqlite_schema WHERE type = 'table' AND rootpage > 0").doing(doing)?;
    let tables = statement.query_map([], |row| row.get::<_, String>(0)).doing(doing)?;
    let mut all = Vec::new();
    for table in tables {
        let name = litepost_store::quote::identifier(&table.doing(doing)?);
        match run(connection, check, &name, doing) {
            Err(StoreError::Sqlite { code, .. }) if code & 0xff == ffi::SQLITE_ERROR => {}
            found => all.append(&mut found?),
        }
    }
    Ok(all)
}

fn run(
    connection: &Connection,
    check: IntegrityCheckMode,
    what: &str,
    doing: &'static str,
) -> Result<Vec<String>, StoreError> {
    let pragma = match check {
        IntegrityCheckMode::Whole => "integrity_check",
        IntegrityCheckMode::Quick => "quick_check",
    };
    let mut statement = connection.prepare(&format!("PRAGMA main.{pragma}({what})")).doing(doing)?;
    let reports = statement.query_map([], |row| row.get::<_, String>(0)).doing(doing)?;
    let all = reports.collect::<Result<Vec<_>, _>>().doing(doing)?;
    Ok(all.into_iter().filter(|report| report != "ok").collect())
}
