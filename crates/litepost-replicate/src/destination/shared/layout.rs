//! Matches one source's tables with shared tables.
//!
//! Invariant: the target's catalog decides the type of a column that exists. Whatever does not fit it stops only this source.

use std::collections::BTreeMap;

use super::names::{self, SourceNameStatus};
use super::{SourceTag, copies, ddl};
use crate::Error;
use crate::destination::dialect::{ServerProfile, short_hash};
use crate::destination::existing::{self, ExistingTable, MARKER};
use crate::destination::layout::{
    self, ColumnChange, LayoutOptions, ReplicaLayout, TableLayout, require_distinct_names,
};
use crate::destination::ledger::TableRecord;
use crate::destination::session::{TargetSession, bool_at, text_at};
use crate::destination::type_map::TypeMap;
use crate::destination::value::TypeKind;
use crate::destination::{ReplicaOwner, ReplicaSchema, refused};

/// Compares one source's tables with the target's shared tables, and decides how each is stored. Changes nothing. `tag`
/// is the column and the name that mark this source's rows. Each table has a record of its own, and a copy record for
/// each source that has filled it.
pub(in crate::destination) fn read_layouts(
    session: &mut dyn TargetSession,
    tag: &SourceTag,
    owner: &ReplicaOwner,
    schema: &ReplicaSchema,
    options: &LayoutOptions,
) -> Result<ReplicaLayout, Error> {
    let server = session.server().clone();
    let is_installed = names::check_name(session, &tag.name, owner)? != SourceNameStatus::NotInstalled;
    let copy_records = if is_installed { copies::read_records(session, tag)? } else { BTreeMap::new() };
    let names: Vec<&str> = schema.tables.iter().map(|table| server.truncate_name(&table.name)).collect();
    require_distinct_names(&names, |one, other| one == other, "tables")?;

    // Find the tables that were copied and are no longer replicated, neither by this replica nor by another of the
    // file.
    let is_own = |record: &TableRecord| record.origin == owner.origin && record.epoch == Some(owner.epoch);
    let is_of_other_replica = |record: &TableRecord| {
        let source_has_table = || schema.table_sql(&record.source).is_some();
        is_own(record) && record.replica.as_ref() != Some(&owner.destination) && source_has_table()
    };
    let removed_tables =
        copy_records.iter().filter(|(name, record)| !names.contains(&name.as_str()) && !is_of_other_replica(record));
    let removed_tables: Vec<&str> = removed_tables.map(|(name, _)| name.as_str()).collect();

    // In this order, a table that another source has just created is never seen without its record.
    let mut existing_tables = existing::read_tables(session, &[&names[..], &removed_tables].concat())?;
    let records = TableRecord::read_all(session)?;
    for (name, table) in &existing_tables {
        require_shared_table(tag, name, table, records.get(name))?;
        require_independent_rows(session, tag, name, table)?;
    }

    let type_map = TypeMap { server: &server, schema, previous_type: &|_, _| None };
    let mut layouts = ReplicaLayout::default();
    for (table, name) in schema.tables.iter().zip(names) {
        let existing_table = existing_tables.remove(name);
        let owner_record = None;
        let mut layout = layout::initial_layout(&type_map, table, name, owner, existing_table, owner_record);
        layout.source_tag = Some(tag.clone());
        layout.planned_record.replica = Some(owner.destination.clone());
        layout.current_record = copy_records.get(name).filter(|record| is_own(record)).cloned();
        add_column_layouts(session, &mut layout, &type_map, options)?;
        require_compatible_columns(&server, tag, &layout)?;
        layouts.refusals.extend(layout::column_refusals(&server, &layout));
        layouts.tables.insert(table.name.clone(), layout);
    }

    for name in removed_tables {
        layouts
            .cleanup_statements
            .extend(existing_tables.contains_key(name).then(|| tag.delete_rows_sql(&server, name)));
        layouts.cleanup_statements.push(copies::delete_record_sql(&server, tag, name));
    }
    Ok(layouts)
}

