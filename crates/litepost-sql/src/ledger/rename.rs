//! The statements that move a destination's ledger rows to another name.
//!
//! Called by every SQL destination, which runs them in one transaction. Invariant: a second run changes nothing.

use litepost_core::{BindValue, Unavailable};
use litepost_engine::sink::LedgerSelector;

use super::{LedgerSql, LedgerStatement};
use crate::dialect::Dialect;

/// A query that returns a row if `from` has ledger rows, in any epoch.
pub fn pending(from: &LedgerSelector, dialect: Dialect) -> Result<LedgerStatement, Unavailable> {
    let sql = "SELECT seq FROM litepost_ledger WHERE origin = ?1 AND destination = ?2";
    let parameter_count = 2;
    let query = LedgerSql::new(sql, parameter_count, dialect)?;

    // `guard` binds the values. The query does not use the third, which is the new name.
    let values = bind_origin_and_names(from, &from.destination);
    let expected_row_count = None;
    Ok(query.guard(&values, expected_row_count))
}

/// The statements that move the ledger rows of `from` to the name `to`. Run them only if [`pending`] has found a row.
/// Rows that `to` already has are deleted: they are from an earlier destination of that name, or have applied nothing.
pub fn writes(
    from: &LedgerSelector,
    to: &str,
    with_records: bool,
    dialect: Dialect,
) -> Result<Vec<LedgerStatement>, Unavailable> {
    // A concurrent command may have moved the rows since `pending` ran. The derived table is for MySQL.
    let is_still_pending =
        "EXISTS (SELECT 1 FROM (SELECT seq FROM litepost_ledger WHERE origin = ?1 AND destination = ?2 LIMIT 1) one)";

    // Each statement comes with its number of parameters: ?1 is the origin, ?2 the old name and ?3 the new name.
    // The first one locks the rows, so that two commands take turns.
    let mut statements =
        vec![(2, "UPDATE litepost_ledger SET token = token WHERE origin = ?1 AND destination = ?2".into())];
    let records_table = with_records.then_some(super::records::TABLE);
    // The tables are reversed so that `litepost_ledger`, which `is_still_pending` reads, changes last.
    for table in records_table.into_iter().chain(super::TABLES.into_iter().rev()) {
        statements
            .push((3, format!("DELETE FROM {table} WHERE origin = ?1 AND destination = ?3 AND {is_still_pending}")));
        if table == super::records::TABLE {
            // Copy and delete, so that the relay needs no UPDATE privilege on this table.
            let columns = "generation, lane, seq, previous_seq, replays, total_bytes, applied_at, events";
            let from_old_rows = format!("FROM {table} WHERE origin = ?1 AND destination = ?2 AND {is_still_pending}");
            statements.push((3, format!("INSERT INTO {table} SELECT origin, epoch, ?3, {columns} {from_old_rows}")));
            statements.push((2, format!("DELETE {from_old_rows}")));
        } else {
            statements.push((3, format!("UPDATE {table} SET destination = ?3 WHERE origin = ?1 AND destination = ?2")));
        }
    }

    // `guard` binds the values.
    let values = bind_origin_and_names(from, to);
    let expected_row_count = None;
    statements
        .iter()
        .map(|(parameter_count, sql)| {
            Ok(LedgerSql::new(sql, *parameter_count, dialect)?.guard(&values, expected_row_count))
        })
        .collect()
}

fn bind_origin_and_names(from: &LedgerSelector, to: &str) -> [BindValue; 3] {
    [&*from.origin, &*from.destination, to].map(|text| BindValue::Text(text.to_owned()))
}
