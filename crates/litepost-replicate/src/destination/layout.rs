//! Matches the source's tables with the target's, and decides whose they are.

use std::collections::BTreeMap;

use litepost_sql::dialect::{Dialect, MYSQL};

use super::cutover::{self, AddedKey};
use super::dialect::{Engine, digest};
use super::existing::{self, Existing, Present};
use super::ledger::Record;
use super::session::Session;
use super::type_map::TypeMap;
use super::value::{Codec, Kind};
use super::{Schema, refused};
use crate::Error;
use crate::table::{Column, Table};

/// How a source column is stored.
#[derive(Clone, Debug)]
pub(super) struct Field {
    pub(super) name: String,
    pub(super) sql_type: String,
    pub(super) codec: Codec,
    pub(super) is_key: bool,
    /// Whether the target computes the value itself.
    pub(super) generated: bool,
    pub(super) change: Change,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    None,
    Add,
    Retype,
}

impl Field {
    pub(super) fn shown_type(&self) -> &str {
        if self.sql_type.is_empty() { "untyped" } else { &self.sql_type }
    }
}

/// How a source table is stored.
#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "independent properties")]
pub(super) struct Layout {
    pub(super) source: Table,
    /// Its name in the target.
    pub(super) name: String,
    /// The quoted name of the table that takes its rows now.
    pub(super) written: String,
    /// One for each of the source's columns.
    pub(super) fields: Vec<Field>,
    pub(super) existing: Option<Existing>,
    /// What is recorded once the table has been reset.
    pub(super) record: Record,
    /// What is recorded now.
    pub(super) recorded: Option<Record>,
    /// The target's other columns that stay, and those that are dropped.
    pub(super) kept: Vec<Present>,
    pub(super) dropped: Vec<String>,
    /// Whether it must be reset before it is written.
    pub(super) is_stale: bool,
    /// Whether it has been reset since `existing` was read.
    pub(super) was_reset: bool,
    /// Whether it belongs to the application after a cutover.
    pub(super) is_frozen: bool,
    /// Whether existing rows may be deleted. They may not in a table that is used only because it was empty.
    pub(super) may_clear: bool,
}

impl Layout {
    pub(super) fn key_names(&self) -> Vec<&str> {
        self.source.key.iter().map(|at| self.fields[*at].name.as_str()).collect()
    }

    /// The column with this name in the source, and its field.
    pub(super) fn find(&self, name: &str) -> Option<(&Column, &Field)> {
        self.source.columns.iter().zip(&self.fields).find(|(column, _)| column.name.eq_ignore_ascii_case(name))
    }

    /// Whether the target's primary key has other columns than the source's.
    pub(super) fn key_differs(&self, engine: &Engine) -> bool {
        self.existing.as_ref().is_some_and(|existing| {
            let is_key = |name: &&str| existing.column(engine, name).is_some_and(|column| column.is_key);
            existing.columns.iter().filter(|column| column.is_key).count() != self.source.key.len()
                || !self.key_names().iter().all(is_key)
        })
    }
}

/// All tables of a replica.
#[derive(Default)]
pub(super) struct Layouts {
    /// By source name.
    pub(super) tables: BTreeMap<String, Layout>,
    /// The target's tables that are to be dropped.
    pub(super) removed: Vec<String>,
    pub(super) notes: Vec<String>,
    /// The columns that may be Django's durations, and have the wrong type if they are.
    pub(super) durations: Vec<String>,
    /// The foreign keys that a cutover has added in PostgreSQL.
    pub(super) added_keys: Vec<AddedKey>,
}

impl Layouts {
    /// The statements that drop the added keys that start or end at `table`. They count as dropped from now on.
    pub(super) fn take_added_keys(&mut self, table: &str) -> Vec<String> {
        let (taken, others): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.added_keys).into_iter().partition(|key| key.tables.iter().any(|end| end == table));
        self.added_keys = others;
        for key in &taken {
            let ends = self.tables.values_mut().filter(|layout| key.tables.contains(&layout.source.name));
            ends.filter_map(|layout| layout.existing.as_mut()).for_each(|existing| existing.foreign_keys -= 1);
        }
        taken.into_iter().map(|key| key.drop).collect()
    }

    pub(super) fn duration_notes(&self) -> Vec<String> {
        let is_cut_over = self.tables.values().any(|layout| layout.is_frozen);
        let note = |column: &String| {
            let cure = if is_cut_over {
                "alter its type to interval in the target, multiplying its values by interval '1 microsecond'"
                    .to_owned()
            } else {
                format!("replicate with --type {column}=interval before the cutover")
            };
            format!("if {column} is a DurationField, Django cannot use it as bigint: {cure}")
        };
        self.durations.iter().map(note).collect()
    }
}

