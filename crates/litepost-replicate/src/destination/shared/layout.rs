//! Matches one source's tables with shared tables.
//!
//! Invariant: the target's catalog decides the type of a column that exists. Whatever does not fit it stops only this source.

use std::collections::BTreeMap;

use super::names::{self, SourceNameStatus};
use super::{SourceTag, copies, ddl};
use crate::Error;
use crate::destination::dialect::{ServerProfile, digest};
use crate::destination::existing::{self, ExistingTable, MARKER};
use crate::destination::layout::{self, ColumnChange, LayoutOptions, ReplicaLayout, TableLayout, check_distinct};
use crate::destination::ledger::TableRecord;
use crate::destination::session::{TargetSession, flag, text};
use crate::destination::type_map::TypeMap;
use crate::destination::value::TypeKind;
use crate::destination::{ReplicaOwner, ReplicaSchema, refused};

pub(in crate::destination) fn read(
    session: &mut dyn TargetSession,
    tag: &SourceTag,
    owner: &ReplicaOwner,
    schema: &ReplicaSchema,
    allowed: &LayoutOptions,
) -> Result<ReplicaLayout, Error> {
    let engine = session.engine().clone();
    let is_installed = names::check(session, &tag.name, owner)? != SourceNameStatus::NotInstalled;
    let copied = if is_installed { copies::read(session, tag)? } else { BTreeMap::new() };
    let names: Vec<&str> = schema.tables.iter().map(|table| engine.shorten(&table.name)).collect();
    check_distinct(&names, |one, other| one == other, "tables")?;
    let is_own = |record: &TableRecord| record.origin == owner.origin && record.epoch == Some(owner.epoch);
    let is_of_other_replica = |record: &TableRecord| {
        is_own(record)
            && record.replica.as_ref() != Some(&owner.destination)
            && schema.table_sql(&record.source).is_some()
    };
    let gone = copied.iter().filter(|(name, record)| !names.contains(&name.as_str()) && !is_of_other_replica(record));
    let gone: Vec<&str> = gone.map(|(name, _)| name.as_str()).collect();
    // In this order, a table that another source has just created is never seen without its record.
    let mut existing = existing::read(session, &[&names[..], &gone].concat())?;
    let records = TableRecord::read_all(session)?;
    for (name, table) in &existing {
        require_shared(tag, name, table, records.get(name))?;
        require_independent_rows(session, tag, name, table)?;
    }
    let (map, mut layouts) = (TypeMap { engine: &engine, schema, previous: &|_, _| None }, ReplicaLayout::default());
    for (table, name) in schema.tables.iter().zip(names) {
        let mut layout = layout::start(&map, table, name, owner, existing.remove(name), None);
        layout.tag = Some(tag.clone());
        layout.record.replica = Some(owner.destination.clone());
        layout.recorded = copied.get(name).filter(|record| is_own(record)).cloned();
        add_fields(session, &mut layout, &map, allowed)?;
        require_columns(&engine, tag, &layout)?;
        layouts.refusals.extend((0..layout.fields.len()).filter_map(|at| layout::unusable_type(&engine, &layout, at)));
        layouts.tables.insert(table.name.clone(), layout);
    }
    for name in gone {
        layouts.cleanup.extend(existing.contains_key(name).then(|| tag.clear(&engine, name)));
        layouts.cleanup.push(copies::forget(&engine, tag, name));
    }
    Ok(layouts)
}

fn add_fields(
    session: &mut dyn TargetSession,
    layout: &mut TableLayout,
    map: &TypeMap<'_>,
    allowed: &LayoutOptions,
) -> Result<(), Error> {
    for at in 0..layout.source.columns.len() {
        let (name, wanted) = (map.engine.column_name(&layout.source.columns[at].name), wanted_type(map, layout, at)?);
        let change = match layout.existing.as_ref().and_then(|existing| existing.column(map.engine, &name)) {
            None => ColumnChange::Add,
            Some(present) if needs_type(map, layout, at, &present.sql_type, &wanted) => {
                let found = session.query(&format!("SELECT {}", ddl::is_unused(map.engine, layout, &name)))?;
                if found.iter().any(|row| flag(row, 0)) { ColumnChange::Retype } else { ColumnChange::None }
            }
            Some(_) => ColumnChange::None,
        };
        layout.record.types.insert(name.clone(), wanted);
        let mut field = layout::typed_field(layout, at, name, change, map, &allowed.time_zones)?;
        if allowed.rounding {
            field.codec.allow_rounding();
        }
        layout.fields.push(field);
    }
    // Without the types, because a change of type keeps the rows.
    let names: Vec<&String> = layout.record.types.keys().collect();
    layout.record.shape = digest(&serde_json::to_string(&(names, layout.key_names())).unwrap_or_default());
    layout.is_stale =
        layout.needs_columns() || layout.recorded.as_ref().is_none_or(|recorded| !recorded.has_rows_of(&layout.record));
    Ok(())
}

/// The type for a new column. It has no length or precision, which migrations raise in one source after another.
fn wanted_type(map: &TypeMap<'_>, layout: &TableLayout, at: usize) -> Result<String, Error> {
    let chosen = map.choose(&layout.source, at)?;
    Ok(match TypeKind::of(&chosen, map.engine) {
        _ if layout.source.columns[at].target_type.is_some() => chosen,
        TypeKind::Text { .. } => "text".to_owned(),
        TypeKind::Decimal(_) => "numeric".to_owned(),
        _ => chosen,
    })
}

