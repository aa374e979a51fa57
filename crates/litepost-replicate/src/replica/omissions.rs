//! Names what a replica leaves behind in the source, so that nobody moves an application without it unknowingly.

use rusqlite::Connection;

use super::{Replication, identity};
use crate::catalog::SkippedTable;
use crate::destination::{UNCOPIED_HINT, UNCOPIED_REASON};
use crate::table::Table;
use crate::{Error, ReplicationOptions, catalog};

/// Tables with the columns of an inbox, whatever their names.
const INBOXES: &str = "SELECT t.name FROM main.sqlite_master AS t WHERE t.type = 'table' AND t.rootpage > 0 AND 3 = \
    (SELECT count(*) FROM pragma_table_info(t.name) AS c WHERE c.name IN ('scope', 'message_id', 'processed_at')) ORDER BY 1";

/// Everything that is not part of `replicated`, as "what: why".
pub(super) fn list(
    source: &Connection,
    options: &ReplicationOptions,
    replicated: &[Table],
) -> Result<Vec<String>, Error> {
    let whole = identity::catalog_for(source, options, false)?;
    let mut omitted: Vec<String> =
        whole.skipped.iter().map(|skipped| format!("table {}: {}", skipped.name, skipped.reason)).collect();
    for table in &whole.tables {
        match replicated.iter().find(|part| part.name == table.name) {
            Some(part) => excluded(table, part, &mut omitted),
            None => omitted.push(format!("table {}: it is not among the selected tables", table.name)),
        }
    }
    Ok(omitted)
}

/// See [`Replication::ignored_tables`].
pub(super) fn ignored_tables(replication: &Replication, source: &Connection) -> Result<Vec<SkippedTable>, Error> {
    let ignore = |name: &String, reason: &str| SkippedTable { name: name.clone(), reason: reason.to_owned() };

    let catalog = replication.catalog(source)?;
    let shape = replication.stored_shape(source)?;
    let names = catalog.tables.iter().map(|table| &table.name).chain(catalog.skipped.iter().map(|table| &table.name));
    let mut tables: Vec<SkippedTable> = names
        .filter(|name| shape.find(name).is_none() && shape.skipped.iter().all(|table| table.name != **name))
        .map(|name| ignore(name, "it is not among the selected tables"))
        .collect();

    for name in inboxes(source)?.iter().filter(|name| name.to_ascii_lowercase().starts_with("litepost_")) {
        tables.push(ignore(name, "litepost's own tables are not replicated"));
    }

    // A target that many sources share has no history of its own.
    if replication.member.is_none() {
        let mut target = replication.connect(source)?;
        let plan = target.plan(&shape.schema)?;
        let histories = plan.histories.iter().filter(|name| !target.uncopied_tables().contains(name));
        tables
            .extend(histories.map(|name| ignore(name, "it is taken for the migration history of the target's schema")));
    }
    Ok(tables)
}

/// Fails if the replica leaves one of the application's tables alone, because it has the name of a migration history.
pub(super) fn require_copied(replication: &Replication, source: &Connection) -> Result<(), Error> {
    let mut target = replication.connect(source)?;
    target.plan(&replication.stored_shape(source)?.schema)?;

    match target.uncopied_tables().first() {
        Some(name) => Err(Error::Refused {
            message: format!("table {name} is not copied, because {UNCOPIED_REASON}"),
            hint: UNCOPIED_HINT.to_owned(),
        }),
        None => Ok(()),
    }
}

/// The foreign keys of `replicated` that existing rows violate, as "what: why".
pub(super) fn orphans(source: &Connection, replicated: &[Table]) -> Vec<String> {
    let of = |table: &Table| {
        let sql = "SELECT DISTINCT parent FROM pragma_foreign_key_check(?1, 'main')";
        // The check fails for a key without a unique parent, which the target refuses too.
        let parents = catalog::rows(source, sql, [&table.name], |row| catalog::text(row, 0)).unwrap_or_default();
        let line = |parent: String| {
            format!(
                "checking existing rows against the foreign key from {} to {parent}: some have no parent",
                table.name
            )
        };
        parents.into_iter().map(line).collect::<Vec<_>>()
    };
    replicated.iter().filter(|table| !table.foreign_keys.is_empty()).flat_map(of).collect()
}

/// The source's inbox tables.
pub(super) fn inboxes(source: &Connection) -> Result<Vec<String>, Error> {
    Ok(catalog::rows(source, INBOXES, (), |row| catalog::text(row, 0))?)
}

/// The excluded columns of `whole`, and what depends on them.
fn excluded(whole: &Table, part: &Table, omitted: &mut Vec<String>) {
    const WHY: &str = "it uses an excluded column";
    let table = &whole.name;
    for column in &whole.columns {
        match part.columns.iter().find(|kept| kept.name == column.name) {
            None => omitted.push(format!("column {table}.{}: it is excluded", column.name)),
            Some(kept) if kept.generated != column.generated => {
                omitted.push(format!("the expression of the generated column {table}.{}: {WHY}", column.name));
            }
            Some(_) => {}
        }
    }
    for index in whole.indexes.iter().filter(|index| !part.indexes.contains(index)) {
        let unique = if index.unique { "unique " } else { "" };
        let parts: Vec<&str> =
            index.parts.iter().map(|part| part.column.as_deref().unwrap_or(&part.expression)).collect();
        omitted.push(format!("the {unique}index on {table} ({}): {WHY}", parts.join(", ")));
    }
    let checks = whole.checks.iter().filter(|check| !part.checks.contains(check));
    omitted.extend(checks.map(|check| format!("CHECK ({check}) on {table}: {WHY}")));
}
