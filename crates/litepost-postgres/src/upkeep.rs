//! Frees space: deletes pruned events and expired deduplication keys.
//!
//! Invariant: it waits for no producer or reader, and runs no DDL.

use litepost_store::StoreError;

use crate::PostgresStore;
use crate::db::Db;

const DOING: &str = "freeing space";

/// Few enough that sequencing, which shares the thread, is not delayed noticeably.
const EXPIRED_KEYS_MAX: usize = 2_000;

impl PostgresStore {
    /// Frees what can be freed now. A running sequencer does this every few seconds.
    #[doc(hidden)]
    pub fn reclaim(&self) -> Result<(), StoreError> {
        let db = self.open_migrated_db()?;
        while reclaim_some(&db)? {}
        Ok(())
    }
}

/// Deletes a bounded number of expired deduplication keys and pruned events. True if more may be left.
pub(crate) fn reclaim_some(db: &Db) -> Result<bool, StoreError> {
    let expire_keys_sql = format!(
        "WITH expired AS (DELETE FROM litepost_dedup WHERE digest = ANY (ARRAY(SELECT digest FROM litepost_dedup \
         WHERE used_at < (SELECT litepost_now() - litepost_setting('dedup_window_ms', 86400000)) \
         ORDER BY used_at LIMIT {EXPIRED_KEYS_MAX} FOR UPDATE SKIP LOCKED)) RETURNING 1) \
         SELECT count(*) = {EXPIRED_KEYS_MAX} FROM expired"
    );

    // `litepost_reclaim` deletes events up to the position `pruned`; `WHERE one` selects the head's only row. Each
    // statement returns whether it may have left work, as text, in which true is "t".
    let mut has_more = false;
    for sql in [&*expire_keys_sql, "SELECT litepost_reclaim(pruned) > 0 FROM litepost_head WHERE one"] {
        let row = db.query_text_row(DOING, sql)?;
        has_more |= row.first().is_some_and(|value| value.as_deref() == Some("t"));
    }
    Ok(has_more)
}
