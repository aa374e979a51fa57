//! Which file on the disk an outbox is.
//!
//! Called by the relay when it opens a file, by verify, and by the operator's deeds. A file carries a mark of its inode and
//! its time of birth: `cp`, a restored backup and a copied volume make another file, renaming does not. Invariant: the first
//! relay marks a file, and nobody else does but an operator, see [`crate::operate::Operator::adopt`].

use std::path::Path;

use rusqlite::{Connection, OptionalExtension as _};
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use crate::error::{Doing as _, StoreError};

/// What the mark in the file says about the file on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Marked {
    /// No relay has delivered from it yet.
    Not,
    /// It is the file that was delivered from.
    Same,
    /// It is a copy: a restored backup, a clone, a file moved to another disk.
    Copy,
    /// This system does not tell files apart.
    Unknown,
}

/// Compares the file behind `connection` with its mark; changes nothing.
pub fn marked(connection: &Connection, path: impl AsRef<Path>) -> Result<Marked, StoreError> {
    let told: Option<String> = connection
        .query_row("SELECT value FROM main.litepost_meta WHERE name = 'file_mark'", [], |row| row.get(0))
        .optional()
        .doing("reading the file's identity")?;
    Ok(match (told, mark_of(path.as_ref())) {
        (_, None) => Marked::Unknown,
        (None, _) => Marked::Not,
        (Some(told), Some(found)) if told == found => Marked::Same,
        (Some(_), Some(_)) => Marked::Copy,
    })
}

/// Marks a file that has no mark yet; an error when it is a copy. For a relay that is about to deliver.
pub fn claim(connection: &mut Connection, path: impl AsRef<Path>) -> Result<(), StoreError> {
    claim_as(connection, path.as_ref(), None)
}

pub(crate) fn claim_as(connection: &mut Connection, path: &Path, tenant: Option<&str>) -> Result<(), StoreError> {
    crate::export::require_open(connection)?;
    match marked(connection, path)? {
        Marked::Same | Marked::Unknown => return Ok(()),
        Marked::Copy => return Err(StoreError::CopiedFile { path: path.to_owned() }),
        Marked::Not => {}
    }
    let tx = crate::write_lock::begin(connection).doing("recording the file's identity")?;
    // Derived and not random, so that ledgers still recognise a tenant restored from a backup older than its first claim.
    if let Some(tenant) = tenant
        && marked(&tx, path)? == Marked::Not
    {
        let digest = Sha256::digest(format!("{}/{tenant}", crate::log::meta(&tx, "origin")?));
        let origin = digest.iter().take(16).fold(0_u128, |all, byte| all << 8 | u128::from(*byte));
        let sql = "UPDATE main.litepost_meta SET value = ?1 \
                   WHERE name = 'origin' AND NOT EXISTS (SELECT 1 FROM main.litepost_cursor)";
        tx.execute(sql, [format!("{origin:032x}")]).doing("recording the file's identity")?;
    }
    if let Some(mark) = mark_of(path) {
        tx.execute("INSERT OR IGNORE INTO main.litepost_meta (name, value) VALUES ('file_mark', ?1)", [mark])
            .doing("recording the file's identity")?;
    }
    tx.commit().doing("recording the file's identity")
}

/// A value that distinguishes a file from its copies and survives renames and reboots. `None` when the file is missing or
/// its file system has no such value.
pub fn mark_of(path: &Path) -> Option<String> {
    crate::platform::file_mark(path)
}
