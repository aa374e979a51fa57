//! Records which columns of which shared tables each source has copied.
//!
//! Invariant: a table in which a source has rows has a record for it, written in the same transaction.

use std::collections::BTreeMap;

use super::SourceTag;
use crate::destination::dialect::ServerProfile;
use crate::destination::layout::TableLayout;
use crate::destination::ledger::TableRecord;
use crate::destination::session::{StepFault, TargetSession, TransactionStep, text_at};

const COPIES_TABLE: &str = "litepost_target_copy";

pub(super) const CREATE_TABLE_SQL: &str = "CREATE TABLE IF NOT EXISTS litepost_target_copy (source text, name text,
    record jsonb NOT NULL, PRIMARY KEY (source, name))";

fn key_condition(server: &ServerProfile, tag: &SourceTag, table: &str) -> String {
    format!("source = {} AND name = {}", server.text_literal(&tag.name), server.text_literal(table))
}

/// Reads a source's records, by the table's name in the target. An unreadable record is an empty one, so its table is
/// copied again.
pub(super) fn read_records(
    session: &mut dyn TargetSession,
    tag: &SourceTag,
) -> Result<BTreeMap<String, TableRecord>, StepFault> {
    let sql =
        format!("SELECT name, record FROM {COPIES_TABLE} WHERE source = {}", session.server().text_literal(&tag.name));
    let rows = session.query(&sql)?;
    Ok(rows.iter().map(|row| (text_at(row, 0), serde_json::from_str(&text_at(row, 1)).unwrap_or_default())).collect())
}

/// Records that the source has copied the table with this layout.
pub(in crate::destination) fn save_step(
    server: &ServerProfile,
    tag: &SourceTag,
    layout: &TableLayout,
) -> TransactionStep {
    let record = serde_json::to_string(&layout.planned_record).unwrap_or_default();
    let values = [&tag.name, &layout.name, &record].map(|value| server.text_literal(value)).join(", ");
    let on_conflict_clause = server.on_conflict_clause(&["source", "name"], &["record"]);
    TransactionStep::Sql(format!(
        "INSERT INTO {COPIES_TABLE} (source, name, record) VALUES ({values}){on_conflict_clause}"
    ))
}

pub(super) fn delete_record_sql(server: &ServerProfile, tag: &SourceTag, table: &str) -> String {
    format!("DELETE FROM {COPIES_TABLE} WHERE {}", key_condition(server, tag, table))
}

/// Invalidates the copies of a table or column that is being created. There are any only if somebody has dropped it.
pub(super) fn invalidate_step(server: &ServerProfile, table: &str, column: Option<&str>) -> TransactionStep {
    let column_filter = column.map(|name| format!(" AND record -> 'types' ? {}", server.text_literal(name)));
    let table = server.text_literal(table);
    let column_filter = column_filter.unwrap_or_default();

    // A record without a shape matches no layout, so its source copies the table again.
    TransactionStep::Sql(format!(
        "UPDATE {COPIES_TABLE} SET record = record - 'shape' WHERE name = {table}{column_filter}"
    ))
}

/// A step that fails with [`StepFault::GuardFailed`] unless the source `tag` is still recorded to have copied the
/// shared table with the planned shape, which is a hash of its columns and key.
pub(in crate::destination) fn require_valid_step(
    server: &ServerProfile,
    tag: &SourceTag,
    layout: &TableLayout,
) -> TransactionStep {
    let key = key_condition(server, tag, &layout.name);
    let shape = server.text_literal(&layout.planned_record.shape);
    TransactionStep::require(&format!(
        "EXISTS (SELECT FROM {COPIES_TABLE} WHERE {key} AND record ->> 'shape' = {shape})"
    ))
}
