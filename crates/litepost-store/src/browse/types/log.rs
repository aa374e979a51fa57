//! Finds a destination's pending events that have no row of their own among its blocked groups.
//!
//! Invariant: each search has its own limit, so that an old blocked key does not hide the unread events.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

use litepost_core::{Event, LaneAssignment, OrderingGroup, Seq, SeqRanges};

use crate::lanes::DestinationFilter;
use crate::operations::has_passed;
use crate::snapshot::{BlockedHead, Cursor};
use crate::{Snapshot, StoreError};

/// Reading this many settled events costs less than a query that skips them.
const SHORT_RANGE_EVENTS: i64 = 100;

/// The log as one destination sees it. Each `visit_` method returns false if the limit may have hidden an event.
pub(super) struct DestinationLog<'a> {
    snapshot: &'a dyn Snapshot,
    destination: &'a str,
    configured_filter: Option<&'a DestinationFilter>,
    stored_filter: Option<DestinationFilter>,
    /// Empty until a relay has registered the destination.
    lanes: Vec<Cursor>,
    assignment: LaneAssignment,
    heads: &'a [BlockedHead],
    head_seqs: HashSet<Seq>,
    rows_max: u32,
}

impl<'a> DestinationLog<'a> {
    /// The events in `heads` are counted already, and are never visited.
    pub(super) fn open(
        snapshot: &'a dyn Snapshot,
        destination: &'a str,
        configured_filter: Option<&'a DestinationFilter>,
        heads: &'a [BlockedHead],
        rows_max: u32,
    ) -> Result<Self, StoreError> {
        let mut lanes = snapshot.cursors()?;
        lanes.retain(|lane| lane.destination == destination);
        let assignment = if lanes.is_empty() { 1.into() } else { snapshot.split(destination)? };
        let stored_filter = snapshot.routing(destination, /* lane */ 0)?;
        let head_seqs = heads.iter().map(|head| head.seq).collect();

        Ok(Self {
            snapshot,
            destination,
            configured_filter,
            stored_filter,
            lanes,
            assignment,
            heads,
            head_seqs,
            rows_max,
        })
    }

    /// Visits the events that wait behind the first event of a blocked group.
    pub(super) fn visit_queued_events(&self, visit: &mut dyn FnMut(&Event)) -> Result<bool, StoreError> {
        let queue_heads = || self.heads.iter().filter(|head| head.events > 1);
        let Some(oldest_seq) = queue_heads().map(|head| head.seq).min() else { return Ok(true) };
        let newest_seq = self.lanes.iter().map(Cursor::furthest).max().unwrap_or(oldest_seq);
        let first_seqs: HashMap<_, _> = queue_heads().map(|head| ((head.lane, head.group.clone()), head.seq)).collect();

        // These events were routed when they were read, whatever the configuration says now.
        let filter = self.stored_filter.as_ref().or(self.configured_filter);
        let (events, is_range_read) = self.scan(&[(oldest_seq.next(), newest_seq)], |event| {
            let group = (self.assignment.lane_of(event), OrderingGroup::of(event, self.assignment.ordering));
            let is_behind_head = first_seqs.get(&group).is_some_and(|first_seq| *first_seq < event.seq);
            is_behind_head && self.is_read(event) && self.takes(filter, event)
        })?;
        let Some((first, last)) = events.first().zip(events.last()) else { return Ok(is_range_read) };

        // After a rewind or a change of filter, a group can start before events that are settled.
        let stored = self.snapshot.stored();
        let mut settled_seqs: HashSet<Seq> = stored.settled_in_lines(self.destination)?.into_iter().collect();
        settled_seqs.extend(stored.dead_positions(Some(self.destination), first.seq.prev(), last.seq)?);

        let mut missing_count: i64 = queue_heads().map(|head| head.events - 1).sum();
        for event in events.iter().filter(|event| !settled_seqs.contains(&event.seq)) {
            missing_count -= 1;
            visit(event);
        }
        Ok(is_range_read || missing_count <= 0)
    }

