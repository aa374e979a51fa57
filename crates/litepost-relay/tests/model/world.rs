//! One run: the outbox, its relays and its destinations, and the steps that act on them.

use std::cell::RefCell;
use std::future;
use std::path::Path;
use std::time::Duration;

use litepost_core::{BreakerPolicy, RetryPolicy};
use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::relay::{DrainOutcome, Relay, RelayConfig, RunReport};
use litepost_store::operations::{AuditAttribution, Operator};
use litepost_store::{Snapshot, Store, StoreError, StoreReader, clock};

use crate::layout::{Layout, Presence, RESCUE, place};
use crate::oracle::Oracle;
use crate::outbox::{MOMENT_MS, Outbox, key_of};
use crate::places::Places;
use crate::plan::{KEYS, Kind, OnReject, Plan, Step, TOPICS};
use crate::relays::{Background, runtime};
use crate::{edits, failover, liveness, observe, operators};

pub(crate) struct World<'a> {
    pub(crate) relays: Vec<Background>,
    pub(crate) plan: &'a Plan,
    pub(crate) layout: Layout,
    pub(crate) oracle: Oracle,
    pub(crate) places: Places,
    pub(crate) outbox: Outbox,
    pub(crate) store: Box<dyn Store>,
    /// Connecting takes longer than most commands, so these connections are kept.
    pub(crate) reader: RefCell<Box<dyn StoreReader>>,
    pub(crate) operator: RefCell<Operator>,
    /// Whether the configuration is known to be in effect.
    pub(crate) is_confirmed: bool,
    /// When the last event of [`Kind::Soon`] is due.
    due_at: i64,
    folder: &'a Path,
}

impl<'a> World<'a> {
    pub(crate) fn new(plan: &'a Plan, folder: &'a Path, outbox: Outbox) -> Self {
        let store = outbox.location.store();
        Self {
            relays: Vec::new(),
            plan,
            layout: Layout::new(),
            oracle: Oracle::new(plan),
            places: Places::new(folder),
            reader: store.reader().unwrap().into(),
            operator: Operator::open(&*store, AuditAttribution::default()).unwrap().into(),
            store,
            outbox,
            is_confirmed: false,
            due_at: 0,
            folder,
        }
    }

    /// Takes the steps, lets everything be delivered, and panics at the first broken promise.
    pub(crate) fn run(mut self) {
        for &step in &self.plan.steps {
            self.take(step);
        }
        if self.layout.with(Presence::Configured).is_empty() {
            return;
        }
        if !self.relays.is_empty() {
            liveness::check(&mut self);
        }
        self.take(Step::Stop);
        self.take(Step::Repair);
        std::thread::sleep(Duration::from_millis((self.due_at - clock::wall().0).max(0).unsigned_abs()));
        self.replay_in_order();
        self.deliver_everything();
        for slot in self.layout.with(Presence::Removed) {
            if !operators::forget(&mut self, slot) {
                edits::restore(&mut self, slot);
            }
        }
        self.deliver_everything();
        self.take(Step::Prune);
        let seen = observe::everything(&mut self);
        self.oracle.check_claims(&seen, None);
        (0..TOPICS.len()).for_each(|topic| edits::edit(&mut self, Step::Add(RESCUE, topic)));
        self.deliver_everything();
        let seen = observe::everything(&mut self);
        self.oracle.check_rescue(&seen);
    }

    pub(crate) fn take(&mut self, step: Step) {
        let has_destinations = !self.layout.with(Presence::Configured).is_empty();
        match step {
            Step::Write(topic, key, kind) => {
                self.outbox.write(self.oracle.events.len(), topic, key, kind);
                self.oracle.write(&self.layout, topic, key, kind);
                if kind == Kind::Soon {
                    self.due_at = clock::wall().0 + MOMENT_MS;
                }
            }
            Step::Cancel => {
                if let Some(number) = self.oracle.events.iter().rposition(|event| event.kind == Kind::Later) {
                    self.outbox.cancel(number);
                    self.oracle.cancel(number);
                }
            }
            Step::Reminders(topic, cancelled) => self.write_reminders(topic, cancelled),
            Step::Drain if has_destinations => {
                self.take(Step::Stop);
                self.drain();
            }
            Step::Start if has_destinations && self.relays.len() < 2 => {
                self.relays.push(Background::start(self.relay_config(false)));
                self.take(Step::Wait);
            }
            Step::Crash if has_destinations => self.crash_after_progress(),
            Step::CrashAfter(slot, events) => {
                let has_arrived = self.crash(1_000, |world| world.places.received(place(slot)).len() >= events);
                assert!(has_arrived, "stuck: fewer than {events} events at {slot}");
            }
            Step::Stop => self.relays.drain(..).for_each(Background::stop),
            Step::Kill if !self.relays.is_empty() => {
                self.relays.clear();
                self.abandon_leases();
            }
            Step::Freeze if !self.relays.is_empty() => {
                let _frozen: Vec<_> = self.relays.iter().map(Background::freeze).collect();
                self.abandon_leases();
                let other = Background::start(self.relay_config(false));
                std::thread::sleep(Duration::from_millis(150));
                other.stop();
            }
            Step::Drain | Step::Start | Step::Crash | Step::Kill | Step::Freeze => {}
            Step::Wait => std::thread::sleep(Duration::from_millis(60)),
            Step::Failover(lags) => failover::fail_over(self, lags),
            Step::Prune => operators::prune(self),
            Step::Reject(slot, key) => self.places.reject(slot, &key_of(key)),
            Step::Outage(slot) => self.places.state(slot).is_down = true,
            Step::Slow(slot) => self.places.state(slot).is_slow = true,
            Step::LoseAnswer(slot) => (self.places.state(slot).loses_answer, self.oracle.may_repeat) = (true, true),
            Step::Repair => self.places.repair(),
            Step::ReuseName(slot) => self.layout.reuse_name(slot),
            _ => {
                edits::edit(self, step);
                operators::operate(self, step);
            }
        }
    }

