//! The last reading of each outbox file, so that monitoring does not open a file that has not changed.
//!
//! Invariants: a reading is used again only under the same settled [`FileStamps`], so a commit shows at the next request. Requests that
//! need the same file at once share one read.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use litepost::SqliteStore;
use litepost::connection::{self, AccessMode};
use litepost_core::Millis;
use litepost_relay::replica;
use litepost_relay::stores::stamps::FileStamps;
use litepost_store::aside::{self, AsideSummary};
use litepost_store::clock::wall;
use litepost_store::dead::DeadCount;
use litepost_store::status::RecordedStatus;
use litepost_store::{Snapshot, StoreError};

use crate::state::ServedOutbox;

#[derive(Debug)]
pub(crate) struct OutboxReading {
    pub(crate) recorded: RecordedStatus,
    pub(crate) set_aside: AsideSummary,
    pub(crate) replicas: Vec<replica::ReplicaSummary>,
    /// Only if it was asked for, because it reads all dead letters.
    pub(crate) dead: Option<Vec<DeadCount>>,
}

impl OutboxReading {
    fn of(source: &ServedOutbox, with_dead: bool) -> Result<Self, StoreError> {
        let read = |snapshot: &dyn Snapshot| {
            let mut recorded = RecordedStatus::read(snapshot, wall())?;
            for routing in source.routing.iter() {
                recorded.expect(snapshot, &routing.destination, &routing.topics)?;
            }
            let dead = with_dead.then(|| snapshot.dead_by_reason().unwrap_or_default());
            Ok(Self { recorded, set_aside: aside::summary(snapshot)?, replicas: Vec::new(), dead })
        };
        let location = source.location();
        let Some(path) = location.file() else { return source.store().read(read) };
        let connection = connection::open(path, AccessMode::ReadOnly)?;
        let mut reading = SqliteStore::read_through(&connection, read)?;
        if source.routing.iter().any(|routing| routing.topics.is_internal()) {
            reading.replicas = replica::summaries_of(&connection).unwrap_or_default();
        }
        Ok(reading)
    }
}

#[derive(Debug)]
struct CachedReading {
    stamps: FileStamps,
    /// The configuration that it was read for.
    source: ServedOutbox,
    reading: OutboxReading,
}

impl CachedReading {
    fn serves(&self, source: &ServedOutbox, with_dead: bool, now: Millis) -> bool {
        let (old, new) = (&self.source.routing, &source.routing);
        old.iter().map(|to| (&to.destination, &to.topics)).eq(new.iter().map(|to| (&to.destination, &to.topics)))
            && (self.reading.dead.is_some() || !with_dead)
            && self.reading.recorded.is_valid_at(now)
    }
}

/// By the index of the file.
#[derive(Debug, Default)]
pub(crate) struct ReadingCache(Mutex<Vec<Arc<Mutex<Option<CachedReading>>>>>);

impl ReadingCache {
    /// Calls `show` with a current reading of `source`, which has this `index`. Blocks.
    pub(crate) fn with<T>(
        &self,
        index: usize,
        source: &ServedOutbox,
        with_dead: bool,
        show: impl FnOnce(&OutboxReading) -> T,
    ) -> Result<T, StoreError> {
        let location = source.location();
        let Some(path) = location.file() else { return Ok(show(&OutboxReading::of(source, with_dead)?)) };
        let slot = self.slot(index);
        let (mut slot, now) = (lock(&slot), wall());
        let Some(stamps) = FileStamps::settled(path, now) else {
            *slot = None;
            drop(slot);
            return Ok(show(&OutboxReading::of(source, with_dead)?));
        };
        let entry = match slot.take().filter(|entry| entry.stamps == stamps && entry.serves(source, with_dead, now)) {
            Some(mut entry) => {
                let free =
                    litepost::platform::free_bytes(litepost::location::directory(&litepost::location::real(path)));
                entry.reading.recorded.set_free_disk_bytes(free);
                entry
            }
            None => CachedReading { stamps, source: source.clone(), reading: OutboxReading::of(source, with_dead)? },
        };
        Ok(show(&slot.insert(entry).reading))
    }

    fn slot(&self, index: usize) -> Arc<Mutex<Option<CachedReading>>> {
        let mut slots = lock(&self.0);
        if slots.len() <= index {
            slots.resize_with(index + 1, Arc::default);
        }
        Arc::clone(&slots[index])
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
