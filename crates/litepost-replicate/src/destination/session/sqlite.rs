//! Another SQLite file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use litepost::platform::file_id;
use litepost_core::UnavailableKind;
use litepost_sql::dialect::Dialect;
use litepost_sql::sqlite::{OpenedFiles, errors};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OpenFlags};

use super::{StepFault, TargetSession, TransactionStep, unavailable};
use crate::Error;
use crate::destination::dialect::ServerProfile;
use crate::destination::refused;
use crate::table::{SourceRow, SourceValue};

pub(in crate::destination) struct SqliteSession {
    path: PathBuf,
    /// `None` until the file exists. It is created by the first write.
    db: Option<Connection>,
    files: OpenedFiles,
    server: ServerProfile,
}

impl SqliteSession {
    /// Refuses a target that is the source's database or one of its companion files. The file is opened on first use.
    pub(in crate::destination) fn open(path: &Path, source: &Path) -> Result<Self, Error> {
        let is_target = |suffix: &&str| {
            let source_file = litepost::location::beside(source, suffix);
            matches!((file_id(path), file_id(&source_file)), (Ok(target_id), Ok(source_id)) if target_id == source_id)
                || std::path::absolute(&source_file).is_ok_and(|absolute_path| absolute_path == path)
        };
        if ["", "-wal", "-shm", "-journal"].iter().any(is_target) {
            return Err(refused(format!("the target {} is the source itself", path.display()), "choose another file"));
        }

        Ok(Self {
            path: path.to_owned(),
            db: None,
            files: OpenedFiles::new(path),
            server: ServerProfile::new(Dialect::Sqlite),
        })
    }

    /// Opens the file if necessary, and checks that it has not been moved or replaced since.
    fn connection(&mut self) -> Result<&Connection, StepFault> {
        let db = match self.db.take() {
            Some(db) => db,
            None => connect(&self.path).map_err(|error| {
                let failure = errors::unavailable(&error);
                unavailable(failure.kind, format!("cannot use {}: {}", self.path.display(), failure.message))
            })?,
        };

        let db = self.db.insert(db);
        self.files.check(db).map_err(StepFault::Unavailable)?;
        Ok(db)
    }
}

fn connect(path: &Path) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let is_new = !path.exists();
    let db = Connection::open_with_flags(path, flags)?;

    db.busy_timeout(Duration::from_secs(10))?;
    if is_new {
        // Readers of the replica then neither block it nor are blocked.
        db.execute_batch("PRAGMA journal_mode = WAL")?;
    }
    db.execute_batch("PRAGMA foreign_keys = OFF; PRAGMA synchronous = FULL")?;
    Ok(db)
}

/// A value as SQLite stores it.
pub(in crate::destination) fn to_source_value(value: ValueRef<'_>) -> SourceValue {
    match value {
        ValueRef::Null => SourceValue::Null,
        ValueRef::Integer(number) => SourceValue::Integer(number),
        ValueRef::Real(number) => SourceValue::Real(number),
        ValueRef::Text(bytes) => SourceValue::Text(bytes.to_vec()),
        ValueRef::Blob(bytes) => SourceValue::Blob(bytes.to_vec()),
    }
}

#[allow(clippy::needless_pass_by_value, reason = "it is used with `map_err`")]
fn to_step_fault(error: rusqlite::Error) -> StepFault {
    errors::classify(&error).into()
}

impl TargetSession for SqliteSession {
    fn server(&self) -> &ServerProfile {
        &self.server
    }

    fn query(&mut self, sql: &str) -> Result<Vec<SourceRow>, StepFault> {
        // A read must not create the file.
        if self.db.is_none() && !self.path.exists() {
            return Ok(Vec::new());
        }

        let mut statement = self.connection()?.prepare(sql).map_err(to_step_fault)?;
        let column_count = statement.column_count();
        let rows = statement.query_map([], |row| {
            (0..column_count)
                .map(|index| row.get_ref(index).map(to_source_value))
                .collect::<rusqlite::Result<SourceRow>>()
        });
        rows.and_then(Iterator::collect).map_err(to_step_fault)
    }

    fn run(&mut self, steps: &[TransactionStep], should_commit: bool) -> Result<(), StepFault> {
        let db = self.connection()?;
        if db.is_autocommit() {
            db.execute_batch("BEGIN IMMEDIATE").map_err(to_step_fault)?;
            if db.query_row("PRAGMA encoding", [], |row| row.get::<_, String>(0)).map_err(to_step_fault)? != "UTF-8" {
                return Err(unavailable(UnavailableKind::Denied, "the target's encoding must be UTF-8"));
            }
        }

        for step in steps {
            db.execute_batch(&step.sql()).map_err(to_step_fault)?;
            // A guard is a conditional write, which changes one row unless another process has written first.
            if matches!(step, TransactionStep::Guard { .. }) && db.changes() != 1 {
                return Err(StepFault::GuardFailed);
            }
        }
        if should_commit {
            db.execute_batch("COMMIT").map_err(to_step_fault)?;
        }

        // Checks again that the file has not moved.
        self.connection().map(drop)
    }

    fn rollback(&mut self) -> Result<(), StepFault> {
        match &self.db {
            Some(db) if !db.is_autocommit() => db.execute_batch("ROLLBACK").map_err(to_step_fault),
            _ => Ok(()),
        }
    }
}
