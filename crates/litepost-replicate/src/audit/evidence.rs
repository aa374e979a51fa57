//! Decides which tables with change events may have been touched by unexplained schema statements.
//!
//! Invariant: a table is cleared only by a fact that rules out both triggers that were put back and a replaced last column.

use std::collections::BTreeMap;

use litepost::statements::READ_SETTING;
use litepost_store::meta;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use crate::catalog::{self, column_text, literal, query_rows, quote};
use crate::table::{Index, RowIdentity, Table};
use crate::{Error, changes};

/// A trigger that does nothing, and is created after those of change events. One that is put back follows it in
/// `sqlite_schema`, even after VACUUM. Only VACUUM, or putting the seal back too, closes the gap in the rowids before it.
const SEAL_TRIGGER: &str = "litepost_change_seal";

/// The write lock may be held, so no more rows of a table, or of the log, are read.
const MAX_SAMPLED_ROWS: i64 = 10_000;
const MAX_COUNTED_EVENTS: i64 = 500_000;

/// What is remembered from one audit to the next.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct AuditMarks {
    /// The rowid of [`SEAL_TRIGGER`], if it had its gap.
    seal: Option<i64>,
    /// The end of the log.
    head: i64,
}

impl AuditMarks {
    /// Reads the marks that the next audit compares with: the rowid of the seal trigger, and the end of the log.
    pub(super) fn read(connection: &Connection) -> Result<Self, Error> {
        let schema_order = SchemaObjectOrder::read(connection)?;
        let has_captured_tables = !schema_order.newest_change_triggers.is_empty();
        let has_log = has_captured_tables && connection.table_exists(Some("main"), "litepost_outbox")?;
        let head = if has_log { litepost::log::newest(connection)?.0 } else { 0 };

        // Without the gap in the rowids before it, the seal has been renumbered by VACUUM or recreated.
        let intact_seal_rowid = schema_order.seal_rowid.filter(|_| schema_order.has_gap_before_seal);
        Ok(Self { seal: intact_seal_rowid, head })
    }
}

/// The rowids of objects in `sqlite_schema`.
#[derive(Default)]
struct SchemaObjectOrder {
    seal_rowid: Option<i64>,
    has_gap_before_seal: bool,
    trigger_rowids: Vec<i64>,
    /// The newest change trigger of each table, by the table's name in lower case.
    newest_change_triggers: BTreeMap<String, i64>,
    index_rowids: BTreeMap<String, i64>,
}

impl SchemaObjectOrder {
    /// Reads the rowids of triggers and indexes, which show the order in which they were created.
    fn read(connection: &Connection) -> rusqlite::Result<Self> {
        let sql = "SELECT rowid, type, name FROM main.sqlite_master ORDER BY rowid";
        let objects =
            query_rows(connection, sql, (), |row| Ok((row.get(0)?, column_text(row, 1)?, column_text(row, 2)?)))?;

        let mut order = Self::default();
        let mut previous_rowid = 0;
        for (rowid, kind, name) in objects {
            if kind == "trigger" {
                order.trigger_rowids.push(rowid);
                if let Some(table_id) = changes::table_id_of_trigger(&name) {
                    order.newest_change_triggers.insert(table_id.to_owned(), rowid);
                }
                // The seal is a marker that litepost creates after the change triggers, skipping one rowid. Only VACUUM
                // or recreating the seal closes that gap.
                if name == SEAL_TRIGGER {
                    order.seal_rowid = Some(rowid);
                    order.has_gap_before_seal = rowid > previous_rowid + 1;
                }
            } else if kind == "index" {
                order.index_rowids.insert(name, rowid);
            }
            previous_rowid = rowid;
        }
        Ok(order)
    }
}

/// Whether the seal is in place, or is not needed.
pub(super) fn is_sealed(connection: &Connection) -> rusqlite::Result<bool> {
    SchemaObjectOrder::read(connection)
        .map(|order| order.has_gap_before_seal || order.newest_change_triggers.is_empty())
}

/// Recreates the seal, a trigger that does nothing, as the newest schema object. The next audit can then tell which
/// triggers were created after it. Only drops it if no table is captured. Needs the transaction that saves the audit.
pub(crate) fn renew_seal(tx: &Connection) -> rusqlite::Result<()> {
    tx.execute_batch(&format!("DROP TRIGGER IF EXISTS main.{SEAL_TRIGGER}"))?;
    if SchemaObjectOrder::read(tx)?.newest_change_triggers.is_empty() {
        return Ok(());
    }

    // Dropping a trigger that was created just before the seal leaves a gap in the rowids. If that gap is ever closed,
    // there was a VACUUM or the seal was recreated.
    let gap_trigger = "litepost_change_gap";
    let no_op = "AFTER UPDATE OF name ON litepost_meta BEGIN SELECT 0; END";
    tx.execute_batch(&format!(
        "CREATE TRIGGER {gap_trigger} {no_op}; CREATE TRIGGER {SEAL_TRIGGER} {no_op}; DROP TRIGGER main.{gap_trigger}"
    ))
}

