//! Reads the log for commands such as `litepost tail`, which also work while no relay runs.

use std::collections::BTreeMap;
use std::sync::Arc;

use litepost_core::{LogChunk, Seq};
use litepost_store::StoreError;

use crate::db::{Db, RowColumns as _};
use crate::log::{self, columns, range_sql};
use crate::{PostgresStore, identity, sequencer};

const DOING: &str = "reading the log";

/// A connection that reads the log without the identity check of a relay.
#[derive(Debug)]
pub struct LogBrowser {
    db: Db,
    dedup_keys: BTreeMap<Seq, String>,
}

impl PostgresStore {
    /// Connects. Fails unless the schema is complete and supported.
    pub fn browse(&self) -> Result<LogBrowser, StoreError> {
        Ok(LogBrowser { db: self.open_migrated_db()?, dedup_keys: BTreeMap::new() })
    }
}

impl LogBrowser {
    /// Gives a position to every committed event; that needs no right to write if all have one. Does nothing in a copy, where
    /// `fast-forward` must not pass the events that were committed after the failover.
    pub fn sequence(&self) -> Result<(), StoreError> {
        if log::count_unsequenced(&self.db)? > 0 && identity::may_sequence(&self.db)? {
            sequencer::sequence_all(&self.db)?;
        }
        Ok(())
    }

    /// The newest position.
    pub fn head(&self) -> Result<Seq, StoreError> {
        log::read_head(&self.db)
    }

    /// The oldest position that is not pruned.
    pub fn oldest(&self) -> Result<Option<Seq>, StoreError> {
        Ok(self.db.query_value(DOING, "SELECT seq FROM litepost_log ORDER BY seq LIMIT 1", &[])?.map(Seq))
    }

    /// At most `max_events` events after `after`, and no further one once they weigh `max_bytes`.
    pub fn read_after(&mut self, after: Seq, max_events: usize, max_bytes: usize) -> Result<Arc<LogChunk>, StoreError> {
        let [max_events, max_bytes] = [max_events, max_bytes].map(|limit| i64::try_from(limit).unwrap_or(i64::MAX));
        let chunk = log::decode_chunk(&self.db.query(
            DOING,
            range_sql!("litepost_log"),
            &[&after.0, &max_events, &max_bytes],
        )?)?;

        // The chunk's events lack their deduplication keys, so those are kept beside it.
        let last_seq = chunk.events().last().map_or(after, |event| event.seq);
        let sql = "SELECT seq, dedup_key FROM litepost_log WHERE seq > $1 AND seq <= $2 AND dedup_key <> ''";
        let rows = self.db.query(DOING, sql, &[&after.0, &last_seq.0])?;
        self.dedup_keys =
            rows.iter().map(|row| Ok((row.seq(0)?, row.column(1)?))).collect::<Result<_, StoreError>>()?;
        Ok(chunk)
    }

    /// The `dedup_key` of an event that the last [`LogBrowser::read_after`] returned.
    #[must_use]
    pub fn dedup_key(&self, seq: Seq) -> Option<&str> {
        self.dedup_keys.get(&seq).map(String::as_str)
    }
}
