//! What the user should know about how the source's tables are stored in the target.

use litepost_sql::dialect::Dialect;

use super::ReplicaSchema;
use super::dialect::ServerProfile;
use super::existing::ExistingColumn;
use super::layout::{ColumnChange, ColumnLayout, ReplicaLayout, TableLayout};
use super::ownership::{UNCOPIED_HINT, UNCOPIED_REASON};
use super::value::TypeKind;
use crate::table::{Column, ROWID_COLUMN};

/// The notes for the start of a replica.
pub(super) fn startup_notes(layouts: &ReplicaLayout, server: &ServerProfile, schema: &ReplicaSchema) -> Vec<String> {
    let mut notes = layouts.overwrite_notes.clone();
    // The application created such a table, and this replica has not filled it yet.
    let is_newly_adopted = |layout: &&TableLayout| layout.current_record.is_none() && !layout.is_created_by_litepost();
    let adopted_count = layouts.tables.values().filter(is_newly_adopted).count();
    if adopted_count > 0 {
        let table_count = layouts.tables.len();
        notes.push(format!(
            "tables that exist in the target keep their types and constraints: {adopted_count} of {table_count}"
        ));
    }

    for layout in layouts.tables.values() {
        add_table_notes(layout, server, &mut notes);
    }
    notes.extend(lasting_notes(layouts, server, schema));
    notes
}

/// Verification skips the values that the target generates itself.
pub(super) fn uncompared_column_notes(layout: &TableLayout) -> impl Iterator<Item = String> {
    let columns = layout.source.columns.iter().zip(&layout.target_columns);
    columns.filter(|(_, target_column)| !target_column.is_compared()).map(|(column, _)| {
        format!("column {}.{} is generated in the target, and is not compared", layout.source.name, column.name)
    })
}

/// The notes that still matter at the cutover.
pub(super) fn lasting_notes(layouts: &ReplicaLayout, server: &ServerProfile, schema: &ReplicaSchema) -> Vec<String> {
    const OLD_DATA_HINT: &str =
        "the target keeps its old data; drop it there, or use --drop-removed if litepost created the table";
    const EXCLUDED_COLUMN_HINT: &str = "stays in the target's table";

    // `uncopied_tables` are only named like a migration history, and hold the application's own rows in the target.
    let migration_table_note = |name: &String| {
        if layouts.uncopied_tables.contains(name) {
            format!("table {name} is not copied, because {UNCOPIED_REASON}; {UNCOPIED_HINT}")
        } else {
            format!("table {name} is not copied, because it lists the migrations of the target's schema")
        }
    };
    let mut notes: Vec<String> = layouts.migration_tables.keys().map(migration_table_note).collect();
    notes.extend(added_tables_note(layouts));
    notes.extend(
        layouts
            .obsolete_tables
            .iter()
            .map(|name| format!("table {name} is no longer in the source, but {OLD_DATA_HINT}")),
    );

    for layout in layouts.tables.values() {
        let table = &layout.source.name;
        // The record has a type for every column that was ever replicated.
        let obsolete_columns =
            layout.extra_columns.iter().filter(|column| layout.planned_record.types.contains_key(&column.name));
        notes.extend(obsolete_columns.map(|ExistingColumn { name, .. }| {
            let hint = if schema.excludes(server, table, name) { EXCLUDED_COLUMN_HINT } else { OLD_DATA_HINT };
            format!("column {table}.{name} is no longer replicated, but {hint}")
        }));
        notes.extend(uncompared_column_notes(layout));
        add_django_notes(layout, server, schema, &mut notes);
    }
    notes
}

/// Lists the tables that litepost creates beside the application's own, because their types may not be those that the
/// application would choose.
fn added_tables_note(layouts: &ReplicaLayout) -> Option<String> {
    let (added_tables, own_tables): (Vec<_>, Vec<_>) =
        layouts.tables.values().partition(|layout| layout.is_created_by_litepost());
    if added_tables.is_empty() || (own_tables.is_empty() && layouts.migration_tables.is_empty()) {
        return None;
    }

    let names: Vec<&str> = added_tables.iter().map(|layout| layout.source.name.as_str()).collect();
    let remedy = if added_tables.iter().all(|layout| layout.is_handed_over) {
        "alter the columns in the target; --type TABLE.COLUMN=TYPE chooses them only before a cutover"
    } else {
        "replicate with --type TABLE.COLUMN=TYPE before the cutover"
    };
    Some(format!(
        "tables that are not in the target's own schema are added, with types that litepost chooses: {}; if the \
         application expects other types, {remedy}",
        names.join(", ")
    ))
}

