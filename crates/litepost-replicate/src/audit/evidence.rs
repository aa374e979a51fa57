//! Decides which tables with change events may have been touched by unexplained schema statements.
//!
//! Invariant: a table is cleared only by a fact that rules out both triggers that were put back and a replaced last column.

use std::collections::BTreeMap;

use litepost::statements::READ_SETTING;
use litepost_store::meta;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use crate::catalog::{self, literal, quote, rows, text};
use crate::table::{Index, RowIdentity, Table};
use crate::{Error, changes};

/// A trigger that does nothing, and is created after those of change events. One that is put back follows it in
/// `sqlite_schema`, even after VACUUM. Only VACUUM, or putting the seal back too, closes the gap in the rowids before it.
const SEAL: &str = "litepost_change_seal";

/// The write lock may be held, so no more rows of a table, or of the log, are read.
const ROWS_MAX: i64 = 10_000;
const EVENTS_MAX: i64 = 500_000;

/// What is remembered from one audit to the next.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct AuditMarks {
    /// The rowid of [`SEAL`], if it had its gap.
    seal: Option<i64>,
    /// The end of the log.
    head: i64,
}

impl AuditMarks {
    pub(super) fn read(connection: &Connection) -> Result<Self, Error> {
        let order = SchemaObjectOrder::read(connection)?;
        let has_log = !order.newest.is_empty() && connection.table_exists(Some("main"), "litepost_outbox")?;
        let head = if has_log { litepost::operate::head(connection)?.0 } else { 0 };
        Ok(Self { seal: order.seal.filter(|_| order.has_gap), head })
    }
}

/// The rowids of objects in `sqlite_schema`.
#[derive(Default)]
struct SchemaObjectOrder {
    seal: Option<i64>,
    has_gap: bool,
    triggers: Vec<i64>,
    /// The newest change trigger of each table, by the table's name in lower case.
    newest: BTreeMap<String, i64>,
    indexes: BTreeMap<String, i64>,
}

impl SchemaObjectOrder {
    fn read(connection: &Connection) -> rusqlite::Result<Self> {
        let sql = "SELECT rowid, type, name FROM main.sqlite_master ORDER BY rowid";
        let (mut order, mut previous) = (Self::default(), 0);
        for (rowid, kind, name) in rows(connection, sql, (), |row| Ok((row.get(0)?, text(row, 1)?, text(row, 2)?)))? {
            if kind == "trigger" {
                order.triggers.push(rowid);
                order.newest.extend(changes::id_of(&name).map(|id| (id.to_owned(), rowid)));
                if name == SEAL {
                    (order.seal, order.has_gap) = (Some(rowid), rowid > previous + 1);
                }
            } else if kind == "index" {
                order.indexes.insert(name, rowid);
            }
            previous = rowid;
        }
        Ok(order)
    }
}

/// Whether the seal is in place, or is not needed.
pub(super) fn is_sealed(connection: &Connection) -> rusqlite::Result<bool> {
    SchemaObjectOrder::read(connection).map(|order| order.has_gap || order.newest.is_empty())
}

/// Makes the seal the newest object, or drops it if no table is captured. Needs the transaction that saves the audit.
pub(crate) fn renew_seal(tx: &Connection) -> rusqlite::Result<()> {
    tx.execute_batch(&format!("DROP TRIGGER IF EXISTS main.{SEAL}"))?;
    if SchemaObjectOrder::read(tx)?.newest.is_empty() {
        return Ok(());
    }
    let (gap, rest) = ("litepost_change_gap", "AFTER UPDATE OF name ON litepost_meta BEGIN SELECT 0; END");
    tx.execute_batch(&format!("CREATE TRIGGER {gap} {rest}; CREATE TRIGGER {SEAL} {rest}; DROP TRIGGER main.{gap}"))
}

/// The tables that may have changed without events since `then`. `unexplained` is `None` if the statements cannot be counted.
pub(super) fn suspects(
    snapshot: &Connection,
    then: &AuditMarks,
    unexplained: Option<u64>,
) -> Result<Vec<String>, Error> {
    let order = SchemaObjectOrder::read(snapshot)?;
    if order.newest.is_empty() || matches!(unexplained, Some(0 | 1)) {
        return Ok(Vec::new());
    }
    let has_log = snapshot.table_exists(Some("main"), "litepost_outbox")?;
    let (Some(seal), Some(unexplained), true) = (order.seal, unexplained, has_log) else {
        return Ok(order.newest.into_keys().collect());
    };
    let (now, catalog) = (AuditMarks::read(snapshot)?, catalog::read(snapshot)?);
    let has_moved = now.seal.is_none() || now.seal != then.seal;
    let writes = RowWriteCounts::read(snapshot, if then.head <= now.head { then.head } else { 0 })?;
    // A column can also be added under another name, and renamed once the old one is gone.
    let may_be_renamed = unexplained >= 3;
    let mut suspects = Vec::new();
    for (id, newest) in &order.newest {
        // To stay before the seal, a trigger must be put back together with all that follow it.
        let following = order.triggers.iter().filter(|rowid| (*newest..=seal).contains(rowid)).count();
        let mut is_suspect = *newest > seal || (has_moved && unexplained >= 2 * following as u64);
        if let Some(table) = catalog.table(id).filter(|_| !is_suspect) {
            let may_be_new = |index: &Index| {
                let is_later = order.indexes.get(&index.name).is_some_and(|rowid| *rowid > seal);
                !index.name.starts_with("sqlite_autoindex_") && (has_moved || is_later)
            };
            is_suspect = match replaceable_column(table) {
                // Its expression may be another one.
                _ if table.columns.last().is_some_and(|column| column.generated.is_some()) => {
                    looks_added(snapshot, table, table.columns.len() - 1)?
                }
                Some((last, default)) => {
                    // A column cannot be dropped before its indexes.
                    table.indexes.iter().filter(|index| uses(table, index, last)).all(may_be_new)
                        && (may_be_renamed || looks_added(snapshot, table, last)?)
                        && may_be_reset(
                            snapshot,
                            table,
                            (last, &default),
                            writes.of(snapshot, *newest)?,
                            may_be_renamed,
                        )?
                }
                None => false,
            };
        }
        suspects.extend(is_suspect.then(|| id.clone()));
    }
    Ok(suspects)
}

