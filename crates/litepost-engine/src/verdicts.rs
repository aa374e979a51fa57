//! A lane's side of the outbox's [record](litepost_store::left_out) of the events that `where` has left out.
//!
//! After a crash, another `where` could select such an event. So it is recorded before a later event of its group is sent, and the next
//! holder of the lane keeps that verdict. A group is a key, or the whole lane if the destination has a watermark.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use litepost_core::{EventRef, Seq};
use litepost_store::left_out::WhereVerdict;
use tokio::sync::Mutex;

use crate::OutboxError;
use crate::writer::WriterHandle;

/// The record is read in ranges of this many positions, so that a backlog needs no query for each event.
const POSITIONS_PER_RANGE: i64 = 2_048;
const CACHED_RANGES_MAX: usize = 16;

#[derive(Clone, Debug, Default)]
pub(crate) struct UnwrittenVerdicts {
    left_out_by_seq: BTreeMap<Seq, bool>,
    /// The groups with a left-out event here. Each has a count, which shows whether another was added during a write.
    counts_by_group: HashMap<u64, u64>,
}

impl UnwrittenVerdicts {
    /// Replaces any earlier verdicts on `events`.
    pub(crate) fn add(&mut self, events: impl IntoIterator<Item = Seq>, is_left_out: bool) {
        self.left_out_by_seq.extend(events.into_iter().map(|seq| (seq, is_left_out)));
    }

    /// Adds a left-out event, which must be written before its group continues.
    pub(crate) fn add_to_group(&mut self, seq: Seq, group: u64) {
        let is_left_out = true;
        self.add([seq], is_left_out);
        *self.counts_by_group.entry(group).or_default() += 1;
    }

    /// Whether any of `groups` has a left-out event that must be written before the group continues.
    pub(crate) fn blocks_any_group(&self, mut groups: impl Iterator<Item = u64>) -> bool {
        groups.any(|group| self.counts_by_group.contains_key(&group))
    }

    pub(crate) fn to_vec(&self) -> Vec<WhereVerdict> {
        self.left_out_by_seq.iter().map(|(&seq, &is_left_out)| WhereVerdict { seq, is_left_out }).collect()
    }

    /// Removes the entries that have not changed since `written_copy` was taken.
    pub(crate) fn remove_written(&mut self, written_copy: &Self) {
        self.left_out_by_seq.retain(|seq, verdict| written_copy.left_out_by_seq.get(seq) != Some(verdict));
        self.counts_by_group.retain(|group, count| written_copy.counts_by_group.get(group) != Some(count));
    }
}

/// The record as earlier holders of the lane have left it.
pub(crate) struct InheritedVerdicts {
    writer: WriterHandle,
    state_name: Arc<str>,
    /// Ahead of a watermark, a verdict can be withdrawn, so each delivery reads the record again.
    has_watermark: bool,
    cached_ranges: Mutex<HashMap<i64, Vec<Seq>>>,
}

impl InheritedVerdicts {
    pub(crate) fn new(writer: WriterHandle, state_name: Arc<str>, has_watermark: bool) -> Self {
        Self { writer, state_name, has_watermark, cached_ranges: Mutex::default() }
    }

    /// The positions of those `events` that the outbox records as left out by the `where` filter.
    pub(crate) async fn left_out_among(&self, events: &[EventRef]) -> Result<BTreeSet<Seq>, OutboxError> {
        let mut cached_ranges = self.cached_ranges.lock().await;
        // If the destination stores its position (a watermark), a left-out event after it may still be selected, which
        // changes the record. The cache then lasts for only one call.
        if self.has_watermark || cached_ranges.len() > CACHED_RANGES_MAX {
            cached_ranges.clear();
        }

        let mut left_out_positions = BTreeSet::new();
        for event in events {
            let range_start = event.seq.0 - event.seq.0 % POSITIONS_PER_RANGE;
            let left_out_in_range = match cached_ranges.entry(range_start) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(self.read_range(range_start).await?),
            };
            if left_out_in_range.binary_search(&event.seq).is_ok() {
                left_out_positions.insert(event.seq);
            }
        }
        Ok(left_out_positions)
    }

    /// Reads which positions of the range from `range_start` are recorded as left out by the `where` filter.
    async fn read_range(&self, range_start: i64) -> Result<Vec<Seq>, OutboxError> {
        let state_name = Arc::clone(&self.state_name);
        let positions: Vec<_> = (0..POSITIONS_PER_RANGE).map(|offset| Seq(range_start + offset)).collect();

        let left_out_positions = self.writer.call(move |store| store.left_out_among(&state_name, &positions)).await?;
        Ok(left_out_positions.unwrap_or_default())
    }
}
