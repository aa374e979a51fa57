//! What is in a sqloutbox file, without touching it: for `litepost import --dry-run` and its report.
//!
//! Invariant: reads only.

use rusqlite::{Connection, OptionalExtension as _, params};
use serde::Serialize;

use super::chain::{ChainBreak, ChainChecker};
use super::layout::SqloutboxTables;
use super::receipts;
use crate::cached::CachedStatements as _;
use crate::error::{ErrorContext as _, StoreError};

const DOING: &str = "inspecting sqloutbox rows";

/// A summary of sqloutbox's data in one file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SqloutboxSurvey {
    /// Its namespaces, by name.
    pub namespaces: Vec<NamespaceSurvey>,
}

/// A summary of one namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct NamespaceSurvey {
    /// Its name.
    pub namespace: String,
    /// Rows that wait for delivery.
    pub pending: u64,
    /// Rows that were delivered but not deleted.
    pub leftovers: u64,
    /// Dead letters.
    pub dead: u64,
    /// Receipts in the sync log.
    pub receipts: u64,
    /// Receipts that were imported into litepost's tables.
    pub imported: u64,
    /// The high-water mark, when there is one.
    pub hwm: Option<i64>,
    /// What is wrong with the chain of the pending rows.
    pub findings: Vec<ChainBreak>,
}

/// The namespaces of the queue, of the sync log and of the dead letters. Hops from name to name: a backlog of any length costs nothing.
pub(super) fn namespaces(connection: &Connection, layout: SqloutboxTables) -> Result<Vec<String>, StoreError> {
    let read = |sql: &str| -> Result<Vec<String>, StoreError> { connection.rows(DOING, sql, [], |row| row.get(0)) };
    let mut found = read(
        "WITH RECURSIVE names(n) AS (SELECT min(namespace) FROM main.outbox_queue UNION ALL \
         SELECT (SELECT min(namespace) FROM main.outbox_queue WHERE namespace > n) FROM names WHERE n IS NOT NULL) \
         SELECT n FROM names WHERE typeof(n) = 'text'",
    )?;
    found.extend(read(
        "WITH RECURSIVE names(n) AS (SELECT min(namespace) FROM main.outbox_sync_log UNION ALL \
         SELECT (SELECT min(namespace) FROM main.outbox_sync_log WHERE namespace > n) FROM names WHERE n IS NOT NULL) \
         SELECT n FROM names WHERE typeof(n) = 'text'",
    )?);
    if layout.dead {
        found.extend(read(
            "WITH RECURSIVE names(n) AS (SELECT min(namespace) FROM main.outbox_dead_log UNION ALL \
             SELECT (SELECT min(namespace) FROM main.outbox_dead_log WHERE namespace > n) FROM names \
             WHERE n IS NOT NULL) SELECT n FROM names WHERE typeof(n) = 'text'",
        )?);
    }
    // No topic is empty or has a NUL.
    found.retain(|name| !name.is_empty() && !name.contains('\0'));
    found.sort();
    found.dedup();
    Ok(found)
}

/// The newest row that waits in sqloutbox's queue; 0 when there is none.
pub fn newest_waiting(connection: &Connection) -> Result<i64, StoreError> {
    if SqloutboxTables::read(connection)?.is_none() {
        return Ok(0);
    }
    connection.value(DOING, "SELECT coalesce(max(seq), 0) FROM main.outbox_queue WHERE synced = 0", [])
}

/// How many rows wait in each namespace of sqloutbox's queue; only those that have any.
pub fn waiting(connection: &Connection) -> Result<Vec<(String, i64)>, StoreError> {
    waiting_up_to(connection, i64::MAX)
}

/// As [`waiting`], but only rows numbered up to `last`, so that the counts reach zero even while a producer keeps writing.
pub fn waiting_up_to(connection: &Connection, last: i64) -> Result<Vec<(String, i64)>, StoreError> {
    let Some(layout) = SqloutboxTables::read(connection)? else { return Ok(Vec::new()) };
    let mut all = Vec::new();
    for namespace in namespaces(connection, layout)? {
        let pending = "SELECT count(*) FROM main.outbox_queue WHERE namespace = ?1 AND synced = 0 AND seq <= ?2";
        let count: i64 = connection.value(DOING, pending, params![namespace, last])?;
        if count > 0 {
            all.push((namespace, count));
        }
    }
    Ok(all)
}

const PENDING: &str = "SELECT count(*) FROM main.outbox_queue WHERE namespace = ?1 AND synced = 0";

fn count(connection: &Connection, sql: &str, namespace: &str) -> Result<u64, StoreError> {
    let number: i64 = connection.value(DOING, sql, [namespace])?;
    Ok(u64::try_from(number).unwrap_or(0))
}

/// Summarises sqloutbox's data in the file; `None` if it has no sqloutbox queue.
pub fn survey(connection: &Connection) -> Result<Option<SqloutboxSurvey>, StoreError> {
    let snapshot = connection.unchecked_transaction().doing(DOING)?;
    let Some(layout) = SqloutboxTables::read(&snapshot)? else { return Ok(None) };
    let mut all = SqloutboxSurvey::default();
    let brought = if layout.taken { receipts::totals(&snapshot)? } else { Vec::new() };
    let mut names = namespaces(&snapshot, layout)?;
    names.extend(brought.iter().map(|(namespace, _)| namespace.clone()));
    names.sort();
    names.dedup();
    for namespace in names {
        let imported = brought.iter().find(|(of, _)| *of == namespace).map_or(0, |(_, count)| *count);
        let imported = u64::try_from(imported).unwrap_or(0);
        all.namespaces.push(NamespaceSurvey { imported, ..of(&snapshot, layout, namespace)? });
    }
    snapshot.commit().doing(DOING)?;
    Ok(Some(all))
}

fn of(connection: &Connection, layout: SqloutboxTables, namespace: String) -> Result<NamespaceSurvey, StoreError> {
    let count = |sql: &str| count(connection, sql, &namespace);
    let hwm = if layout.hwm {
        let found = connection.query_row("SELECT hwm FROM main.outbox_hwm WHERE namespace = ?1", [&namespace], |row| {
            row.get::<_, Option<i64>>(0)
        });
        found.optional().doing(DOING)?.flatten()
    } else {
        None
    };
    let mut findings = Vec::new();
    {
        let mut chain = ChainChecker::new(connection, layout, &namespace);
        let mut statement = connection
            .prepare("SELECT seq, prev_seq FROM main.outbox_queue WHERE namespace = ?1 AND synced = 0 ORDER BY seq")
            .doing(DOING)?;
        let mut rows = statement.query([&namespace]).doing(DOING)?;
        while let Some(row) = rows.next().doing(DOING)? {
            findings.extend(chain.check_and_advance(row.get(0).doing(DOING)?, row.get(1).doing(DOING)?)?);
        }
    }
    Ok(NamespaceSurvey {
        pending: count(PENDING)?,
        leftovers: count("SELECT count(*) FROM main.outbox_queue WHERE namespace = ?1 AND synced = 1")?,
        dead: if layout.dead { count("SELECT count(*) FROM main.outbox_dead_log WHERE namespace = ?1")? } else { 0 },
        receipts: count("SELECT count(*) FROM main.outbox_sync_log WHERE namespace = ?1")?,
        imported: 0,
        hwm,
        findings,
        namespace,
    })
}