/// The last stored column and the SQL for its default, if it can be dropped and added again while the table has rows.
pub(crate) fn replaceable_column(table: &Table) -> Option<(usize, String)> {
    let stored = &table.columns[..table.columns.len() - usize::from(matches!(table.identity, RowIdentity::Rowid(_)))];
    let (last, column) = stored.iter().enumerate().rfind(|(_, column)| column.generated.is_none())?;
    let default = column.default.as_deref().map_or_else(|| "NULL".to_owned(), catalog::default_sql);
    let is_refused =
        (column.not_null && column.default.is_none()) || default.to_ascii_uppercase().starts_with("(CURRENT_");
    let is_key = table.has_primary_key() && table.key.contains(&last);
    (!is_refused && !is_key).then_some((last, default))
}

fn uses(table: &Table, index: &Index, column: usize) -> bool {
    index.parts.iter().any(|part| part.column.as_ref() == Some(&table.columns[column].name))
}

/// ADD COLUMN puts a comma and exactly one space before the column's name in the table's definition.
fn looks_added(snapshot: &Connection, table: &Table, column: usize) -> rusqlite::Result<bool> {
    const QUOTES: [char; 4] = ['"', '`', '\'', '['];
    let sql = "SELECT lower(sql) FROM main.sqlite_master WHERE type = 'table' AND name = ?1";
    let (definition, name) = (snapshot.query_row(sql, [&table.name], |row| text(row, 0))?, &table.columns[column].name);
    // A quote within a name may be doubled.
    let start = name.split(QUOTES).next().unwrap_or_default().to_ascii_lowercase();
    Ok(definition.match_indices(", ").any(|(at, _)| {
        let rest = &definition[at + 2..];
        rest.strip_prefix(QUOTES).unwrap_or(rest).starts_with(&start)
    }))
}

/// A new column has its default in every row that was not written since, and there were at most `writes`.
fn may_be_reset(
    snapshot: &Connection,
    table: &Table,
    (column, default): (usize, &str),
    writes: i64,
    may_be_renamed: bool,
) -> rusqlite::Result<bool> {
    // Old rows often have the default anyway.
    let order = table.rowid_name().map(|rowid| format!("ORDER BY {rowid} DESC")).unwrap_or_default();
    let (column, table) = (quote(&table.columns[column].name), quote(&table.name));
    let sql = format!(
        "SELECT count(*), count(*) FILTER (WHERE {column} IS NOT {default}) \
         FROM (SELECT {column} FROM main.{table} NOT INDEXED {order} LIMIT {ROWS_MAX})"
    );
    // A default that only the application can compute is not one that ADD COLUMN accepts.
    let Ok(mut statement) = snapshot.prepare(&sql) else { return Ok(false) };
    let (rows, filled): (i64, i64) = statement.query_row([], |row| Ok((row.get(0)?, row.get(1)?)))?;
    // Events have the values that were written under the column's own name.
    let may_lack_event = filled < rows || rows == ROWS_MAX || (rows > 0 && may_be_renamed);
    Ok(may_lack_event && filled <= writes)
}

/// The number of row writes after the position `after`, by topic. `None` if the log is too long to count them, or was pruned
/// since the migration.
struct RowWriteCounts(Option<Vec<(String, i64)>>);

impl RowWriteCounts {
    fn read(snapshot: &Connection, after: i64) -> rusqlite::Result<Self> {
        if snapshot.prepare(READ_SETTING)?.exists([meta::SCHEMA_UNSEEN_PRUNED])? {
            return Ok(Self(None));
        }
        let sql = "SELECT topic, count(*) FILTER (WHERE type IN ('row.created', 'row.updated')), count(*) \
            FROM (SELECT topic, type FROM main.litepost_outbox WHERE seq > ?1 LIMIT ?2) GROUP BY topic";
        let topics: Vec<(String, i64, i64)> =
            rows(snapshot, sql, (after, EVENTS_MAX), |row| Ok((text(row, 0)?, row.get(1)?, row.get(2)?)))?;
        let is_complete = topics.iter().map(|(.., events)| events).sum::<i64>() < EVENTS_MAX;
        Ok(Self(is_complete.then(|| topics.into_iter().map(|(topic, writes, _)| (topic, writes)).collect())))
    }

    /// Those on the topic of the trigger with this rowid.
    fn of(&self, snapshot: &Connection, trigger: i64) -> rusqlite::Result<i64> {
        let Some(topics) = &self.0 else { return Ok(i64::MAX) };
        let sql =
            snapshot.query_row("SELECT sql FROM main.sqlite_master WHERE rowid = ?1", [trigger], |row| text(row, 0))?;
        Ok(topics.iter().filter(|(topic, _)| sql.contains(&literal(topic))).map(|(_, writes)| writes).sum())
    }
}
