//! Collects the lane's unsaved decisions, which are taken out as one [`Settlement`].
//!
//! Invariant: nothing leaves this buffer except as a whole, so cursor, counters, blocked lines and dead letters
//! always change in one transaction.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::syncs::SyncWait;
use super::types::{BlockedGroup, DeadLetter, DeliveryCounters, Settlement};
use crate::{Millis, OrderingGroup};

#[derive(Debug, Default)]
pub(super) struct UnsavedProgress {
    added: DeliveryCounters,
    before_start: i64,
    delivered: HashMap<Arc<str>, i64>,
    /// The topic of the last event, not in `delivered` yet: batches repeat topics.
    last: Option<(Arc<str>, i64)>,
    lines: BTreeMap<OrderingGroup, Option<BlockedGroup>>,
    dead: Vec<DeadLetter>,
    sync_wait: SyncWait,
    since: Option<Millis>,
    events: i64,
    /// The total weight of the delivered events, in bytes.
    weight: usize,
}

impl UnsavedProgress {
    pub(super) fn is_empty(&self) -> bool {
        self.since.is_none()
    }

    /// What has to wait until this is on disk.
    pub(super) fn sync_wait(&self) -> &SyncWait {
        &self.sync_wait
    }

    pub(super) fn sync_wait_mut(&mut self) -> &mut SyncWait {
        &mut self.sync_wait
    }

    pub(super) fn since(&self) -> Option<Millis> {
        self.since
    }

    pub(super) fn events(&self) -> i64 {
        self.events
    }

    /// Adds to the counters and marks the cursor as moved.
    pub(super) fn count(&mut self, now: Millis, add: impl FnOnce(&mut DeliveryCounters)) {
        let before = self.added.total();
        add(&mut self.added);
        self.events += self.added.total() - before;
        self.touch(now);
    }

    /// Adds an event that was passed over because it is before the destination's start.
    pub(super) fn count_before_start(&mut self, now: Millis) {
        self.before_start += 1;
        self.events += 1;
        self.touch(now);
    }

    /// The number of dead letters and line rows to write, if the settlement is due at once; otherwise 0.
    pub(super) fn urgent_rows(&self) -> usize {
        if self.sync_wait.is_needed() { self.dead.len() + self.lines.len() } else { 0 }
    }

    /// Whether the line's stored row is about to change.
    pub(super) fn has_line(&self, line: &OrderingGroup) -> bool {
        self.lines.contains_key(line)
    }

    pub(super) fn weight(&self) -> usize {
        self.weight
    }

    /// Records the topic and weight of a delivered event. The caller also adds it to the counters.
    pub(super) fn delivered(&mut self, topic: &Arc<str>, weight: usize) {
        self.weight += weight;
        match &mut self.last {
            Some((last, count)) if Arc::ptr_eq(last, topic) => *count += 1,
            last => {
                if let Some((before, count)) = last.replace((Arc::clone(topic), 1)) {
                    *self.delivered.entry(before).or_default() += count;
                }
            }
        }
    }

    /// Records the time of the first unsaved change.
    pub(super) fn touch(&mut self, now: Millis) {
        self.since.get_or_insert(now);
    }

    /// A line to write.
    pub(super) fn block(&mut self, line: OrderingGroup, row: BlockedGroup, now: Millis) {
        self.lines.insert(line, Some(row));
        self.touch(now);
    }

    /// A line to remove.
    pub(super) fn release(&mut self, line: OrderingGroup, now: Millis) {
        self.lines.insert(line, None);
        self.touch(now);
    }

    pub(super) fn add_dead_letter(&mut self, letter: DeadLetter, now: Millis) {
        self.dead.push(letter);
        self.touch(now);
    }

    /// A watermark must not pass what was just recorded before it is on disk.
    pub(super) fn require_durable(&mut self) {
        self.sync_wait.hold_lane();
    }

    /// Takes everything out, with what waits for it; the caller adds cursor and id.
    pub(super) fn take(&mut self) -> (Settlement, SyncWait) {
        let mut taken = std::mem::take(self);
        if let Some((topic, count)) = taken.last {
            *taken.delivered.entry(topic).or_default() += count;
        }
        let mut settlement = Settlement {
            added: taken.added,
            before_start: taken.before_start,
            delivered: taken.delivered.into_iter().collect(),
            dead: taken.dead,
            durable: taken.sync_wait.is_needed(),
            ..Settlement::default()
        };
        for (line, row) in taken.lines {
            match row {
                Some(row) => settlement.blocked.push((line, row)),
                None => settlement.released.push(line),
            }
        }
        (settlement, taken.sync_wait)
    }
}
