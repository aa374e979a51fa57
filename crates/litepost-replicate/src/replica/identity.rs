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
pub(super) const UNREADABLE_KEY_REASON: &str = "its key has a collation of the application, and it has no rowid";

/// What is stored about the key of a table without a primary key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredKeyChoice {
    /// The columns of the unique index that is the key; empty if the rowid is.
    pub(super) columns: Vec<String>,
    /// Whether a NULL was found in such an index. Only one on NOT NULL columns is used from then on.
    pub(super) had_null: bool,
}

impl StoredKeyChoice {
    /// Records whether a unique index or the rowid serves as the key of `table`; `None` if it has a primary key.
    /// `had_null` means that a NULL was found in such an index, and rules out nullable ones from then on.
    pub(super) fn from_table(table: &Table, previous: Option<&Self>, replicas: &[ReplicationOptions]) -> Option<Self> {
        let had_null = previous.is_some_and(|previous| previous.had_null);
        match table.identity {
            RowIdentity::PrimaryKey => None,
            RowIdentity::UniqueIndex => Some(Self { columns: column_names(table, &table.key), had_null }),
            RowIdentity::Rowid(_) => {
                // A suitable index that is not the key counts as one that had a NULL.
                let had_null = had_null || catalog::best_key_index(table, replicas).is_some();
                Some(Self { columns: Vec::new(), had_null })
            }
        }
    }
}

/// The source's catalog as a replica with `options` sees it, whether or not that replica has been started.
pub(super) fn read_catalog_for_replica(
    snapshot: &Connection,
    options: &ReplicationOptions,
    uses_shared_tables: bool,
) -> Result<Catalog, Error> {
    let mut replicas: Vec<ReplicationOptions> =
        settings::list_replicas(snapshot)?.into_iter().map(|(_, options)| options).collect();
    // Existing replicas have stored which key they chose for each table without a primary key.
    let captured_schema = if replicas.is_empty() { None } else { settings::get(snapshot, meta::REPLICA_CAPTURE)? };

    replicas.push(options.clone());
    read_keyed_catalog(snapshot, &captured_schema.unwrap_or_default(), &replicas, uses_shared_tables)
}

/// The source's catalog, in which the tables without a primary key have another key.
///
/// In shared tables that is always the rowid, because the choice of an index depends on each source's rows and migrations.
/// `has_new_shared_replica` stands for such a replica that is not stored yet.
pub(super) fn read_keyed_catalog(
    snapshot: &Connection,
    captured_schema: &CapturedSchema,
    replicas: &[ReplicationOptions],
    has_new_shared_replica: bool,
) -> Result<Catalog, Error> {
    let uses_shared_tables = has_new_shared_replica || member::any_replica_shares_tables(snapshot)?;
    let mut catalog = catalog::read(snapshot)?;

    for table in std::mem::take(&mut catalog.keyless) {
        let name = table.name.clone();
        catalog.skipped.retain(|skipped| skipped.name != name);

        let stored_choice = captured_schema.tables.get(&name).and_then(|stored| stored.choice.as_ref());
        let is_replicated = replicas.iter().any(|options| options.selects_table(&name));
        let keyed_table =
            match catalog::best_key_index(&table, replicas).filter(|_| is_replicated && !uses_shared_tables) {
                Some((index, key_columns)) if !key_may_have_null(snapshot, &table, &key_columns, stored_choice)? => {
                    Some(catalog::keyed_by_index(&table, index, key_columns))
                }
                _ => catalog::keyed_by_rowid(table),
            };
        if let Some(table) = keyed_table {
            catalog.tables.push(table);
        } else {
            catalog.skipped.push(SkippedTable { name, reason: "it has no key, and its columns hide the rowid".into() });
        }
    }

    // litepost cannot search a key whose collation only the application has, so the rowid takes its place.
    let has_application_collation =
        |table: &mut Table| table.key_collations.iter().any(|name| catalog::is_application_collation(name));
    for table in catalog.tables.extract_if(.., has_application_collation).collect::<Vec<_>>() {
        let name = table.name.clone();
        match catalog::keyed_by_rowid(catalog::demote_primary_key(table)) {
            Some(table) => catalog.tables.push(table),
            None => catalog.skipped.push(SkippedTable { name, reason: UNREADABLE_KEY_REASON.into() }),
        }
    }

    catalog.tables.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(catalog)
}

/// Whether one of `key_columns` may hold NULL. `stored_choice` has the columns that served as the key so far, and
/// whether a NULL was ever found. Rows are searched only if that does not answer the question.
fn key_may_have_null(
    snapshot: &Connection,
    table: &Table,
    key_columns: &[usize],
    stored_choice: Option<&StoredKeyChoice>,
) -> Result<bool, Error> {
    let nullable_columns = key_columns.iter().map(|index| &table.columns[*index]).filter(|column| !column.not_null);
    let null_tests: Vec<String> = nullable_columns.map(|column| format!("{} IS NULL", quote(&column.name))).collect();

    match stored_choice {
        _ if null_tests.is_empty() => Ok(false),
        // The replicator notices a NULL that is written later.
        Some(stored_choice) if stored_choice.had_null || stored_choice.columns == column_names(table, key_columns) => {
            Ok(stored_choice.had_null)
        }
        _ => {
            let sql = format!("SELECT 1 FROM main.{} WHERE {}", quote(&table.name), null_tests.join(" OR "));
            Ok(snapshot.prepare(&sql)?.exists([])?)
        }
    }
}

fn column_names(table: &Table, column_indexes: &[usize]) -> Vec<String> {
    column_indexes.iter().map(|index| table.columns[*index].name.clone()).collect()
}
