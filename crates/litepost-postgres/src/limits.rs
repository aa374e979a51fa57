//! Limits that are stored in the outbox and enforced by its trigger, for every producer.
//!
//! Invariant: setting a limit takes no lock that a producer holds or waits for.

use litepost_store::StoreError;
use litepost_store::health::ReachedLimit;
use litepost_store::meta;

use crate::PostgresStore;
use crate::db::{Db, RowColumns as _};

const SETTING: &str = "setting a limit";
const READING: &str = "reading a limit";

/// The trigger does not look up a limit for smaller values.
const BYTES_MIN: i64 = 1024;

/// A limit on new events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum EnqueueLimit {
    /// `max_pending`: the number of pending events.
    Pending,
    /// `max_pending_bytes`: the payloads and headers of all pending events.
    PendingBytes,
    /// `max_payload_bytes`: the payload of one event; 64 MiB until it is set.
    Payload,
    /// `max_header_bytes`: the headers of one event; 1 MiB until it is set.
    Headers,
}

impl EnqueueLimit {
    fn setting_name(self) -> &'static str {
        match self {
            Self::Pending => meta::MAX_PENDING,
            Self::PendingBytes => meta::MAX_PENDING_BYTES,
            Self::Payload => meta::MAX_PAYLOAD_BYTES,
            Self::Headers => meta::MAX_HEADER_BYTES,
        }
    }

    /// The trigger has the same numbers.
    fn default_value(self) -> Option<i64> {
        match self {
            Self::Pending | Self::PendingBytes => None,
            Self::Payload => Some(64 << 20),
            Self::Headers => Some(1 << 20),
        }
    }
}

impl PostgresStore {
    /// Sets a limit; `None` removes it.
    pub fn set_limit(&self, limit: EnqueueLimit, value: Option<i64>) -> Result<(), StoreError> {
        let (min_value, rule) =
            if limit == EnqueueLimit::Pending { (1, "at least 1") } else { (BYTES_MIN, "at least 1024 bytes") };
        if value.is_some_and(|value| value < min_value) {
            return Err(StoreError::BadSetting { setting: limit.setting_name(), rule });
        }

        let db = self.open_producer_db()?;
        if read_limit(&db, limit)? == value {
            return Ok(());
        }

        let tx = db.begin_read_write(SETTING)?;
        // Without its row, a limit that has a default would still apply, so "no limit" is stored as `i64::MAX`.
        let stored_value = value.or(limit.default_value().map(|_| i64::MAX));
        match stored_value {
            Some(value) => {
                let sql = "INSERT INTO litepost_meta (name, value) VALUES ($1, $2::text) \
                           ON CONFLICT (name) DO UPDATE SET value = excluded.value";
                tx.execute(SETTING, sql, &[&limit.setting_name(), &value])?
            }
            None => tx.execute(SETTING, "DELETE FROM litepost_meta m WHERE m.name = $1", &[&limit.setting_name()])?,
        };
        tx.commit()?;

        // The credit is how much producers may enqueue before the pending events are counted again. Reset it after the
        // commit, because until then it could still be granted under the previous limit.
        db.execute_batch(SETTING, "SELECT setval('litepost_credit', 0)")
    }

    /// The limit in force; `None` if there is none.
    pub fn limit(&self, limit: EnqueueLimit) -> Result<Option<i64>, StoreError> {
        read_limit(&self.open_producer_db()?, limit)
    }
}

/// The limit in force; `None` if there is none, which may be stored as `i64::MAX`.
pub(crate) fn read_limit(db: &Db, limit: EnqueueLimit) -> Result<Option<i64>, StoreError> {
    let value =
        db.query_value(READING, "SELECT litepost_setting($1, $2)", &[&limit.setting_name(), &limit.default_value()])?;
    Ok(value.filter(|value| *value != i64::MAX))
}

/// `max_pending_bytes` minus the pending bytes; `None` without that limit.
pub(crate) fn free_bytes(db: &Db) -> Result<Option<i64>, StoreError> {
    let Some(limit) = read_limit(db, EnqueueLimit::PendingBytes)? else { return Ok(None) };
    db.query_value(READING, "SELECT $1 - bytes FROM litepost_pending()", &[&limit])
}

/// The limit that would refuse the next event.
pub(crate) fn find_reached_limit(db: &Db) -> Result<Option<ReachedLimit>, StoreError> {
    // Counting reads the whole intake, so an outbox without limits skips it.
    let sql = "SELECT name = $1, value::bigint FROM litepost_meta WHERE name IN ($1, $2) ORDER BY 1 DESC";
    for row in db.query(READING, sql, &[&meta::MAX_PENDING, &meta::MAX_PENDING_BYTES])? {
        let counts_events: bool = row.column(0)?;
        let limit: i64 = row.column(1)?;

        let sql = "SELECT ARRAY(SELECT DISTINCT destination FROM litepost_cursor \
                   WHERE acked = (SELECT min(acked) FROM litepost_cursor) ORDER BY 1) \
                   FROM litepost_pending() WHERE CASE WHEN $1 THEN events ELSE bytes END >= $2";
        if let Some(slowest_destinations) = db.query_value(READING, sql, &[&counts_events, &limit])? {
            let setting = if counts_events { meta::MAX_PENDING } else { meta::MAX_PENDING_BYTES };
            return Ok(Some(ReachedLimit::new(setting, limit, slowest_destinations)));
        }
    }
    Ok(None)
}
