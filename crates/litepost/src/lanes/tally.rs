//! The books by topic: what was delivered and buried of each, for every destination.
//!
//! Called within the transactions that change a cursor's counters. Invariant: for each destination the topics together have
//! what its lanes have; what cannot be told by topic stands under the empty one, which no event has.

use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Connection, params};

use crate::aside::ALL_EVENTS;
use crate::cached::CachedStatements as _;
use crate::error::{ErrorContext as _, StoreError};

const DOING: &str = "updating the per-topic counters";

/// `count` events of `topic` were delivered.
pub(crate) fn delivered(tx: &Connection, destination: &str, topic: &str, count: i64) -> Result<(), StoreError> {
    if count == 0 {
        return Ok(());
    }
    let sql = "INSERT INTO main.litepost_tally (destination, topic, delivered) VALUES (?1, ?2, ?3) \
         ON CONFLICT (destination, topic) DO UPDATE SET delivered = delivered + excluded.delivered";
    tx.run(DOING, sql, params![destination, topic, count]).map(drop)
}

/// The event at `seq` has become a dead letter.
pub(crate) fn buried(tx: &Connection, destination: &str, seq: i64) -> Result<(), StoreError> {
    let sql = format!(
        "INSERT INTO main.litepost_tally (destination, topic, buried) \
         SELECT ?1, topic, 1 FROM {ALL_EVENTS} WHERE seq = ?2 \
         ON CONFLICT (destination, topic) DO UPDATE SET buried = buried + 1"
    );
    tx.run(DOING, &sql, params![destination, seq]).map(drop)
}

/// A dead letter, still there, is about to be purged (`buried` 0, `purged` 1), has gone back into its line (-1, -1), or has
/// come without an event (0, -1).
pub(crate) fn letter(tx: &Connection, dead_id: i64, buried: i64, purged: i64) -> Result<(), StoreError> {
    // Of a destination that is known: nobody counts for another.
    let sql = "INSERT INTO main.litepost_tally (destination, topic, buried, purged) \
         SELECT destination, topic, ?2, ?3 FROM main.litepost_dead d WHERE dead_id = ?1 \
           AND EXISTS (SELECT 1 FROM main.litepost_cursor c WHERE c.destination = d.destination) \
         ON CONFLICT (destination, topic) DO UPDATE SET buried = buried + excluded.buried, purged = purged + \
         excluded.purged";
    tx.run(DOING, sql, [dead_id, buried, purged]).map(drop)
}

/// The cursors were set by an operator: what they count now and the topics do not is nobody's topic, and what was delivered
/// before may come again.
pub(crate) fn set_anew(tx: &Connection, destination: &str) -> Result<(), StoreError> {
    tx.execute(
        "UPDATE main.litepost_tally SET again = again + delivered + buried WHERE destination = ?1",
        [destination],
    )
    .doing(DOING)?;
    let sql = "SELECT (SELECT coalesce(sum(delivered), 0) FROM main.litepost_cursor WHERE destination = ?1) \
           - (SELECT coalesce(sum(delivered), 0) FROM main.litepost_tally WHERE destination = ?1)";
    let difference: i64 = tx.value(DOING, sql, [destination])?;
    delivered(tx, destination, "", difference)
}

/// How many events of each topic there are up to `last`. The topics as they stand there: a raw INSERT may write text that
/// is none.
pub(crate) fn topics_up_to(connection: &Connection, last: i64) -> Result<Vec<(Vec<u8>, i64)>, StoreError> {
    let sql = "SELECT topic, count(*) FROM main.litepost_outbox NOT INDEXED WHERE seq <= ?1 GROUP BY topic";
    connection
        .rows(DOING, sql, [last], |row| Ok((row.get_ref(0)?.as_bytes().unwrap_or_default().to_vec(), row.get(1)?)))
}

/// So many events of each topic are about to leave the log.
pub(crate) fn pruned(tx: &Connection, topics: &[(Vec<u8>, i64)]) -> Result<(), StoreError> {
    let mut statement = tx
        .prepare_cached(
            "INSERT INTO main.litepost_pruned (topic, events) VALUES (?1, ?2) \
             ON CONFLICT (topic) DO UPDATE SET events = events + excluded.events",
        )
        .doing(DOING)?;
    for (topic, events) in topics {
        let topic = ToSqlOutput::Borrowed(ValueRef::Text(topic));
        statement.execute(params![topic, events]).doing(DOING)?;
    }
    Ok(())
}
