//! An outbox with one destination, and the values that many cases use.

use std::fmt::Debug;
use std::time::Duration;

use litepost_core::pipeline::{BlockedGroup, BlockedState, DeadLetter, DeliveryCounters, Settlement};
use litepost_core::{DeadReason, LaneAssignment, Millis, OrderingGroup, OrderingGroupKind, Seq};
use litepost_store::admin::{AdminTx, BlockedGroupInLane, CommitOrder, KeyFilter};
use litepost_store::dead::DeadFilter;
use litepost_store::lanes::{Lease, LeaseClaim, LeaseHeartbeat, LeaseResponse, StartPosition};
use litepost_store::operations::{
    self, AuditAttribution, AuditEntry, DeliveryHistory, Operator, ReplayOptions, ReplayedDeadLetter,
};
use litepost_store::snapshot::{Cursor, TopicCounters};
use litepost_store::{LaneWrite, Snapshot, Store, StoreError};

use super::{Create, Harness, Input};

/// The destination.
pub(super) const D: &str = "shop.audit";

pub(super) struct Outbox {
    pub(super) lanes: Box<dyn LaneWrite>,
    pub(super) harness: Box<dyn Harness>,
}

impl Outbox {
    /// Writes `events` events as [`Outbox::fill`] does, and registers [`D`].
    pub(super) fn new(create: Create, events: usize, split: impl Into<LaneAssignment>) -> Self {
        let mut outbox = Self::empty(create);
        outbox.fill(events);
        outbox.lanes.register(D, split.into(), StartPosition::Earliest).unwrap();
        outbox
    }

    pub(super) fn empty(create: Create) -> Self {
        let harness = create();
        Self { lanes: harness.store().lanes().unwrap(), harness }
    }

    /// Writes events of the topic `orders`. Counted from 0, event `n` has the key `k{n % 10}` and the payload `{"n":n}`.
    pub(super) fn fill(&self, events: usize) {
        let event = |n| Input::new("orders", &format!("k{}", n % 10), &format!("{{\"n\":{n}}}"));
        self.harness.enqueue(&(0..events).map(event).collect::<Vec<_>>());
    }

    pub(super) fn store(&self) -> &dyn Store {
        self.harness.store()
    }

    pub(super) fn operator(&self) -> Operator {
        let who = AuditAttribution { actor: "ann".into(), reason: Some("why".into()) };
        Operator::open(self.store(), who).unwrap().patience(Duration::from_millis(40))
    }

    /// Replays the selected dead letters, even those that later events have overtaken.
    pub(super) fn replay_out_of_order(
        &self,
        filter: &DeadFilter,
        dry_run: bool,
    ) -> Result<Vec<ReplayedDeadLetter>, StoreError> {
        let options = ReplayOptions { out_of_order: true, ..ReplayOptions::default() };
        let mut replays = Vec::new();
        self.operator()
            .dry_run(dry_run)
            .replay_each(filter, options, |outcome| replays.extend_from_slice(outcome.replays()))?;
        Ok(replays)
    }

    pub(super) fn acquire(&mut self, lane: u32, lease_ms: i64) -> Lease {
        let claim = LeaseClaim { owner: "relay".into(), holder_json: "{\"host\":\"elsewhere\"}".into(), lease_ms };
        granted(self.lanes.acquire(D, lane, &claim, None).unwrap())
    }

    pub(super) fn settle(&mut self, lane: u32, settlement: &Settlement) {
        self.settle_for(D, lane, settlement);
    }

    /// Acquires the lane, settles and releases it.
    pub(super) fn settle_for(&mut self, destination: &str, lane: u32, settlement: &Settlement) {
        let lease = granted(self.lanes.acquire(destination, lane, &claim("relay"), None).unwrap());
        self.lanes.settle(&[(&lease, settlement)], Millis(1)).unwrap();
        assert!(self.lanes.release(&lease).unwrap());
    }

    /// Settles everything up to `acked` as delivered, except these dead letters.
    pub(super) fn delivered(&mut self, acked: i64, dead: &[(i64, DeadReason)]) {
        self.settle(0, &settlement(acked, dead, Vec::new()));
    }

    #[track_caller]
    pub(super) fn read<T>(&self, read: impl FnOnce(&dyn Snapshot) -> Result<T, StoreError>) -> T {
        read(&*self.store().reader().unwrap().snapshot().unwrap()).unwrap()
    }

    pub(super) fn write(&self, write: impl FnOnce(&dyn AdminTx) -> Result<(), StoreError>) {
        let admin = self.store().admin().unwrap();
        let tx = admin.begin("preparing a test", CommitOrder::DurableFirst).unwrap();
        write(&*tx).unwrap();
        tx.commit().unwrap();
    }

    /// One value of every lane, sorted by destination and lane.
    pub(super) fn cursors<T>(&self, value: impl Fn(Cursor) -> T) -> Vec<T> {
        self.read(|state| state.cursors()).into_iter().map(value).collect()
    }

