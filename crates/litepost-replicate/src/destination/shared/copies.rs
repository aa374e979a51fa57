//! Records which columns of which shared tables each source has copied.
//!
//! Invariant: a table in which a source has rows has a record for it, written in the same transaction.

use std::collections::BTreeMap;

use super::SourceTag;
use crate::destination::dialect::ServerProfile;
use crate::destination::layout::TableLayout;
use crate::destination::ledger::TableRecord;
use crate::destination::session::{StepFault, TargetSession, TransactionStep, text};

const COPIES: &str = "litepost_target_copy";

pub(super) const DEFINITION: &str = "CREATE TABLE IF NOT EXISTS litepost_target_copy (source text, name text,
    record jsonb NOT NULL, PRIMARY KEY (source, name))";

fn key(engine: &ServerProfile, tag: &SourceTag, table: &str) -> String {
    format!("source = {} AND name = {}", engine.text(&tag.name), engine.text(table))
}

/// By the table's name in the target. An unreadable record is an empty one, so its table is copied again.
pub(super) fn read(
    session: &mut dyn TargetSession,
    tag: &SourceTag,
) -> Result<BTreeMap<String, TableRecord>, StepFault> {
    let sql = format!("SELECT name, record FROM {COPIES} WHERE source = {}", session.engine().text(&tag.name));
    let rows = session.query(&sql)?;
    Ok(rows.iter().map(|row| (text(row, 0), serde_json::from_str(&text(row, 1)).unwrap_or_default())).collect())
}

pub(in crate::destination) fn save(engine: &ServerProfile, tag: &SourceTag, layout: &TableLayout) -> TransactionStep {
    let record = serde_json::to_string(&layout.record).unwrap_or_default();
    let values = [&tag.name, &layout.name, &record].map(|value| engine.text(value)).join(", ");
    let replace = engine.on_conflict(&["source", "name"], &["record"]);
    TransactionStep::Sql(format!("INSERT INTO {COPIES} (source, name, record) VALUES ({values}){replace}"))
}

pub(super) fn forget(engine: &ServerProfile, tag: &SourceTag, table: &str) -> String {
    format!("DELETE FROM {COPIES} WHERE {}", key(engine, tag, table))
}

/// Invalidates the copies of a table or column that is being created. There are any only if somebody has dropped it.
pub(super) fn invalidate(engine: &ServerProfile, table: &str, column: Option<&str>) -> TransactionStep {
    let having = column.map(|name| format!(" AND record -> 'types' ? {}", engine.text(name)));
    let (table, having) = (engine.text(table), having.unwrap_or_default());
    TransactionStep::Sql(format!("UPDATE {COPIES} SET record = record - 'shape' WHERE name = {table}{having}"))
}

/// Fails with [`StepFault::Moved`] unless the source's copy is still valid.
pub(in crate::destination) fn require_valid(
    engine: &ServerProfile,
    tag: &SourceTag,
    layout: &TableLayout,
) -> TransactionStep {
    let (key, shape) = (key(engine, tag, &layout.name), engine.text(&layout.record.shape));
    TransactionStep::require(&format!("EXISTS (SELECT FROM {COPIES} WHERE {key} AND record ->> 'shape' = {shape})"))
}
