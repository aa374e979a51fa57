//! Finds values in the target that were copied before their table or column was left out.
//!
//! Invariant: nothing is removed. The user gets the statement that does it.

use super::layout::{ReplicaLayout, TableLayout};
use super::ledger::{self, TableRecord};
use super::session::TargetSession;
use super::{ReplicaOwner, ReplicaSchema, existing, ownership};
use crate::Error;

/// A note for each such table and column.
pub(super) fn find(
    session: &mut dyn TargetSession,
    owner: &ReplicaOwner,
    schema: &ReplicaSchema,
    layouts: &ReplicaLayout,
) -> Result<Vec<String>, Error> {
    let mut notes = tables(session, owner, schema)?;
    for layout in layouts.tables.values().filter(|layout| !layout.is_frozen) {
        notes.extend(columns(session, schema, layout)?);
    }
    Ok(notes)
}

fn tables(session: &mut dyn TargetSession, owner: &ReplicaOwner, schema: &ReplicaSchema) -> Result<Vec<String>, Error> {
    let mut records = TableRecord::read_all(session)?;
    records.retain(|_, record| {
        let is_left_out = schema.table_sql(&record.source).is_some() && schema.table(&record.source).is_none();
        is_left_out && record.origin == owner.origin && !record.cut_over
    });
    if records.is_empty() {
        return Ok(Vec::new());
    }
    let (others, mut notes) = (ledger::tables_of_other_replicas(session, owner)?, Vec::new());
    let found = existing::read(session, &records.keys().map(String::as_str).collect::<Vec<_>>())?;
    for (name, record) in records.iter().filter(|(_, record)| !others.contains(&record.source)) {
        let table = session.engine().table(name);
        if ownership::current(Some(record), found.get(name), &owner.origin).is_some()
            && !session.query(&format!("SELECT 1 FROM {table} LIMIT 1"))?.is_empty()
        {
            let remove = if record.created { "DROP TABLE" } else { "DELETE FROM" };
            notes.push(note(&format!("table {}", record.source), &format!("{remove} {table}")));
        }
    }
    Ok(notes)
}

fn columns(
    session: &mut dyn TargetSession,
    schema: &ReplicaSchema,
    layout: &TableLayout,
) -> Result<Vec<String>, Error> {
    let (engine, table, mut notes) = (session.engine().clone(), &layout.written, Vec::new());
    for column in layout.kept.iter().filter(|column| layout.record.types.contains_key(&column.name)) {
        let name = engine.quote(&column.name);
        if schema.excludes(&engine, &layout.source.name, &column.name)
            && !session.query(&format!("SELECT 1 FROM {table} WHERE {name} IS NOT NULL LIMIT 1"))?.is_empty()
        {
            let remove = if layout.record.created {
                format!("ALTER TABLE {table} DROP COLUMN {name}")
            } else {
                format!("UPDATE {table} SET {name} = NULL")
            };
            notes.push(note(&format!("column {}.{}", layout.source.name, column.name), &remove));
        }
    }
    Ok(notes)
}

fn note(what: &str, remove: &str) -> String {
    format!(
        "{what} is left out, but the target still has the values that were copied before; to remove them, run there: {remove}"
    )
}
