//! Names what a replica leaves behind in the source, so that nobody moves an application without it unknowingly.

use rusqlite::Connection;

use super::{Replication, identity};
use crate::catalog::SkippedTable;
use crate::destination::{Obstacle, UNCOPIED_HINT, UNCOPIED_REASON};
use crate::table::Table;
use crate::{Error, ReplicationOptions, catalog};

/// Tables with the columns of an inbox, whatever their names.
const FIND_INBOXES_SQL: &str = "SELECT t.name FROM main.sqlite_master AS t WHERE t.type = 'table' AND t.rootpage > 0 AND 3 = \
    (SELECT count(*) FROM pragma_table_info(t.name) AS c WHERE c.name IN ('scope', 'message_id', 'processed_at')) ORDER BY 1";

/// Everything that is not part of `replicated_tables`, as "what: why".
pub(super) fn describe_omitted_objects(
    source: &Connection,
    options: &ReplicationOptions,
    replicated_tables: &[Table],
) -> Result<Vec<String>, Error> {
    let uses_shared_tables = false;
    let full_catalog = identity::read_catalog_for_replica(source, options, uses_shared_tables)?;

    let mut descriptions: Vec<String> =
        full_catalog.skipped.iter().map(|skipped| format!("table {}: {}", skipped.name, skipped.reason)).collect();
    for table in &full_catalog.tables {
        match replicated_tables.iter().find(|replicated_table| replicated_table.name == table.name) {
            Some(replicated_table) => describe_excluded_columns(table, replicated_table, &mut descriptions),
            None => descriptions.push(format!("table {}: it is not among the selected tables", table.name)),
        }
    }
    Ok(descriptions)
}

/// The source's tables that a comparison leaves out on purpose, each with the reason.
pub(super) fn ignored_tables(replication: &Replication, source: &Connection) -> Result<Vec<SkippedTable>, Error> {
    let ignored_table = |name: &String, reason: &str| SkippedTable { name: name.clone(), reason: reason.to_owned() };

    let catalog = replication.read_catalog(source)?;
    let shape = replication.read_source_shape(source)?;
    let names = catalog.tables.iter().map(|table| &table.name).chain(catalog.skipped.iter().map(|table| &table.name));
    let mut tables: Vec<SkippedTable> = names
        .filter(|name| shape.table_index(name).is_none() && shape.skipped.iter().all(|table| table.name != **name))
        .map(|name| ignored_table(name, "it is not among the selected tables"))
        .collect();

    for name in find_inbox_tables(source)?.iter().filter(|name| name.to_ascii_lowercase().starts_with("litepost_")) {
        tables.push(ignored_table(name, "litepost's own tables are not replicated"));
    }

    // A target that many sources share has no migration history of its own.
    if replication.shared_source.is_none() {
        let mut target = replication.connect_target(source)?;
        let plan = target.plan(&shape.schema)?;
        // An uncopied table only has the name of a history. It holds the application's data, so it is not ignored.
        let migration_histories = plan.histories.iter().filter(|name| !target.uncopied_tables().contains(name));
        tables.extend(
            migration_histories
                .map(|name| ignored_table(name, "it is taken for the migration history of the target's schema")),
        );
    }
    Ok(tables)
}

/// Names the selected tables that the target would lack.
pub(super) fn skipped_tables_obstacle(skipped: &[SkippedTable]) -> Option<Obstacle> {
    let tables: Vec<String> = skipped.iter().map(|table| format!("{} ({})", table.name, table.reason)).collect();
    (!tables.is_empty()).then(|| {
        Obstacle::new(
            format!("the target would lack tables that cannot be followed: {}", tables.join(", ")),
            "to move without one, replicate with --exclude TABLE first; for a virtual table that includes its data tables",
        )
    })
}

/// Fails if the replica leaves one of the application's tables alone, because it has the name of a migration history.
pub(super) fn require_all_tables_copied(replication: &Replication, source: &Connection) -> Result<(), Error> {
    let mut target = replication.connect_target(source)?;
    target.plan(&replication.read_source_shape(source)?.schema)?;

    match target.uncopied_tables().first() {
        Some(name) => Err(Error::Refused {
            message: format!("table {name} is not copied, because {UNCOPIED_REASON}"),
            hint: UNCOPIED_HINT.into(),
        }),
        None => Ok(()),
    }
}

/// The foreign keys of `replicated_tables` that existing rows violate, as "what: why".
pub(super) fn describe_foreign_key_violations(source: &Connection, replicated_tables: &[Table]) -> Vec<String> {
    let violations_of = |table: &Table| {
        let sql = "SELECT DISTINCT parent FROM pragma_foreign_key_check(?1, 'main')";
        // The check fails for a key without a unique parent, which the target refuses too.
        let parents =
            catalog::query_rows(source, sql, [&table.name], |row| catalog::column_text(row, 0)).unwrap_or_default();
        let describe_violation = |parent: String| {
            format!(
                "checking existing rows against the foreign key from {} to {parent}: some have no parent",
                table.name
            )
        };
        parents.into_iter().map(describe_violation).collect::<Vec<_>>()
    };
    replicated_tables.iter().filter(|table| !table.foreign_keys.is_empty()).flat_map(violations_of).collect()
}

/// The source's inbox tables.
pub(super) fn find_inbox_tables(source: &Connection) -> Result<Vec<String>, Error> {
    Ok(catalog::query_rows(source, FIND_INBOXES_SQL, (), |row| catalog::column_text(row, 0))?)
}

/// Adds a description of each excluded column of `full_table`, and of what depends on one.
fn describe_excluded_columns(full_table: &Table, replicated_table: &Table, descriptions: &mut Vec<String>) {
    const REASON: &str = "it uses an excluded column";
    let table = &full_table.name;

    for column in &full_table.columns {
        match replicated_table.columns.iter().find(|kept_column| kept_column.name == column.name) {
            None => descriptions.push(format!("column {table}.{}: it is excluded", column.name)),
            Some(kept_column) if kept_column.generated != column.generated => {
                descriptions.push(format!("the expression of the generated column {table}.{}: {REASON}", column.name));
            }
            Some(_) => {}
        }
    }

    for index in full_table.indexes.iter().filter(|index| !replicated_table.indexes.contains(index)) {
        let unique = if index.unique { "unique " } else { "" };
        let parts: Vec<&str> =
            index.parts.iter().map(|part| part.column.as_deref().unwrap_or(&part.expression)).collect();
        descriptions.push(format!("the {unique}index on {table} ({}): {REASON}", parts.join(", ")));
    }

    let dropped_checks = full_table.checks.iter().filter(|check| !replicated_table.checks.contains(check));
    descriptions.extend(dropped_checks.map(|check| format!("CHECK ({check}) on {table}: {REASON}")));
}