pub(super) fn read(session: &mut dyn Session, origin: &str, schema: &Schema) -> Result<Layouts, Error> {
    let engine = session.engine().clone();
    let records = Record::read_all(session)?;
    let gone = records.iter().filter(|(name, record)| {
        let is_replicated = schema.tables.iter().any(|table| engine.fold_table(engine.shorten(&table.name)) == **name);
        record.origin == origin && !record.cut_over && !is_replicated && schema.table_sql(&record.source).is_none()
    });
    let gone: Vec<(&String, &Record)> = gone.collect();
    let mut names: Vec<&str> = schema.tables.iter().map(|table| engine.shorten(&table.name)).collect();
    check_distinct(&names, |one, other| engine.fold_table(one) == engine.fold_table(other), "tables")?;
    names.extend(gone.iter().map(|(name, _)| name.as_str()));
    let mut existing = existing::read(session, &names)?;
    let previous = |table: &Table, column: &Column| {
        records
            .get(&engine.fold_table(engine.shorten(&table.name)))?
            .types
            .get(&engine.column_name(&column.name))
            .cloned()
    };
    let map = TypeMap { engine: &engine, schema, previous: &previous };
    let mut layouts = Layouts::default();
    for table in &schema.tables {
        let folded = engine.fold_table(engine.shorten(&table.name));
        let layout = start(session, table, origin, schema, existing.remove(&folded), records.get(&folded))?;
        let layout = complete(layout, &map)?;
        layouts.notes.extend(notes(&layout, &engine));
        if schema.is_django() && engine.dialect == Dialect::Postgres {
            layouts.durations.extend(possible_durations(&layout));
        }
        layouts.tables.insert(table.name.clone(), layout);
    }
    for (name, record) in gone {
        match existing.get(name) {
            Some(table) if schema.drop_removed && record.created && table.has_marker => {
                layouts.removed.push(name.clone());
            }
            Some(_) => {
                layouts.notes.push(format!("table {name} is no longer in the source, and is kept in the target"));
            }
            None => {}
        }
    }
    layouts.added_keys = cutover::added_keys(&engine, &layouts);
    Ok(layouts)
}

fn check_distinct(names: &[&str], same: impl Fn(&str, &str) -> bool, what: &str) -> Result<(), Error> {
    match names.iter().enumerate().find(|(at, name)| names[..*at].iter().any(|earlier| same(earlier, name))) {
        Some((_, name)) => Err(refused(
            format!("two {what} would both be named {name} in the target"),
            "rename or leave out one of them",
        )),
        None => Ok(()),
    }
}

/// Decides whether the table may be used, and returns its layout without fields.
fn start(
    session: &mut dyn Session,
    table: &Table,
    origin: &str,
    schema: &Schema,
    existing: Option<Existing>,
    record: Option<&Record>,
) -> Result<Layout, Error> {
    const OVERWRITE: &str =
        "use another database, leave the table out, or allow its rows to be replaced with --overwrite";
    let name = session.engine().shorten(&table.name).to_owned();
    let written = session.engine().table(&name);
    let has_marker = existing.as_ref().is_some_and(|existing| existing.has_marker);
    let record = record.filter(|record| existing.is_some() && (has_marker || !record.created || record.cut_over));
    let own = record.filter(|record| record.origin == origin);
    match &existing {
        Some(existing) if !existing.is_table => {
            let message = format!("{name} exists in the target, but is not a table with transactions");
            return Err(refused(message, "drop it, leave the table out, or in MySQL convert it to InnoDB"));
        }
        Some(_) if own.is_some() || schema.overwrite => {}
        Some(_) if record.is_some() => {
            return Err(refused(format!("the target's table {name} is the replica of another database"), OVERWRITE));
        }
        Some(_) if !session.query(&format!("SELECT 1 FROM {written} LIMIT 1"))?.is_empty() => {
            return Err(refused(
                format!("the target's table {name} has rows, and litepost did not create it"),
                OVERWRITE,
            ));
        }
        _ => {}
    }
    let record = Record {
        origin: origin.to_owned(),
        source: table.name.clone(),
        created: existing.is_none() || has_marker,
        overwrote: schema.overwrite,
        types: record.map(|record| record.types.clone()).unwrap_or_default(),
        ..Record::default()
    };
    Ok(Layout {
        source: table.clone(),
        name,
        written,
        fields: Vec::new(),
        existing,
        record,
        recorded: own.cloned(),
        kept: Vec::new(),
        dropped: Vec::new(),
        is_stale: false,
        was_reset: false,
        is_frozen: own.is_some_and(|own| own.cut_over && (own.overwrote || !schema.overwrite)),
        may_clear: own.is_some() || schema.overwrite,
    })
}

