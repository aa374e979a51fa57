//! Applies a user's choice of tables, columns and types to a catalog.

use litepost_core::hint;

use super::{Catalog, SHADOW_TABLE_REASON, SkippedTable, columns_used};
use crate::table::{Column, Table};
use crate::{Error, ReplicationOptions};

/// The chosen tables, without their excluded columns and with their target types.
///
/// Indexes, checks and foreign keys that use something left out are removed, and a generated column that does so
/// becomes an ordinary one. REPLACE still deletes the rows that conflict in a removed unique index, so the triggers
/// that look for such rows must be built from the whole catalog.
///
/// A name that matches nothing is an error.
pub fn select(catalog: &Catalog, options: &ReplicationOptions) -> Result<Catalog, Error> {
    let excluded_tables = options.exclude.iter().filter(|path| !path.contains('.'));
    for name in options.tables.iter().flatten().chain(excluded_tables) {
        if !catalog.contains_table(name) {
            return Err(Error::Refused {
                message: format!("the source has no table {name:?}"),
                hint: hint!("its tables are: {}", join_names(catalog.tables.iter().map(|table| &table.name))),
            });
        }
    }

    // The remaining exclusions, and all types, are given as `table.column`.
    for path in options.exclude.iter().filter(|path| !catalog.contains_table(path)).chain(options.types.keys()) {
        let has_column =
            |table: &Table| table.columns.iter().any(|column| path_names_column(path, &table.name, column));
        if !catalog.tables.iter().any(has_column) {
            let hint = match catalog.tables.iter().find(|table| column_name_in_path(path, &table.name).is_some()) {
                Some(table) => format!(
                    "the columns of {} are: {}",
                    table.name,
                    join_names(table.columns.iter().map(|column| &column.name))
                ),
                None => "write it as table.column, for a table that can be replicated".to_owned(),
            };
            return Err(Error::Refused { message: format!("the source has no column {path:?}"), hint: hint.into() });
        }
    }

    select_existing(catalog, options)
}

/// Like [`select`], but ignores names that match nothing, as happens during and after a migration.
pub fn select_existing(catalog: &Catalog, options: &ReplicationOptions) -> Result<Catalog, Error> {
    let selected_tables = catalog.tables.iter().filter(|table| options.selects_table(&table.name));
    let mut tables =
        selected_tables.map(|table| apply_column_options(table, options)).collect::<Result<Vec<_>, _>>()?;

    // Keep only the foreign keys whose columns are selected on both sides.
    for child_index in 0..tables.len() {
        let mut foreign_keys = std::mem::take(&mut tables[child_index].foreign_keys);
        foreign_keys.retain(|foreign_key| {
            foreign_key.columns.len() == foreign_key.parent_columns.len()
                && has_columns(&tables[child_index], &foreign_key.columns)
                && tables
                    .iter()
                    .any(|parent| parent.name == foreign_key.parent && has_columns(parent, &foreign_key.parent_columns))
        });
        tables[child_index].foreign_keys = foreign_keys;
    }

    // The data tables of a virtual table are named after it, and are excluded with it.
    let is_shadow_of_excluded_table = |skipped: &SkippedTable| {
        let name = skipped.name.to_ascii_lowercase();
        let is_name_prefix = |path: &String| name.starts_with(&format!("{}_", path.to_ascii_lowercase()));
        skipped.reason == SHADOW_TABLE_REASON && options.exclude.iter().any(is_name_prefix)
    };
    let skipped = catalog
        .skipped
        .iter()
        .filter(|skipped| options.selects_table(&skipped.name) && !is_shadow_of_excluded_table(skipped));
    // `keyless` is for tables that have yet to be given a key; a selection has none.
    Ok(Catalog { tables, skipped: skipped.cloned().collect(), keyless: Vec::new() })
}

/// `full_table` with its target types, and without the excluded columns and whatever uses them.
fn apply_column_options(full_table: &Table, options: &ReplicationOptions) -> Result<Table, Error> {
    let is_excluded = |column: &Column| {
        let is_key = full_table.key.iter().any(|index| full_table.columns[*index].name == column.name);
        // An exclusion also covers the working copy that a migration makes of its table.
        let excludes_column = |path: &String| {
            path_names_column(path, &full_table.name, column)
                || (!is_key && path_names_original_column(path, &full_table.name, column))
        };
        options.exclude.iter().any(excludes_column)
    };
    let excluded_flags: Vec<bool> = full_table.columns.iter().map(is_excluded).collect();
    if let Some(column) = full_table.key.iter().find(|column| excluded_flags[**column]) {
        return Err(Error::Refused {
            message: format!(
                "cannot exclude {}.{}: it is part of the primary key",
                full_table.name, full_table.columns[*column].name
            ),
            hint: "keep the column, or leave out the whole table".into(),
        });
    }

    let uses_excluded_column =
        |expression: &str| columns_used(full_table, expression).into_iter().any(|column| excluded_flags[column]);
    let mut table = full_table.clone();
    table.columns.retain(|column| !is_excluded(column));
    for column in &mut table.columns {
        let type_override = options.types.iter().find(|(path, _)| path_names_column(path, &full_table.name, column));
        column.target_type = type_override.map(|(_, target_type)| target_type.clone());
        column.generated.take_if(|expression| uses_excluded_column(expression));
    }

    // The key holds positions of columns, which shift when earlier columns are removed.
    for position in &mut table.key {
        *position = excluded_flags[..*position].iter().filter(|is_excluded| !**is_excluded).count();
    }

    table.indexes.retain(|index| {
        !index.parts.iter().map(|part| &part.expression).chain(&index.predicate).any(|text| uses_excluded_column(text))
    });
    table.checks.retain(|check| !uses_excluded_column(check));
    Ok(table)
}

/// Whether `path` is `table.column`. Either name may contain dots.
pub(super) fn path_names_column(path: &str, table: &str, column: &Column) -> bool {
    column_name_in_path(path, table).is_some_and(|name| name.eq_ignore_ascii_case(&column.name))
}

/// Whether `path` names the same column in the table of which `table` seems to be a migration's working copy.
fn path_names_original_column(path: &str, table: &str, column: &Column) -> bool {
    const AFFIXES: [&str; 11] = ["", "v", "new", "old", "tmp", "temp", "copy", "bak", "backup", "orig", "alembic"];
    let path = path.to_ascii_lowercase();
    let table = table.to_ascii_lowercase();
    let Some(original_table) = path.strip_suffix(&format!(".{}", column.name.to_ascii_lowercase())) else {
        return false;
    };

    let is_affix = |text: &str| text.split(|c: char| !c.is_alphabetic()).all(|word| AFFIXES.contains(&word));
    // Rails puts an `a` before the name.
    table.strip_prefix('a') == Some(original_table)
        || table
            .match_indices(original_table)
            .any(|(start, _)| is_affix(&table[..start]) && is_affix(&table[start + original_table.len()..]))
}

/// The column that `path` names, if it has the form `table.column` for this table.
pub(crate) fn column_name_in_path<'a>(path: &'a str, table: &str) -> Option<&'a str> {
    let (table_part, rest) = path.split_at_checked(table.len())?;
    rest.strip_prefix('.').filter(|_| table_part.eq_ignore_ascii_case(table))
}

fn has_columns(table: &Table, names: &[String]) -> bool {
    names.iter().all(|name| table.columns.iter().any(|column| column.name == *name))
}

fn join_names<'a>(names: impl Iterator<Item = &'a String>) -> String {
    let names: Vec<&str> = names.map(String::as_str).collect();
    if names.is_empty() { "(none)".to_owned() } else { names.join(", ") }
}
