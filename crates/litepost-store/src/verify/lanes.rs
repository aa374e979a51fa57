//! Checks each lane: every event that its cursor has passed is counted once, and its blocked events are stored.

use std::collections::HashMap;
use std::ops::{ControlFlow, RangeInclusive};

use litepost_core::Seq;

use super::VerifyProblem;
use crate::StoreError;
use crate::snapshot::{Cursor, ScanDirection, VerifiableSnapshot};

/// The blocked keys of all lanes.
pub(super) struct BlockedKeyCounts<'a> {
    /// For each cursor, the number of blocked events and the first of them.
    by_lane: Vec<(i64, Option<Seq>)>,
    /// By kind and name.
    queues: HashMap<(String, String), Vec<BlockedKeyCheck<'a>>>,
}

/// A blocked key of one lane, and how many stored events could belong to it.
struct BlockedKeyCheck<'a> {
    cursor: &'a Cursor,
    range: RangeInclusive<Seq>,
    recorded: i64,
    found: i64,
}

impl<'a> BlockedKeyCounts<'a> {
    pub(super) fn read(snapshot: &dyn VerifiableSnapshot, cursors: &'a [Cursor]) -> Result<Self, StoreError> {
        let index: HashMap<_, _> =
            cursors.iter().enumerate().map(|(at, cursor)| ((cursor.destination.as_str(), cursor.lane), at)).collect();
        let mut blocked = Self { by_lane: vec![(0, None); cursors.len()], queues: HashMap::new() };
        snapshot.each_blocked(&mut |key| {
            let Some(&at) = index.get(&(key.destination.as_str(), key.lane)) else { return };
            let (events, first) = &mut blocked.by_lane[at];
            *events = events.saturating_add(key.events);
            if key.events > 0 {
                *first = Some(first.map_or(key.first, |first| first.min(key.first)));
                let cursor = &cursors[at];
                let queue =
                    BlockedKeyCheck { cursor, range: key.first..=cursor.furthest(), recorded: key.events, found: 0 };
                blocked.queues.entry((key.kind, key.name)).or_default().push(queue);
            }
        })?;
        Ok(blocked)
    }

    /// A key cannot have more blocked events than are stored. It can have fewer, depending on the configured filters.
    pub(super) fn check(
        mut self,
        snapshot: &dyn VerifiableSnapshot,
        problems: &mut Vec<VerifyProblem>,
    ) -> Result<(), StoreError> {
        let Some(first) = self.by_lane.iter().filter_map(|(_, first)| *first).min() else { return Ok(()) };
        snapshot.each_event(first..=Seq(i64::MAX), ScanDirection::Ascending, &mut |event| {
            let names = [("event", Some(event.seq.0.to_string())), ("topic", Some(event.topic)), ("key", event.key)];
            for line in names.into_iter().filter_map(|(kind, name)| Some((kind.to_owned(), name?))) {
                for queue in self.queues.get_mut(&line).into_iter().flatten() {
                    queue.found += i64::from(queue.range.contains(&event.seq));
                }
            }
            ControlFlow::Continue(())
        })?;
        let mut wrong = Vec::new();
        for ((kind, name), queues) in &self.queues {
            for BlockedKeyCheck { cursor, recorded, found, .. } in
                queues.iter().filter(|queue| queue.found < queue.recorded)
            {
                wrong.push((cursor.destination.clone(), cursor.lane, format!("{kind} {name:?}"), *recorded, *found));
            }
        }
        wrong.sort();
        for (destination, lane, line, waiting, found) in wrong {
            problems.push(VerifyProblem::LineDiffers { destination, lane, line, waiting, found });
        }
        Ok(())
    }
}

pub(super) fn check_cursors(
    cursors: &[Cursor],
    blocked: &BlockedKeyCounts<'_>,
    bounds: Option<(Seq, Seq)>,
    aside_upto: Seq,
    problems: &mut Vec<VerifyProblem>,
) {
    let (oldest, newest) = bounds.unzip();
    let newest = newest.unwrap_or(Seq::ZERO);
    for (cursor, &(waiting, first_blocked)) in cursors.iter().zip(&blocked.by_lane) {
        let (destination, lane) = (cursor.destination.clone(), cursor.lane);
        let Some(above) = &cursor.acked_above else {
            let place = format!("litepost_cursor.acked_above of {destination} lane {lane}");
            problems.push(VerifyProblem::Unreadable { place });
            continue;
        };
        let acked = cursor.furthest();
        if acked > newest {
            problems.push(VerifyProblem::BehindCursor { destination: destination.clone(), lane, acked, newest });
        }
        let unread = Seq(cursor.acked.0.saturating_add(1));
        let needed = first_blocked.map_or(unread, |first| first.max(aside_upto.next()).min(unread));
        if let Some(oldest) = oldest.filter(|&oldest| oldest > needed) {
            problems.push(VerifyProblem::PrunedTooFar { destination: destination.clone(), lane, needed, oldest });
        }
        let start = cursor.start_after.0.saturating_sub(cursor.adjusted);
        let passed = cursor.acked.0.saturating_sub(start).saturating_add(above.count());
        let counters = &cursor.counters;
        let accounted = [counters.delivered, counters.dead, counters.expired, counters.skipped, counters.unrouted]
            .into_iter()
            .fold(waiting, i64::saturating_add);
        if passed != accounted {
            problems.push(VerifyProblem::NotConserved { destination, lane, passed, accounted });
        }
    }
}
