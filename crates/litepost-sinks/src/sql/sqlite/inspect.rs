//! A look at the target file, read-only.
//!
//! Called by the sink's `inspect` on a thread that may block. Invariant: nothing is written to the file.

use std::path::Path;

use litepost::connection::open_to_read;
use litepost::location::directory;
use litepost_core::Unavailable;
use litepost_sql::dialect::Dialect;
use litepost_sql::sqlite::errors;

use super::cascades::UndecidedCascades;
use super::numbers::{BlockingConnection, finish};
use super::{TargetSettings, session};
use crate::inspect::InspectionFinding;
use crate::sink::SinkContext;
use crate::sql::shared;

/// What is found.
pub(super) fn inspect(settings: &TargetSettings, context: &SinkContext) -> Result<Vec<InspectionFinding>, Unavailable> {
    let shown = settings.database.path.display();
    if !settings.database.path.exists() {
        let mut found = vec![InspectionFinding::creates(format!("the file {shown}, without any of your tables"))];
        if !settings.database.create {
            found = vec![InspectionFinding::broken(
                format!("{shown} does not exist"),
                "create it with its tables, or set connection.create = true",
            )];
        }
        found.extend(settings.options.rows(Dialect::Sqlite, context)?.map(|table| table.when_missing()));
        found.extend(unwritable(directory(&settings.database.path)));
        return Ok(found);
    }
    let fail = |e: rusqlite::Error| {
        let unavailable = errors::unavailable(&e);
        Unavailable { message: format!("{shown}: {}", unavailable.message), ..unavailable }
    };
    let db = open_to_read(&settings.database.path, session::wait_for_lock).map_err(fail)?;
    let mode: String = db.pragma_query_value(None, "journal_mode", |row| row.get(0)).map_err(fail)?;
    // Nothing here waits: the connection answers at once.
    let mut found = finish(shared::findings(&mut BlockingConnection(&db), context, &settings.options))??;
    if settings.database.foreign_keys.is_none() {
        let mut cascades = UndecidedCascades::default();
        cascades.refresh(&db, &settings.options).map_err(fail)?;
        found.extend(cascades.findings());
    }
    // The journal and the WAL are created in the file's directory.
    found.extend(unwritable(&settings.database.path).or_else(|| unwritable(directory(&settings.database.path))));
    if mode == "off" || mode == "memory" {
        found.push(InspectionFinding::weaker(
            format!("{shown} is in journal mode {mode}: a crash may leave a partial transaction"),
            "run `PRAGMA journal_mode = WAL` once",
        ));
    }
    Ok(found)
}

/// The finding for a path that this process cannot write.
fn unwritable(path: &Path) -> Option<InspectionFinding> {
    let error = litepost::platform::check_writable(path).err()?;
    let hint = "create it if it is missing, and give the relay's user write permission";
    Some(InspectionFinding::broken(format!("{} is not writable: {error}", path.display()), hint))
}
