//! A source that shares the target's tables with others: what it stores about that, and how the target recognises its file.

use std::path::{Path, PathBuf};

use litepost::connection::{self, AccessMode};
use litepost::lanes::LaneStore;
use litepost_store::meta;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::{Replication, log, settings};
use crate::Error;
use crate::destination::SourceTag;

/// One of several sources that write to the same tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SharedTableSource {
    /// What marks its rows.
    #[serde(flatten)]
    pub tag: SourceTag,
    /// The real path at which a pattern found it; `None` if the user has named it.
    pub matched: Option<PathBuf>,
}

pub(super) fn load_shared_source(source: &Connection, destination: &str) -> Result<Option<SharedTableSource>, Error> {
    settings::get_if_installed(source, &meta::replica_member(destination))
}

/// Records that the replica is one of many sources of shared tables; `None` deletes that record. Gives the file a
/// random id the first time. Needs a write transaction.
pub(super) fn store_shared_source(
    tx: &Connection,
    destination: &str,
    shared_source: Option<&SharedTableSource>,
) -> Result<(), Error> {
    let Some(shared_source) = shared_source else {
        return settings::delete(tx, &meta::replica_member(destination)).map(drop);
    };

    if settings::get_text(tx, meta::REPLICA_FILE_ID)?.is_none() {
        settings::set(tx, meta::REPLICA_FILE_ID, &super::capture::random_id(tx)?)?;
    }
    settings::set(tx, &meta::replica_member(destination), shared_source)
}

/// Whether any replica of the file writes shared tables.
pub(super) fn any_replica_shares_tables(source: &Connection) -> Result<bool, Error> {
    for (destination, _) in settings::list_replicas(source)? {
        if load_shared_source(source, &destination)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

impl SharedTableSource {
    pub(super) fn new(column: &str, name: &str, matched_path: Option<&Path>) -> Self {
        // JSON holds only UTF-8.
        let matched_path = matched_path.map(|path| litepost::location::real(path).display().to_string().into());
        Self { tag: SourceTag { column: column.to_owned(), name: name.to_owned() }, matched: matched_path }
    }

    /// What the target knows the file by. It includes the name, so that copies of one file have separate positions.
    pub(super) fn origin(&self, source: &Connection, outbox_origin: &str) -> Result<String, Error> {
        let file_id = settings::get_text(source, meta::REPLICA_FILE_ID)?.unwrap_or_default();
        Ok(log::digest([outbox_origin, &file_id, &self.tag.name].map(str::as_bytes)))
    }
}

impl Replication {
    /// Makes the database one of many sources, whose rows have `name` in `column`.
    #[must_use]
    pub fn with_source(self, column: &str, name: &str) -> Self {
        let matched_path = None;
        Self { shared_source: Some(SharedTableSource::new(column, name, matched_path)), ..self }
    }

    /// In shared tables, each row is tagged with a source name, which belongs to one file. Makes this file the owner of
    /// its name, so that its next transaction replaces those rows. Returns false if the file could use the name anyway.
    pub fn take_over(&self) -> Result<bool, Error> {
        let Some(SharedTableSource { tag, matched: matched_path }) = &self.shared_source else { return Ok(false) };

        // Query the target first: one that cannot be reached must leave the file unchanged.
        self.target.sources()?;
        self.prepare()?;

        // Claim the file as a relay would, because the first claim can change the origin by which the target knows it.
        // A file that a pattern has matched is claimed as a tenant's.
        let mut store = LaneStore::open(&self.database)?;
        match matched_path {
            Some(_) => store.claim_tenant_file(&self.database, &tag.name)?,
            None => store.claim_file(&self.database)?,
        }

        let source = connection::open(&self.database, AccessMode::ReadWrite)?;
        let was_taken_over = self.target.take_over(&tag.name, &self.read_replica_owner(&source)?)?;
        // An empty event wakes the replica.
        log::commit_marker(&source)?;
        Ok(was_taken_over)
    }
}
