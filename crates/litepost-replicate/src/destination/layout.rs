//! Matches the source's tables with the target's.

mod column;
mod options;
mod refusal;

use std::collections::BTreeMap;

use litepost_sql::dialect::{Dialect, MYSQL};

pub(super) use self::column::{ColumnChange, ColumnLayout};
pub(super) use self::options::LayoutOptions;
pub(super) use self::refusal::column_refusals;
use super::cutover::{self, AddedForeignKey};
use super::dialect::{ServerProfile, short_hash};
use super::existing::{self, ExistingColumn, ExistingTable};
use super::failure::misuse_error;
use super::ledger::TableRecord;
use super::ownership::{self, StartRefusal, TableOwnership};
use super::session::{TargetSession, TransactionStep};
use super::shared::{self, SourceTag};
use super::type_map::TypeMap;
use super::value::TypeKind;
use super::{ReplicaOwner, ReplicaSchema, leftovers, refused};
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
    pub(super) quoted_table: String,
    /// Set if other sources share the table.
    pub(super) source_tag: Option<SourceTag>,
    /// One for each of the source's columns.
    pub(super) target_columns: Vec<ColumnLayout>,
    pub(super) existing_table: Option<ExistingTable>,
    /// What is recorded once the table has been reset.
    pub(super) planned_record: TableRecord,
    /// What is recorded now.
    pub(super) current_record: Option<TableRecord>,
    /// The record that the target has under the table's name, even if it is another source's or describes a dropped table.
    pub(super) stored_record: Option<TableRecord>,
    /// The target's other columns that stay, and those that are dropped.
    pub(super) extra_columns: Vec<ExistingColumn>,
    pub(super) dropped_columns: Vec<String>,
    /// Those of `extra_columns` whose values the next reset removes.
    pub(super) cleared_columns: Vec<String>,
    /// Whether it must be reset before it is written.
    pub(super) needs_copy: bool,
    /// Whether it has been reset since `existing_table` was read.
    pub(super) was_reset: bool,
    /// Whether it belongs to the application after a cutover.
    pub(super) is_handed_over: bool,
    /// Whether existing rows may be deleted. They may not in a table that is used only because it was empty.
    pub(super) may_delete_rows: bool,
}

impl TableLayout {
    /// Whether litepost has created the table or is about to, and so may change its types and key.
    pub(super) fn is_created_by_litepost(&self) -> bool {
        self.planned_record.created
    }

    pub(super) fn key_names(&self) -> Vec<&str> {
        self.source.key.iter().map(|column_index| self.target_columns[*column_index].name.as_str()).collect()
    }

    /// `names`, after the source column of a shared table.
    pub(super) fn with_tag_column<'a>(&'a self, names: impl IntoIterator<Item = &'a str>) -> Vec<&'a str> {
        self.source_tag.iter().map(|tag| tag.column.as_str()).chain(names).collect()
    }

    /// The columns of the primary key that litepost gives the table.
    pub(super) fn primary_key(&self) -> Vec<&str> {
        self.with_tag_column(self.key_names())
    }

    /// What follows `FROM` in a statement about those of this source's rows that meet `condition`.
    pub(super) fn table_and_filter(&self, server: &ServerProfile, condition: Option<String>) -> String {
        let conditions: Vec<String> =
            self.source_tag.iter().map(|tag| tag.row_filter(server)).chain(condition).collect();
        if conditions.is_empty() {
            self.quoted_table.clone()
        } else {
            format!("{} WHERE {}", self.quoted_table, conditions.join(" AND "))
        }
    }

    /// Whether a column must be created or get another type.
    pub(super) fn needs_column_changes(&self) -> bool {
        self.target_columns.iter().any(|target_column| target_column.change != ColumnChange::None)
    }

    /// The column with this name in the source, and its layout in the target.
    pub(super) fn find_column(&self, name: &str) -> Option<(&Column, &ColumnLayout)> {
        self.source.columns.iter().zip(&self.target_columns).find(|(column, _)| column.name.eq_ignore_ascii_case(name))
    }

    /// Whether litepost must change the primary key that it gave the table.
    pub(super) fn needs_new_key(&self, server: &ServerProfile) -> bool {
        self.is_created_by_litepost() && self.lacks_source_key(server)
    }

    /// Whether the application has given the table another primary key, or none. Rows are still found by the source's key.
    pub(super) fn has_different_primary_key(&self, server: &ServerProfile) -> bool {
        !self.is_created_by_litepost() && self.lacks_source_key(server)
    }

