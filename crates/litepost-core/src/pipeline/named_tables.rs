//! Makes a statement without a key wait for an older, rejected statement of a table that it names.
//!
//! The waiting statement blocks its own table, which the statements that name that one then wait for. So do the later statements
//! of the tables that it names, which would change what it reads. They all catch up together, in the order of the log.
//!
//! Invariants: a statement waits only for older ones, so no two wait for each other; one that the destination may have applied never
//! waits, because a ledger would not recognise it out of order.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::sync::Arc;

use super::Pipeline;
use super::admit::is_applied;
use super::types::{BlockedGroup, BlockedState, DeliveryOrder, OperatorDecisions};
use crate::{ClockReading, Event, EventRef, OrderingGroup, OrderingGroupKind, Outcome, Seq};

/// Reads the text of statements, for which this crate has no lexer.
pub trait NamedTables: Debug + Send + Sync {
    /// The destination's other tables that the statement of `event` names.
    fn of(&self, event: &Event) -> Arc<[Arc<str>]>;

    /// Whether the statement of `event` changes no row that exists.
    fn only_inserts(&self, event: &Event) -> bool;
}

#[derive(Debug, Default)]
pub(super) struct TableWaits {
    named_tables: Option<Arc<dyn NamedTables>>,
    /// The groups that wait for each table, by their first positions.
    waiting_groups: BTreeMap<Arc<str>, BTreeMap<Seq, OrderingGroup>>,
    /// The groups that have waited, and are catching up.
    released_groups: Vec<OrderingGroup>,
    /// Events up to this position were sent in order, and may have been applied without an answer.
    unanswered_through: Seq,
}

impl TableWaits {
    /// Records the outcome of an event that was sent in order.
    pub(super) fn record_outcome(&mut self, seq: Seq, outcome: &Outcome) {
        match outcome {
            Outcome::Unavailable(outage) if outage.may_have_arrived() => {
                self.unanswered_through = self.unanswered_through.max(seq);
            }
            // The destination would have skipped this event if it had applied a later one.
            Outcome::Rejected(_) => self.unanswered_through = Seq::ZERO,
            _ => {}
        }
    }
}

impl Pipeline {
    /// Makes statements without a key wait for the tables that they name. Call it before the first poll.
    pub fn wait_for_named_tables(&mut self, named_tables: Arc<dyn NamedTables>, now: ClockReading) {
        self.table_waits.named_tables = Some(named_tables);
        self.blocked.index_obstacles();

        // The awaited table is not stored, so these groups find it again.
        for group in self.blocked.matching(|entry| is_waiting(&entry.row)) {
            self.end_table_wait(&group, now);
        }
    }

    /// Retries the statements that wait for `connection.foreign_keys`, which a new configuration may have set.
    pub fn retry_undecided_cascades(&mut self, now: ClockReading) {
        for group in self.blocked.matching(|entry| is_in_backoff_with(&entry.row, OperatorDecisions::UNDECIDED_CASCADE))
        {
            self.end_table_wait(&group, now);
        }
    }

    /// The table that `event` must wait for. `sent_counts` are the events of each group that precede it in its delivery.
    pub(super) fn awaited_table(
        &self,
        event: &Event,
        order: DeliveryOrder,
        sent_counts: &HashMap<OrderingGroup, usize>,
    ) -> Option<Arc<str>> {
        let named_tables = self.table_waits.named_tables.as_ref().filter(|_| self.blocked.has_obstacles())?;
        let is_unanswered = order == DeliveryOrder::InOrder && event.seq <= self.table_waits.unanswered_through;
        if event.deliver_after.is_some() || is_unanswered || is_applied(event, order, &self.applied) {
            return None;
        }

        let earlier_reader = self.blocked.find_earlier_reader(event, &self.group_of(event), sent_counts);
        if event.key.is_some() {
            // One rejected key must not stop the new rows of its table.
            return earlier_reader.filter(|_| !named_tables.only_inserts(event));
        }
        let is_obstacle = |table: &&Arc<str>| self.blocked.is_obstacle(table, event.seq, sent_counts);
        let awaits_own_table = || {
            self.blocked.has_obstructing_key(&event.topic, event.seq, sent_counts) && !named_tables.only_inserts(event)
        };
        let awaited_table = named_tables.of(event).iter().find(is_obstacle).cloned().or(earlier_reader);
        awaited_table.or_else(|| awaits_own_table().then(|| Arc::clone(&event.topic)))
    }

    /// Remembers what other statements need to know of `event`, which waits in the blocked `group`.
    pub(super) fn note_blocked_event(&mut self, group: &OrderingGroup, event: &Event) {
        let Some(named_tables) = &self.table_waits.named_tables else { return };

        self.blocked.note_first_event(group, event);
        if event.key.is_none() && group.kind == OrderingGroupKind::Topic {
            self.blocked.note_named_tables(group, &named_tables.of(event));
            if !self.blocked.reads_table(group, &event.topic) && !named_tables.only_inserts(event) {
                self.blocked.note_named_tables(group, std::slice::from_ref(&event.topic));
            }
        }
    }

    /// Whether the group catches up together with others, in the order of the log.
    pub(super) fn catches_up_in_order(&self, group: &OrderingGroup) -> bool {
        let is_related = group.kind == OrderingGroupKind::Topic || self.blocked.has_readers();
        self.table_waits.named_tables.is_some()
            && is_related
            && self.blocked.get(group).is_some_and(|entry| entry.row.state == BlockedState::Releasing)
    }