    /// Starts a relay that saves late, and kills it once `is_ready`, or after so many `waits`. Returns which it was.
    fn crash(&mut self, waits: usize, is_ready: impl Fn(&Self) -> bool) -> bool {
        self.take(Step::Kill);
        self.relays.push(Background::start(self.relay_config(true)));
        let is_ready = (0..waits).any(|_| {
            self.take(Step::Wait);
            is_ready(self)
        });
        self.take(Step::Kill);
        is_ready
    }

    /// Pending events may be paused or rejected, so the wait for a delivery is bounded.
    fn crash_after_progress(&mut self) {
        self.take(Step::Kill);
        let arrivals = |world: &Self| (0..=RESCUE).map(|at| world.places.received(at).len()).sum::<usize>();
        let is_idle = |world: &Self| observe::status(world).iter().all(|status| status.pending == status.scheduled);
        let before = arrivals(self);
        self.crash(12, |world| arrivals(world) > before || is_idle(world));
    }

    /// A cancellation may come too late on a slow machine. The model believes its answer.
    fn write_reminders(&mut self, topic: usize, cancelled: usize) {
        for bit in 0..6 {
            let number = self.oracle.events.len();
            self.take(Step::Write(topic, bit % KEYS, Kind::Soon));
            if cancelled & (1 << bit) != 0 && self.outbox.cancel(number) {
                self.oracle.cancel(number);
                self.oracle.events[number].exists = false;
            }
        }
    }

    fn abandon_leases(&mut self) {
        self.outbox.shorten_leases();
        self.oracle.may_repeat = true;
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&dyn Snapshot) -> Result<T, StoreError>) -> T {
        read(&*self.reader.borrow_mut().snapshot().unwrap()).unwrap()
    }

    pub(crate) fn config(&self) -> Config {
        let path = self.folder.join("litepost.toml");
        std::fs::write(&path, self.layout.toml(&self.outbox.database, self.plan)).unwrap();
        Config::load(&path, LoadPurpose::Deliver).unwrap()
    }

    /// With `saves_late`, cursors are saved only where the pipeline must do so.
    pub(crate) fn relay_config(&self, saves_late: bool) -> RelayConfig {
        let mut config = self.config().relay();
        let max_attempts = (self.plan.on_reject != OnReject::Retry).then_some(1);
        for destination in &mut config.sources[0].destinations {
            destination.factory = self.places.factory(self.layout.slot_of(&destination.name), destination);
            destination.pace = None;
            let pipeline = &mut destination.pipeline;
            pipeline.retry = RetryPolicy { first_ms: 30, cap_ms: 30, max_attempts, ..RetryPolicy::default() };
            pipeline.breaker = BreakerPolicy { first_ms: 2, cap_ms: 10 };
            if saves_late {
                (pipeline.save_after_ms, pipeline.save_idle_ms, pipeline.save_pause_ms) = (60_000, 60_000, 60_000);
            }
        }
        config
    }

    /// Runs a relay until it is idle, and checks what is true at any time.
    fn drain(&mut self) -> RunReport {
        operators::free_removed_ledgers(self);
        let report = runtime().block_on(Relay::new(self.relay_config(false)).run_until_idle(future::pending()));
        if report
            .lanes
            .iter()
            .all(|lane| matches!(lane.drained, DrainOutcome::Everything | DrainOutcome::Blocked { .. }))
        {
            self.confirm();
        }
        observe::check_reports(self);
        failover::adopt_if_stopped(self, &report);
        report
    }

    fn confirm(&mut self) {
        self.is_confirmed = true;
        self.oracle.confirm();
        for slot in self.layout.with(Presence::Configured) {
            let destination = &mut self.layout.0[slot];
            destination.confirmed = destination.topics.clone();
            destination.registered_at.get_or_insert(self.oracle.events.len());
        }
    }

    /// Delivers the dead letters that hold a key, while their order is still checked.
    fn replay_in_order(&mut self) {
        if self.plan.on_reject == OnReject::Hold && !observe::note_dead_letters(self).is_empty() {
            for slot in self.layout.with(Presence::Configured) {
                (0..KEYS).for_each(|key| self.take(Step::ReplayInOrder(slot, key)));
            }
            self.drain();
        }
    }

    /// Resumes, replays and drains until only the events of next month are pending.
    fn deliver_everything(&mut self) {
        const ROUNDS: u32 = 20;
        let mut last = RunReport::default();
        for _ in 0..ROUNDS {
            operators::release_everything(self);
            last = self.drain();
            if self.is_confirmed && observe::is_idle(self) {
                return;
            }
            edits::withdraw_refused_splits(self, &last);
            operators::skip_refused_replays(self, &last);
            std::thread::sleep(Duration::from_millis(30));
        }
        let places: Vec<usize> = self.layout.with(Presence::Configured).into_iter().map(place).collect();
        panic!("stuck: {places:?} {last:?}");
    }
}