    /// Visits the events that their lane has not read yet, or is sending.
    pub(super) fn visit_unread_events(&self, visit: &mut dyn FnMut(&Event)) -> Result<bool, StoreError> {
        let Some((log_tail, log_head)) = self.snapshot.bounds()? else { return Ok(true) };
        let ranges = if self.lanes.is_empty() { vec![(log_tail, log_head)] } else { self.unread_ranges(log_head) };

        let filter = self.configured_filter.or(self.stored_filter.as_ref());
        let (events, is_complete) = self.scan(&ranges, |event| !self.is_read(event) && self.takes(filter, event))?;
        let Some((first, last)) = events.first().zip(events.last()) else { return Ok(is_complete) };

        let cancelled_seqs: HashSet<Seq> = self.snapshot.cancelled_between(first.seq, last.seq)?.into_iter().collect();
        events.iter().filter(|event| !cancelled_seqs.contains(&event.seq)).for_each(visit);
        Ok(is_complete)
    }

    /// Visits the committed events that have no position yet.
    pub(super) fn visit_intake_events(&self, visit: &mut dyn FnMut(&Event)) -> Result<bool, StoreError> {
        let filter = self.configured_filter.or(self.stored_filter.as_ref());
        let mut row_count = 0;
        self.snapshot.each_intake_event(self.rows_max.saturating_add(1), &mut |event| {
            row_count += 1;
            if row_count <= self.rows_max && self.takes(filter, &event) {
                visit(&event);
            }
        })?;
        Ok(row_count <= self.rows_max)
    }

    /// The inclusive ranges that some lane has not passed. One long call keeps a cursor far behind the lane's progress.
    fn unread_ranges(&self, log_head: Seq) -> Vec<(Seq, Seq)> {
        let mut ranges = SeqRanges::default();
        for lane in &self.lanes {
            let passed_ranges = lane.acked_above.iter().flat_map(SeqRanges::as_slice);
            let mut next_seq = lane.acked.next();
            for &(first, last) in passed_ranges.filter(|(first, last)| last.0 - first.0 >= SHORT_RANGE_EVENTS) {
                if next_seq < first {
                    ranges.insert_range(next_seq, first.prev());
                }
                next_seq = last.next();
            }

            if next_seq <= log_head {
                ranges.insert_range(next_seq, log_head);
            }
        }
        ranges.as_slice().to_vec()
    }

    /// Reads inclusive ranges up to the limit. Returns the selected events in order, and whether it has read everything.
    fn scan(
        &self,
        ranges: &[(Seq, Seq)],
        is_selected: impl Fn(&Event) -> bool,
    ) -> Result<(Vec<Event>, bool), StoreError> {
        let log_tail = self.snapshot.bounds()?.map_or(Seq::ZERO, |(oldest_seq, _)| oldest_seq);
        let mut events = Vec::new();
        let mut row_count = 0;
        for &(first, last) in ranges {
            // Without statistics, PostgreSQL sorts the whole range for each page. From its tail on, the log has no gaps.
            let last_within_limit = last.min(Seq(first.max(log_tail).0.saturating_add(self.rows_max.into())));
            self.snapshot.stored().each_stored(first.prev(), last_within_limit, &mut |envelope| {
                row_count += 1;
                if row_count > self.rows_max {
                    return Ok(ControlFlow::Break(()));
                }

                let mut event = envelope.event();
                if !self.head_seqs.contains(&event.seq) && is_selected(&event) {
                    // Headers can be large, and only routing needs them.
                    event.headers = None;
                    events.push(event);
                }
                Ok(ControlFlow::Continue(()))
            })?;

            if row_count > self.rows_max || last_within_limit < last {
                return Ok((events, false));
            }
        }
        Ok((events, true))
    }

    fn is_read(&self, event: &Event) -> bool {
        let lane_number = self.assignment.lane_of(event);
        self.lanes.iter().any(|lane| lane.lane == lane_number && has_passed(lane, event.seq))
    }

    fn takes(&self, filter: Option<&DestinationFilter>, event: &Event) -> bool {
        match filter {
            Some(filter) => filter.takes(event),
            None => event.only_for.as_deref().is_none_or(|addressee| addressee == self.destination),
        }
    }
}
