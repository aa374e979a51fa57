//! Finds values in the target that were copied before their table or column was left out.
//!
//! Invariant: values are removed only by the copy with which a column's exclusion begins. The target may have written any
//! others, so the user gets the statement that removes them.

use super::dialect::ServerProfile;
use super::existing::ExistingColumn;
use super::layout::{ReplicaLayout, TableLayout};
use super::ledger::{self, TableRecord};
use super::session::TargetSession;
use super::{CopiedColumns, ReplicaOwner, ReplicaSchema, existing, ownership};
use crate::Error;

/// The target's columns that the table's last copy has filled, and that are excluded now.
pub(super) fn newly_excluded_columns(
    server: &ServerProfile,
    schema: &ReplicaSchema,
    layout: &TableLayout,
    copied_columns: &CopiedColumns,
) -> Vec<String> {
    let table = &layout.source.name;
    let (Some(record), Some(copied_names)) = (&layout.current_record, copied_columns.get(table)) else {
        return Vec::new();
    };

    let is_newly_excluded = |column: &&ExistingColumn| {
        let is_same_column = |name: &String| server.column_name(name).eq_ignore_ascii_case(&column.name);
        let was_copied = record.types.contains_key(&column.name)
            && copied_names.as_ref().is_none_or(|names| names.iter().any(is_same_column));
        let is_required_by_application = column.not_null && !layout.is_created_by_litepost();
        was_copied && !is_required_by_application && schema.excludes(server, table, &column.name)
    };
    let columns = layout.extra_columns.iter().filter(|_| layout.needs_copy && !record.cut_over);
    columns.filter(is_newly_excluded).map(|column| column.name.clone()).collect()
}

/// A note for each table and column that is left out now, but still has copied values in the target.
pub(super) fn find_leftovers(
    session: &mut dyn TargetSession,
    owner: &ReplicaOwner,
    schema: &ReplicaSchema,
    layouts: &ReplicaLayout,
) -> Result<Vec<String>, Error> {
    let mut notes = leftover_table_notes(session, owner, schema)?;
    for layout in layouts.tables.values().filter(|layout| !layout.is_handed_over) {
        notes.extend(leftover_column_notes(session, schema, layout)?);
    }
    Ok(notes)
}

/// A note for each table that the source still has and no longer replicates, if its copy has rows.
fn leftover_table_notes(
    session: &mut dyn TargetSession,
    owner: &ReplicaOwner,
    schema: &ReplicaSchema,
) -> Result<Vec<String>, Error> {
    let mut records = TableRecord::read_all(session)?;
    records.retain(|_, record| {
        let is_left_out = schema.table_sql(&record.source).is_some() && schema.table(&record.source).is_none();
        is_left_out && record.origin == owner.origin && !record.cut_over
    });
    if records.is_empty() {
        return Ok(Vec::new());
    }

    let other_replicas_tables = ledger::tables_of_other_replicas(session, owner)?;
    let mut notes = Vec::new();
    let existing_tables = existing::read_tables(session, &records.keys().map(String::as_str).collect::<Vec<_>>())?;
    for (name, record) in records.iter().filter(|(_, record)| !other_replicas_tables.contains(&record.source)) {
        let table = session.server().qualified_table(name);
        // The table may have been dropped or replaced since litepost filled it.
        let is_same_table = ownership::valid_record(Some(record), existing_tables.get(name), &owner.origin).is_some();
        if is_same_table && !session.query(&format!("SELECT 1 FROM {table} LIMIT 1"))?.is_empty() {
            let is_created_by_litepost = record.created;
            let removal_sql = if is_created_by_litepost { "DROP TABLE" } else { "DELETE FROM" };
            notes.push(leftover_note(&format!("table {}", record.source), &format!("{removal_sql} {table}")));
        }
    }
    Ok(notes)
}

/// A note for each column that was replicated and is excluded now, if it still has values in the target.
fn leftover_column_notes(
    session: &mut dyn TargetSession,
    schema: &ReplicaSchema,
    layout: &TableLayout,
) -> Result<Vec<String>, Error> {
    let server = session.server().clone();
    let table = &layout.quoted_table;

    let mut notes = Vec::new();
    for column in layout.extra_columns.iter().filter(|column| layout.planned_record.types.contains_key(&column.name)) {
        let name = server.quote(&column.name);
        if layout.cleared_columns.contains(&column.name) {
            let table = &layout.source.name;
            notes.push(format!(
                "column {table}.{} is left out now, so its values are removed from the target",
                column.name
            ));
        } else if schema.excludes(&server, &layout.source.name, &column.name)
            && !session.query(&format!("SELECT 1 FROM {table} WHERE {name} IS NOT NULL LIMIT 1"))?.is_empty()
        {
            let removal_sql = if layout.is_created_by_litepost() {
                format!("ALTER TABLE {table} DROP COLUMN {name}")
            } else {
                format!("UPDATE {table} SET {name} = NULL")
            };
            notes.push(leftover_note(&format!("column {}.{}", layout.source.name, column.name), &removal_sql));
        }
    }
    Ok(notes)
}

fn leftover_note(subject: &str, removal_sql: &str) -> String {
    format!(
        "{subject} is left out, but the target still has the values that were copied before; to remove them, run there: {removal_sql}"
    )
}
