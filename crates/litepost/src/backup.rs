//! Makes a consistent copy of an outbox file while it is in use, and restores such a copy.
//!
//! Invariants: a backup is one snapshot, since all its pages are copied in one read transaction
//! (<https://sqlite.org/backup.html>); an incomplete copy never has the requested name; a restored file has a new epoch
//! before anybody can open it, so that its positions are never mistaken for those of the lost events.

mod partial;

use std::path::{Path, PathBuf};
use std::time::Duration;

use litepost_store::meta;
use litepost_store::operations::{AuditAttribution, EpochChangeReport, Operator};
use rusqlite::backup::{Backup, StepResult};
use rusqlite::{Connection, OpenFlags};
use serde::Serialize;

use self::partial::PartialCopy;
#[doc(hidden)]
pub use self::partial::remove_own_partial_copies;
use crate::SqliteStore;
use crate::connection::{self, AccessMode};
use crate::error::{ErrorContext as _, StoreError};
use crate::incarnation;
use crate::integrity::{self, IntegrityCheckMode};
use crate::location::{beside, directory};
use crate::log::meta;
use crate::{platform, schema, views};

/// What a backup holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BackupReport {
    /// The file that was written.
    pub file: PathBuf,
    /// Its size.
    pub bytes: u64,
    /// The epoch that was copied.
    pub epoch: i64,
    /// The newest event in it; 0 when there is none.
    pub head: i64,
}

/// Copies the outbox in `from` to `to` without stopping writers or a relay. The WAL cannot be reset meanwhile.
///
/// The copy is written beside `to`, and renamed at the end. If the process is killed, the next backup to `to` removes it.
pub fn backup(from: impl AsRef<Path>, to: impl AsRef<Path>, replace: bool) -> Result<BackupReport, StoreError> {
    let (from, to) = (from.as_ref(), to.as_ref());
    let source = connection::open(from, AccessMode::ReadOnly)?;
    schema::require_complete(&source)?;
    free_name(to, replace)?;
    if platform::file_id(to).is_ok_and(|id| platform::file_id(from).ok() == Some(id)) {
        let message = format!("{} is the database itself", to.display());
        return Err(StoreError::refused(message, "choose a different path"));
    }
    // A former backup that cannot be written, or is none, is replaced all the same: by another file.
    if to.exists()
        && let Err(open_elsewhere @ StoreError::Refused { .. }) = alone(to)
    {
        return Err(open_elsewhere);
    }
    let partial_copy = PartialCopy::create_beside(to)?;
    let part = partial_copy.path();
    let copied = copy(&source, part)?;
    let told = describe_backup(&copied, part, to)?;
    drop(copied);
    same_mode(from, part)?;
    publish(part, to)?;
    Ok(told)
}

/// Restores a backup to `to` with a new epoch. Delivery resumes from the backup's cursors. An existing `to` is
/// overwritten only with `replace`, and must not be open anywhere, which is checked at the start. The restored file
/// has the current format, and the backup stays as it is.
pub fn restore(
    backup: impl AsRef<Path>,
    to: impl AsRef<Path>,
    who: AuditAttribution,
    replace: bool,
) -> Result<(BackupReport, EpochChangeReport), StoreError> {
    let backup = backup.as_ref();
    // The file itself, and not a link to it.
    let to = &std::fs::canonicalize(to.as_ref()).unwrap_or_else(|_| to.as_ref().to_owned());
    let source = connection::open(backup, AccessMode::ReadOnly)?;
    schema::require_complete(&source)?;
    free_name(to, replace)?;
    let replaced = if to.exists() { alone(to)? } else { RestoreTarget::default() };
    let partial_copy = PartialCopy::create_beside(to)?;
    let part = partial_copy.path().to_owned();
    copy(&source, &part).and_then(|copied| {
        if !integrity::reports(&copied, IntegrityCheckMode::Quick, "checking the backup")?.is_empty() {
            return Err(StoreError::Corrupt { doing: "checking the backup", code: rusqlite::ffi::SQLITE_CORRUPT });
        }
        drop(copied);
        upgrade(&part)?;
        // Whoever owned a lane delivers from the original: there is nobody to wait for.
        let mut operator = Operator::open(&SqliteStore::new(&part), who)?.force(true).patience(Duration::ZERO);
        let mut done = operator.adopt()?;
        // Numbers of an incarnation that is replaced must not come again.
        while replaced.epoch.is_some_and(|last| done.epoch <= last) {
            done = operator.adopt()?;
        }
        let head = operator.read(litepost_store::operations::head)?.0;
        let bytes = std::fs::metadata(&part).map_or(0, |metadata| metadata.len());
        let told = BackupReport { file: to.to_owned(), bytes, epoch: done.epoch, head };
        drop(operator);
        if replaced.in_place {
            write_over(&part, to)?;
        } else {
            if to.exists() {
                platform::copy_owner(to, &part).map_err(|error| io(&part, &error))?;
                same_mode(to, &part)?;
            } else {
                same_mode(backup, &part)?;
                writable(&part)?;
                platform::inherit_owner(&part);
            }
            publish(&part, to)?;
        }
        Ok((told, done))
    })
}

/// Brings a restored copy to the current format.
fn upgrade(copy: &Path) -> Result<(), StoreError> {
    let mut connection = connection::open(copy, AccessMode::ReadWrite)?;
    let report = schema::migrate(&mut connection)?;

    // The view of an older format would miss the events that are set aside.
    if report.from != Some(report.to) && views::exists(&connection)? {
        views::create(&mut connection)?;
    }
    Ok(())
}

