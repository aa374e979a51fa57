//! Matches the source's tables with the target's.

mod column;
mod options;

use std::collections::BTreeMap;

use litepost_sql::dialect::{Dialect, MYSQL};

pub(super) use self::column::{ColumnChange, ColumnLayout};
pub(super) use self::options::LayoutOptions;
use super::cutover::{self, AddedKey};
use super::dialect::{ServerProfile, digest};
use super::existing::{self, ExistingColumn, ExistingTable};
use super::failure::misuse;
use super::ledger::TableRecord;
use super::ownership::{self, StartRefusal, TableOwnership};
use super::session::{TargetSession, TransactionStep};
use super::shared::{self, SourceTag};
use super::type_map::TypeMap;
use super::value::TypeKind;
use super::{ReplicaOwner, ReplicaSchema, refused};
use crate::table::{Column, ROWID_COLUMN, Table};
use crate::{Error, TimeZones};

/// How a source table is stored.
#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "independent properties")]
pub(super) struct TableLayout {
    pub(super) source: Table,
    /// Its name in the target.
    pub(super) name: String,
    /// The quoted name of the table that takes its rows now.
    pub(super) written: String,
    /// Set if other sources share the table.
    pub(super) tag: Option<SourceTag>,
    /// One for each of the source's columns.
    pub(super) fields: Vec<ColumnLayout>,
    pub(super) existing: Option<ExistingTable>,
    /// What is recorded once the table has been reset.
    pub(super) record: TableRecord,
    /// What is recorded now.
    pub(super) recorded: Option<TableRecord>,
    /// The record that the target has under the table's name, even if it is another source's or describes a dropped table.
    pub(super) stored: Option<TableRecord>,
    /// The target's other columns that stay, and those that are dropped.
    pub(super) kept: Vec<ExistingColumn>,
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

impl TableLayout {
    pub(super) fn key_names(&self) -> Vec<&str> {
        self.source.key.iter().map(|at| self.fields[*at].name.as_str()).collect()
    }

    /// `names`, after the source column of a shared table.
    pub(super) fn tagged<'a>(&'a self, names: impl IntoIterator<Item = &'a str>) -> Vec<&'a str> {
        self.tag.iter().map(|tag| tag.column.as_str()).chain(names).collect()
    }

    /// The columns of the primary key that litepost gives the table.
    pub(super) fn primary_key(&self) -> Vec<&str> {
        self.tagged(self.key_names())
    }

    /// What follows `FROM` in a statement about those of this source's rows that meet `condition`.
    pub(super) fn own_rows(&self, engine: &ServerProfile, condition: Option<String>) -> String {
        let conditions: Vec<String> = self.tag.iter().map(|tag| tag.filter(engine)).chain(condition).collect();
        if conditions.is_empty() {
            self.written.clone()
        } else {
            format!("{} WHERE {}", self.written, conditions.join(" AND "))
        }
    }

    /// Whether a column must be created or get another type.
    pub(super) fn needs_columns(&self) -> bool {
        self.fields.iter().any(|field| field.change != ColumnChange::None)
    }

    /// The column with this name in the source, and its field.
    pub(super) fn find(&self, name: &str) -> Option<(&Column, &ColumnLayout)> {
        self.source.columns.iter().zip(&self.fields).find(|(column, _)| column.name.eq_ignore_ascii_case(name))
    }

    /// Whether litepost must change the primary key that it gave the table.
    pub(super) fn key_differs(&self, engine: &ServerProfile) -> bool {
        self.record.created && self.lacks_source_key(engine)
    }

    /// Whether the application has given the table another primary key, or none. Rows are still found by the source's key.
    pub(super) fn has_other_key(&self, engine: &ServerProfile) -> bool {
        !self.record.created && self.lacks_source_key(engine)
    }

    /// Whether a changed row is deleted and inserted again, because an upsert could fail.
    pub(super) fn replaces_by_deleting(&self, engine: &ServerProfile) -> bool {
        self.existing.as_ref().is_some_and(|existing| existing.has_unique) || self.has_other_key(engine)
    }

    /// Whether the target would act on litepost's writes, or check them against other tables.
    pub(super) fn has_side_effects(&self) -> bool {
        let is_adopted = self.record.adopted.is_some();
        self.existing
            .as_ref()
            .is_some_and(|existing| existing.foreign_keys > 0 || (is_adopted && existing.has_triggers))
    }