/// Lays out a shared table's columns, and decides whether this source must copy it again.
fn add_column_layouts(
    session: &mut dyn TargetSession,
    layout: &mut TableLayout,
    type_map: &TypeMap<'_>,
    options: &LayoutOptions,
) -> Result<(), Error> {
    for column_index in 0..layout.source.columns.len() {
        let name = type_map.server.column_name(&layout.source.columns[column_index].name);
        let desired_type = type_for_new_column(type_map, layout, column_index)?;
        let change = match layout.existing_table.as_ref().and_then(|existing| existing.column(type_map.server, &name)) {
            None => ColumnChange::Add,
            Some(existing_column)
                if needs_retype(type_map, layout, column_index, &existing_column.sql_type, &desired_type) =>
            {
                // A column is retyped only while no source has a value in it.
                let rows =
                    session.query(&format!("SELECT {}", ddl::all_null_condition(type_map.server, layout, &name)))?;
                if rows.iter().any(|row| bool_at(row, 0)) { ColumnChange::Retype } else { ColumnChange::None }
            }
            Some(_) => ColumnChange::None,
        };

        layout.planned_record.types.insert(name.clone(), desired_type);
        let mut target_column =
            layout::build_column_layout(layout, column_index, name, change, type_map, &options.time_zones)?;
        if options.allows_rounding {
            target_column.codec.allow_rounding();
        }
        layout.target_columns.push(target_column);
    }

    // The shape is a hash of the columns and the key. It omits the types, because a change of type keeps the rows.
    let names: Vec<&String> = layout.planned_record.types.keys().collect();
    layout.planned_record.shape = short_hash(&serde_json::to_string(&(names, layout.key_names())).unwrap_or_default());
    layout.needs_copy = layout.needs_column_changes()
        || layout
            .current_record
            .as_ref()
            .is_none_or(|current_record| !current_record.has_same_row_format(&layout.planned_record));
    Ok(())
}

/// The type for a new column. It has no length or precision, which migrations raise in one source after another.
fn type_for_new_column(type_map: &TypeMap<'_>, layout: &TableLayout, column_index: usize) -> Result<String, Error> {
    let chosen_type = type_map.choose_type(&layout.source, column_index)?;
    Ok(match TypeKind::of(&chosen_type, type_map.server) {
        _ if layout.source.columns[column_index].target_type.is_some() => chosen_type,
        TypeKind::Text { .. } => "text".to_owned(),
        TypeKind::Decimal(_) => "numeric".to_owned(),
        _ => chosen_type,
    })
}

/// Whether a shared column should change to `desired_type`: the user has chosen it, or only it holds this source's
/// sampled values. A source without values may have chosen `existing_type`.
fn needs_retype(
    type_map: &TypeMap<'_>,
    layout: &TableLayout,
    column_index: usize,
    existing_type: &str,
    desired_type: &str,
) -> bool {
    let table = &layout.source;
    let holds_samples = |sql_type: &str| {
        let codec = type_map.codec(table, column_index, sql_type);
        type_map.schema.samples(table, column_index).iter().all(|value| codec.encode(value).is_ok())
    };

    TypeKind::of(existing_type, type_map.server) != TypeKind::of(desired_type, type_map.server)
        && (table.columns[column_index].target_type.is_some()
            || (!holds_samples(existing_type) && holds_samples(desired_type)))
}

/// Fails unless litepost created the table for many sources, with the same source column as `tag`.
fn require_shared_table(
    tag: &SourceTag,
    name: &str,
    table: &ExistingTable,
    record: Option<&TableRecord>,
) -> Result<(), Error> {
    match record.and_then(|record| record.source_column.as_ref()) {
        Some(column) if *column == tag.column => require_litepost_comment(name, table),
        Some(column) => Err(refused(
            format!("the target's table {name} has the source column {column}, and not {}", tag.column),
            "give all sources the same source column",
        )),
        None => Err(refused(
            format!("the target's table {name} exists, and litepost did not create it for many sources"),
            "use another database or schema, or leave the table out",
        )),
    }
}

pub(super) fn require_litepost_comment(name: &str, table: &ExistingTable) -> Result<(), Error> {
    if table.has_litepost_marker {
        return Ok(());
    }
    Err(refused(
        format!("the target's table {name} was replaced, or has lost its comment"),
        format!("if it is still the table that litepost created, add \"{MARKER}\" to its comment; otherwise rename it"),
    ))
}

/// Fails if one source's rows could change or exclude another's.
fn require_independent_rows(
    session: &mut dyn TargetSession,
    tag: &SourceTag,
    name: &str,
    table: &ExistingTable,
) -> Result<(), Error> {
    if table.foreign_key_count > 0 || table.diverts_writes {
        return Err(refused(
            format!(
                "the target's table {name} has a foreign key, an inheriting table, an INSTEAD rule or a policy that restricts this role"
            ),
            "remove it from the target; each source enforces its own constraints",
        ));
    }
    if !table.has_unique_index {
        return Ok(());
    }

    // Find a unique or exclusion index whose key lacks the column that names each row's source.
    let server = session.server();
    let sql = format!(
        "SELECT indexrelid::regclass FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attname = {} \
         WHERE indrelid = {}::regclass AND (indisunique OR indisexclusion) AND attnum <> ALL (indkey[0:indnkeyatts - 1])",
        server.text_literal(&tag.column),
        server.text_literal(&server.qualified_table(name))
    );

    let Some(index) = session.query(&sql)?.pop() else { return Ok(()) };
    Err(refused(
        format!("the unique index {} of the target's table {name} applies across sources", text_at(&index, 0)),
        format!("drop it, or add the column {} to it", tag.column),
    ))
}

