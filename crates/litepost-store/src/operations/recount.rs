//! Counts the events that a rewind covers, by topic, before the write lock is taken.
//!
//! Invariant: the count is an upper bound for `verify`, so counting an event that is not read again is harmless.

use std::collections::BTreeMap;

use litepost_core::Seq;

use super::{Operator, RewindReport};
use crate::StoreError;
use crate::admin::AdminTx;

/// Events per read.
const PAGE: i64 = 10_000;

/// The events from `first` to `last`, by topic.
#[derive(Default)]
pub(super) struct TopicCounts {
    pub(super) first: Seq,
    last: Seq,
    topics: BTreeMap<Vec<u8>, i64>,
}

impl Operator {
    /// Counts the range of a previewed rewind. Without a preview, nothing is counted in advance.
    pub(super) fn count_topics(&self, preview: Option<RewindReport>) -> Result<TopicCounts, StoreError> {
        let Some(RewindReport { first, from, events, .. }) = preview else { return Ok(TopicCounts::default()) };
        let mut counts = TopicCounts { first, last: first.prev(), topics: BTreeMap::new() };
        while counts.last < from {
            let last = from.min(Seq(counts.last.0 + PAGE));
            for (topic, events) in self.read(|snapshot| snapshot.count_topics(counts.last, last))? {
                *counts.topics.entry(topic).or_default() += events;
            }
            counts.last = last;
            self.report_progress(last.0 - first.0 + 1, events);
        }
        Ok(counts)
    }
}

impl TopicCounts {
    /// Records that `destination` reads the range of `rewound` again, counting what the preview did not cover.
    pub(super) fn record(&self, tx: &dyn AdminTx, destination: &str, rewound: &RewindReport) -> Result<(), StoreError> {
        let (after, last) = (rewound.first.prev(), rewound.from);
        let earlier = tx.count_topics(after, last.min(Seq(self.first.0 - 1)))?;
        let later = tx.count_topics(after.max(self.last), last)?;
        let mut all = earlier.into_iter().chain(later).chain(self.topics.clone());
        all.try_for_each(|(topic, events)| tx.add_rewound(destination, &topic, events))
    }
}
