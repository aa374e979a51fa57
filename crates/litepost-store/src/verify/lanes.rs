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
    totals_by_lane: Vec<(i64, Option<Seq>)>,
    /// By kind and name.
    checks_by_group: HashMap<(String, String), Vec<BlockedKeyCheck<'a>>>,
}

/// A blocked key of one lane, and how many stored events could belong to it.
struct BlockedKeyCheck<'a> {
    cursor: &'a Cursor,
    range: RangeInclusive<Seq>,
    recorded_count: i64,
    stored_count: i64,
}

impl<'a> BlockedKeyCounts<'a> {
    /// Adds up each lane's blocked events, and prepares a check for each blocked key that has any.
    pub(super) fn read(snapshot: &dyn VerifiableSnapshot, cursors: &'a [Cursor]) -> Result<Self, StoreError> {
        let lane_indices: HashMap<_, _> = cursors
            .iter()
            .enumerate()
            .map(|(index, cursor)| ((cursor.destination.as_str(), cursor.lane), index))
            .collect();
        let mut counts = Self { totals_by_lane: vec![(0, None); cursors.len()], checks_by_group: HashMap::new() };

        snapshot.each_blocked(&mut |key| {
            let Some(&lane_index) = lane_indices.get(&(key.destination.as_str(), key.lane)) else { return };
            let (blocked_count, first_blocked_seq) = &mut counts.totals_by_lane[lane_index];
            *blocked_count = blocked_count.saturating_add(key.events);

            if key.events > 0 {
                *first_blocked_seq = Some(first_blocked_seq.map_or(key.first, |seq| seq.min(key.first)));

                let cursor = &cursors[lane_index];
                let range = key.first..=cursor.furthest();
                let check = BlockedKeyCheck { cursor, range, recorded_count: key.events, stored_count: 0 };
                counts.checks_by_group.entry((key.kind, key.name)).or_default().push(check);
            }
        })?;

        Ok(counts)
    }

    /// Reports the keys that record more blocked events than are stored. Fewer are possible, depending on the
    /// configured filters.
    pub(super) fn check_stored_events(
        mut self,
        snapshot: &dyn VerifiableSnapshot,
        problems: &mut Vec<VerifyProblem>,
    ) -> Result<(), StoreError> {
        let first_blocked_seq = self.totals_by_lane.iter().filter_map(|(_, first_seq)| *first_seq).min();
        let Some(first_blocked_seq) = first_blocked_seq else { return Ok(()) };

        snapshot.each_event(first_blocked_seq..=Seq(i64::MAX), ScanDirection::Ascending, &mut |event| {
            let possible_groups =
                [("event", Some(event.seq.0.to_string())), ("topic", Some(event.topic)), ("key", event.key)];
            for group in possible_groups.into_iter().filter_map(|(kind, name)| Some((kind.to_owned(), name?))) {
                for check in self.checks_by_group.get_mut(&group).into_iter().flatten() {
                    check.stored_count += i64::from(check.range.contains(&event.seq));
                }
            }
            ControlFlow::Continue(())
        })?;

        let mut mismatches = Vec::new();
        for ((kind, name), checks) in &self.checks_by_group {
            let failed_checks = checks.iter().filter(|check| check.stored_count < check.recorded_count);
            for BlockedKeyCheck { cursor, recorded_count, stored_count, .. } in failed_checks {
                let group_label = format!("{kind} {name:?}");
                mismatches.push((cursor.destination.clone(), cursor.lane, group_label, *recorded_count, *stored_count));
            }
        }

        mismatches.sort();
        for (destination, lane, group_label, recorded_count, stored_count) in mismatches {
            problems.push(VerifyProblem::LineDiffers {
                destination,
                lane,
                line: group_label,
                waiting: recorded_count,
                found: stored_count,
            });
        }
        Ok(())
    }
}

/// Checks that each cursor is within the log, that no event it needs was pruned, and that its counters add up to the
/// events it has passed. Up to `safely_pruned_seq`, blocked events are stored outside the log.
pub(super) fn check_cursors(
    cursors: &[Cursor],
    blocked_keys: &BlockedKeyCounts<'_>,
    log_bounds: Option<(Seq, Seq)>,
    safely_pruned_seq: Seq,
    problems: &mut Vec<VerifyProblem>,
) {
    let (oldest_seq, newest_seq) = log_bounds.unzip();
    let newest_seq = newest_seq.unwrap_or(Seq::ZERO);

    for (cursor, &(blocked_count, first_blocked_seq)) in cursors.iter().zip(&blocked_keys.totals_by_lane) {
        let destination = cursor.destination.clone();
        let lane = cursor.lane;
        let Some(ranges_after_cursor) = &cursor.acked_above else {
            let location = format!("litepost_cursor.acked_above of {destination} lane {lane}");
            problems.push(VerifyProblem::Unreadable { place: location });
            continue;
        };

        let furthest_seq = cursor.furthest();
        if furthest_seq > newest_seq {
            problems.push(VerifyProblem::BehindCursor {
                destination: destination.clone(),
                lane,
                acked: furthest_seq,
                newest: newest_seq,
            });
        }

        let first_unread_seq = Seq(cursor.acked.0.saturating_add(1));
        let first_needed_seq =
            first_blocked_seq.map_or(first_unread_seq, |seq| seq.max(safely_pruned_seq.next()).min(first_unread_seq));
        if let Some(oldest_seq) = oldest_seq.filter(|&seq| seq > first_needed_seq) {
            problems.push(VerifyProblem::PrunedTooFar {
                destination: destination.clone(),
                lane,
                needed: first_needed_seq,
                oldest: oldest_seq,
            });
        }

        // `adjusted` is the number of passed events that rewinds and lane changes have added.
        let effective_start = cursor.start_after.0.saturating_sub(cursor.adjusted);
        let passed_count = cursor.acked.0.saturating_sub(effective_start).saturating_add(ranges_after_cursor.count());
        let counters = &cursor.counters;
        let settled_counts = [counters.delivered, counters.dead, counters.expired, counters.skipped, counters.unrouted];
        let accounted_count = settled_counts.into_iter().fold(blocked_count, i64::saturating_add);
        if passed_count != accounted_count {
            problems.push(VerifyProblem::NotConserved {
                destination,
                lane,
                passed: passed_count,
                accounted: accounted_count,
            });
        }
    }
}