/// The captured tables that may have changed without events since the previous audit. Either their triggers were
/// dropped and recreated, or their last column was. Both take at least two statements that leave the schema as it was;
/// `unexplained_statements` counts such statements, and is `None` if they cannot be counted.
pub(super) fn find_suspect_tables(
    snapshot: &Connection,
    previous_marks: &AuditMarks,
    unexplained_statements: Option<u64>,
) -> Result<Vec<String>, Error> {
    let schema_order = SchemaObjectOrder::read(snapshot)?;
    if schema_order.newest_change_triggers.is_empty() || matches!(unexplained_statements, Some(0 | 1)) {
        return Ok(Vec::new());
    }

    // The seal is a trigger that litepost creates after all change triggers. Without it, the count or the log, no table
    // can be ruled out.
    let has_log = snapshot.table_exists(Some("main"), "litepost_outbox")?;
    let (Some(seal_rowid), Some(unexplained_statements), true) =
        (schema_order.seal_rowid, unexplained_statements, has_log)
    else {
        return Ok(schema_order.newest_change_triggers.into_keys().collect());
    };

    // The marks are the seal's rowid, unless it was renumbered, and the end of the log (`head`).
    let current_marks = AuditMarks::read(snapshot)?;
    let catalog = catalog::read(snapshot)?;
    let seal_has_moved = current_marks.seal.is_none() || current_marks.seal != previous_marks.seal;
    // If the log has become shorter, the old position is meaningless, and all events are counted.
    let audited_seq = if previous_marks.head <= current_marks.head { previous_marks.head } else { 0 };
    let write_counts = RowWriteCounts::read(snapshot, audited_seq)?;
    // A column can also be added under another name, and renamed once the old one is gone.
    let may_be_renamed = unexplained_statements >= 3;

    let mut suspects = Vec::new();
    for (table_id, trigger_rowid) in &schema_order.newest_change_triggers {
        // A recreated trigger follows the seal, unless all later triggers and the seal were recreated too, with two
        // statements each.
        let rowids_up_to_seal = *trigger_rowid..=seal_rowid;
        let triggers_up_to_seal =
            schema_order.trigger_rowids.iter().filter(|rowid| rowids_up_to_seal.contains(rowid)).count();
        let may_all_be_recreated = seal_has_moved && unexplained_statements >= 2 * triggers_up_to_seal as u64;
        let mut is_suspect = *trigger_rowid > seal_rowid || may_all_be_recreated;

        // The triggers were not recreated, but the last column may still have been dropped and added again.
        if let Some(table) = catalog.table(table_id).filter(|_| !is_suspect) {
            let may_be_new = |index: &Index| {
                let follows_seal = schema_order.index_rowids.get(&index.name).is_some_and(|rowid| *rowid > seal_rowid);
                !index.name.starts_with("sqlite_autoindex_") && (seal_has_moved || follows_seal)
            };
            is_suspect = match replaceable_last_column(table) {
                // A generated column may have come back with another expression.
                _ if table.columns.last().is_some_and(|column| column.generated.is_some()) => {
                    looks_like_added_column(snapshot, table, table.columns.len() - 1)?
                }
                Some((last_column, default_sql)) => {
                    // A column cannot be dropped before its indexes.
                    let mut column_indexes =
                        table.indexes.iter().filter(|index| index_uses_column(table, index, last_column));
                    column_indexes.all(may_be_new)
                        && (may_be_renamed || looks_like_added_column(snapshot, table, last_column)?)
                        && may_have_been_reset(
                            snapshot,
                            table,
                            (last_column, &default_sql),
                            write_counts.count_for_trigger(snapshot, *trigger_rowid)?,
                            may_be_renamed,
                        )?
                }
                None => false,
            };
        }

        if is_suspect {
            suspects.push(table_id.clone());
        }
    }
    Ok(suspects)
}

/// The last stored column and the SQL for its default, if it can be dropped and added again while the table has rows.
pub(crate) fn replaceable_last_column(table: &Table) -> Option<(usize, String)> {
    // A table that is keyed by its rowid lists that as an extra last column.
    let has_rowid_column = matches!(table.identity, RowIdentity::Rowid(_));
    let real_columns = &table.columns[..table.columns.len() - usize::from(has_rowid_column)];
    let (column_index, column) = real_columns.iter().enumerate().rfind(|(_, column)| column.generated.is_none())?;
    let default_sql = column.default.as_deref().map_or_else(|| "NULL".to_owned(), catalog::default_sql);

    let is_refused_by_add_column =
        (column.not_null && column.default.is_none()) || default_sql.to_ascii_uppercase().starts_with("(CURRENT_");
    let is_key = table.has_primary_key() && table.key.contains(&column_index);
    (!is_refused_by_add_column && !is_key).then_some((column_index, default_sql))
}

