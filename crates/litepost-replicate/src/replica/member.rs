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

pub(super) fn stored(source: &Connection, destination: &str) -> Result<Option<SharedTableSource>, Error> {
    settings::get_if_installed(source, &meta::replica_member(destination))
}

/// Needs a write transaction.
pub(super) fn store(tx: &Connection, destination: &str, member: Option<&SharedTableSource>) -> Result<(), Error> {
    let Some(member) = member else { return settings::delete(tx, &meta::replica_member(destination)).map(drop) };
    if settings::text(tx, meta::REPLICA_FILE_ID)?.is_none() {
        settings::set(tx, meta::REPLICA_FILE_ID, &super::capture::random(tx)?)?;
    }
    settings::set(tx, &meta::replica_member(destination), member)
}

/// Whether any replica of the file writes shared tables.
pub(super) fn is_any(source: &Connection) -> Result<bool, Error> {
    let mut replicas = settings::replicas(source)?.into_iter();
    replicas.try_fold(false, |found, (destination, _)| Ok(found || stored(source, &destination)?.is_some()))
}

impl SharedTableSource {
    pub(super) fn new(column: &str, name: &str, matched: Option<&Path>) -> Self {
        // JSON holds only UTF-8.
        let matched = matched.map(|path| litepost::location::real(path).display().to_string().into());
        Self { tag: SourceTag { column: column.to_owned(), name: name.to_owned() }, matched }
    }

    /// What the target knows the file by. It includes the name, so that copies of one file have separate positions.
    pub(super) fn origin(&self, source: &Connection, outbox_origin: &str) -> Result<String, Error> {
        let id = settings::text(source, meta::REPLICA_FILE_ID)?.unwrap_or_default();
        Ok(log::digest([outbox_origin, &id, &self.tag.name].map(str::as_bytes)))
    }
}

impl Replication {
    /// Makes the database one of many sources, whose rows have `name` in `column`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_source(self, column: &str, name: &str) -> Self {
        Self { member: Some(SharedTableSource::new(column, name, None)), ..self }
    }

    /// Gives the source's name to this file, whose next transaction then replaces the name's rows. Returns false if the file
    /// could use the name anyway.
    #[doc(hidden)]
    pub fn take_over(&self) -> Result<bool, Error> {
        let Some(SharedTableSource { tag, matched }) = &self.member else { return Ok(false) };
        // A target that cannot be reached must leave the file unchanged.
        self.target.sources()?;
        self.prepare()?;
        // A relay's first claim can change the origin.
        let mut store = LaneStore::open(&self.database)?;
        match matched {
            Some(_) => store.claim_tenant_file(&self.database, &tag.name)?,
            None => store.claim_file(&self.database)?,
        }
        let source = connection::open(&self.database, AccessMode::ReadWrite)?;
        let is_taken = self.target.take_over(&tag.name, &self.owner(&source)?)?;
        log::commit_marker(&source)?;
        Ok(is_taken)
    }
}
