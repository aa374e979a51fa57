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
    Ok(LedgerSql::new(sql, 2, dialect)?.guard(&names(from, &from.destination), None))
}

/// The writes, to be run only if [`pending`] has found a row. Rows that `to` has are from an earlier destination of that
/// name, or have applied nothing.
pub fn writes(
    from: &LedgerSelector,
    to: &str,
    with_records: bool,
    dialect: Dialect,
) -> Result<Vec<LedgerStatement>, Unavailable> {
    // Asked again, for a second command that has moved the rows since. The derived table is for MySQL.
    let still =
        "EXISTS (SELECT 1 FROM (SELECT seq FROM litepost_ledger WHERE origin = ?1 AND destination = ?2 LIMIT 1) one)";
    // First locks the rows, so that two commands take turns.
    let mut statements =
        vec![(2, "UPDATE litepost_ledger SET token = token WHERE origin = ?1 AND destination = ?2".into())];
    for table in with_records.then_some(super::records::TABLE).into_iter().chain(super::TABLES.into_iter().rev()) {
        statements.push((3, format!("DELETE FROM {table} WHERE origin = ?1 AND destination = ?3 AND {still}")));
        if table == super::records::TABLE {
            // The relay needs no other privilege on this table than to insert and delete.
            let columns = "generation, lane, seq, previous_seq, replays, total_bytes, applied_at, events";
            let own = format!("FROM {table} WHERE origin = ?1 AND destination = ?2 AND {still}");
            statements.push((3, format!("INSERT INTO {table} SELECT origin, epoch, ?3, {columns} {own}")));
            statements.push((2, format!("DELETE {own}")));
        } else {
            statements.push((3, format!("UPDATE {table} SET destination = ?3 WHERE origin = ?1 AND destination = ?2")));
        }
    }
    let values = names(from, to);
    statements.iter().map(|(count, sql)| Ok(LedgerSql::new(sql, *count, dialect)?.guard(&values, None))).collect()
}

fn names(from: &LedgerSelector, to: &str) -> [BindValue; 3] {
    [&*from.origin, &*from.destination, to].map(|text| BindValue::Text(text.to_owned()))
}
