//! The ledger's statements, run on a SQLite connection.
//!
//! Called by the target inside the transaction that executes the events. What the statements mean stands in
//! `sinks/ledger`.

use std::path::Path;

use litepost_core::{Unavailable, Value};
use litepost_sql::dialect::Dialect;
use litepost_sql::ledger::{Guard, Ledger, Mark, Remembered, earlier, rename, signatures, stamps};
use litepost_sql::sqlite::errors;
use litepost_store::lineage::Signature;
use litepost_store::out_of_order::Stamp;
use rusqlite::types::{Value as Sqlite, ValueRef};
use rusqlite::{Connection, Row, TransactionBehavior, named_params, params_from_iter};

use super::session::wait_for_lock;
use crate::sink::{LedgerOf, LedgerRow};

fn bound(values: &[Value]) -> impl Iterator<Item = Sqlite> + '_ {
    values.iter().map(|value| match value {
        Value::Integer(i) => Sqlite::Integer(*i),
        Value::Text(text) => Sqlite::Text(text.clone()),
        // The ledger's values are integers and text.
        _ => Sqlite::Null,
    })
}

/// All rows of a query.
pub(super) fn query(db: &Connection, (sql, values): (&str, Vec<Value>)) -> rusqlite::Result<Vec<Vec<Value>>> {
    db.prepare_cached(sql)?.query_map(params_from_iter(bound(&values)), self::values)?.collect()
}

/// The integers and texts of a row; other values are read as NULL.
pub(super) fn values(row: &Row<'_>) -> rusqlite::Result<Vec<Value>> {
    let value = |stored| match stored {
        ValueRef::Integer(i) => Value::Integer(i),
        ValueRef::Text(text) => Value::Text(String::from_utf8_lossy(text).into_owned()),
        _ => Value::Null,
    };
    (0..row.as_ref().column_count()).map(|at| row.get_ref(at).map(value)).collect()
}

/// Runs a statement; how many rows it changed.
pub(super) fn execute(db: &Connection, (sql, values): (&str, Vec<Value>)) -> rusqlite::Result<usize> {
    db.prepare_cached(sql)?.execute(params_from_iter(bound(&values)))
}

/// Runs a guard; whether it found what it expects.
pub(super) fn guard(db: &Connection, guard: &Guard) -> rusqlite::Result<bool> {
    let changed = db.prepare_cached(&guard.sql)?.execute(params_from_iter(bound(&guard.values)))?;
    Ok(guard.rows.is_none_or(|rows| u64::try_from(changed) == Ok(rows)))
}

/// The lane's row, if it has one.
pub(super) fn read(db: &Connection, ledger: &Ledger) -> rusqlite::Result<Option<Mark>> {
    let rows = query(db, ledger.read())?;
    Ok(rows.first().map(|row| Mark::read(row)))
}

/// What is remembered beside the lane's row.
pub(super) fn remembered(
    db: &Connection,
    ledger: &Ledger,
    earlier: &earlier::Statements,
    stamps: Vec<Stamp>,
    shared: i64,
) -> rusqlite::Result<Remembered> {
    let answers = earlier.queries.iter().map(|one| query(db, (&one.sql, one.values.clone())));
    Ok(Remembered {
        others: query(db, ledger.others())?,
        events: query(db, ledger.read_events())?,
        former_events: query(db, ledger.former_events())?,
        stamps,
        earlier: answers.collect::<Result<_, _>>()?,
        shared,
    })
}

/// The signatures from `who`'s epoch on; none when there is no ledger yet.
pub(super) fn signatures(db: &Connection, who: &LedgerOf) -> Result<Vec<Signature>, Unavailable> {
    Ok(signatures::read(&rows(db, signatures::query(who, Dialect::Sqlite)?)?))
}

/// The stamps of all epochs; none when there is no ledger yet.
pub(super) fn stamps(db: &Connection, who: &LedgerOf) -> Result<Vec<Stamp>, Unavailable> {
    Ok(stamps::read(&rows(db, stamps::query(who, Dialect::Sqlite)?)?))
}

fn rows(db: &Connection, Guard { sql, values, .. }: Guard) -> Result<Vec<Vec<Value>>, Unavailable> {
    let failed = |e: rusqlite::Error| errors::unavailable(&e);
    for table in litepost_sql::ledger::TABLES {
        if !db.table_exists(None, table).map_err(failed)? {
            return Ok(Vec::new());
        }
    }
    query(db, (&sql, values)).map_err(failed)
}

/// What the ledger remembers of an outbox file; nothing when there is no ledger yet.
pub(super) fn look(db: &Connection, who: &LedgerOf) -> rusqlite::Result<Vec<LedgerRow>> {
    if !db.table_exists(None, "litepost_ledger")? || !db.table_exists(None, "litepost_ledger_event")? {
        return Ok(Vec::new());
    }
    let names = named_params! { ":origin": who.origin, ":epoch": who.epoch, ":destination": who.destination };
    let mut rows: Vec<LedgerRow> = db
        .prepare(
            "SELECT lane, seq, token, last_hash, generation FROM litepost_ledger
             WHERE origin = :origin AND epoch = :epoch AND destination = :destination ORDER BY generation, lane",
        )?
        .query_map(names, |row| {
            let (lane, seq, token, hash) = (row.get(0)?, row.get(1)?, row.get(2)?, row.get(3)?);
            Ok(LedgerRow { generation: row.get(4)?, lane, seq, token, hash, events: Vec::new() })
        })?
        .collect::<Result<_, _>>()?;
    let mut events = db.prepare(
        "SELECT lane, seq, hash, generation FROM litepost_ledger_event
         WHERE origin = :origin AND epoch = :epoch AND destination = :destination AND seq > 0",
    )?;
    let mut found = events.query(names)?;
    while let Some(event) = found.next()? {
        let of: (i64, u32) = (event.get(3)?, event.get(0)?);
        if let Some(row) = rows.iter_mut().find(|row| (row.generation, row.lane) == of) {
            row.events.push((event.get(1)?, event.get(2)?));
        }
    }
    Ok(rows)
}

/// Moves the ledger rows of `from` to the name `to`, in one transaction.
pub(super) fn rename(path: &Path, from: &LedgerOf, to: &str) -> Result<(), Unavailable> {
    let writes = rename::writes(from, to, Dialect::Sqlite)?;
    let run = || {
        let mut db = Connection::open(path)?;
        db.busy_handler(Some(wait_for_lock))?;
        db.pragma_update(None, "synchronous", "FULL")?;
        litepost::platform::use_full_sync(&db)?;
        let tx = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
        if tx.table_exists(None, "litepost_ledger")? {
            writes.iter().try_for_each(|write| guard(&tx, write).map(drop))?;
        }
        tx.commit()
    };
    if path.exists() { run().map_err(|e| errors::unavailable(&e)) } else { Ok(()) }
}