    /// Whether a changed row is deleted and inserted again, because an upsert could fail.
    pub(super) fn replaces_by_deleting(&self, server: &ServerProfile) -> bool {
        self.existing_table.as_ref().is_some_and(|existing| existing.has_unique_index)
            || self.has_different_primary_key(server)
    }

    /// Whether the target would act on litepost's writes, or check them against other tables.
    pub(super) fn has_side_effects(&self) -> bool {
        let is_application_table = self.planned_record.adopted.is_some();
        self.existing_table
            .as_ref()
            .is_some_and(|existing| existing.foreign_key_count > 0 || (is_application_table && existing.has_triggers))
    }

    /// Takes the table for this source. Until the planned record is saved, its record says that it must be copied.
    pub(super) fn claim_steps(&self, server: &ServerProfile) -> [TransactionStep; 2] {
        if self.source_tag.is_some() {
            return shared::ddl::lock_definition_steps(server, self);
        }

        let base_record = self.current_record.as_ref().unwrap_or(&self.planned_record);
        // An empty shape matches no layout.
        let uncopied_record =
            TableRecord { shape: String::new(), epoch: self.planned_record.epoch, ..base_record.clone() };
        uncopied_record.claim_steps(server, &self.name, self.stored_record.as_ref())
    }

    /// Keeps the table for this source until the transaction ends.
    pub(super) fn lock_steps(&self, server: &ServerProfile) -> Vec<TransactionStep> {
        if let Some(tag) = &self.source_tag {
            let claim_steps = self.claim_steps(server);
            return claim_steps.into_iter().chain([shared::copies::require_valid_step(server, tag, self)]).collect();
        }

        // A reset has replaced the record that was read from the target.
        let record = self.stored_record.as_ref().filter(|_| !self.was_reset).unwrap_or(&self.planned_record);
        vec![record.lock_step(server, &self.name)]
    }

    /// Saves [`TableLayout::planned_record`].
    pub(super) fn save_record_step(&self, server: &ServerProfile) -> TransactionStep {
        match &self.source_tag {
            Some(tag) => shared::copies::save_step(server, tag, self),
            None => self.planned_record.save_step(server, &self.name),
        }
    }

    /// Whether another copy of the source has filled the table.
    fn has_other_epoch(&self) -> bool {
        self.current_record.as_ref().is_some_and(|record| {
            !record.cut_over && record.epoch.is_some() && record.epoch != self.planned_record.epoch
        })
    }