    /// Takes the table for this source. Until [`TableLayout::record`] is saved, its record says that it must be copied.
    pub(super) fn claim(&self, engine: &ServerProfile) -> [TransactionStep; 2] {
        if self.tag.is_some() {
            return shared::ddl::hold(engine, self);
        }
        let known = self.recorded.as_ref().unwrap_or(&self.record);
        let unfinished = TableRecord { shape: String::new(), epoch: self.record.epoch, ..known.clone() };
        unfinished.claim(engine, &self.name, self.stored.as_ref())
    }

    /// Keeps the table for this source until the transaction ends.
    pub(super) fn hold(&self, engine: &ServerProfile) -> Vec<TransactionStep> {
        match &self.tag {
            Some(tag) => {
                self.claim(engine).into_iter().chain([shared::copies::require_valid(engine, tag, self)]).collect()
            }
            None => {
                vec![self.stored.as_ref().filter(|_| !self.was_reset).unwrap_or(&self.record).hold(engine, &self.name)]
            }
        }
    }

    /// Saves [`TableLayout::record`].
    pub(super) fn save(&self, engine: &ServerProfile) -> TransactionStep {
        match &self.tag {
            Some(tag) => shared::copies::save(engine, tag, self),
            None => self.record.save(engine, &self.name),
        }
    }

    /// Whether another copy of the source has filled the table.
    fn has_other_epoch(&self) -> bool {
        self.recorded.as_ref().is_some_and(|own| !own.cut_over && own.epoch.is_some() && own.epoch != self.record.epoch)
    }

    fn lacks_source_key(&self, engine: &ServerProfile) -> bool {
        self.existing.as_ref().is_some_and(|existing| {
            let is_key = |name: &&str| existing.column(engine, name).is_some_and(|column| column.is_key);
            existing.columns.iter().filter(|column| column.is_key).count() != self.primary_key().len()
                || !self.primary_key().iter().all(is_key)
        })
    }
}

/// All tables of a replica.
#[derive(Default)]
pub(super) struct ReplicaLayout {
    /// By source name.
    pub(super) tables: BTreeMap<String, TableLayout>,
    /// The target's tables that are to be dropped.
    pub(super) removed: Vec<(String, TableRecord)>,
    /// The statements that delete this source's rows from the shared tables that it no longer has.
    pub(super) cleanup: Vec<String>,
    /// The target's tables that are no longer in the source, and stay.
    pub(super) obsolete: Vec<String>,
    /// The source's tables that are not copied, because the target has its own migration history in them.
    /// With the target's name and definition of each.
    pub(super) histories: BTreeMap<String, (String, ExistingTable)>,
    /// Those of `histories` that are left alone only for their name, and hold the application's data.
    pub(super) uncopied: Vec<String>,
    /// Says which rows `overwrite` replaces.
    pub(super) replaced: Vec<String>,
    /// Nothing may be written while there are any.
    pub(super) refusals: Vec<StartRefusal>,
    /// The foreign keys that a cutover has added in PostgreSQL.
    pub(super) added_keys: Vec<AddedKey>,
}

impl ReplicaLayout {
    pub(super) fn planned(&self, table: &str) -> Result<&TableLayout, Error> {
        self.tables.get(table).ok_or_else(|| misuse(&format!("table {table} is not part of the replica")))
    }

    /// The layout of a table that may be written.
    pub(super) fn usable(&self, table: &str) -> Result<&TableLayout, Error> {
        let layout = self.planned(table)?;
        if layout.is_frozen { Err(ownership::handed_over(layout)) } else { Ok(layout) }
    }

    /// Fails with the first refusal.
    pub(super) fn accepted(self) -> Result<Self, Error> {
        match self.refusals.first() {
            Some(refusal) => Err(refused(&refusal.message, refusal.hint)),
            None => Ok(self),
        }
    }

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

