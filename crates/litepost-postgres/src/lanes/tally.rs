//! Keeps the per-topic counters in step with an operator's changes. What has no topic counts under the empty one.

use litepost_store::StoreError;

use crate::db::Db;

const DOING: &str = "updating the per-topic counters";

/// Adds to the per-topic counts of dead letters (`buried`) and of purged ones, for this dead letter's topic. Does
/// nothing unless its destination is registered.
pub(crate) fn add_dead_letter_counts(
    db: &Db,
    dead_id: i64,
    dead_delta: i64,
    purged_delta: i64,
) -> Result<(), StoreError> {
    let sql = "INSERT INTO litepost_tally AS t (destination, topic, buried, purged) \
        SELECT destination, topic, $2, $3 FROM litepost_dead WHERE dead_id = $1 \
          AND destination IN (SELECT destination FROM litepost_cursor) \
        ON CONFLICT (destination, topic) DO UPDATE SET buried = t.buried + excluded.buried, purged = t.purged + excluded.purged";
    db.execute(DOING, sql, &[&dead_id, &dead_delta, &purged_delta]).map(drop)
}

/// Makes the per-topic counters agree with the cursors; see [`litepost_store::admin::CursorAdmin::rebase_tallies`].
pub(crate) fn rebase_counters(db: &Db, destination: &str) -> Result<(), StoreError> {
    // Every event that was delivered or dead-lettered so far may be read again.
    let sql = "UPDATE litepost_tally SET again = again + delivered + buried WHERE destination = $1";
    db.execute(DOING, sql, &[&destination])?;

    // The difference from the cursors' total counts under the empty topic.
    let sql = "INSERT INTO litepost_tally AS t (destination, topic, delivered) SELECT $1, '', difference \
        FROM (SELECT (SELECT coalesce(sum(delivered), 0) FROM litepost_cursor WHERE destination = $1) \
          - (SELECT coalesce(sum(delivered), 0) FROM litepost_tally WHERE destination = $1) AS difference) d \
        WHERE difference <> 0 ON CONFLICT (destination, topic) DO UPDATE SET delivered = t.delivered + excluded.delivered";
    db.execute(DOING, sql, &[&destination]).map(drop)
}
