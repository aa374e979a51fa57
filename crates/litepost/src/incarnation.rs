//! Detects whether an outbox file is the original or a copy.
//!
//! A file stores a mark of its inode and its creation time. `cp`, a restored backup and a copied volume change those; a
//! rename does not. The relay checks the mark when it opens a file, as do verification and operator commands. Invariant:
//! the first relay marks a file, and after that only an operator does, see [`litepost_store::operations::Operator::adopt`].

use std::path::Path;

use litepost_store::meta;
use rusqlite::{Connection, OptionalExtension as _};
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use crate::error::{ErrorContext as _, StoreError};

/// The result of comparing a file with its stored mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyStatus {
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
pub fn marked(connection: &Connection, path: impl AsRef<Path>) -> Result<CopyStatus, StoreError> {
    let told: Option<String> = connection
        .query_row("SELECT value FROM main.litepost_meta WHERE name = 'file_mark'", [], |row| row.get(0))
        .optional()
        .doing("reading the file's identity")?;
    Ok(match (told, mark_of(path.as_ref())) {
        (_, None) => CopyStatus::Unknown,
        (None, _) => CopyStatus::Not,
        (Some(told), Some(found)) if told == found => CopyStatus::Same,
        (Some(_), Some(_)) => CopyStatus::Copy,
    })
}

/// Marks a file that has no mark yet, and fails if it is a copy. A relay calls this before it delivers.
pub fn claim(connection: &mut Connection, path: impl AsRef<Path>) -> Result<(), StoreError> {
    claim_as(connection, path.as_ref(), None)
}

pub(crate) fn claim_as(connection: &mut Connection, path: &Path, tenant: Option<&str>) -> Result<(), StoreError> {
    crate::export::require_open(connection)?;
    match marked(connection, path)? {
        CopyStatus::Same | CopyStatus::Unknown => return Ok(()),
        CopyStatus::Copy => return Err(StoreError::CopiedFile { path: path.to_owned() }),
        CopyStatus::Not => {}
    }
    let tx = crate::write_lock::begin(connection).doing("recording the file's identity")?;
    // Derived and not random, so that ledgers still recognise a tenant restored from a backup older than its first claim.
    if let Some(tenant) = tenant
        && marked(&tx, path)? == CopyStatus::Not
    {
        extend_origin(&tx, tenant)?;
    }
    if marked(&tx, path)? == CopyStatus::Not {
        derive_origin(&tx)?;
    }
    if let Some(mark) = mark_of(path) {
        tx.execute("INSERT OR IGNORE INTO main.litepost_meta (name, value) VALUES ('file_mark', ?1)", [mark])
            .doing("recording the file's identity")?;
    }
    tx.commit().doing("recording the file's identity")
}

/// Gives a file that was never delivered from an origin of its own, because it may be one of many clones of an image. A backup that
/// has events must get the same origin as its original, so that is derived from the first event.
pub(crate) fn derive_origin(connection: &Connection) -> Result<(), StoreError> {
    const DOING: &str = "recording the file's identity";
    // The events in sqloutbox's queue are not in the log yet, and a replica's target names the origin.
    if crate::sqloutbox::is_present(connection)? || crate::lanes::has_replica(connection).doing(DOING)? {
        return Ok(());
    }
    let sql = "SELECT hex(id) || ' ' || hex(created_at) || ' ' || hex(substr(payload, 1, 1000)), \
               (SELECT max(seq) FROM main.litepost_outbox) FROM main.litepost_outbox ORDER BY seq LIMIT 1";
    let first: Option<(String, i64)> = connection.query_row(sql, [], |row| row.try_into()).optional().doing(DOING)?;
    let Some((event, head)) = first else {
        let random: String = connection.query_row("SELECT hex(randomblob(16))", [], |row| row.get(0)).doing(DOING)?;
        return extend_origin(connection, &random).map(drop);
    };
    let before = serde_json::json!([crate::log::meta(connection, meta::ORIGIN)?, head, crate::clock::wall().0]);
    if extend_origin(connection, &event)? {
        connection.execute(crate::statements::SAVE_SETTING, [meta::FIRST_ORIGIN, &before.to_string()]).doing(DOING)?;
    }
    Ok(())
}

/// Replaces the origin with a hash of it and `more`. False if the file has destinations, whose records name the origin.
fn extend_origin(connection: &Connection, more: &str) -> Result<bool, StoreError> {
    let digest = Sha256::digest(format!("{}/{more}", crate::log::meta(connection, meta::ORIGIN)?));
    let origin = digest.iter().take(16).fold(0_u128, |all, byte| all << 8 | u128::from(*byte));
    let sql = "UPDATE main.litepost_meta SET value = ?1 WHERE name = 'origin' AND NOT EXISTS (SELECT 1 FROM main.litepost_cursor)";
    Ok(connection.execute(sql, [format!("{origin:032x}")]).doing("recording the file's identity")? > 0)
}

/// A value that distinguishes a file from its copies and survives renames and reboots. `None` when the file is missing or
/// its file system has no such value.
pub fn mark_of(path: &Path) -> Option<String> {
    crate::platform::file_mark(path)
}