    /// The layout of the table with this name in the target.
    pub(super) fn by_target_name(&self, name: &str) -> Option<&TableLayout> {
        self.tables.values().find(|layout| layout.name == name)
    }
}

pub(super) fn read(
    session: &mut dyn TargetSession,
    owner: &ReplicaOwner,
    schema: &ReplicaSchema,
    allowed: &LayoutOptions,
) -> Result<ReplicaLayout, Error> {
    if let Some(sharing) = &allowed.sharing {
        return shared::layout::read(session, &sharing.tag, owner, schema, allowed);
    }
    let (engine, origin) = (session.engine().clone(), owner.origin.as_str());
    let records = TableRecord::read_all(session)?;
    let gone = records.iter().filter(|(name, record)| {
        let is_replicated = schema.tables.iter().any(|table| engine.fold_table(engine.shorten(&table.name)) == **name);
        record.origin == origin && !record.cut_over && !is_replicated && schema.table_sql(&record.source).is_none()
    });
    let gone: Vec<(&String, &TableRecord)> = gone.collect();
    let mut names: Vec<&str> = schema.tables.iter().map(|table| engine.shorten(&table.name)).collect();
    check_distinct(&names, |one, other| engine.fold_table(one) == engine.fold_table(other), "tables")?;
    let lowered: Vec<String> = names.iter().map(|name| name.to_ascii_lowercase()).collect();
    names.extend(lowered.iter().filter(|_| engine.dialect == Dialect::Postgres).map(String::as_str));
    names.extend(gone.iter().map(|(name, _)| name.as_str()));
    let mut existing = existing::read(session, &names)?;
    let previous = |table: &Table, column: &Column| {
        let record = records.get(&engine.fold_table(engine.shorten(&table.name)))?;
        record.types.get(&engine.column_name(&column.name)).cloned()
    };
    let map = TypeMap { engine: &engine, schema, previous: &previous };
    let (mut layouts, mut holders) = (ReplicaLayout::default(), Vec::new());
    for (table, lower) in schema.tables.iter().zip(&lowered) {
        let mut name = engine.shorten(&table.name);
        // PostgreSQL folds the names that the application has not quoted.
        let is_folded = engine.dialect == Dialect::Postgres && !existing.contains_key(name);
        if is_folded && existing.get(lower).is_some_and(|existing| !existing.has_marker) {
            name = lower;
        }
        let found = existing.remove(&engine.fold_table(name));
        let stored = records.get(&engine.fold_table(name));
        let record = ownership::current(stored, found.as_ref(), origin);
        let holder = ownership::holder(session, name, found.as_ref(), record, owner, allowed, schema.overwrite)?;
        holders.push((name.to_owned(), holder));
        if matches!(holder, TableOwnership::MigrationHistory | TableOwnership::Uncopied) {
            layouts.uncopied.extend((holder == TableOwnership::Uncopied).then(|| table.name.clone()));
            layouts.histories.insert(table.name.clone(), (name.to_owned(), found.unwrap_or_default()));
            continue;
        }
        let mut layout = complete(start(&map, table, name, owner, found, record), &map, allowed)?;
        layout.stored = stored.cloned();
        // Without a position, every table is copied anyway.
        layout.is_stale |= allowed.has_position && layout.has_other_epoch();
        freeze(&mut layout, schema.overwrite, allowed);
        layout.may_clear |= schema.overwrite && holder != TableOwnership::Free;
        layouts.refusals.extend((0..layout.fields.len()).filter_map(|at| unusable_type(&engine, &layout, at)));
        layouts.tables.insert(table.name.clone(), layout);
    }
    let (refusals, replaced) = ownership::check_tables(&holders, schema, allowed);
    layouts.refusals.splice(0..0, refusals);
    layouts.replaced = replaced;
    for (name, record) in gone {
        let Some(table) = existing.get(name) else { continue };
        if schema.drop_removed && record.created && table.has_marker {
            layouts.removed.push((name.clone(), record.clone()));
        } else {
            layouts.obsolete.push(name.clone());
        }
    }
    layouts.added_keys = cutover::added_keys(&engine, &layouts);
    Ok(layouts)
}

pub(super) fn check_distinct(names: &[&str], same: impl Fn(&str, &str) -> bool, what: &str) -> Result<(), Error> {
    match names.iter().enumerate().find(|(at, name)| names[..*at].iter().any(|earlier| same(earlier, name))) {
        Some((_, name)) => Err(refused(
            format!("two {what} would both be named {name} in the target"),
            "rename or leave out one of them",
        )),
        None => Ok(()),
    }
}

/// The layout without its fields.
pub(super) fn start(
    map: &TypeMap<'_>,
    table: &Table,
    name: &str,
    owner: &ReplicaOwner,
    existing: Option<ExistingTable>,
    record: Option<&TableRecord>,
) -> TableLayout {
    let (schema, own) = (map.schema, record.filter(|record| record.origin == owner.origin));
    let created = existing.as_ref().is_none_or(|existing| existing.has_marker);
    let record = TableRecord {
        origin: owner.origin.clone(),
        epoch: Some(owner.epoch),
        source: table.name.clone(),
        created,
        overwrote: schema.overwrite,
        types: record.map(|record| record.types.clone()).unwrap_or_default(),
        adopted: own.map_or(existing.as_ref().map(|existing| existing.id), |own| own.adopted).filter(|_| !created),
        ..TableRecord::default()
    };
    TableLayout {
        source: table.clone(),
        name: name.to_owned(),
        written: map.engine.table(name),
        tag: None,
        fields: Vec::new(),
        existing,
        record,
        recorded: own.cloned(),
        stored: None,
        kept: Vec::new(),
        dropped: Vec::new(),
        is_stale: false,
        was_reset: false,
        is_frozen: false,
        may_clear: own.is_some(),
    }
}

fn complete(mut layout: TableLayout, map: &TypeMap<'_>, options: &LayoutOptions) -> Result<TableLayout, Error> {
    let engine = map.engine;
    for at in 0..layout.source.columns.len() {
        let mut field = field(&mut layout, at, map, &options.time_zones)?;
        if options.rounding {
            field.codec.allow_rounding();
        }
        layout.fields.push(field);
    }
    let names: Vec<&str> = layout.fields.iter().map(|field| field.name.as_str()).collect();
    check_distinct(&names, |one, other| engine.same_column(one, other), &format!("columns of {}", layout.name))?;
    for column in layout.existing.iter().flat_map(|existing| &existing.columns) {
        if names.iter().any(|name| engine.same_column(name, &column.name)) {
            continue;
        }
        if ((map.schema.drop_removed && layout.record.created) || column.name == ROWID_COLUMN)
            && layout.record.types.remove(&column.name).is_some()
        {
            layout.dropped.push(column.name.clone());
        } else {
            layout.kept.push(column.clone());
        }
    }
    let types: Vec<_> = names.iter().map(|name| (name, layout.record.types.get(*name))).collect();
    layout.record.shape = digest(&serde_json::to_string(&(types, &layout.source.key)).unwrap_or_default());
    layout.is_stale = layout.key_differs(engine)
        || !layout.dropped.is_empty()
        || layout.needs_columns()
        || layout.recorded.as_ref().is_none_or(|recorded| !recorded.has_rows_of(&layout.record));
    Ok(layout)
}

/// Leaves a table that was cut over to the application, unless the user has asked to replace its rows.
fn freeze(layout: &mut TableLayout, overwrite: bool, allowed: &LayoutOptions) {
    let Some(recorded) = layout.recorded.as_ref().filter(|recorded| recorded.cut_over) else { return };
    let mut names = layout.fields.iter().map(|field| &field.name).filter(|name| *name != ROWID_COLUMN);
    let is_retyped = recorded.zones != layout.record.zones
        || names.any(|name| recorded.types.get(name) != layout.record.types.get(name));
    layout.is_frozen = !overwrite || recorded.overwrote || !(is_retyped || allowed.discarding);
    // The cutover has removed the key that litepost gave the table.
    layout.is_stale &= !layout.is_frozen || is_retyped || layout.source.has_primary_key();
}

fn field(layout: &mut TableLayout, at: usize, map: &TypeMap<'_>, zones: &TimeZones) -> Result<ColumnLayout, Error> {
    let (engine, table) = (map.engine, &layout.source);
    let mut name = engine.column_name(&table.columns[at].name);
    if let Some(existing) = layout.existing.as_ref().filter(|_| !layout.record.created)
        && existing.column(engine, &name).is_none()
        && let Some(folded) = existing.column(engine, &name.to_ascii_lowercase())
    {
        name.clone_from(&folded.name);
    }
    let wanted = map.choose(table, at)?;
    let previous = layout.record.types.insert(name.clone(), wanted.clone());
    let present = layout.existing.as_ref().and_then(|existing| existing.column(engine, &name));
    let differs = |present: &ExistingColumn| match &previous {
        Some(previous) => *previous != wanted,
        None => TypeKind::of(&present.sql_type, engine) != TypeKind::of(&wanted, engine),
    };
    let change = match present {
        None => ColumnChange::Add,
        Some(present) if layout.record.created && differs(present) => ColumnChange::Retype,
        Some(_) => ColumnChange::None,
    };
    typed_field(layout, at, name, change, map, zones)
}

/// The field of the column `at`. With a `change`, it gets the type in [`TableLayout::record`].
pub(super) fn typed_field(
    layout: &mut TableLayout,
    at: usize,
    name: String,
    change: ColumnChange,
    map: &TypeMap<'_>,
    zones: &TimeZones,
) -> Result<ColumnLayout, Error> {
    let (engine, table) = (map.engine, &layout.source);
    let present = layout
        .existing
        .as_ref()
        .and_then(|existing| existing.column(engine, &name))
        .filter(|_| change == ColumnChange::None);
    let sql_type = present.map_or(&layout.record.types[&name], |present| &present.sql_type).clone();
    let (mut codec, is_key) = (map.codec(table, at, &sql_type), table.key.contains(&at));
    if codec.holds_instants()
        && let Some(zone) = zones.of(&table.name, &table.columns[at].name)?
    {
        layout.record.zones.insert(name.clone(), zone.iana_name().unwrap_or_default().to_owned());
        codec.set_zone(Some(zone));
    }
    let collation = present.map_or("", |present| present.collation.as_str());
    codec.pads_keys =
        engine.dialect == MYSQL && !collation.is_empty() && !collation.contains("nopad") && !collation.contains("0900");
    let samples = map.schema.samples(table, at);
    if table.columns[at].target_type.is_some() || (present.is_some() && !layout.record.created) {
        codec.set_chosen(samples);
    }
    // MySQL sorts an enum by position but compares it as text, so its keys could not be read in pages.
    if let Some(labels) =
        present.and_then(|present| present.labels.clone()).filter(|_| !is_key || engine.dialect != MYSQL)
    {
        codec.set_labels(labels);
    }
    if is_key {
        codec.choose_form(layout.recorded.as_ref().and_then(|recorded| recorded.forms.get(&name)), samples);
        layout.record.forms.extend(codec.form.clone().map(|form| (name.clone(), form)));
    }
    Ok(ColumnLayout {
        name,
        sql_type,
        codec,
        is_key,
        generated: present.is_some_and(|present| present.generated),
        change,
    })
}

pub(super) fn unusable_type(engine: &ServerProfile, layout: &TableLayout, at: usize) -> Option<StartRefusal> {
    let (table, field) = (&layout.source, &layout.fields[at]);
    let present = layout.existing.as_ref().and_then(|existing| existing.column(engine, &field.name));
    let (column, kind) = (format!("{}.{}", table.name, table.columns[at].name), field.codec.kind);
    if kind == TypeKind::Lossy || (field.is_key && !kind.can_be_key()) {
        let message = format!("the type {} cannot hold {column} exactly", field.sql_type);
        return Some(StartRefusal { message, hint: "choose another type for the column" });
    }
    // MySQL has no cast with which to ask what it would store.
    if kind == TypeKind::Other && engine.dialect == MYSQL && !field.codec.rounds && !field.generated {
        let message = format!("litepost does not know whether the type {} holds {column} exactly", field.sql_type);
        return Some(StartRefusal {
            message,
            hint: "choose another type for the column, or accept the risk with --round",
        });
    }
    let collation =
        present.filter(|_| field.change == ColumnChange::None).map_or("", |present| present.collation.as_str());
    // In SQLite the same collation on both sides merges the same keys.
    let is_alike = engine.dialect == Dialect::Sqlite && table.key_collations.iter().any(|own| own != "BINARY");
    (field.is_key && !collation.is_empty() && !collation.ends_with("_bin") && !is_alike).then(|| StartRefusal {
        message: format!("the target's collation for {column} takes different keys for equal"),
        hint: "give the column a binary collation, or drop the table so that litepost creates it",
    })
}