/// Fails if column names collide in the target, or if the shared table has another primary key.
fn require_compatible_columns(server: &ServerProfile, tag: &SourceTag, layout: &TableLayout) -> Result<(), Error> {
    let table = &layout.source.name;
    let tag_column = &tag.column;
    let names: Vec<&str> = layout.target_columns.iter().map(|target_column| target_column.name.as_str()).collect();
    require_distinct_names(&names, |one, other| one == other, &format!("columns of {table}"))?;
    if names.contains(&tag_column.as_str()) {
        return Err(refused(
            format!("table {table} has a column {tag_column} of its own"),
            format!("choose another source column, or exclude {table}.{tag_column}"),
        ));
    }

    if !layout.needs_new_key(server) {
        return Ok(());
    }
    let existing_key_columns =
        layout.existing_table.iter().flat_map(|existing| &existing.columns).filter(|column| column.is_key);
    let required_key = server.quote_list(layout.primary_key());
    let existing_key = server.quote_list(existing_key_columns.map(|column| &column.name));
    Err(refused(
        format!("table {table} needs the key ({required_key}), but has ({existing_key}) in the target"),
        "leave the table out; or, once every source has the new key, drop it in the target, and they copy it again",
    ))
}

fn conversion_hint(server: &ServerProfile, layout: &TableLayout, column: &str, sql_type: &str) -> String {
    let table = &layout.quoted_table;
    let column = server.quote(column);
    format!(
        "convert the column for all sources, in the target: ALTER TABLE {table} ALTER {column} TYPE {sql_type} USING {column}::{sql_type}"
    )
}

/// The type that this source would give a column, if the column has another.
fn differing_desired_type<'a>(
    server: &ServerProfile,
    layout: &'a TableLayout,
    target_column: &layout::ColumnLayout,
) -> Option<&'a str> {
    let desired_type = layout.planned_record.types.get(&target_column.name)?;
    (TypeKind::of(desired_type, server) != TypeKind::of(&target_column.sql_type, server)).then_some(desired_type)
}

/// A note for each chosen type that is not applied, because its column has values.
pub(in crate::destination) fn unapplied_type_notes(server: &ServerProfile, layouts: &ReplicaLayout) -> Vec<String> {
    let mut notes = Vec::new();
    for layout in layouts.tables.values() {
        for (column, target_column) in layout.source.columns.iter().zip(&layout.target_columns) {
            if let Some(desired_type) =
                differing_desired_type(server, layout, target_column).filter(|_| column.target_type.is_some())
            {
                let table = &layout.name;
                let remedy = conversion_hint(server, layout, &target_column.name, desired_type);
                notes.push(format!(
                    "{table}.{} has values, so it keeps the type {}; {remedy}",
                    target_column.name, target_column.sql_type
                ));
            }
        }
    }
    notes
}

/// Replaces the hint for an unfit value in a shared table, where `--type` converts no column.
pub(in crate::destination) fn with_shared_table_hint(
    error: Error,
    server: &ServerProfile,
    layouts: &ReplicaLayout,
) -> Error {
    let Error::Unfit { table, column, .. } = &error else { return error };
    let Some(layout) = layouts.tables.get(table).filter(|layout| layout.source_tag.is_some()) else { return error };
    let Some((_, target_column)) = layout.find_column(column) else { return error };

    // Only conversions that keep the other sources' values are suggested.
    let suggest_type =
        |sql_type| format!("correct the row, or {}", conversion_hint(server, layout, &target_column.name, sql_type));
    // The type that this source would have chosen, if the shared column has another.
    let desired_type = differing_desired_type(server, layout, target_column);
    let hint = match target_column.codec.kind {
        _ if target_column.sql_type == "text" => "correct the row, or exclude the column".to_owned(),
        TypeKind::Integer { .. } if desired_type != Some("text") => {
            suggest_type("numeric") + "; if the value is not a number, use text instead"
        }
        TypeKind::Date if desired_type.is_none_or(|desired_type| desired_type.starts_with("timestamp")) => {
            suggest_type(desired_type.unwrap_or("timestamp")) + "; if the value is not a time, use text instead"
        }
        _ => suggest_type("text"),
    };
    refused(error.to_string(), hint)
}