    /// One value of every blocked key of [`D`], sorted by their first events.
    pub(super) fn keys<T>(&self, value: impl Fn(BlockedGroupInLane) -> T) -> Vec<T> {
        self.read(|state| state.keys(&KeyFilter::of(D), u32::MAX)).into_iter().map(value).collect()
    }

    /// One value of every per-topic counter, sorted by destination and topic.
    pub(super) fn tallies<T>(&self, value: impl Fn(TopicCounters) -> T) -> Vec<T> {
        let mut tallies = self.store().reader().unwrap().inspect().unwrap().tallies().unwrap();
        tallies.sort_by_key(|tally| (tally.destination.clone(), tally.topic.clone()));
        tallies.into_iter().map(value).collect()
    }

    /// The generation and number of lanes of each former assignment, and whether it counts.
    pub(super) fn former_splits(&self) -> Vec<(i64, u32, bool)> {
        self.read(|state| state.former_splits(D))
            .iter()
            .map(|former| (former.generation, former.split.lanes, former.counts))
            .collect()
    }

    /// The lane and nonce of each request.
    pub(super) fn requests(&self) -> Vec<(u32, String)> {
        self.read(|state| state.lane_requests()).into_iter().map(|request| (request.lane, request.nonce)).collect()
    }

    pub(super) fn journeys(&self, seq: i64) -> Vec<DeliveryHistory> {
        self.read(|state| operations::journeys(state, Seq(seq), &[]))
    }

    pub(super) fn trail(&self, destination: Option<&str>, limit: u32) -> Vec<AuditEntry> {
        self.read(|state| state.audit_entries(destination, None, limit))
    }

    /// The actor, action, destination and reason of each audit entry.
    pub(super) fn audit(&self) -> Vec<String> {
        let line = |entry: AuditEntry| {
            let destination = entry.destination.as_deref().unwrap_or("-");
            format!("{} {} {destination} {}", entry.actor, entry.action, entry.reason.unwrap())
        };
        self.trail(None, u32::MAX).into_iter().map(line).collect()
    }

    #[track_caller]
    pub(super) fn healthy(&self) {
        let found = litepost_store::verify::verify(self.store()).unwrap();
        assert!(found.is_healthy(), "{:?}", found.problems);
    }
}

/// Renews a single lease.
pub(super) trait Renew {
    fn renew(&mut self, lease: &Lease) -> Result<bool, StoreError>;
}

impl Renew for Box<dyn LaneWrite> {
    fn renew(&mut self, lease: &Lease) -> Result<bool, StoreError> {
        Ok(self.renew_all(&[lease])? == [true])
    }
}

/// Passes everything up to `acked`. What is neither dead nor blocked is delivered.
pub(super) fn settlement(
    acked: i64,
    dead: &[(i64, DeadReason)],
    blocked: Vec<(OrderingGroup, BlockedGroup)>,
) -> Settlement {
    let mut added = DeliveryCounters::default();
    for (_, reason) in dead {
        match reason {
            DeadReason::Expired => added.expired += 1,
            DeadReason::Skipped => added.skipped += 1,
            _ => added.dead += 1,
        }
    }
    added.delivered = acked - added.total() - blocked.iter().map(|(_, row)| row.waiting).sum::<i64>();
    let (delivered, dead) =
        (vec![("orders".into(), added.delivered)], dead.iter().map(|&(seq, reason)| letter(seq, reason)).collect());
    Settlement { acked: Seq(acked), added, delivered, dead, blocked, ..Settlement::default() }
}

pub(super) fn claim(owner: &str) -> LeaseClaim {
    LeaseClaim { owner: owner.into(), holder_json: "{}".into(), lease_ms: 1000 }
}

#[track_caller]
pub(super) fn granted(answer: LeaseResponse) -> Lease {
    match answer {
        LeaseResponse::Granted(lease) => lease,
        other => panic!("not granted: {other:?}"),
    }
}

#[track_caller]
pub(super) fn held(answer: LeaseResponse) -> LeaseHeartbeat {
    match answer {
        LeaseResponse::HeldBy(beat) => beat,
        other => panic!("not held: {other:?}"),
    }
}

pub(super) fn letter(seq: i64, reason: DeadReason) -> DeadLetter {
    DeadLetter { seq: Seq(seq), reason, attempts: 3, error_code: Some("500".into()), error: Some("no".into()) }
}

pub(super) fn ids(ids: &[i64]) -> DeadFilter {
    DeadFilter { ids: ids.to_vec(), ..DeadFilter::default() }
}

pub(super) fn key(name: &str) -> OrderingGroup {
    OrderingGroup { kind: OrderingGroupKind::Key, name: name.into() }
}

pub(super) fn waits(first: i64, waiting: i64, state: BlockedState) -> BlockedGroup {
    BlockedGroup {
        first: Seq(first),
        waiting,
        state,
        attempts: 1,
        error_code: None,
        error: Some("no".into()),
        blocked_at: Millis(5),
        next_attempt: Millis(7),
    }
}

#[track_caller]
pub(super) fn refused<T: Debug>(answer: Result<T, StoreError>) -> String {
    let error = answer.unwrap_err();
    assert!(!error.hint().is_empty());
    error.to_string()
}
