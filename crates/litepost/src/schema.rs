//! The schema: which version a file has, and bringing it up to date.
//!
//! Used by `litepost migrate`, by applications at start, and by every store to check the file that it opens.
//! Invariants: the version is stored in `litepost_schema`, never in `PRAGMA user_version`, which belongs to the
//! application; a migration is one transaction, so it is applied completely or not at all.

#[doc(hidden)]
pub mod compatibility;
#[cfg(feature = "rusqlite")]
mod losses;
#[cfg(feature = "rusqlite")]
mod objects;
#[cfg(feature = "rusqlite")]
mod own;
#[cfg(feature = "rusqlite")]
mod repair;
#[cfg(feature = "rusqlite")]
mod state;
pub(crate) mod text;

#[cfg(feature = "rusqlite")]
pub(crate) use own::{change_own, record_pruning};
#[cfg(feature = "rusqlite")]
pub use repair::{RepairLoss, RepairReport, repair};
#[cfg(feature = "rusqlite")]
pub(crate) use state::{
    MAX_PENDING_TRIGGER, count_blocked_as_pending, has_known_trigger, max_pending_trigger, require_complete,
};
#[cfg(feature = "rusqlite")]
pub use state::{
    MigrationReport, SchemaState, has_job_objects, install, max_pending, migrate, reformat, require_current,
    require_known, set_max_pending, version,
};

/// The schema version that `migrate` produces. Files of older versions take events, but are not delivered from.
pub const VERSION: u32 = 3;

/// What keeps the version.
const VERSION_TABLE: &str = "\
-- Which migrations this file has had.
CREATE TABLE litepost_schema (
  version    INTEGER PRIMARY KEY,
  applied_at INTEGER NOT NULL,                 -- milliseconds since the Unix epoch
  applied_by TEXT NOT NULL
) STRICT;
";

/// The migrations: number and text, ascending without a gap.
const MIGRATIONS: [(u32, &str); VERSION as usize] = [
    (1, include_str!("../sql/0001_log.sql")),
    (2, include_str!("../sql/0002_aside.sql")),
    (3, include_str!("../sql/0003_cancel.sql")),
];

/// The objects for tracked jobs. They belong to no version: [`VERSION`] works without them, and `migrate` adds them.
const JOB_OBJECTS: &str = include_str!("../sql/jobs.sql");

/// The whole schema as SQL, for people who run their own migrations. To be run in one transaction on a database that
/// has no litepost tables.
pub fn ddl() -> String {
    statements().join(";\n\n") + ";\n"
}

/// The statements of [`ddl`], without final semicolons, for drivers that run one statement at a time.
pub fn statements() -> Vec<String> {
    let records = (1..=VERSION).map(|number| record(number, "ddl"));
    definitions(VERSION).into_iter().chain(job_definitions()).chain(records).collect()
}

/// The statements that upgrade a file of version `from`. The clients read them from `sql/schema.json`.
#[doc(hidden)]
pub fn upgrade_statements(from: u32) -> Vec<String> {
    let pending = MIGRATIONS.iter().filter(|(number, _)| *number > from);
    pending.flat_map(|(number, sql)| text::split_statements(sql).into_iter().chain([record(*number, "ddl")])).collect()
}

/// The statements that add those objects for tracked jobs that a file lacks. The clients read them from `sql/schema.json`.
#[doc(hidden)]
pub fn job_statements() -> Vec<String> {
    job_definitions().iter().map(|statement| statement.replacen(" litepost_", " IF NOT EXISTS litepost_", 1)).collect()
}

pub(crate) fn job_definitions() -> Vec<String> {
    text::split_statements(JOB_OBJECTS)
}

/// The statements that create one version directly: its migrations, without what a later statement drops.
pub(crate) fn definitions(version: u32) -> Vec<String> {
    let mut statements = text::split_statements(VERSION_TABLE);
    for statement in
        MIGRATIONS.iter().filter(|(number, _)| *number <= version).flat_map(|(_, sql)| text::split_statements(sql))
    {
        if let Some(dropped) = text::object_name(&statement, "DROP") {
            let attached = format!(" ON {dropped}\n");
            statements.retain(|kept| text::object_name(kept, "CREATE") != Some(dropped) && !kept.contains(&attached));
        } else {
            statements.push(statement);
        }
    }
    statements
}

/// The statement that records migration `number`. `by` is ours and has no quote in it.
fn record(number: u32, by: &str) -> String {
    format!(
        "INSERT INTO litepost_schema (version, applied_at, applied_by) VALUES \
         ({number}, CAST((julianday('now') - 2440587.5) * 86400000.0 + 0.5 AS INTEGER), '{by}')"
    )
}
