//! Decides whether a column of the target can hold the source's values exactly.

use litepost_sql::dialect::{Dialect, MYSQL};

use super::{ColumnChange, TableLayout};
use crate::destination::dialect::ServerProfile;
use crate::destination::ownership::StartRefusal;
use crate::destination::time_check;
use crate::destination::value::TypeKind;

/// The reasons why the table's columns cannot be filled.
pub(in crate::destination) fn column_refusals(server: &ServerProfile, layout: &TableLayout) -> Vec<StartRefusal> {
    (0..layout.target_columns.len())
        .filter_map(|column_index| column_type_refusal(server, layout, column_index))
        .collect()
}

/// Why the column's type or collation in the target cannot hold its values exactly; `None` if it can.
fn column_type_refusal(server: &ServerProfile, layout: &TableLayout, column_index: usize) -> Option<StartRefusal> {
    let table = &layout.source;
    let target_column = &layout.target_columns[column_index];
    let existing_column =
        layout.existing_table.as_ref().and_then(|existing| existing.column(server, &target_column.name));
    let column = format!("{}.{}", table.name, table.columns[column_index].name);
    let kind = target_column.codec.kind;

    if let Some(refusal) = time_check::unit_refusal(layout, column_index) {
        return Some(refusal);
    }

    // A lossy type changes values in ways that litepost does not check, and `Other` is one that it does not know.
    if kind == TypeKind::Lossy || (target_column.is_key && !kind.can_be_key()) {
        let message = format!("the type {} cannot hold {column} exactly", target_column.sql_type);
        return Some(StartRefusal { message, hint: "choose another type for the column" });
    }
    // MySQL has no cast with which to ask what it would store.
    if kind == TypeKind::Other
        && server.dialect == MYSQL
        && !target_column.codec.allows_rounding
        && !target_column.is_generated
    {
        let message =
            format!("litepost does not know whether the type {} holds {column} exactly", target_column.sql_type);
        return Some(StartRefusal {
            message,
            hint: "choose another type for the column, or accept the risk with --round",
        });
    }

    let collation = existing_column
        .filter(|_| target_column.change == ColumnChange::None)
        .map_or("", |existing_column| existing_column.collation.as_str());
    // In SQLite the same collation on both sides merges the same keys.
    let source_merges_keys =
        server.dialect == Dialect::Sqlite && table.key_collations.iter().any(|name| name != "BINARY");
    // Keys are compared exactly only without a collation, or with one of MySQL's binary ones.
    let target_merges_keys = !collation.is_empty() && !collation.ends_with("_bin");
    (target_column.is_key && target_merges_keys && !source_merges_keys).then(|| StartRefusal {
        message: format!("the target's collation for {column} takes different keys for equal"),
        hint: "give the column a binary collation, or drop the table so that litepost creates it",
    })
}
