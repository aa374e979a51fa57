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

use crate::writer::{WriteError, WriterHandle};

/// The record is read in ranges of this many positions, so that a backlog needs no query for each event.
const RANGE_POSITIONS: i64 = 2_048;
const CACHED_RANGES_MAX: usize = 16;

#[derive(Clone, Debug, Default)]
pub(crate) struct UnwrittenVerdicts {
    is_left_out: BTreeMap<Seq, bool>,
    /// The groups with a left-out event here. Each has a count, which shows whether another was added during a write.
    groups: HashMap<u64, u64>,
}

impl UnwrittenVerdicts {
    /// Replaces any earlier verdicts on `events`.
    pub(crate) fn add(&mut self, events: impl IntoIterator<Item = Seq>, is_left_out: bool) {
        self.is_left_out.extend(events.into_iter().map(|seq| (seq, is_left_out)));
    }

    /// Adds a left-out event, which must be written before its group continues.
    pub(crate) fn add_to_group(&mut self, seq: Seq, group: u64) {
        self.add([seq], true);
        *self.groups.entry(group).or_default() += 1;
    }

    pub(crate) fn holds_any(&self, mut groups: impl Iterator<Item = u64>) -> bool {
        groups.any(|group| self.groups.contains_key(&group))
    }

    pub(crate) fn verdicts(&self) -> Vec<WhereVerdict> {
        self.is_left_out.iter().map(|(&seq, &is_left_out)| WhereVerdict { seq, is_left_out }).collect()
    }

    /// Removes what has not changed since the copy `written` was taken.
    pub(crate) fn remove(&mut self, written: &Self) {
        self.is_left_out.retain(|seq, verdict| written.is_left_out.get(seq) != Some(verdict));
        self.groups.retain(|group, count| written.groups.get(group) != Some(count));
    }
}

/// The record as earlier holders of the lane have left it.
pub(crate) struct InheritedVerdicts {
    writer: WriterHandle,
    state_name: Arc<str>,
    /// Ahead of a watermark, a verdict can be withdrawn, so each delivery reads the record again.
    has_watermark: bool,
    ranges: Mutex<HashMap<i64, Vec<Seq>>>,
}

impl InheritedVerdicts {
    pub(crate) fn new(writer: WriterHandle, state_name: Arc<str>, has_watermark: bool) -> Self {
        Self { writer, state_name, has_watermark, ranges: Mutex::default() }
    }

    pub(crate) async fn left_out(&self, events: &[EventRef]) -> Result<BTreeSet<Seq>, WriteError> {
        let (mut ranges, mut found) = (self.ranges.lock().await, BTreeSet::new());
        if self.has_watermark || ranges.len() > CACHED_RANGES_MAX {
            ranges.clear();
        }
        for event in events {
            let first = event.seq.0 - event.seq.0 % RANGE_POSITIONS;
            let recorded = match ranges.entry(first) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(self.read(first).await?),
            };
            if recorded.binary_search(&event.seq).is_ok() {
                found.insert(event.seq);
            }
        }
        Ok(found)
    }

    async fn read(&self, first: i64) -> Result<Vec<Seq>, WriteError> {
        let state_name = Arc::clone(&self.state_name);
        let range: Vec<_> = (0..RANGE_POSITIONS).map(|offset| Seq(first + offset)).collect();
        Ok(self.writer.call(move |store| store.left_out_among(&state_name, &range)).await?.unwrap_or_default())
    }
}