    /// The last position among the oldest `limit` events of those of the `due` groups.
    pub(super) fn catch_up_limit(&self, due: &[OrderingGroup], limit: usize) -> Seq {
        let entries =
            due.iter().filter(|group| self.catches_up_in_order(group)).filter_map(|group| self.blocked.get(group));
        let mut seqs: Vec<Seq> = entries.flat_map(|entry| entry.ready(self.acked).take(limit)).collect();
        if seqs.len() < limit { Seq(i64::MAX) } else { *seqs.select_nth_unstable(limit - 1).1 }
    }

    /// Whether `event` of a blocked group would pass a queued statement, which may read its table.
    fn passes_queue(&self, slot: usize, event: &Event) -> bool {
        self.table_waits.named_tables.is_some()
            && self.slots[slot].events(DeliveryOrder::InOrder).front().is_some_and(|queued| queued.seq < event.seq)
    }

    /// The queue of the next delivery, if it is the turn of `order`.
    pub(super) fn older_queue(&self, slot: usize, order: DeliveryOrder) -> DeliveryOrder {
        let first_event = self.slots[slot].events(order).front();
        if first_event.is_some_and(|event| self.passes_queue(slot, event)) { DeliveryOrder::InOrder } else { order }
    }

    /// The number of events at the head of a slot's queue that can share a delivery without passing an awaited table.
    pub(super) fn count_unobstructed(&self, slot: usize, order: DeliveryOrder) -> usize {
        if !self.blocked.has_obstacles() {
            return usize::MAX;
        }

        let mut sent_counts = HashMap::new();
        let is_unobstructed = |event: &&EventRef| {
            let must_wait = self.awaited_table(event, order, &sent_counts).is_some();
            if order == DeliveryOrder::InOrder {
                return !must_wait;
            }
            *sent_counts.entry(self.group_of(event)).or_default() += 1;
            !must_wait && !self.passes_queue(slot, event)
        };
        self.slots[slot].events(order).iter().take(self.config.batch_events).take_while(is_unobstructed).count()
    }

    /// Blocks the group of `event`, which is its first unsettled event, until `table` has caught up with it.
    pub(super) fn begin_table_wait(&mut self, event: &Event, table: Arc<str>, now: ClockReading) {
        let group = self.group_of(event);
        let max_delay_ms = self.config.retry.longest_ms();
        let waiting_row = BlockedGroup {
            first: event.seq,
            waiting: 1,
            state: BlockedState::Backoff,
            attempts: 0,
            error_code: Some(OperatorDecisions::WAITING_FOR_TABLE.to_owned()),
            error: Some(format!("waits for an earlier statement of the table {table}").into()),
            blocked_at: now.wall,
            next_attempt: now.wall.plus(max_delay_ms),
        };

        if self.is_front(&group, event.seq) {
            self.blocked.update(&group, now, max_delay_ms, |entry| {
                let BlockedGroup { waiting, attempts, blocked_at, .. } = entry.row;
                entry.row = BlockedGroup { waiting, attempts, blocked_at, ..waiting_row };
            });
        } else {
            self.mark_passed(event.seq);
            self.blocked.add(&group, waiting_row, Some(event.seq), now, max_delay_ms);
            self.unsaved.require_durable();
        }

        self.save_line(&group, now.mono);
        self.note_blocked_event(&group, event);
        self.table_waits.waiting_groups.entry(table).or_default().insert(event.seq, group);
    }

    /// Releases the oldest groups whose awaited tables are no longer stuck: no more than one fetch can take together.
    pub(super) fn end_finished_table_waits(&mut self, now: ClockReading) {
        if self.table_waits.waiting_groups.is_empty() {
            return;
        }

        let TableWaits { waiting_groups, released_groups, .. } = &mut self.table_waits;
        let (mut waiting_groups, mut released_groups) =
            (std::mem::take(waiting_groups), std::mem::take(released_groups));
        released_groups
            .retain(|group| self.blocked.get(group).is_some_and(|entry| entry.row.state == BlockedState::Releasing));

        while released_groups.len() <= self.config.batch_events / 2 {
            let oldest_waits =
                waiting_groups.iter_mut().filter_map(|(table, groups)| Some((table, groups.first_entry()?)));
            let finished_waits = oldest_waits.filter(|(table, wait)| !self.blocked.is_stuck_before(table, *wait.key()));
            let Some((_, wait)) = finished_waits.min_by_key(|(_, wait)| *wait.key()) else { break };

            let (first_seq, group) = wait.remove_entry();
            if self.blocked.get(&group).is_some_and(|entry| is_waiting(&entry.row) && entry.row.first == first_seq) {
                self.end_table_wait(&group, now);
                released_groups.push(group);
            }
        }

        waiting_groups.retain(|_, groups| !groups.is_empty());
        self.table_waits.waiting_groups = waiting_groups;
        self.table_waits.released_groups = released_groups;
    }

    fn end_table_wait(&mut self, group: &OrderingGroup, now: ClockReading) {
        self.blocked.update(group, now, self.config.retry.longest_ms(), |entry| {
            entry.row.state = BlockedState::Releasing;
            entry.row.error_code = None;
            entry.row.error = None;
            entry.row.next_attempt = now.wall;
        });
    }
}

pub(super) fn is_waiting(row: &BlockedGroup) -> bool {
    is_in_backoff_with(row, OperatorDecisions::WAITING_FOR_TABLE)
}

fn is_in_backoff_with(row: &BlockedGroup, error_code: &str) -> bool {
    row.state == BlockedState::Backoff && row.error_code.as_deref() == Some(error_code)
}
