//! Decides what identifies the rows of each table that has no primary key, or one that only the application can search.
//!
//! Invariant: the choice depends only on the schema, the replicas' options and the choice that is stored with the
//! triggers, so the triggers and all replicas agree on it. Rows are read only for an index that is new as a key.

use litepost_store::meta;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::capture::CapturedSchema;
use super::{member, settings};
use crate::catalog::{self, Catalog, SkippedTable, quote};
use crate::table::{RowIdentity, Table};
use crate::{Error, ReplicationOptions};

/// Why a table is skipped whose rows cannot be looked up at all.
pub(super) const UNREADABLE_KEY: &str = "its key has a collation of the application, and it has no rowid";

/// What is stored about the key of a table without a primary key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredKeyChoice {
    /// The columns of the unique index that is the key; empty if the rowid is.
    pub(super) columns: Vec<String>,
    /// Whether a NULL was found in such an index. Only one on NOT NULL columns is used from then on.
    pub(super) had_null: bool,
}

impl StoredKeyChoice {
    /// The choice that `table` results from.
    pub(super) fn of(table: &Table, before: Option<&Self>, replicas: &[ReplicationOptions]) -> Option<Self> {
        let had_null = before.is_some_and(|before| before.had_null);
        match table.identity {
            RowIdentity::PrimaryKey => None,
            RowIdentity::UniqueIndex => Some(Self { columns: names(table, &table.key), had_null }),
            RowIdentity::Rowid(_) => {
                Some(Self { columns: Vec::new(), had_null: had_null || catalog::best_index(table, replicas).is_some() })
            }
        }
    }
}

/// The source's catalog as a replica with `options` sees it, whether or not that replica has been started.
pub(super) fn catalog_for(
    snapshot: &Connection,
    options: &ReplicationOptions,
    is_shared: bool,
) -> Result<Catalog, Error> {
    let mut replicas: Vec<ReplicationOptions> =
        settings::replicas(snapshot)?.into_iter().map(|(_, options)| options).collect();
    let captured = if replicas.is_empty() { None } else { settings::get(snapshot, meta::REPLICA_CAPTURE)? };
    replicas.push(options.clone());
    catalog(snapshot, &captured.unwrap_or_default(), &replicas, is_shared)
}

/// The source's catalog, in which the tables without a primary key have another key.
///
/// In shared tables that is always the rowid, because the choice of an index depends on each source's rows and migrations.
/// `is_shared` stands for such a replica that is not stored yet.
pub(super) fn catalog(
    snapshot: &Connection,
    captured: &CapturedSchema,
    replicas: &[ReplicationOptions],
    is_shared: bool,
) -> Result<Catalog, Error> {
    let is_shared = is_shared || member::is_any(snapshot)?;
    let mut whole = catalog::read(snapshot)?;
    for table in std::mem::take(&mut whole.keyless) {
        let name = table.name.clone();
        whole.skipped.retain(|skipped| skipped.name != name);
        let known = captured.tables.get(&name).and_then(|known| known.choice.as_ref());
        let is_taken = replicas.iter().any(|options| options.takes(&name));
        let keyed = match catalog::best_index(&table, replicas).filter(|_| is_taken && !is_shared) {
            Some((index, key)) if !may_have_null(snapshot, &table, &key, known)? => {
                Some(catalog::by_index(&table, index, key))
            }
            _ => catalog::by_rowid(table),
        };
        if let Some(table) = keyed {
            whole.tables.push(table);
        } else {
            whole.skipped.push(SkippedTable { name, reason: "it has no key, and its columns hide the rowid".into() });
        }
    }
    let is_unreadable = |table: &mut Table| table.key_collations.iter().any(|name| catalog::is_own_collation(name));
    for table in whole.tables.extract_if(.., is_unreadable).collect::<Vec<_>>() {
        let name = table.name.clone();
        match catalog::by_rowid(catalog::without_key(table)) {
            Some(table) => whole.tables.push(table),
            None => whole.skipped.push(SkippedTable { name, reason: UNREADABLE_KEY.into() }),
        }
    }
    whole.tables.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(whole)
}

fn may_have_null(
    snapshot: &Connection,
    table: &Table,
    key: &[usize],
    known: Option<&StoredKeyChoice>,
) -> Result<bool, Error> {
    let nullable = key.iter().map(|at| &table.columns[*at]).filter(|column| !column.not_null);
    let tests: Vec<String> = nullable.map(|column| format!("{} IS NULL", quote(&column.name))).collect();
    match known {
        _ if tests.is_empty() => Ok(false),
        // The replicator notices a NULL that is written later.
        Some(known) if known.had_null || known.columns == names(table, key) => Ok(known.had_null),
        _ => {
            let sql = format!("SELECT 1 FROM main.{} WHERE {}", quote(&table.name), tests.join(" OR "));
            Ok(snapshot.prepare(&sql)?.exists([])?)
        }
    }
}

fn names(table: &Table, key: &[usize]) -> Vec<String> {
    key.iter().map(|at| table.columns[*at].name.clone()).collect()
}
