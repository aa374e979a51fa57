//! What the user should know about how the source's tables are stored in the target.

use litepost_sql::dialect::Dialect;

use super::ReplicaSchema;
use super::dialect::ServerProfile;
use super::layout::{ColumnChange, ReplicaLayout, TableLayout};
use super::ownership::{UNCOPIED_HINT, UNCOPIED_REASON};
use super::value::TypeKind;
use crate::table::ROWID_COLUMN;

/// Ends the note about a column that a comparison leaves out.
pub(crate) const NOT_COMPARED: &str = "is generated in the target, and is not compared";

/// The notes for the start of a replica.
pub(super) fn at_start(layouts: &ReplicaLayout, engine: &ServerProfile, schema: &ReplicaSchema) -> Vec<String> {
    let mut notes = layouts.replaced.clone();
    let is_adopted = |layout: &&TableLayout| layout.recorded.is_none() && !layout.record.created;
    let adopted = layouts.tables.values().filter(is_adopted).count();
    if adopted > 0 {
        let total = layouts.tables.len();
        notes.push(format!("tables that exist in the target keep their types and constraints: {adopted} of {total}"));
        let missing = layouts.tables.values().filter(|layout| layout.existing.is_none());
        notes
            .extend(missing.map(|layout| format!("table {} is not in the target's schema, and is added", layout.name)));
    }
    for layout in layouts.tables.values() {
        about_table(layout, engine, &mut notes);
    }
    notes.extend(lasting(layouts, engine, schema));
    notes
}

/// The notes that still matter at the cutover.
pub(super) fn lasting(layouts: &ReplicaLayout, engine: &ServerProfile, schema: &ReplicaSchema) -> Vec<String> {
    const STALE: &str =
        "the target keeps its old data; drop it there, or use --drop-removed if litepost created the table";
    let history = |name: &String| {
        if layouts.uncopied.contains(name) {
            format!("table {name} is not copied, because {UNCOPIED_REASON}; {UNCOPIED_HINT}")
        } else {
            format!("table {name} is not copied, because it lists the migrations of the target's schema")
        }
    };
    let mut notes: Vec<String> = layouts.histories.keys().map(history).collect();
    notes.extend(layouts.obsolete.iter().map(|name| format!("table {name} is no longer in the source, but {STALE}")));
    for layout in layouts.tables.values() {
        let table = &layout.source.name;
        let obsolete = layout.kept.iter().filter(|column| layout.record.types.contains_key(&column.name));
        notes.extend(
            obsolete.map(|column| format!("column {table}.{} is no longer replicated, but {STALE}", column.name)),
        );
        let generated = layout.source.columns.iter().zip(&layout.fields).filter(|(_, field)| !field.is_compared());
        notes.extend(generated.map(|(column, _)| format!("column {table}.{} {NOT_COMPARED}", column.name)));
        if schema.is_django() && layout.record.created && layout.tag.is_none() {
            about_django(layout, engine, &mut notes);
        }
    }
    notes
}

fn about_table(layout: &TableLayout, engine: &ServerProfile, notes: &mut Vec<String>) {
    let table = &layout.source.name;
    if !layout.name.eq_ignore_ascii_case(table) {
        notes.push(format!("table {table} is named {} in the target", layout.name));
    }
    for (column, field) in layout.source.columns.iter().zip(&layout.fields) {
        if !column.name.eq_ignore_ascii_case(&field.name) {
            notes.push(format!("column {table}.{} is named {} in the target", column.name, field.name));
        }
        if field.change == ColumnChange::Add && !layout.record.created && field.name != ROWID_COLUMN {
            notes.push(format!("column {table}.{} is not in the target's table, and is added", column.name));
        }
    }
    let loses = !super::ddl::keeps_values(layout, engine) || layout.replaces_by_deleting(engine);
    for column in layout.kept.iter().filter(|column| !layout.record.types.contains_key(&column.name)) {
        let values = if loses && !column.generated { "; rows lose its value when they are written again" } else { "" };
        notes.push(format!("column {table}.{} is not replicated, and is kept in the target{values}", column.name));
    }
}

/// Django's tables in SQLite tell neither a duration from a `bigint`, nor how many places a decimal has.
fn about_django(layout: &TableLayout, engine: &ServerProfile, notes: &mut Vec<String>) {
    let table = &layout.source;
    for (column, field) in table.columns.iter().zip(&layout.fields) {
        if column.target_type.is_some() || table.foreign_keys.iter().any(|key| key.columns.contains(&column.name)) {
            continue;
        }
        let name = format!("{}.{}", table.name, column.name);
        let remedy = |after: &str, before: String| {
            if layout.is_frozen { after.to_owned() } else { format!("replicate with {before} before the cutover") }
        };
        match (column.declared.to_ascii_lowercase().as_str(), field.codec.kind) {
            ("bigint", TypeKind::Integer { .. }) if engine.dialect == Dialect::Postgres && !field.is_key => {
                let remedy = remedy(
                    "alter its type to interval in the target, multiplying its values by interval '1 microsecond'",
                    format!("--type {name}=interval"),
                );
                notes.push(format!("if {name} is a DurationField, Django cannot use it as bigint: {remedy}"));
            }
            ("decimal", TypeKind::Decimal(_) | TypeKind::Double) => {
                let remedy = remedy(
                    "alter its type to numeric(MAX_DIGITS,DECIMAL_PLACES) in the target",
                    format!("--round --type '{name}=numeric(MAX_DIGITS,DECIMAL_PLACES)'"),
                );
                notes.push(format!("Django rounds {name} only on SQLite, so it will show other amounts: {remedy}"));
            }
            _ => {}
        }
    }
}