fn index_uses_column(table: &Table, index: &Index, column_index: usize) -> bool {
    index.parts.iter().any(|part| part.column.as_ref() == Some(&table.columns[column_index].name))
}

/// Whether ADD COLUMN may have created the column. It puts a comma and exactly one space before the column's name in
/// the table's definition.
fn looks_like_added_column(snapshot: &Connection, table: &Table, column_index: usize) -> rusqlite::Result<bool> {
    const QUOTES: [char; 4] = ['"', '`', '\'', '['];
    let sql = "SELECT lower(sql) FROM main.sqlite_master WHERE type = 'table' AND name = ?1";
    let definition = snapshot.query_row(sql, [&table.name], |row| column_text(row, 0))?;
    let column_name = &table.columns[column_index].name;

    // A quote within a name may be doubled, so only the part before the first one is compared.
    let name_prefix = column_name.split(QUOTES).next().unwrap_or_default().to_ascii_lowercase();
    Ok(definition.match_indices(", ").any(|(comma_offset, _)| {
        let after_comma = &definition[comma_offset + 2..];
        after_comma.strip_prefix(QUOTES).unwrap_or(after_comma).starts_with(&name_prefix)
    }))
}

/// Whether the column's values suggest that it was dropped and added again. It would then have its default in every row
/// that was not written since, and there were at most `max_writes` writes. `may_be_renamed` means that it may have been
/// added under another name.
fn may_have_been_reset(
    snapshot: &Connection,
    table: &Table,
    (column_index, default_sql): (usize, &str),
    max_writes: i64,
    may_be_renamed: bool,
) -> rusqlite::Result<bool> {
    // Old rows often have the default anyway.
    let newest_first = table.visible_rowid_name().map_or_default(|rowid| format!("ORDER BY {rowid} DESC"));
    let column = quote(&table.columns[column_index].name);
    let table = quote(&table.name);
    let sql = format!(
        "SELECT count(*), count(*) FILTER (WHERE {column} IS NOT {default_sql}) \
         FROM (SELECT {column} FROM main.{table} NOT INDEXED {newest_first} LIMIT {MAX_SAMPLED_ROWS})"
    );

    // A default that only the application can compute is not one that ADD COLUMN accepts.
    let Ok(mut statement) = snapshot.prepare(&sql) else { return Ok(false) };
    let (sampled_rows, non_default_rows): (i64, i64) = statement.query_row([], |row| Ok((row.get(0)?, row.get(1)?)))?;

    // A value that was written under the column's own name has an event. A default, a row outside the sample and a
    // value that was written under another name may have none.
    let may_lack_event =
        non_default_rows < sampled_rows || sampled_rows == MAX_SAMPLED_ROWS || (sampled_rows > 0 && may_be_renamed);
    Ok(may_lack_event && non_default_rows <= max_writes)
}

/// The number of row writes after a position, by topic. `None` if the log is too long to count them, or was
/// pruned since the migration.
struct RowWriteCounts(Option<Vec<(String, i64)>>);

impl RowWriteCounts {
    /// Counts the row writes after `after_seq` by topic. The counts are unknown (`None`) if the log was pruned since
    /// the migration, or is too long.
    fn read(snapshot: &Connection, after_seq: i64) -> rusqlite::Result<Self> {
        let was_pruned_since_migration = snapshot.prepare(READ_SETTING)?.exists([meta::SCHEMA_UNSEEN_PRUNED])?;
        if was_pruned_since_migration {
            return Ok(Self(None));
        }

        let sql = "SELECT topic, count(*) FILTER (WHERE type IN ('row.created', 'row.updated')), count(*) \
            FROM (SELECT topic, type FROM main.litepost_outbox WHERE seq > ?1 LIMIT ?2) GROUP BY topic";
        let topic_counts: Vec<(String, i64, i64)> =
            query_rows(snapshot, sql, (after_seq, MAX_COUNTED_EVENTS), |row| {
                Ok((column_text(row, 0)?, row.get(1)?, row.get(2)?))
            })?;

        let is_complete = topic_counts.iter().map(|(.., events)| events).sum::<i64>() < MAX_COUNTED_EVENTS;
        Ok(Self(is_complete.then(|| topic_counts.into_iter().map(|(topic, writes, _)| (topic, writes)).collect())))
    }

    /// The number of row writes on the topic that this trigger appends to; `i64::MAX` if the counts are unknown.
    fn count_for_trigger(&self, snapshot: &Connection, trigger_rowid: i64) -> rusqlite::Result<i64> {
        let Some(writes_by_topic) = &self.0 else { return Ok(i64::MAX) };

        let trigger_sql =
            snapshot.query_row("SELECT sql FROM main.sqlite_master WHERE rowid = ?1", [trigger_rowid], |row| {
                column_text(row, 0)
            })?;
        Ok(writes_by_topic
            .iter()
            .filter(|(topic, _)| trigger_sql.contains(&literal(topic)))
            .map(|(_, writes)| writes)
            .sum())
    }
}
