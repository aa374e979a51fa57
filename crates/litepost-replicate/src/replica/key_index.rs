//! Checks the indexes through which a table's rows are read. A row that a damaged index lacks would be neither copied nor
//! compared, and a repair would delete it from the target.
//!
//! Invariant: an index is compared with its table in one snapshot, so that a live writer causes no mismatch.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use litepost::connection;
use litepost_core::hint;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode};

use super::{Replication, fence};
use crate::Error;
use crate::catalog::{self, is_application_collation, quote};
use crate::table::Table;

/// The number of keys and the sum of their hashes, neither of which depends on their order.
#[derive(Default, PartialEq, Eq)]
struct KeyDigest {
    count: u64,
    hash_sum: u64,
}

/// Fails if the index of a table's key does not list exactly the table's rows. `was_fenced` says that an earlier cutover
/// has left a fence, so that the application may have written to the target.
pub(super) fn require_intact(replication: &Replication, source: &Connection, was_fenced: bool) -> Result<(), Error> {
    // Outside WAL mode, the long read would block the application's writes.
    let may_read_for_long = connection::journal_mode(source)? == "wal"
        || replication.is_repairing
        || fence::is_source_read_only(source, &replication.destination)?;
    if !may_read_for_long {
        return Ok(());
    }

    let mut damaged_tables = Vec::new();
    for table in &replication.read_source_shape(source)?.tables {
        if !is_intact(&*source.unchecked_transaction()?, &table.reader.table)? {
            damaged_tables.push(table.name().to_owned());
        }
    }
    if damaged_tables.is_empty() {
        return Ok(());
    }

    let statements: Vec<String> = damaged_tables.iter().map(|name| format!("REINDEX {};", quote(name))).collect();
    let last_step = if was_fenced {
        "then repeat this command; --repair would copy the missing rows, but it deletes or undoes everything written to the target"
    } else {
        "then copy the missing rows with --repair"
    };
    Err(Error::Refused {
        message: format!(
            "the source has a damaged index, which can hide rows, on the key of these tables: {}",
            damaged_tables.join(", ")
        ),
        hint: hint!("back up the file, and run `{}` in it; {last_step}", statements.join(" ")),
    })
}

fn is_intact(snapshot: &Connection, table: &Table) -> Result<bool, Error> {
    let index_names = find_key_indexes(snapshot, table)?;
    if index_names.is_empty() {
        return Ok(true);
    }

    // The rowid shows an entry that leads to another row.
    let key_columns = table.key.iter().map(|column_index| table.column_sql_name(*column_index));
    let columns = key_columns.chain(table.visible_rowid_name().map(Into::into)).map(|name| format!("t.{name}"));
    let select = format!("SELECT {} FROM main.{} AS t", columns.collect::<Vec<_>>().join(", "), quote(&table.name));

    let table_digest = read_digest(snapshot, &format!("{select} NOT INDEXED"))?;
    for index_name in index_names {
        match read_digest(snapshot, &format!("{select} INDEXED BY {}", quote(&index_name))) {
            Ok(index_digest) if index_digest == table_digest => {}
            Err(error) if error.sqlite_error_code() != Some(ErrorCode::DatabaseCorrupt) => return Err(error.into()),
            _ => return Ok(false),
        }
    }
    Ok(true)
}

/// The indexes that begin with the table's key, of which SQLite may choose any. A table that is stored in the order of its
/// key needs none.
fn find_key_indexes(snapshot: &Connection, table: &Table) -> Result<Vec<String>, Error> {
    if table.key_is_rowid || table.without_rowid {
        return Ok(Vec::new());
    }
    let key_names = table.key.iter().map(|column_index| &table.columns[*column_index].name);
    let key_parts: Vec<_> = key_names.zip(&table.key_collations).collect();

    let list_sql = "SELECT name FROM pragma_index_list(?1, 'main') WHERE NOT partial";
    let parts_sql = "SELECT coalesce(name, ''), coll FROM pragma_index_xinfo(?1, 'main') WHERE key ORDER BY seqno";
    let mut index_names = Vec::new();
    for index_name in catalog::query_rows(snapshot, list_sql, [&table.name], |row| catalog::column_text(row, 0))? {
        let parts = catalog::query_rows(snapshot, parts_sql, [&index_name], |row| {
            Ok((catalog::column_text(row, 0)?, catalog::column_text(row, 1)?))
        })?;

        let begins_with_key = parts.len() >= key_parts.len()
            && parts.iter().zip(&key_parts).all(|((name, collation), (key_name, key_collation))| {
                name == *key_name && collation.eq_ignore_ascii_case(key_collation)
            });
        // SQLite does not use an index whose collation only the application has.
        let is_usable = parts.iter().all(|(_, collation)| !is_application_collation(collation));
        if begins_with_key && is_usable {
            index_names.push(index_name);
        }
    }
    Ok(index_names)
}

fn read_digest(snapshot: &Connection, sql: &str) -> rusqlite::Result<KeyDigest> {
    let mut statement = snapshot.prepare(sql)?;
    let column_count = statement.column_count();
    let mut rows = statement.query([])?;

    let mut digest = KeyDigest::default();
    while let Some(row) = rows.next()? {
        let mut hasher = DefaultHasher::new();
        for column_index in 0..column_count {
            match row.get_ref(column_index)? {
                ValueRef::Null => 0_u8.hash(&mut hasher),
                ValueRef::Integer(number) => number.hash(&mut hasher),
                // Adding zero removes the sign of a negative zero.
                ValueRef::Real(number) => (number + 0.0).to_bits().hash(&mut hasher),
                ValueRef::Text(bytes) | ValueRef::Blob(bytes) => bytes.hash(&mut hasher),
            }
        }
        digest.count += 1;
        digest.hash_sum = digest.hash_sum.wrapping_add(hasher.finish());
    }
    Ok(digest)
}
