//! Applies a user's choice of tables, columns and types to a catalog.

use super::{Catalog, SHADOW, SkippedTable, columns_used};
use crate::table::{Column, Table};
use crate::{Error, ReplicationOptions};

/// The chosen tables, without their excluded columns and with their target types.
///
/// Indexes, checks and foreign keys that use something left out are removed, and a generated column that does so
/// becomes an ordinary one. A removed unique index still evicts rows, so probes need the table of the whole catalog.
///
/// A name that matches nothing is an error.
pub fn select(catalog: &Catalog, options: &ReplicationOptions) -> Result<Catalog, Error> {
    let excluded_tables = options.exclude.iter().filter(|path| !path.contains('.'));
    for name in options.tables.iter().flatten().chain(excluded_tables) {
        if !catalog.has(name) {
            return Err(Error::Refused {
                message: format!("the source has no table {name:?}"),
                hint: format!("its tables are: {}", list(catalog.tables.iter().map(|table| &table.name))),
            });
        }
    }
    for path in options.exclude.iter().filter(|path| !catalog.has(path)).chain(options.types.keys()) {
        if !catalog.tables.iter().any(|table| table.columns.iter().any(|column| names(path, &table.name, column))) {
            let hint = match catalog.tables.iter().find(|table| column_part(path, &table.name).is_some()) {
                Some(table) => format!(
                    "the columns of {} are: {}",
                    table.name,
                    list(table.columns.iter().map(|column| &column.name))
                ),
                None => "write it as table.column, for a table that can be replicated".to_owned(),
            };
            return Err(Error::Refused { message: format!("the source has no column {path:?}"), hint });
        }
    }
    select_existing(catalog, options)
}

/// Like [`select`], but ignores names that match nothing, as happens during and after a migration.
pub fn select_existing(catalog: &Catalog, options: &ReplicationOptions) -> Result<Catalog, Error> {
    let chosen = catalog.tables.iter().filter(|table| options.takes(&table.name));
    let mut tables = chosen.map(|table| narrow(table, options)).collect::<Result<Vec<_>, _>>()?;
    for child in 0..tables.len() {
        let mut keys = std::mem::take(&mut tables[child].foreign_keys);
        keys.retain(|key| {
            key.columns.len() == key.parent_columns.len()
                && has_columns(&tables[child], &key.columns)
                && tables.iter().any(|parent| parent.name == key.parent && has_columns(parent, &key.parent_columns))
        });
        tables[child].foreign_keys = keys;
    }
    let follows_owner = |skipped: &SkippedTable| {
        let name = skipped.name.to_ascii_lowercase();
        let owns = |path: &String| name.starts_with(&format!("{}_", path.to_ascii_lowercase()));
        skipped.reason == SHADOW && options.exclude.iter().any(owns)
    };
    let skipped = catalog.skipped.iter().filter(|skipped| options.takes(&skipped.name) && !follows_owner(skipped));
    Ok(Catalog { tables, skipped: skipped.cloned().collect(), keyless: Vec::new() })
}

fn narrow(whole: &Table, options: &ReplicationOptions) -> Result<Table, Error> {
    let is_excluded = |column: &Column| {
        let is_key = whole.key.iter().any(|at| whole.columns[*at].name == column.name);
        let excludes =
            |path: &String| names(path, &whole.name, column) || (!is_key && names_original(path, &whole.name, column));
        options.exclude.iter().any(excludes)
    };
    let excluded: Vec<bool> = whole.columns.iter().map(is_excluded).collect();
    if let Some(column) = whole.key.iter().find(|column| excluded[**column]) {
        return Err(Error::Refused {
            message: format!(
                "cannot exclude {}.{}: it is part of the primary key",
                whole.name, whole.columns[*column].name
            ),
            hint: "keep the column, or leave out the whole table".to_owned(),
        });
    }
    let is_broken = |expression: &str| columns_used(whole, expression).into_iter().any(|column| excluded[column]);
    let mut table = whole.clone();
    table.columns.retain(|column| !is_excluded(column));
    for column in &mut table.columns {
        let chosen = options.types.iter().find(|(path, _)| names(path, &whole.name, column));
        column.target_type = chosen.map(|(_, target_type)| target_type.clone());
        column.generated.take_if(|expression| is_broken(expression));
    }
    for column in &mut table.key {
        *column = excluded[..*column].iter().filter(|excluded| !**excluded).count();
    }
    table.indexes.retain(|index| {
        !index.parts.iter().map(|part| &part.expression).chain(&index.predicate).any(|text| is_broken(text))
    });
    table.checks.retain(|check| !is_broken(check));
    Ok(table)
}

/// Whether `path` is `table.column`. Either name may contain dots.
pub(super) fn names(path: &str, table: &str, column: &Column) -> bool {
    column_part(path, table).is_some_and(|name| name.eq_ignore_ascii_case(&column.name))
}

/// Whether `path` names the same column in the table of which `table` seems to be a migration's working copy.
fn names_original(path: &str, table: &str, column: &Column) -> bool {
    const AFFIXES: [&str; 11] = ["", "v", "new", "old", "tmp", "temp", "copy", "bak", "backup", "orig", "alembic"];
    let (path, table) = (path.to_ascii_lowercase(), table.to_ascii_lowercase());
    let Some(original) = path.strip_suffix(&format!(".{}", column.name.to_ascii_lowercase())) else { return false };
    let is_affix = |text: &str| text.split(|c: char| !c.is_alphabetic()).all(|word| AFFIXES.contains(&word));
    // Rails puts an `a` before the name.
    table.strip_prefix('a') == Some(original)
        || table
            .match_indices(original)
            .any(|(at, _)| is_affix(&table[..at]) && is_affix(&table[at + original.len()..]))
}

pub(crate) fn column_part<'a>(path: &'a str, table: &str) -> Option<&'a str> {
    let (start, rest) = path.split_at_checked(table.len())?;
    rest.strip_prefix('.').filter(|_| start.eq_ignore_ascii_case(table))
}

fn has_columns(table: &Table, names: &[String]) -> bool {
    names.iter().all(|name| table.columns.iter().any(|column| column.name == *name))
}

fn list<'a>(names: impl Iterator<Item = &'a String>) -> String {
    let names: Vec<&str> = names.map(String::as_str).collect();
    if names.is_empty() { "(none)".to_owned() } else { names.join(", ") }
}