fn complete(mut layout: Layout, map: &TypeMap<'_>) -> Result<Layout, Error> {
    let engine = map.engine;
    for at in 0..layout.source.columns.len() {
        let field = field(&mut layout, at, map)?;
        layout.fields.push(field);
    }
    let names: Vec<&str> = layout.fields.iter().map(|field| field.name.as_str()).collect();
    check_distinct(&names, |one, other| engine.same_column(one, other), &format!("columns of {}", layout.name))?;
    for column in layout.existing.iter().flat_map(|existing| &existing.columns) {
        if names.iter().any(|name| engine.same_column(name, &column.name)) {
            continue;
        }
        if map.schema.drop_removed && layout.record.types.remove(&column.name).is_some() {
            layout.dropped.push(column.name.clone());
        } else {
            layout.kept.push(column.clone());
        }
    }
    let key_differs = layout.key_differs(engine);
    if key_differs && !layout.record.created {
        let message = format!(
            "the target's table {} does not have the primary key ({})",
            layout.name,
            layout.key_names().join(", ")
        );
        return Err(refused(message, "give it that key, or drop it so that litepost creates it"));
    }
    let types: Vec<_> = names.iter().map(|name| (name, layout.record.types.get(*name))).collect();
    layout.record.shape = digest(&serde_json::to_string(&(types, &layout.source.key)).unwrap_or_default());
    layout.is_stale = key_differs
        || !layout.dropped.is_empty()
        || layout.fields.iter().any(|field| field.change != Change::None)
        || layout.recorded.as_ref().is_none_or(|recorded| recorded.shape != layout.record.shape);
    Ok(layout)
}

fn field(layout: &mut Layout, at: usize, map: &TypeMap<'_>) -> Result<Field, Error> {
    let (engine, table) = (map.engine, &layout.source);
    let name = engine.column_name(&table.columns[at].name);
    let wanted = map.choose(table, at)?;
    let previous = layout.record.types.insert(name.clone(), wanted.clone());
    let present = layout.existing.as_ref().and_then(|existing| existing.column(engine, &name));
    let differs = |present: &Present| match &previous {
        Some(previous) => *previous != wanted,
        None => Kind::of(&present.sql_type, engine) != Kind::of(&wanted, engine),
    };
    let (change, present) = match present {
        None => (Change::Add, None),
        Some(present) if layout.record.created && differs(present) => (Change::Retype, None),
        Some(present) => (Change::None, Some(present)),
    };
    let sql_type = present.map_or(wanted, |present| present.sql_type.clone());
    let (mut codec, is_key) = (map.codec(table, at, &sql_type), table.key.contains(&at));
    let collation = present.map_or("", |present| present.collation.as_str());
    codec.pads_keys =
        engine.dialect == MYSQL && !collation.is_empty() && !collation.contains("nopad") && !collation.contains("0900");
    let column = format!("{}.{}", table.name, table.columns[at].name);
    if codec.kind == Kind::Lossy || (is_key && !codec.kind.can_be_key()) {
        return Err(refused(
            format!("the type {sql_type} cannot hold {column} exactly"),
            "choose another type for the column",
        ));
    }
    // In SQLite the same collation on both sides merges the same keys.
    let is_alike = engine.dialect == Dialect::Sqlite && table.key_collations.iter().any(|own| own != "BINARY");
    if is_key && !collation.is_empty() && !collation.ends_with("_bin") && !is_alike {
        let message = format!("the target's collation for {column} takes different keys for equal");
        return Err(refused(
            message,
            "give the column a binary collation, or drop the table so that litepost creates it",
        ));
    }
    Ok(Field { name, sql_type, codec, is_key, generated: present.is_some_and(|present| present.generated), change })
}

fn notes(layout: &Layout, engine: &Engine) -> Vec<String> {
    let table = &layout.source.name;
    let mut notes = Vec::new();
    if layout.name != *table {
        notes.push(format!("table {table} is named {} in the target", layout.name));
    }
    if layout.recorded.is_none() && !layout.record.created {
        notes.push(format!("table {table} exists in the target, and keeps its types and constraints"));
    }
    for (column, field) in
        layout.source.columns.iter().zip(&layout.fields).filter(|(column, field)| column.name != field.name)
    {
        notes.push(format!("column {table}.{} is named {} in the target", column.name, field.name));
    }
    let loses = !super::ddl::keeps_values(layout, engine)
        || layout.existing.as_ref().is_some_and(|existing| existing.has_unique);
    for column in &layout.kept {
        let values = if loses { "; rows lose its value when they are written again" } else { "" };
        notes.push(format!("column {table}.{} is not replicated, and is kept in the target{values}", column.name));
    }
    notes
}

/// Django declares a duration as `bigint` in SQLite, but needs `interval` in PostgreSQL. Returns `table.column` for each
/// column that may be one.
fn possible_durations(layout: &Layout) -> impl Iterator<Item = String> {
    let table = &layout.source;
    let may_be_duration = |(column, field): &(&Column, &Field)| {
        column.declared.eq_ignore_ascii_case("bigint")
            && column.target_type.is_none()
            && layout.record.created
            && matches!(field.codec.kind, Kind::Integer { .. })
            && !field.is_key
            && !table.foreign_keys.iter().any(|key| key.columns.contains(&column.name))
    };
    let columns = table.columns.iter().zip(&layout.fields).filter(may_be_duration);
    columns.map(|(column, _)| format!("{}.{}", table.name, column.name))
}
