//! Makes a statement without a key wait for an older, rejected statement of a table that it names.
//!
//! The waiting statement blocks its own table, which the statements that name that one then wait for. Invariants: a statement
//! waits only for older ones, so no two wait for each other; one that the destination may have applied never waits, because a
//! ledger would not recognise it out of order.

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
}

#[derive(Debug, Default)]
pub(super) struct TableWaits {
    named_tables: Option<Arc<dyn NamedTables>>,
    /// The table that each waiting group waits for.
    awaited_tables: BTreeMap<OrderingGroup, Arc<str>>,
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

    /// The table that `event` must wait for. `sent_counts` are the events of each group that precede it in its delivery.
    pub(super) fn awaited_table(
        &self,
        event: &Event,
        order: DeliveryOrder,
        sent_counts: &HashMap<OrderingGroup, usize>,
    ) -> Option<Arc<str>> {
        let named_tables = self.table_waits.named_tables.as_ref().filter(|_| self.blocked.has_obstacles())?;
        let is_unanswered = order == DeliveryOrder::InOrder && event.seq <= self.table_waits.unanswered_through;
        let has_own_order = event.key.is_some() || event.deliver_after.is_some();
        if has_own_order || is_unanswered || is_applied(event, order, &self.applied) {
            return None;
        }

        let tables = named_tables.of(event);
        tables.iter().find(|table| self.blocked.is_obstacle(table, event.seq, sent_counts)).cloned()
    }

    /// The number of events at the head of a slot's queue that can share a delivery without passing an awaited table.
    pub(super) fn count_unobstructed(&self, slot: usize, order: DeliveryOrder) -> usize {
        if !self.blocked.has_obstacles() {
            return usize::MAX;
        }

        let mut sent_counts = HashMap::new();
        let is_unobstructed = |event: &&EventRef| {
            let must_wait = self.awaited_table(event, order, &sent_counts).is_some();
            if order == DeliveryOrder::OutOfOrder {
                *sent_counts.entry(self.group_of(event)).or_default() += 1;
            }
            !must_wait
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
            error: Some(format!("waits for an earlier statement of the table {table}, which it names")),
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
        self.table_waits.awaited_tables.insert(group, table);
    }

    /// Releases the groups whose awaited tables have caught up with them.
    pub(super) fn end_finished_table_waits(&mut self, now: ClockReading) {
        for (group, table) in std::mem::take(&mut self.table_waits.awaited_tables) {
            let Some(entry) = self.blocked.get(&group).filter(|entry| is_waiting(&entry.row)) else { continue };

            if self.blocked.is_obstacle(&table, entry.row.first, &HashMap::new()) {
                self.table_waits.awaited_tables.insert(group, table);
            } else {
                self.end_table_wait(&group, now);
            }
        }
    }

    fn end_table_wait(&mut self, group: &OrderingGroup, now: ClockReading) {
        debug_assert_eq!(group.kind, OrderingGroupKind::Topic, "only statements without a key wait");
        self.blocked.update(group, now, self.config.retry.longest_ms(), |entry| {
            entry.row.state = BlockedState::Releasing;
            entry.row.error_code = None;
            entry.row.error = None;
            entry.row.next_attempt = now.wall;
        });
    }
}

fn is_waiting(row: &BlockedGroup) -> bool {
    row.state == BlockedState::Backoff && row.error_code.as_deref() == Some(OperatorDecisions::WAITING_FOR_TABLE)
}