/// Notes the names that differ in the target, and the columns that only one side has.
fn add_table_notes(layout: &TableLayout, server: &ServerProfile, notes: &mut Vec<String>) {
    let table = &layout.source.name;
    if !layout.name.eq_ignore_ascii_case(table) {
        notes.push(format!("table {table} is named {} in the target", layout.name));
    }

    for (column, target_column) in layout.source.columns.iter().zip(&layout.target_columns) {
        if !column.name.eq_ignore_ascii_case(&target_column.name) {
            notes.push(format!("column {table}.{} is named {} in the target", column.name, target_column.name));
        }
        if target_column.change == ColumnChange::Add
            && !layout.is_created_by_litepost()
            && target_column.name != ROWID_COLUMN
        {
            notes.push(format!("column {table}.{} is not in the target's table, and is added", column.name));
        }
    }

    // A column without a recorded type was never replicated.
    let loses_extra_values = !super::ddl::has_unchanged_key(layout, server) || layout.replaces_by_deleting(server);
    for column in layout.extra_columns.iter().filter(|column| !layout.planned_record.types.contains_key(&column.name)) {
        let warning = if loses_extra_values && !column.is_generated {
            "; rows lose its value when they are written again"
        } else {
            ""
        };
        notes.push(format!("column {table}.{} is not replicated, and is kept in the target{warning}", column.name));
    }
}

/// The columns of a Django source whose types litepost chooses.
pub(super) fn untyped_django_columns<'a>(
    layout: &'a TableLayout,
    schema: &ReplicaSchema,
) -> impl Iterator<Item = (&'a Column, &'a ColumnLayout)> + use<'a> {
    let table = &layout.source;
    let chooses_types = schema.is_django() && layout.is_created_by_litepost() && layout.source_tag.is_none();
    table.columns.iter().zip(&layout.target_columns).filter(move |(column, _)| {
        let is_foreign_key = table.foreign_keys.iter().any(|key| key.columns.contains(&column.name));
        chooses_types && column.target_type.is_none() && !is_foreign_key
    })
}

/// Whether one of [`untyped_django_columns`] is a `DecimalField`.
pub(super) fn is_django_decimal(column: &Column, target_column: &ColumnLayout) -> bool {
    column.declared.eq_ignore_ascii_case("decimal")
        && matches!(target_column.codec.kind, TypeKind::Decimal(_) | TypeKind::Double)
}

/// Django's tables in SQLite tell neither a duration from a `bigint`, nor how many places a decimal has.
fn add_django_notes(layout: &TableLayout, server: &ServerProfile, schema: &ReplicaSchema, notes: &mut Vec<String>) {
    let table = &layout.source;
    for (column, target_column) in untyped_django_columns(layout, schema) {
        let name = format!("{}.{}", table.name, column.name);
        let choose_remedy = |after_cutover: &str, flags: String| {
            if layout.is_handed_over {
                after_cutover.to_owned()
            } else {
                format!("replicate with {flags} before the cutover")
            }
        };

        match (column.declared.to_ascii_lowercase().as_str(), target_column.codec.kind) {
            ("bigint", TypeKind::Integer { .. }) if server.dialect == Dialect::Postgres && !target_column.is_key => {
                let remedy = choose_remedy(
                    "alter its type to interval in the target, multiplying its values by interval '1 microsecond'",
                    format!("--type {name}=interval"),
                );
                notes.push(format!("if {name} is a DurationField, Django cannot use it as bigint: {remedy}"));
            }
            _ if is_django_decimal(column, target_column) => {
                let remedy = choose_remedy(
                    "alter its type to numeric(MAX_DIGITS,DECIMAL_PLACES) in the target",
                    format!("--round --type '{name}=numeric(MAX_DIGITS,DECIMAL_PLACES)'"),
                );
                notes.push(format!("Django rounds {name} only on SQLite, so it will show other amounts: {remedy}"));
            }
            _ => {}
        }
    }
}