    /// Whether the table exists in the target with another primary key than litepost would give it, or with none.
    fn lacks_source_key(&self, server: &ServerProfile) -> bool {
        self.existing_table.as_ref().is_some_and(|existing| {
            let is_key = |name: &&str| existing.column(server, name).is_some_and(|column| column.is_key);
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
    pub(super) tables_to_drop: Vec<(String, TableRecord)>,
    /// The statements that delete this source's rows from the shared tables that it no longer has.
    pub(super) cleanup_statements: Vec<String>,
    /// The target's tables that are no longer in the source, and stay.
    pub(super) obsolete_tables: Vec<String>,
    /// The source's tables that are not copied, because the target has its own migration history in them.
    /// With the target's name and definition of each.
    pub(super) migration_tables: BTreeMap<String, (String, ExistingTable)>,
    /// Those of `migration_tables` that are left alone only for their name, and hold the application's data.
    pub(super) uncopied_tables: Vec<String>,
    /// Says which rows `overwrite` replaces.
    pub(super) overwrite_notes: Vec<String>,
    /// Nothing may be written while there are any.
    pub(super) refusals: Vec<StartRefusal>,
    /// The foreign keys that a cutover has added in PostgreSQL.
    pub(super) added_foreign_keys: Vec<AddedForeignKey>,
}

impl ReplicaLayout {
    pub(super) fn planned_table(&self, table: &str) -> Result<&TableLayout, Error> {
        self.tables.get(table).ok_or_else(|| misuse_error(&format!("table {table} is not part of the replica")))
    }

    /// Whether this source has filled none of the tables yet.
    pub(super) fn is_first_copy(&self) -> bool {
        self.tables.values().all(|layout| layout.current_record.is_none())
    }

    /// The layout of a table that may be written.
    pub(super) fn writable_table(&self, table: &str) -> Result<&TableLayout, Error> {
        let layout = self.planned_table(table)?;
        if layout.is_handed_over { Err(ownership::cut_over_error(layout)) } else { Ok(layout) }
    }

    /// Fails with the first refusal.
    pub(super) fn require_no_refusals(self) -> Result<Self, Error> {
        match self.refusals.first() {
            Some(refusal) => Err(refused(&refusal.message, refusal.hint)),
            None => Ok(self),
        }
    }

    /// The statements that drop the foreign keys which a cutover added from or to `table`. They count as dropped from
    /// now on.
    pub(super) fn take_foreign_key_drops(&mut self, table: &str) -> Vec<String> {
        let (dropped_keys, remaining_keys): (Vec<_>, Vec<_>) = std::mem::take(&mut self.added_foreign_keys)
            .into_iter()
            .partition(|key| key.tables.iter().any(|name| name == table));
        self.added_foreign_keys = remaining_keys;

        for key in &dropped_keys {
            let joined_tables = self.tables.values_mut().filter(|layout| key.tables.contains(&layout.source.name));
            joined_tables
                .filter_map(|layout| layout.existing_table.as_mut())
                .for_each(|existing| existing.foreign_key_count -= 1);
        }

        dropped_keys.into_iter().map(|key| key.drop_sql).collect()
    }

    /// The layout of the table with this name in the target.
    pub(super) fn by_target_name(&self, name: &str) -> Option<&TableLayout> {
        self.tables.values().find(|layout| layout.name == name)
    }
}

/// Compares the source's tables with the target's, and decides how each is stored. Changes nothing.
pub(super) fn read_layouts(
    session: &mut dyn TargetSession,
    owner: &ReplicaOwner,
    schema: &ReplicaSchema,
    options: &LayoutOptions,
) -> Result<ReplicaLayout, Error> {
    if let Some(sharing) = &options.sharing {
        return shared::layout::read_layouts(session, &sharing.tag, owner, schema, options);
    }

    let server = session.server().clone();
    let origin = owner.origin.as_str();
    let records = TableRecord::read_all(session)?;
    let removed_tables = tables_removed_from_source(&server, schema, origin, &records);

    let mut names: Vec<&str> = schema.tables.iter().map(|table| server.truncate_name(&table.name)).collect();
    let is_same_table = |one: &str, other: &str| server.fold_table_name(one) == server.fold_table_name(other);
    require_distinct_names(&names, is_same_table, "tables")?;
    let lowercase_names: Vec<String> = names.iter().map(|name| name.to_ascii_lowercase()).collect();
    names.extend(lowercase_names.iter().filter(|_| server.dialect == Dialect::Postgres).map(String::as_str));
    names.extend(removed_tables.iter().map(|(name, _)| name.as_str()));
    let mut existing_tables = existing::read_tables(session, &names)?;

    let previous_type = |table: &Table, column: &Column| {
        let record = records.get(&server.fold_table_name(server.truncate_name(&table.name)))?;
        record.types.get(&server.column_name(&column.name)).cloned()
    };
    let type_map = TypeMap { server: &server, schema, previous_type: &previous_type };

    let mut layouts = ReplicaLayout::default();
    let mut ownerships = Vec::new();
    for (table, lowercase_name) in schema.tables.iter().zip(&lowercase_names) {
        let mut name = server.truncate_name(&table.name);
        // PostgreSQL folds the names that the application has not quoted.
        let may_be_lowercase = server.dialect == Dialect::Postgres && !existing_tables.contains_key(name);
        if may_be_lowercase && existing_tables.get(lowercase_name).is_some_and(|table| !table.has_litepost_marker) {
            name = lowercase_name;
        }

        let existing_table = existing_tables.remove(&server.fold_table_name(name));
        let stored_record = records.get(&server.fold_table_name(name));
        let record = ownership::valid_record(stored_record, existing_table.as_ref(), origin);
        let ownership = ownership::determine_ownership(
            session,
            name,
            existing_table.as_ref(),
            record,
            owner,
            options,
            schema.overwrite,
        )?
        .with_stored_record(stored_record);
        ownerships.push((name.to_owned(), ownership));
        // The target's own migration history is left alone, as is a filled table that is only named like one.
        if matches!(ownership, TableOwnership::MigrationHistory | TableOwnership::Uncopied) {
            layouts.uncopied_tables.extend((ownership == TableOwnership::Uncopied).then(|| table.name.clone()));
            layouts.migration_tables.insert(table.name.clone(), (name.to_owned(), existing_table.unwrap_or_default()));
            continue;
        }

        let layout = initial_layout(&type_map, table, name, owner, existing_table, record);
        let mut layout = add_column_layouts(layout, &type_map, options)?;
        layout.stored_record = stored_record.cloned();
        // Rows from another epoch of the source are replaced. If this epoch has no position in the target's ledger yet,
        // every table is copied anyway.
        layout.needs_copy |= options.has_position && layout.has_other_epoch();
        apply_cutover_state(&mut layout, schema.overwrite, options);
        layout.cleared_columns = leftovers::newly_excluded_columns(&server, schema, &layout, &options.copied_columns);
        // A free table is missing, empty or already this replica's, so it has no rows to overwrite.
        layout.may_delete_rows |= schema.overwrite && ownership != TableOwnership::Free;
        layouts.refusals.extend(column_refusals(&server, &layout));
        layouts.tables.insert(table.name.clone(), layout);
    }

    let (refusals, overwrite_notes) = ownership::check_tables(&ownerships, schema, options);
    layouts.refusals.splice(0..0, refusals);
    layouts.overwrite_notes = overwrite_notes;

    plan_removed_tables(&mut layouts, removed_tables, &existing_tables, schema);
    layouts.added_foreign_keys = cutover::added_foreign_keys(&server, &layouts);
    Ok(layouts)
}

/// Decides which tables are dropped from the target now that the source no longer has them. The user must have asked
/// for that, and both the record and the table itself must say that litepost created it. The others stay as obsolete.
fn plan_removed_tables(
    layouts: &mut ReplicaLayout,
    removed_tables: Vec<(&String, &TableRecord)>,
    existing_tables: &BTreeMap<String, ExistingTable>,
    schema: &ReplicaSchema,
) {
    for (name, record) in removed_tables {
        let Some(table) = existing_tables.get(name) else { continue };
        if schema.drop_removed && record.created && table.has_litepost_marker {
            layouts.tables_to_drop.push((name.clone(), record.clone()));
        } else {
            layouts.obsolete_tables.push(name.clone());
        }
    }
}

/// The names and records of the tables that this source has filled and no longer has, unless they were cut over.
fn tables_removed_from_source<'a>(
    server: &ServerProfile,
    schema: &ReplicaSchema,
    origin: &str,
    records: &'a BTreeMap<String, TableRecord>,
) -> Vec<(&'a String, &'a TableRecord)> {
    let removed_tables = records.iter().filter(|(name, record)| {
        let is_replicated =
            schema.tables.iter().any(|table| server.fold_table_name(server.truncate_name(&table.name)) == **name);
        let is_in_source = || schema.table_sql(&record.source).is_some();
        record.origin == origin && !record.cut_over && !is_replicated && !is_in_source()
    });
    removed_tables.collect()
}

pub(super) fn require_distinct_names(
    names: &[&str],
    is_same_name: impl Fn(&str, &str) -> bool,
    plural_noun: &str,
) -> Result<(), Error> {
    match names
        .iter()
        .enumerate()
        .find(|(index, name)| names[..*index].iter().any(|earlier| is_same_name(earlier, name)))
    {
        Some((_, name)) => Err(refused(
            format!("two {plural_noun} would both be named {name} in the target"),
            "rename or leave out one of them",
        )),
        None => Ok(()),
    }
}

/// The layout of a table without its columns. `record` is what the target has recorded about it, for any source.
/// It becomes `current_record` if it is this source's. `planned_record` replaces it when the table is copied.
pub(super) fn initial_layout(
    type_map: &TypeMap<'_>,
    table: &Table,
    name: &str,
    owner: &ReplicaOwner,
    existing: Option<ExistingTable>,
    record: Option<&TableRecord>,
) -> TableLayout {
    let schema = type_map.schema;
    let own_record = record.filter(|record| record.origin == owner.origin);
    let is_created_by_litepost = existing.as_ref().is_none_or(|existing| existing.has_litepost_marker);
    // A table that the application created is recognised by the OID that it had when it was first filled.
    let existing_oid = existing.as_ref().map(|existing| existing.oid);
    let adopted_oid = own_record.map_or(existing_oid, |record| record.adopted).filter(|_| !is_created_by_litepost);

    let planned_record = TableRecord {
        origin: owner.origin.clone(),
        epoch: Some(owner.epoch),
        source: table.name.clone(),
        created: is_created_by_litepost,
        overwrote: schema.overwrite,
        types: record.map_or_default(|record| record.types.clone()),
        adopted: adopted_oid,
        ..TableRecord::default()
    };
    TableLayout {
        source: table.clone(),
        name: name.to_owned(),
        quoted_table: type_map.server.qualified_table(name),
        source_tag: None,
        target_columns: Vec::new(),
        existing_table: existing,
        planned_record,
        current_record: own_record.cloned(),
        stored_record: None,
        extra_columns: Vec::new(),
        dropped_columns: Vec::new(),
        cleared_columns: Vec::new(),
        needs_copy: false,
        was_reset: false,
        is_handed_over: false,
        may_delete_rows: own_record.is_some(),
    }
}

/// Lays out the table's columns, and decides whether it must be copied again.
fn add_column_layouts(
    mut layout: TableLayout,
    type_map: &TypeMap<'_>,
    options: &LayoutOptions,
) -> Result<TableLayout, Error> {
    let server = type_map.server;
    for column_index in 0..layout.source.columns.len() {
        let mut target_column = plan_column(&mut layout, column_index, type_map, &options.time_zones)?;
        if options.allows_rounding {
            target_column.codec.allow_rounding();
        }
        layout.target_columns.push(target_column);
    }
    let names: Vec<&str> = layout.target_columns.iter().map(|target_column| target_column.name.as_str()).collect();
    require_distinct_names(
        &names,
        |one, other| server.is_same_column(one, other),
        &format!("columns of {}", layout.name),
    )?;

    // Drop or keep the columns that only the target has. Only one that litepost has recorded a type for is dropped.
    for column in layout.existing_table.iter().flat_map(|existing| &existing.columns) {
        if names.iter().any(|name| server.is_same_column(name, &column.name)) {
            continue;
        }
        // The rowid column is litepost's own key for a table without one, so dropping it needs no permission.
        let may_drop = (type_map.schema.drop_removed && layout.is_created_by_litepost()) || column.name == ROWID_COLUMN;
        if may_drop && layout.planned_record.types.remove(&column.name).is_some() {
            layout.dropped_columns.push(column.name.clone());
        } else {
            layout.extra_columns.push(column.clone());
        }
    }

    // The shape is a hash of the columns, their types and the key. Rows that were copied for another are out of date.
    let types: Vec<_> = names.iter().map(|name| (name, layout.planned_record.types.get(*name))).collect();
    layout.planned_record.shape = short_hash(&serde_json::to_string(&(types, &layout.source.key)).unwrap_or_default());
    layout.needs_copy = layout.needs_new_key(server)
        || !layout.dropped_columns.is_empty()
        || layout.needs_column_changes()
        || layout.current_record.as_ref().is_none_or(|record| !record.has_same_row_format(&layout.planned_record));
    Ok(layout)
}

/// Leaves a table that was cut over to the application, unless the user has asked to replace its rows.
fn apply_cutover_state(layout: &mut TableLayout, overwrite: bool, options: &LayoutOptions) {
    let Some(current_record) = layout.current_record.as_ref().filter(|current_record| current_record.cut_over) else {
        return;
    };
    let mut names =
        layout.target_columns.iter().map(|target_column| &target_column.name).filter(|name| *name != ROWID_COLUMN);
    let is_retyped = current_record.zones != layout.planned_record.zones
        || names.any(|name| current_record.types.get(name) != layout.planned_record.types.get(name));

    // `overwrite` takes a table back if its columns have changed, or in any case with `allows_discarding`.
    // An `overwrite` that was already set before the cutover is no request to undo it, unless another copy of the source asks.
    let is_repeated_option =
        current_record.overwrote && current_record.epoch.is_none_or(|epoch| Some(epoch) == layout.planned_record.epoch);
    let corrects_type = is_retyped && !current_record.overwrote && !options.cutover.keeps_tables;
    let undoes_cutover = overwrite && !is_repeated_option && (corrects_type || options.cutover.allows_discarding);
    layout.is_handed_over = !undoes_cutover;

    // The cutover has removed the key that litepost gave a table without one, which is no reason to copy it again.
    layout.needs_copy &= !layout.is_handed_over || is_retyped || layout.source.has_primary_key();
}

/// Chooses and records a column's name and type in the target, and decides whether it must be added or retyped.
fn plan_column(
    layout: &mut TableLayout,
    column_index: usize,
    type_map: &TypeMap<'_>,
    zones: &TimeZones,
) -> Result<ColumnLayout, Error> {
    let server = type_map.server;
    let table = &layout.source;

    // A table that the application created may have the column in lower case.
    let mut name = server.column_name(&table.columns[column_index].name);
    if let Some(existing) = layout.existing_table.as_ref().filter(|_| !layout.is_created_by_litepost())
        && existing.column(server, &name).is_none()
        && let Some(lowercase_column) = existing.column(server, &name.to_ascii_lowercase())
    {
        name.clone_from(&lowercase_column.name);
    }

    let desired_type = type_map.choose_type(table, column_index)?;
    let previous_type = layout.planned_record.types.insert(name.clone(), desired_type.clone());
    let existing_column = layout.existing_table.as_ref().and_then(|existing| existing.column(server, &name));
    let has_other_type = |existing_column: &ExistingColumn| match &previous_type {
        Some(previous_type) => *previous_type != desired_type,
        None => TypeKind::of(&existing_column.sql_type, server) != TypeKind::of(&desired_type, server),
    };

    let change = match existing_column {
        None => ColumnChange::Add,
        Some(existing_column) if layout.is_created_by_litepost() && has_other_type(existing_column) => {
            ColumnChange::Retype
        }
        Some(_) => ColumnChange::None,
    };
    build_column_layout(layout, column_index, name, change, type_map, zones)
}

/// Builds a column's layout and codec. With a `change`, it gets the type in the planned record; otherwise it keeps the
/// target's. Its time zone and key spelling are added to that record.
pub(super) fn build_column_layout(
    layout: &mut TableLayout,
    column_index: usize,
    name: String,
    change: ColumnChange,
    type_map: &TypeMap<'_>,
    zones: &TimeZones,
) -> Result<ColumnLayout, Error> {
    let server = type_map.server;
    let table = &layout.source;
    let existing_column = layout
        .existing_table
        .as_ref()
        .and_then(|existing| existing.column(server, &name))
        .filter(|_| change == ColumnChange::None);
    let sql_type = existing_column
        .map_or(&layout.planned_record.types[&name], |existing_column| &existing_column.sql_type)
        .clone();

    let mut codec = type_map.codec(table, column_index, &sql_type);
    let is_key = table.key.contains(&column_index);
    if codec.holds_instants()
        && let Some(zone) = zones.non_utc_zone_of(&table.name, &table.columns[column_index].name)?
    {
        layout.planned_record.zones.insert(name.clone(), zone.iana_name().unwrap_or_default().to_owned());
        codec.set_zone(Some(zone));
    }

    // Only MariaDB's `nopad` and MySQL's `0900` collations compare trailing spaces.
    let collation = existing_column.map_or("", |existing_column| existing_column.collation.as_str());
    codec.ignores_trailing_spaces =
        server.dialect == MYSQL && !collation.is_empty() && !collation.contains("nopad") && !collation.contains("0900");

    let samples = type_map.schema.samples(table, column_index);
    // The user or the application's own schema has chosen the type, which permits further conversions.
    if table.columns[column_index].target_type.is_some()
        || (existing_column.is_some() && !layout.is_created_by_litepost())
    {
        codec.mark_type_as_chosen(samples);
    }

    // MySQL sorts an enum by position but compares it as text, so its keys could not be read in pages.
    if let Some(enum_labels) = existing_column
        .and_then(|existing_column| existing_column.enum_labels.clone())
        .filter(|_| !is_key || server.dialect != MYSQL)
    {
        codec.set_enum_labels(enum_labels);
    }

    if is_key {
        // A UUID or a time has many spellings, or forms. A key column accepts only one, so that keys cannot collide.
        codec.choose_key_form(
            layout.current_record.as_ref().and_then(|current_record| current_record.forms.get(&name)),
            samples,
        );
        layout.planned_record.forms.extend(codec.key_form.clone().map(|form| (name.clone(), form)));
    }

    let time_sample = type_map.schema.time_sample(table, column_index);
    codec.has_unix_nanoseconds = time_sample.is_some_and(|sample| sample.has_unix_nanoseconds);

    Ok(ColumnLayout {
        name,
        sql_type,
        codec,
        is_key,
        is_generated: existing_column.is_some_and(|existing_column| existing_column.is_generated),
        change,
        recognised_unit: time_sample.and_then(|sample| sample.recognised_unit),
    })
}
