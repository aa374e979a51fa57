//! Tells the handles of an outbox that its sequencer sees no change, so that they need not ask the server as well.
//!
//! Invariant: a period ends by itself unless the sequencer keeps confirming it.

use std::time::Instant;

use litepost_core::Millis;
use litepost_store::{StoreError, clock};
use parking_lot::Mutex;

use crate::PostgresStore;
use crate::db::RowColumns as _;
use crate::lanes::StoredLeases;

/// When the destinations `$1` next have work: 0 for now, NULL for never. A held key waits for a repair, not for a time.
const NEXT_WORK_SQL: &str = "WITH active AS (SELECT destination FROM unnest($1) destination \
      EXCEPT SELECT destination FROM litepost_pause WHERE kind = 'destination') \
    SELECT CASE WHEN (SELECT min(arrival) FROM litepost_outbox) IS NOT NULL OR EXISTS (SELECT FROM active \
        LEFT JOIN litepost_cursor c USING (destination) WHERE c.acked IS DISTINCT FROM (SELECT seq FROM litepost_head WHERE one)) THEN 0 \
      ELSE (SELECT min(CASE WHEN state = 'releasing' THEN 0 ELSE next_attempt END) FROM litepost_blocked \
        WHERE destination IN (TABLE active) AND state <> 'held') END";

/// What the sequencer shares with the other handles.
#[derive(Debug, Default)]
pub(crate) struct IdleCache(Mutex<IdleCacheState>);

#[derive(Debug, Default)]
struct IdleCacheState {
    /// The start of the current idle period, and until when it is confirmed.
    period: Option<(Instant, Instant)>,
    /// Whether a lane that stands by has asked for the leases since the last poll.
    wants_leases: bool,
    /// When the last poll began, and the leases that it read.
    leases: Option<(Instant, StoredLeases)>,
}

impl IdleCache {
    /// Sets the start of the idle period, and until when it is confirmed. `None` ends it.
    pub(crate) fn set_period(&self, period: Option<(Instant, Instant)>) {
        self.0.lock().period = period;
    }

    /// The start of the current idle period; see [`PostgresStore::idle_since`].
    pub(crate) fn idle_since(&self) -> Option<Instant> {
        self.0.lock().period.filter(|(_, confirmed_until)| clock::instant() < *confirmed_until).map(|(since, _)| since)
    }

    /// While the outbox is idle: the leases, if the last poll read them and began after `after`. The next poll reads them again.
    pub(crate) fn request_leases(&self, after: Instant) -> Option<StoredLeases> {
        self.idle_since()?;

        let mut state = self.0.lock();
        state.wants_leases = true;
        state.leases.clone().filter(|(read_at, _)| *read_at > after).map(|(_, leases)| leases)
    }

    /// Whether this poll should read the leases.
    pub(crate) fn take_request_for_leases(&self) -> bool {
        std::mem::take(&mut self.0.lock().wants_leases)
    }

    pub(crate) fn set_leases(&self, leases: Option<(Instant, StoredLeases)>) {
        self.0.lock().leases = leases;
    }
}

/// A query's result, reused within one idle period.
#[derive(Debug)]
pub(crate) struct CachedResult<T>(Option<(Instant, Instant, T)>);

impl<T: Clone> CachedResult<T> {
    pub(crate) const EMPTY: Self = Self(None);

    /// Calls `read`, unless that was done in this idle period and less than `max_age` ago. An idle period lasts while
    /// the sequencer sees no change in the outbox.
    pub(crate) fn get_or_read(
        &mut self,
        idle: &IdleCache,
        max_age: std::time::Duration,
        read: impl FnOnce() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let Self(entry) = self;
        let idle_since = idle.idle_since();
        let now = clock::instant();

        match &*entry {
            Some((period_start, read_at, value)) if Some(*period_start) == idle_since && now < *read_at + max_age => {
                Ok(value.clone())
            }
            _ => {
                let value = read()?;
                // Nothing is cached outside an idle period.
                *entry = idle_since.map(|period_start| (period_start, now, value.clone()));
                Ok(value)
            }
        }
    }
}

impl PostgresStore {
    /// Since when the sequencer of this store has seen no event, no request for a lane, no other identity and no error. `None`
    /// until that has lasted for a few seconds.
    #[doc(hidden)]
    pub fn idle_since(&self) -> Option<Instant> {
        self.idle.idle_since()
    }

    /// When one of `destinations` has something to do even if no event is written; `None` if never.
    #[doc(hidden)]
    pub fn next_work(&self, destinations: &[String]) -> Result<Option<Millis>, StoreError> {
        let row =
            self.open_db()?.query_first("checking for pending events", NEXT_WORK_SQL, &[&destinations.to_vec()])?;
        row.map_or(Ok(None), |row| row.optional_millis(0))
    }
}
