//! Drops litepost's tables from a source whose last replica was removed.
//!
//! Invariant: they are dropped in one transaction, and only if nothing in the file shows another use of them.

use std::path::Path;

use litepost::connection::{self, AccessMode};
use litepost::schema::{self, SchemaState};
use litepost_store::meta;
use rusqlite::Connection;

use super::{capture, settings};
use crate::Error;

/// Queries that find another use of the tables, and what each has found.
const USAGE_QUERIES: [(&str, &str); 4] = [
    ("change events use them", "SELECT 1 FROM main.litepost_meta WHERE name GLOB 'changes:*'"),
    (
        "the application has set limits for them",
        "SELECT 1 FROM main.litepost_meta WHERE name GLOB 'max_*' OR name GLOB 'sqloutbox_*'",
    ),
    (
        "the application has written events",
        "SELECT 1 FROM main.litepost_version UNION ALL SELECT 1 FROM main.litepost_dead",
    ),
    ("the outbox has moved", "SELECT 1 FROM main.sqlite_schema WHERE name = 'litepost_moved_events'"),
];

/// What happened to litepost's tables.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum UninstallOutcome {
    /// The file has none.
    Absent,
    /// They were dropped.
    Dropped,
    /// They were kept, for this reason.
    InUse(String),
    /// They were kept although nothing has used them, because the application may have created them.
    Unclaimed,
}

/// Drops litepost's tables if they are unused, and a replica has created them or `any_creator` is set.
pub fn uninstall(database: &Path, any_creator: bool) -> Result<UninstallOutcome, Error> {
    let source = connection::open(database, AccessMode::ReadWrite)?;
    let tx = litepost::write_lock::begin(&source)?;

    let removed_replicas = [];
    let outcome = decide_outcome(&tx, &removed_replicas, any_creator)?;
    // There is nothing to drop or to rewrite.
    if !matches!(schema::version(&tx)?, SchemaState::Current(_)) {
        return Ok(outcome);
    }

    if outcome == UninstallOutcome::Dropped {
        // With no replica left, this removes the triggers.
        let tables_to_recopy = std::collections::BTreeSet::new();
        capture::install_triggers(&tx, &tables_to_recopy)?;
        litepost_table_names()
            .iter()
            .try_for_each(|table| tx.execute_batch(&format!("DROP TABLE IF EXISTS main.{table}")))?;
        tx.commit()?;
    } else {
        drop(tx);
        // The tables stay, so rewrite any definitions that schema tools cannot parse.
        schema::reformat(&source)?;
    }
    Ok(outcome)
}

/// What [`uninstall()`] would do after the removal of `removed_replicas`. Changes nothing.
pub fn plan_uninstall(
    database: &Path,
    removed_replicas: &[&str],
    any_creator: bool,
) -> Result<UninstallOutcome, Error> {
    decide_outcome(&connection::open(database, AccessMode::ReadOnly)?, removed_replicas, any_creator)
}

fn decide_outcome(
    source: &Connection,
    removed_replicas: &[&str],
    any_creator: bool,
) -> Result<UninstallOutcome, Error> {
    Ok(match schema::version(source)? {
        SchemaState::Absent => UninstallOutcome::Absent,
        SchemaState::Older(found) => {
            return Err(litepost::StoreError::SchemaOlder { found, known: schema::VERSION }.into());
        }
        SchemaState::Current(_) => match find_other_use(source, removed_replicas)? {
            Some(reason) => UninstallOutcome::InUse(reason),
            None if any_creator || settings::get_text(source, meta::REPLICA_CREATED_OUTBOX)?.is_some() => {
                UninstallOutcome::Dropped
            }
            // They are unused, but stay because the application may have created them.
            None => UninstallOutcome::Unclaimed,
        },
        _ => UninstallOutcome::InUse("they are damaged or from a newer litepost".to_owned()),
    })
}

fn litepost_table_names() -> Vec<String> {
    let created_table_name =
        |sql: &String| Some(sql.strip_prefix("CREATE TABLE ")?.split_whitespace().next()?.to_owned());
    schema::statements().iter().filter_map(created_table_name).collect()
}

/// The reason why litepost's tables must stay; `None` if nothing but `removed_replicas` uses them.
fn find_other_use(tx: &Connection, removed_replicas: &[&str]) -> Result<Option<String>, Error> {
    let returns_row = |sql: &str| tx.prepare(sql)?.exists([]);
    let stays = |destination: &String| !removed_replicas.contains(&destination.as_str());
    if settings::list_replicas(tx)?.iter().any(|(destination, _)| stays(destination)) {
        return Ok(Some("another replica uses them".to_owned()));
    }
    if litepost::export::has_events(tx)? {
        return Ok(Some("the application has written events".to_owned()));
    }

    let sql = "SELECT destination FROM main.litepost_cursor";
    if crate::catalog::query_rows(tx, sql, (), |row| crate::catalog::column_text(row, 0))?.iter().any(stays) {
        return Ok(Some("another destination uses them".to_owned()));
    }

    for (reason, sql) in USAGE_QUERIES {
        if returns_row(sql)? {
            return Ok(Some(reason.to_owned()));
        }
    }
    if settings::has_table(tx, "django_migrations")?
        && returns_row("SELECT 1 FROM main.django_migrations WHERE app = 'litepost'").unwrap_or(false)
    {
        return Ok(Some("a Django migration has created them".to_owned()));
    }

    // Look for a view, trigger or other object whose definition mentions one of the tables.
    // litepost's own objects do not count, and none of them is a view.
    let sql = "SELECT type || ' ' || name, lower(sql) FROM main.sqlite_schema \
               WHERE sql LIKE '%litepost%' AND (name NOT GLOB 'litepost_*' OR tbl_name NOT GLOB 'litepost_*' OR type = 'view')";
    let objects = crate::catalog::query_rows(tx, sql, (), |row| {
        Ok((crate::catalog::column_text(row, 0)?, crate::catalog::column_text(row, 1)?))
    })?;
    let litepost_tables = litepost_table_names();
    let dependent_object = objects.into_iter().find(|(_, sql)| litepost_tables.iter().any(|table| sql.contains(table)));
    Ok(dependent_object.map(|(object, _)| format!("the {object} uses them")))
}
