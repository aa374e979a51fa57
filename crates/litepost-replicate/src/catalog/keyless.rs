//! Gives a table without a primary key another key: a unique index, or else its rowid.

use super::select::names;
use super::{is_own_collation, quote};
use crate::ReplicationOptions;
use crate::table::{Column, Index, IndexPart, ROWID_COLUMN, RowIdentity, Table};

/// The unique index that suits best as a key, and its columns. Those that may hold NULL come last.
///
/// Only integers, text and BLOBs qualify, because a target restricts the types of other keys, and such a type would
/// outlast the cutover. A column that one of the `replicas` excludes or gives a type does not qualify either.
pub(crate) fn best_index<'a>(table: &'a Table, replicas: &[ReplicationOptions]) -> Option<(&'a Index, Vec<usize>)> {
    let qualifies = |column: &Column| {
        let declared = column.declared.to_ascii_uppercase();
        let mut paths = replicas.iter().flat_map(|options| options.exclude.iter().chain(options.types.keys()));
        ["INT", "CHAR", "CLOB", "TEXT", "BLOB"].iter().any(|word| declared.contains(word))
            && column.generated.is_none()
            && !paths.any(|path| names(path, &table.name, column))
    };
    let with_columns = |index: &'a Index| {
        let mut key = Vec::new();
        for part in &index.parts {
            let at = table.columns.iter().position(|column| Some(&column.name) == part.column.as_ref());
            key.push(at.filter(|at| qualifies(&table.columns[*at]) && !key.contains(at))?);
        }
        Some((index, key))
    };
    let candidates = table.indexes.iter().filter(|index| index.unique && index.predicate.is_none());
    let candidates = candidates.filter(|index| !index.parts.iter().any(|part| is_own_collation(&part.collation)));
    let rank = |key: &[usize]| (key.iter().any(|at| !table.columns[*at].not_null), key.len(), key.to_vec());
    candidates.filter_map(with_columns).min_by_key(|(_, key)| rank(key))
}

/// `table` with the result of [`best_index`] as its key.
pub(crate) fn by_index(table: &Table, index: &Index, key: Vec<usize>) -> Table {
    let key_collations = index.parts.iter().map(|part| part.collation.clone()).collect();
    Table { key, key_collations, identity: RowIdentity::UniqueIndex, ..table.clone() }
}

/// `table` with a UNIQUE constraint in place of its primary key.
pub(crate) fn without_key(mut table: Table) -> Table {
    let part = |(at, collation): (usize, String)| {
        let name = &table.columns[at].name;
        IndexPart { column: Some(name.clone()), expression: quote(name), collation, descending: false }
    };
    let parts = table.key.drain(..).zip(table.key_collations.drain(..)).map(part).collect();
    table.indexes.push(Index {
        name: format!("sqlite_autoindex_{}_0", table.name),
        unique: true,
        parts,
        predicate: None,
    });
    table
}

/// `table` with its rowid as a further column and as its key. `None` if its columns have taken the names for that.
pub(crate) fn by_rowid(mut table: Table) -> Option<Table> {
    let is_free = !table.columns.iter().any(|column| column.name.eq_ignore_ascii_case(ROWID_COLUMN));
    table.identity = RowIdentity::Rowid(table.rowid_name().filter(|_| is_free)?.to_owned());
    (table.key, table.key_collations) = (vec![table.columns.len()], vec!["BINARY".to_owned()]);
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
