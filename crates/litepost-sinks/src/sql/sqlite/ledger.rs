//! The ledger's statements, run on a SQLite connection.
//!
//! Called by the target inside the transaction that executes the events. What the statements mean stands in
//! [`litepost_sql::ledger`].

use std::path::Path;

use litepost_core::{BindValue, Unavailable};
use litepost_sql::dialect::Dialect;
use litepost_sql::ledger::{LedgerStatement, records, rename};
use litepost_sql::sqlite::errors;
use rusqlite::types::{Value as Sqlite, ValueRef};
use rusqlite::{Connection, Row, TransactionBehavior, params_from_iter};

use super::session::wait_for_lock;
use crate::sink::LedgerSelector;

fn bound(values: &[BindValue]) -> impl Iterator<Item = Sqlite> + '_ {
    values.iter().map(|value| match value {
        BindValue::Integer(i) => Sqlite::Integer(*i),
        BindValue::Text(text) => Sqlite::Text(text.clone()),
        // The ledger's values are integers and text.
        _ => Sqlite::Null,
    })
}

/// All rows of a query.
pub(super) fn query(db: &Connection, (sql, values): (&str, Vec<BindValue>)) -> rusqlite::Result<Vec<Vec<BindValue>>> {
    db.prepare_cached(sql)?.query_map(params_from_iter(bound(&values)), self::values)?.collect()
}

/// The integers and texts of a row; other values are read as NULL.
pub(super) fn values(row: &Row<'_>) -> rusqlite::Result<Vec<BindValue>> {
    let value = |stored| match stored {
        ValueRef::Integer(i) => BindValue::Integer(i),
        ValueRef::Text(text) => BindValue::Text(String::from_utf8_lossy(text).into_owned()),
        _ => BindValue::Null,
    };
    (0..row.as_ref().column_count()).map(|at| row.get_ref(at).map(value)).collect()
}

/// Runs a guard; whether it found what it expects.
pub(super) fn guard(db: &Connection, guard: &LedgerStatement) -> rusqlite::Result<bool> {
    let changed = db.prepare_cached(&guard.sql)?.execute(params_from_iter(bound(&guard.values)))?;
    Ok(guard.rows.is_none_or(|rows| u64::try_from(changed) == Ok(rows)))
}

/// Moves the ledger rows of `from` to the name `to`, in one transaction.
pub(super) fn rename(path: &Path, from: &LedgerSelector, to: &str) -> Result<(), Unavailable> {
    let [without_records, with_records] =
        [false, true].map(|records| rename::writes(from, to, records, Dialect::Sqlite));
    let (without_records, with_records) = (without_records?, with_records?);
    let run = || {
        let mut db = Connection::open(path)?;
        db.busy_handler(Some(wait_for_lock))?;
        db.pragma_update(None, "synchronous", "FULL")?;
        litepost::platform::use_full_sync(&db)?;
        let tx = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
        if tx.table_exists(None, "litepost_ledger")? {
            let writes = if tx.table_exists(None, records::TABLE)? { &with_records } else { &without_records };
            writes.iter().try_for_each(|write| guard(&tx, write).map(drop))?;
        }
        tx.commit()
    };
    if path.exists() { run().map_err(|e| errors::unavailable(&e)) } else { Ok(()) }
}
