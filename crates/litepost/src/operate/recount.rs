//! Counts the events that a rewind covers, by topic, before the write lock is taken.
//!
//! Invariant: the count is an upper bound for `verify`, so counting an event that is not read again is harmless.

use std::collections::BTreeMap;

use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Connection, params};

use super::{Operator, Rewound};
use crate::error::{Doing as _, StoreError};
use crate::lanes::tally;

const DOING: &str = "counting the events to deliver again";

/// Events per read.
const PAGE: i64 = 10_000;

/// The events from `first` to `last`, by topic. Topics are bytes, because a raw INSERT may write invalid UTF-8.
#[derive(Default)]
pub(super) struct TopicCounts {
    pub(super) first: i64,
    last: i64,
    topics: BTreeMap<Vec<u8>, i64>,
}

impl Operator {
    /// Counts the range of a previewed rewind. Without a preview, nothing is counted in advance.
    pub(super) fn count_topics(&self, preview: Option<Rewound>) -> Result<TopicCounts, StoreError> {
        let Some(Rewound { first, from, events, .. }) = preview else { return Ok(TopicCounts::default()) };
        let mut counts = TopicCounts { first: first.0, last: first.0 - 1, topics: BTreeMap::new() };
        let sql =
            "SELECT topic, count(*) FROM main.litepost_outbox NOT INDEXED WHERE seq > ?1 AND seq <= ?2 GROUP BY topic";
        let mut statement = self.connection.prepare(sql).doing(DOING)?;
        while counts.last < from.0 {
            let last = from.0.min(counts.last + PAGE);
            let mut rows = statement.query([counts.last, last]).doing(DOING)?;
            while let Some(row) = rows.next().doing(DOING)? {
                let topic = row.get_ref(0).doing(DOING)?.as_bytes().unwrap_or_default().to_vec();
                *counts.topics.entry(topic).or_default() += row.get::<_, i64>(1).doing(DOING)?;
            }
            counts.last = last;
            self.report(last - first.0 + 1, events);
        }
        Ok(counts)
    }
}

impl TopicCounts {
    /// Records that `destination` reads the range of `rewound` again, counting what the preview did not cover.
    pub(super) fn record(&self, tx: &Connection, destination: &str, rewound: &Rewound) -> Result<(), StoreError> {
        let (first, last) = (rewound.first.0, rewound.from.0);
        tally::again(tx, destination, first, last.min(self.first - 1))?;
        tally::again(tx, destination, first.max(self.last + 1), last)?;
        let mut statement = tx
            .prepare(
                "INSERT INTO main.litepost_tally (destination, topic, again) VALUES (?1, ?2, ?3) \
                 ON CONFLICT (destination, topic) DO UPDATE SET again = again + excluded.again",
            )
            .doing(DOING)?;
        for (topic, events) in &self.topics {
            statement
                .execute(params![destination, ToSqlOutput::Borrowed(ValueRef::Text(topic)), events])
                .doing(DOING)?;
        }
        Ok(())
    }
}