/// Whether the user or this source's values ask for `wanted`. A source without values may have chosen `present`.
fn needs_type(map: &TypeMap<'_>, layout: &TableLayout, at: usize, present: &str, wanted: &str) -> bool {
    let table = &layout.source;
    let fits = |sql_type: &str| {
        let codec = map.codec(table, at, sql_type);
        map.schema.samples(table, at).iter().all(|value| codec.encode(value).is_ok())
    };
    TypeKind::of(present, map.engine) != TypeKind::of(wanted, map.engine)
        && (table.columns[at].target_type.is_some() || (!fits(present) && fits(wanted)))
}

fn require_shared(
    tag: &SourceTag,
    name: &str,
    table: &ExistingTable,
    record: Option<&TableRecord>,
) -> Result<(), Error> {
    match record.and_then(|record| record.source_column.as_ref()) {
        Some(column) if *column == tag.column => require_marker(name, table),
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

pub(super) fn require_marker(name: &str, table: &ExistingTable) -> Result<(), Error> {
    if table.has_marker {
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
    if table.foreign_keys > 0 || table.diverts_writes {
        return Err(refused(
            format!(
                "the target's table {name} has a foreign key, an inheriting table, an INSTEAD rule or a policy that restricts this role"
            ),
            "remove it from the target; each source enforces its own constraints",
        ));
    }
    if !table.has_unique {
        return Ok(());
    }
    let engine = session.engine();
    let sql = format!(
        "SELECT indexrelid::regclass FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attname = {} \
         WHERE indrelid = {}::regclass AND (indisunique OR indisexclusion) AND attnum <> ALL (indkey[0:indnkeyatts - 1])",
        engine.text(&tag.column),
        engine.text(&engine.table(name))
    );
    let Some(index) = session.query(&sql)?.pop() else { return Ok(()) };
    Err(refused(
        format!("the unique index {} of the target's table {name} applies across sources", text(&index, 0)),
        format!("drop it, or add the column {} to it", tag.column),
    ))
}

fn require_columns(engine: &ServerProfile, tag: &SourceTag, layout: &TableLayout) -> Result<(), Error> {
    let (table, column) = (&layout.source.name, &tag.column);
    let names: Vec<&str> = layout.fields.iter().map(|field| field.name.as_str()).collect();
    check_distinct(&names, |one, other| one == other, &format!("columns of {table}"))?;
    if names.contains(&column.as_str()) {
        return Err(refused(
            format!("table {table} has a column {column} of its own"),
            format!("choose another source column, or exclude {table}.{column}"),
        ));
    }
    if !layout.key_differs(engine) {
        return Ok(());
    }
    let present = layout.existing.iter().flat_map(|existing| &existing.columns).filter(|present| present.is_key);
    let (own, present) = (engine.list(layout.primary_key()), engine.list(present.map(|present| &present.name)));
    Err(refused(
        format!("table {table} needs the key ({own}), but has ({present}) in the target"),
        "leave the table out; or, once every source has the new key, drop it in the target, and they copy it again",
    ))
}

fn conversion(engine: &ServerProfile, layout: &TableLayout, column: &str, sql_type: &str) -> String {
    let (table, column) = (&layout.written, engine.quote(column));
    format!(
        "convert the column for all sources, in the target: ALTER TABLE {table} ALTER {column} TYPE {sql_type} USING {column}::{sql_type}"
    )
}

/// The type that this source would give a column, if the column has another.
fn other_type<'a>(engine: &ServerProfile, layout: &'a TableLayout, field: &layout::ColumnLayout) -> Option<&'a str> {
    let wanted = layout.record.types.get(&field.name)?;
    (TypeKind::of(wanted, engine) != TypeKind::of(&field.sql_type, engine)).then_some(wanted)
}

/// A note for each chosen type that is not applied, because its column has values.
pub(in crate::destination) fn unapplied_types(engine: &ServerProfile, layouts: &ReplicaLayout) -> Vec<String> {
    let mut notes = Vec::new();
    for layout in layouts.tables.values() {
        for (column, field) in layout.source.columns.iter().zip(&layout.fields) {
            if let Some(wanted) = other_type(engine, layout, field).filter(|_| column.target_type.is_some()) {
                let (table, remedy) = (&layout.name, conversion(engine, layout, &field.name, wanted));
                notes.push(format!(
                    "{table}.{} has values, so it keeps the type {}; {remedy}",
                    field.name, field.sql_type
                ));
            }
        }
    }
    notes
}

/// Replaces the hint for an unfit value in a shared table, where `--type` converts no column.
pub(in crate::destination) fn with_remedy(error: Error, engine: &ServerProfile, layouts: &ReplicaLayout) -> Error {
    let Error::Unfit { table, column, .. } = &error else { return error };
    let layout = layouts.tables.get(table).filter(|layout| layout.tag.is_some());
    let Some((layout, (_, field))) = layout.and_then(|layout| Some((layout, layout.find(column)?))) else {
        return error;
    };
    // Only conversions that keep the other sources' values are suggested.
    let to = |sql_type| format!("correct the row, or {}", conversion(engine, layout, &field.name, sql_type));
    let wanted = other_type(engine, layout, field);
    let hint = match field.codec.kind {
        _ if field.sql_type == "text" => "correct the row, or exclude the column".to_owned(),
        TypeKind::Integer { .. } if wanted != Some("text") => {
            to("numeric") + "; if the value is not a number, use text instead"
        }
        TypeKind::Date if wanted.is_none_or(|wanted| wanted.starts_with("timestamp")) => {
            to(wanted.unwrap_or("timestamp")) + "; if the value is not a time, use text instead"
        }
        _ => to("text"),
    };
    refused(error.to_string(), hint)
}
