//! Gives a table without a primary key another key: a unique index, or else its rowid.

use super::select::path_names_column;
use super::{is_application_collation, quote};
use crate::ReplicationOptions;
use crate::table::{Column, Index, IndexPart, ROWID_COLUMN, RowIdentity, Table};

/// The unique index that suits best as a key, and its columns. Those that may hold NULL come last.
///
/// Only integers, text and BLOBs qualify, because a target restricts the types of other keys, and such a type would
/// outlast the cutover. A column that one of the `replicas` excludes or gives a type does not qualify either.
pub(crate) fn best_key_index<'a>(table: &'a Table, replicas: &[ReplicationOptions]) -> Option<(&'a Index, Vec<usize>)> {
    let qualifies_as_key = |column: &Column| {
        let declared_type = column.declared.to_ascii_uppercase();
        let mut configured_paths =
            replicas.iter().flat_map(|options| options.exclude.iter().chain(options.types.keys()));
        ["INT", "CHAR", "CLOB", "TEXT", "BLOB"].iter().any(|word| declared_type.contains(word))
            && column.generated.is_none()
            && !configured_paths.any(|path| path_names_column(path, &table.name, column))
    };
    let with_key_columns = |index: &'a Index| {
        let mut key_columns = Vec::new();
        for part in &index.parts {
            let position = table.columns.iter().position(|column| Some(&column.name) == part.column.as_ref());
            let position = position
                .filter(|position| qualifies_as_key(&table.columns[*position]) && !key_columns.contains(position))?;
            key_columns.push(position);
        }
        Some((index, key_columns))
    };

    let candidates = table.indexes.iter().filter(|index| index.unique && index.predicate.is_none());
    // litepost cannot search an index whose collation only the application has.
    let candidates =
        candidates.filter(|index| !index.parts.iter().any(|part| is_application_collation(&part.collation)));
    let rank = |key_columns: &[usize]| {
        let is_nullable = key_columns.iter().any(|position| !table.columns[*position].not_null);
        (is_nullable, key_columns.len(), key_columns.to_vec())
    };
    candidates.filter_map(with_key_columns).min_by_key(|(_, key_columns)| rank(key_columns))
}

/// `table` with the result of [`best_key_index`] as its key.
pub(crate) fn keyed_by_index(table: &Table, index: &Index, key: Vec<usize>) -> Table {
    let key_collations = index.parts.iter().map(|part| part.collation.clone()).collect();
    Table { key, key_collations, identity: RowIdentity::UniqueIndex, ..table.clone() }
}

/// `table` with a UNIQUE constraint in place of its primary key.
pub(crate) fn demote_primary_key(mut table: Table) -> Table {
    let to_index_part = |(column_index, collation): (usize, String)| {
        let name = &table.columns[column_index].name;
        IndexPart { column: Some(name.clone()), expression: quote(name), collation, descending: false }
    };
    let parts = table.key.drain(..).zip(table.key_collations.drain(..)).map(to_index_part).collect();

    table.indexes.push(Index {
        // The prefix marks a UNIQUE constraint. SQLite numbers its own from 1, so this name is free.
        name: format!("sqlite_autoindex_{}_0", table.name),
        unique: true,
        parts,
        predicate: None,
    });
    table
}

/// `table` with its rowid as a further column and as its key. `None` if its columns have taken the names for that.
pub(crate) fn keyed_by_rowid(mut table: Table) -> Option<Table> {
    let is_column_name_free = !table.columns.iter().any(|column| column.name.eq_ignore_ascii_case(ROWID_COLUMN));
    let rowid_name = table.visible_rowid_name().filter(|_| is_column_name_free)?;

    table.identity = RowIdentity::Rowid(rowid_name.to_owned());
    table.key = vec![table.columns.len()];
    table.key_collations = vec!["BINARY".to_owned()];
    table.columns.push(Column {
        name: ROWID_COLUMN.to_owned(),
        declared: "INTEGER".to_owned(),
        target_type: None,
        not_null: false,
        default: None,
        collation: None,
        generated: None,
    });
    Some(table)
}