fn free_name(to: &Path, replace: bool) -> Result<(), StoreError> {
    if to.exists() && !replace {
        return Err(StoreError::refused(
            format!("{} already exists", to.display()),
            "choose a different path, or pass --replace",
        ));
    }
    match to.parent().filter(|folder| !folder.as_os_str().is_empty() && !folder.is_dir()) {
        Some(folder) => Err(StoreError::refused(
            format!("{} is not a directory", folder.display()),
            "create the directory, or choose a different path",
        )),
        None => Ok(()),
    }
}

/// A file that is about to be replaced.
#[derive(Default)]
struct RestoreTarget {
    /// Its incarnation, if it can be read: a damaged file is a good reason to restore one.
    epoch: Option<i64>,
    /// It is written over page by page, in one transaction, instead of getting another file in its place: who has it open and
    /// does nothing holds no lock where there is no WAL, and is not noticed.
    in_place: bool,
}

/// Looks at a file that is about to be replaced. Nobody may have it open: replaced underneath them, their events would be
/// lost. In WAL mode a connection that is exclusive from its first read on is refused while another one is open.
fn alone(path: &Path) -> Result<RestoreTarget, StoreError> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = crate::ownership::open(path, flags).map_err(|error| {
        let (code, message) = crate::error::code_and_message(&error);
        crate::error::from_open(path, code, &message)
    })?;
    let taken = connection
        .execute_batch("PRAGMA busy_timeout = 500; PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT")
        .doing("locking the file to be replaced");
    match taken {
        Err(StoreError::Busy { .. }) => {
            return Err(StoreError::refused(
                format!("{} is open in another program", path.display()),
                "stop the application and the relay first",
            ));
        }
        Err(StoreError::Corrupt { .. }) => return Ok(RestoreTarget::default()),
        other => other?,
    }
    let epoch = meta(&connection, meta::EPOCH).ok().and_then(|epoch| epoch.parse().ok());
    let wal = connection::journal_mode(&connection).is_ok_and(|mode| mode == "wal");
    Ok(RestoreTarget { epoch, in_place: epoch.is_some() && !wal })
}

/// Writes the copy over a file that stays where it is, in one transaction.
fn write_over(part: &Path, to: &Path) -> Result<(), StoreError> {
    let doing = "writing the backup over the file";
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let source = Connection::open_with_flags(part, flags).doing(doing)?;
    if let Some(mark) = incarnation::mark_of(to) {
        source.execute("UPDATE litepost_meta SET value = ?1 WHERE name = 'file_mark'", [mark]).doing(doing)?;
    }
    let mut target = Connection::open_with_flags(to, flags).doing(doing)?;
    platform::use_full_sync(&target).doing(doing)?;
    step_all(&source, &mut target, doing)
}

/// Every page in one step: one read transaction, which a writer cannot make start again.
fn copy(source: &Connection, part: &Path) -> Result<Connection, StoreError> {
    let doing = "copying the database";
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let mut target = Connection::open_with_flags(part, flags).doing(doing)?;
    step_all(source, &mut target, doing)?;
    Ok(target)
}

fn step_all(source: &Connection, target: &mut Connection, doing: &'static str) -> Result<(), StoreError> {
    let step = Backup::new(source, target).and_then(|backup| backup.step(-1)).doing(doing)?;
    if matches!(step, StepResult::Done) { Ok(()) } else { Err(StoreError::Busy { doing }) }
}

fn io(path: &Path, error: &std::io::Error) -> StoreError {
    StoreError::CannotOpen { path: path.to_owned(), reason: error.to_string() }
}

fn remove(path: &Path) -> Result<(), StoreError> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(io(path, &error)),
        _ => Ok(()),
    }
}

/// A copy is for the same eyes as the original.
fn same_mode(from: &Path, to: &Path) -> Result<(), StoreError> {
    let found = std::fs::metadata(from).map_err(|error| io(from, &error))?;
    std::fs::set_permissions(to, found.permissions()).map_err(|error| io(to, &error))
}

/// A database is written to, whatever its backup is.
fn writable(file: &Path) -> Result<(), StoreError> {
    let mut permissions = std::fs::metadata(file).map_err(|error| io(file, &error))?.permissions();
    if !permissions.readonly() {
        return Ok(());
    }
    platform::make_writable(&mut permissions);
    std::fs::set_permissions(file, permissions).map_err(|error| io(file, &error))
}

/// Gives the copy its name once it is on the disk. What a former file of that name has left would be taken for the copy's.
fn publish(part: &Path, to: &Path) -> Result<(), StoreError> {
    for suffix in ["-wal", "-shm", "-journal"] {
        remove(&beside(to, suffix))?;
    }
    let synced = platform::sync_file(part);
    synced.and_then(|()| std::fs::rename(part, to)).map_err(|error| io(to, &error))?;
    let folder = directory(to);
    platform::sync_directory(folder).map_err(|error| io(folder, &error))
}

/// Uses the connection that made the copy, because another one would leave a -wal and a -shm beside it.
fn describe_backup(copied: &Connection, part: &Path, file: &Path) -> Result<BackupReport, StoreError> {
    let epoch = meta(copied, meta::EPOCH)?;
    let epoch = epoch.parse().map_err(|_| StoreError::BadState { table: "litepost_meta", column: "value" })?;
    let head = crate::log::newest(copied)?.0;
    let bytes = std::fs::metadata(part).map_or(0, |found| found.len());
    Ok(BackupReport { file: file.to_owned(), bytes, epoch, head })
}
