//! Keeps the per-topic counters in step with an operator's changes. What has no topic counts under the empty one.

use litepost_store::StoreError;

use crate::db::Db;

const DOING: &str = "updating the per-topic counters";

/// Adds to the counts of a dead letter's topic, if its destination is registered.
pub(crate) fn letter(db: &Db, dead_id: i64, buried: i64, purged: i64) -> Result<(), StoreError> {
    let sql = "INSERT INTO litepost_tally AS t (destination, topic, buried, purged) \
        SELECT destination, topic, $2, $3 FROM litepost_dead WHERE dead_id = $1 \
          AND destination IN (SELECT destination FROM litepost_cursor) \
        ON CONFLICT (destination, topic) DO UPDATE SET buried = t.buried + excluded.buried, purged = t.purged + excluded.purged";
    db.execute(DOING, sql, &[&dead_id, &buried, &purged]).map(drop)
}

/// See [`litepost_store::admin::CursorAdmin::rebase_tallies`].
pub(crate) fn rebase(db: &Db, destination: &str) -> Result<(), StoreError> {
    let sql = "UPDATE litepost_tally SET again = again + delivered + buried WHERE destination = $1";
    db.execute(DOING, sql, &[&destination])?;
    let sql = "INSERT INTO litepost_tally AS t (destination, topic, delivered) SELECT $1, '', difference \
        FROM (SELECT (SELECT coalesce(sum(delivered), 0) FROM litepost_cursor WHERE destination = $1) \
          - (SELECT coalesce(sum(delivered), 0) FROM litepost_tally WHERE destination = $1) AS difference) d \
        WHERE difference <> 0 ON CONFLICT (destination, topic) DO UPDATE SET delivered = t.delivered + excluded.delivered";
    db.execute(DOING, sql, &[&destination]).map(drop)
}
