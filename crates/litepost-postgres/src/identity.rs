//! Tells the outbox that was delivered from apart from a promoted standby or a restored backup.
//!
//! A copy may lack the newest events, and gives their positions to others. Invariant: the first relay marks the outbox, and
//! only an operator who starts a new epoch marks it again. A restart of the server changes nothing.

use litepost_store::StoreError;

use crate::PostgresStore;
use crate::db::Db;

const READING: &str = "reading the outbox's identity";
const RECORDING: &str = "recording the outbox's identity";

impl PostgresStore {
    /// Marks an outbox that has no mark yet, and fails with [`StoreError::CopiedFile`] for a copy. A relay calls this first.
    #[doc(hidden)]
    pub fn claim(&self) -> Result<(), StoreError> {
        claim(&self.migrated_db()?, &litepost_store::Store::id(self))
    }

    /// Whether this is a standby, a promoted standby or a restored backup of an outbox that was delivered from.
    pub fn is_copy(&self) -> Result<bool, StoreError> {
        is_copy(&self.migrated_db()?)
    }
}

pub(crate) fn claim(db: &Db, name: &str) -> Result<(), StoreError> {
    let sql = "INSERT INTO litepost_meta (name, value) SELECT 'file_mark', mark FROM litepost_identity() WHERE NOT is_copy \
               ON CONFLICT DO NOTHING";
    db.call(RECORDING, &format!("SET LOCAL synchronous_commit = on; {sql}"))?;
    if is_copy(db)? { Err(refusal(db, name)) } else { Ok(()) }
}

pub(crate) fn is_copy(db: &Db) -> Result<bool, StoreError> {
    Ok(db.value(READING, "SELECT is_copy FROM litepost_identity()", &[])? == Some(true))
}

pub(crate) fn is_original(db: &Db) -> Result<bool, StoreError> {
    is_copy(db).map(|copy| !copy)
}

/// Makes this copy the original. Only for the transaction that starts a new epoch.
pub(crate) fn mark(db: &Db) -> Result<(), StoreError> {
    let sql = "INSERT INTO litepost_meta (name, value) VALUES ('file_mark', litepost_mark()) \
               ON CONFLICT (name) DO UPDATE SET value = excluded.value";
    db.batch(RECORDING, sql)
}

/// The error for a copy. A standby needs no operator: the address may lead to the primary again.
pub(crate) fn refusal(db: &Db, name: &str) -> StoreError {
    match db.value(READING, "SELECT pg_is_in_recovery()", &[]) {
        Ok(Some(true)) => StoreError::Unavailable { doing: READING, reason: "the server is a standby".to_owned() },
        Ok(_) => StoreError::CopiedFile { path: name.into() },
        Err(error) => error,
    }
}
