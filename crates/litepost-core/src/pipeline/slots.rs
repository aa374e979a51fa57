//! The connections of a lane, each with the events that wait for it.
//!
//! Called by the pipeline. Invariants: a line always maps to the same slot; a slot carries one batch at a time, or single
//! events of different lines, so events of one line never overtake each other; events in `queue` are ascending.

use super::admit::not_sent_reason;
use super::bisection::BatchBisection;
use super::congestion::LinkLoad;
use super::grouping::GroupingRule;
use super::queue::SendQueue;
use super::types::{DeliveryId, DeliveryOrder, OperatorDecisions, PipelineConfig};
use crate::{AppliedEvents, ClockReading, EventRef, Millis};

const TURNS_AFTER_REJECTED_RETRY: u8 = 9;

#[derive(Debug, Default)]
pub(super) struct ConnectionSlot {
    /// The lane's next events.
    pub(super) queue: SendQueue,
    /// Events of blocked lines that are due, read again from the log.
    pub(super) due: SendQueue,
    pub(super) in_flight: Vec<SentBatch>,
    /// The connections without a delivery. The last one is used first, so that a light load opens few.
    pub(super) free: Vec<usize>,
    is_per_event: bool,
    /// The turns that `queue` may take before `due` gets one, so that neither starves.
    queue_turns: u8,
    /// The batch size limit after a failure that an event may have caused, for in-order and out-of-order deliveries. It
    /// starts at one and doubles with each success, so that few other events fail together with a bad one.
    limit: [Option<usize>; 2],
    bisections: [BatchBisection; 2],
}

#[derive(Debug)]
pub(super) struct SentBatch {
    pub(super) id: DeliveryId,
    pub(super) order: DeliveryOrder,
    pub(super) events: Vec<EventRef>,
    pub(super) connection: usize,
    pub(super) sent_at: Millis,
    /// The value of `OutageSuspects::answers` up to which answers may belong to deliveries that began before this one.
    pub(super) answers: u64,
    pub(super) load: LinkLoad,
}

impl ConnectionSlot {
    pub(super) fn for_batches(grouping: GroupingRule, connection: usize) -> Self {
        let (queue, due) = (SendQueue::new(grouping, false), SendQueue::new(grouping, false));
        Self { queue, due, free: vec![connection], ..Self::default() }
    }

    pub(super) fn per_event(grouping: GroupingRule, workers: usize) -> Self {
        let (queue, due) = (SendQueue::new(grouping, true), SendQueue::new(grouping, true));
        Self { queue, due, free: (0..workers).rev().collect(), is_per_event: true, ..Self::default() }
    }

    pub(super) fn is_full(&self) -> bool {
        self.free.is_empty()
    }

    /// The events that are offered or in flight in order: at least the first of each line.
    pub(super) fn unsettled(&self) -> impl Iterator<Item = &EventRef> {
        self.queue.iter().chain(self.in_flight.iter().flat_map(|delivery| &delivery.events))
    }

    /// Takes out a delivery that was answered, and frees its connection.
    pub(super) fn answered(&mut self, id: DeliveryId) -> Option<SentBatch> {
        let delivery = self.in_flight.swap_remove(self.in_flight.iter().position(|delivery| delivery.id == id)?);
        self.free.push(delivery.connection);
        Some(delivery)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.due.is_empty() && self.in_flight.is_empty()
    }

    pub(super) fn events(&self, order: DeliveryOrder) -> &SendQueue {
        match order {
            DeliveryOrder::InOrder => &self.queue,
            DeliveryOrder::OutOfOrder => &self.due,
        }
    }

    pub(super) fn events_mut(&mut self, order: DeliveryOrder) -> &mut SendQueue {
        match order {
            DeliveryOrder::InOrder => &mut self.queue,
            DeliveryOrder::OutOfOrder => &mut self.due,
        }
    }

    /// A delivery has failed: the next one is a single event.
    pub(super) fn narrow(&mut self, order: DeliveryOrder) {
        self.limit[index(order)] = Some(1);
    }

    /// Doubles the batch size limit after `sent` was answered, unless it was taken out of turn and so says nothing about the head.
    pub(super) fn widen(&mut self, order: DeliveryOrder, sent: &[EventRef]) {
        if sent.first().zip(self.events(order).front()).is_none_or(|(sent, next)| sent.seq < next.seq) {
            let limit = &mut self.limit[index(order)];
            *limit = limit.and_then(|limit| limit.checked_mul(2));
        }
    }

    pub(super) fn bisection(&mut self, order: DeliveryOrder) -> &mut BatchBisection {
        &mut self.bisections[index(order)]
    }

    /// Which of the two queues is sent from next.
    pub(super) fn next_order(&self) -> Option<DeliveryOrder> {
        match (!self.queue.is_empty(), !self.due.is_empty()) {
            (false, false) => None,
            (true, due) if !due || self.queue_turns > 0 => Some(DeliveryOrder::InOrder),
            _ => Some(DeliveryOrder::OutOfOrder),
        }
    }

    /// A delivery of this kind is sent.
    pub(super) fn take_turn(&mut self, order: DeliveryOrder) {
        self.queue_turns = match order {
            DeliveryOrder::InOrder => self.queue_turns.saturating_sub(1),
            DeliveryOrder::OutOfOrder => 1,
        };
    }

    /// A retry was rejected, and the next one probably will be too.
    pub(super) fn prefer_new_events(&mut self) {
        self.queue_turns = TURNS_AFTER_REJECTED_RETRY;
    }

    /// Takes the next batch out of the queue, within the limits, `max_events` and `room` bytes; a single event that exceeds them is sent
    /// alone. Ends before an event that is not to be tried: see `Pipeline::settle_untried`.
    pub(super) fn take(
        &mut self,
        order: DeliveryOrder,
        config: &PipelineConfig,
        decisions: &OperatorDecisions,
        (max_events, room): (usize, usize),
        applied: &AppliedEvents,
        now: ClockReading,
    ) -> Vec<EventRef> {
        let limit = if self.is_per_event { 1 } else { self.limit[index(order)].unwrap_or(usize::MAX) };
        let limit = limit.min(self.bisection(order).max_events()).min(max_events);
        let (most, bytes_max) = (limit.min(config.batch_events.max(1)), room.min(config.batch_bytes));
        let queue = self.events_mut(order);
        let mut events = Vec::with_capacity(most.min(queue.len_max()));
        let mut bytes = 0;
        while events.len() < most {
            let Some(event) = queue.front() else { break };
            bytes += event.weight();
            if !events.is_empty()
                && (bytes > bytes_max || not_sent_reason(event, order, decisions, applied, now).is_some())
            {
                break;
            }
            events.extend(queue.pop_front());
        }
        events
    }
}

fn index(order: DeliveryOrder) -> usize {
    usize::from(order == DeliveryOrder::OutOfOrder)
}
