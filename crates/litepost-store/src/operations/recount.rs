//! Counts the events that a rewind covers, by topic, before the write lock is taken.
//!
//! Invariant: the count is an upper bound for `verify`, so counting an event that is not read again is harmless.

use std::collections::BTreeMap;

use litepost_core::Seq;

use super::{Operator, RewindReport};
use crate::StoreError;
use crate::admin::AdminTx;

/// Events per read.
const PAGE_SIZE: i64 = 10_000;

/// The number of events from `first_seq` to `last_seq`, by topic.
#[derive(Default)]
pub(super) struct TopicCounts {
    pub(super) first_seq: Seq,
    last_seq: Seq,
    by_topic: BTreeMap<Vec<u8>, i64>,
}

impl Operator {
    /// Counts the events of a previewed rewind by topic. Without a preview, nothing is counted in advance.
    pub(super) fn count_topics(&self, preview: Option<RewindReport>) -> Result<TopicCounts, StoreError> {
        // The cursor moves back from `from`, so that is the last position to be read again.
        let Some(RewindReport { first: first_seq, from: last_seq, events: total_count, .. }) = preview else {
            return Ok(TopicCounts::default());
        };

        let mut counts = TopicCounts { first_seq, last_seq: first_seq.prev(), by_topic: BTreeMap::new() };
        while counts.last_seq < last_seq {
            let page_end = last_seq.min(Seq(counts.last_seq.0 + PAGE_SIZE));
            for (topic, event_count) in self.read(|snapshot| snapshot.count_topics(counts.last_seq, page_end))? {
                *counts.by_topic.entry(topic).or_default() += event_count;
            }
            counts.last_seq = page_end;
            self.report_progress(page_end.0 - first_seq.0 + 1, total_count);
        }
        Ok(counts)
    }
}

impl TopicCounts {
    /// Records how many events of each topic `destination` reads again. Events that the preview did not cover are
    /// counted now.
    pub(super) fn record_rewind(
        &self,
        tx: &dyn AdminTx,
        destination: &str,
        report: &RewindReport,
    ) -> Result<(), StoreError> {
        // The cursor has moved back from `report.from` to just before `report.first`.
        let after_seq = report.first.prev();
        let last_seq = report.from;
        let counts_before_preview = tx.count_topics(after_seq, last_seq.min(Seq(self.first_seq.0 - 1)))?;
        let counts_after_preview = tx.count_topics(after_seq.max(self.last_seq), last_seq)?;

        let mut all_counts = counts_before_preview.into_iter().chain(counts_after_preview).chain(self.by_topic.clone());
        all_counts.try_for_each(|(topic, event_count)| tx.add_rewound(destination, &topic, event_count))
    }
}
