//! One lane while it is ours: drives its pipeline and carries out what it asks for.
//!
//! Made by the lane loop for each lease. Invariants: the lease is given up by this process's own monotonic clock before
//! anyone else can have taken it; on a graceful stop, or when an operator asks for the lane, what is in flight is
//! settled first.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use futures_util::{FutureExt as _, future};
use litepost_core::pipeline::{Action, DeliveryId, Finish, Health, SettlementId, Witness};
use litepost_core::{Chunk, Millis, Outcome, Pipeline, RetryHint, Seq, Unavailable, UnavailableKind};
use litepost_store::lanes::{Lease, Settled};

use super::cancellations::{self, Fetched, Poller};
use super::{End, LaneTask, Standing};
use crate::clock;
use crate::meter::{Meter, Underway};
use crate::pace::{self, Looked};
use crate::reader::{Identity, ReadError};
use crate::report::Drained;
use crate::rng::Rng;
use crate::slot::{self, Answer, Connection, Opened};
use crate::writer::WriteError;

/// `run_until_idle` gives an unavailable destination this many tries.
const TRIES_WHEN_DRAINING: u32 = 3;
/// And this many where it may be a single event that gets no answer: until another one was tried.
const TRIES_FOR_OTHERS: u32 = 6;
/// How long a graceful stop waits for what is in flight.
const STOP_WITHIN_MS: i64 = 10_000;
/// The same for a long-running delivery, which resumes later.
const ABANDON_WITHIN_MS: i64 = 1_000;

type Reading = BoxFuture<'static, Result<Arc<Chunk>, ReadError>>;
type Fetching = BoxFuture<'static, Result<Fetched, ReadError>>;
type Settling = BoxFuture<'static, (SettlementId, Result<Settled, WriteError>)>;

/// One lane while it is ours.
pub(crate) struct LeaseSession<'a> {
    task: &'a LaneTask,
    lease: &'a Lease,
    identity: Identity,
    pub(crate) pipeline: Pipeline,
    rng: Rng,
    /// What was certain when the session began; a new connection looks again.
    standing: Standing,
    /// Whether it has just been looked up.
    fresh: bool,
    slots: Vec<Connection>,
    reading: Option<Reading>,
    looked: Option<Looked>,
    fetching: Option<Fetching>,
    cancellations: Poller,
    settling: Option<Settling>,
    opening: Option<BoxFuture<'static, (Opened, Result<Seq, ReadError>)>>,
    deliveries: FuturesUnordered<BoxFuture<'static, Answer>>,
    underway: HashMap<DeliveryId, Underway>,
    /// The last event of the delivery that was answered last, since the last settlement.
    witness: Option<Witness>,
    renewing: Option<BoxFuture<'static, Result<Option<Millis>, WriteError>>>,
    renew_at: Millis,
    /// The lease is certainly ours until then, by our own clock.
    ours_until: Millis,
    stop_at: Option<Millis>,
    /// The stop is for an operator who asks for the lane.
    wanted: bool,
    /// Whether a drain has found nothing more to do. Events that are read while it stops are for the next one.
    has_caught_up: bool,
    shown: &'static str,
    /// The error that the file shows.
    stored_error: Option<String>,
    outages: u32,
    /// The end of the breaker's pause that was counted last.
    counted_pause: Option<Millis>,
    /// What a destination said that only one process can have.
    elsewhere: Option<String>,
    /// What was told last that a destination lacks.
    missing: String,
}

impl<'a> LeaseSession<'a> {
    pub(crate) fn new(
        task: &'a LaneTask,
        lease: &'a Lease,
        identity: Identity,
        pipeline: Pipeline,
        standing: Standing,
        taken: Millis,
    ) -> Self {
        Self {
            task,
            lease,
            cancellations: Poller::new(task.reader.of(&identity)),
            identity,
            pipeline,
            rng: Rng::new(),
            standing,
            fresh: true,
            slots: (0..task.config.concurrency.max(1)).map(|_| None).collect(),
            reading: None,
            looked: None,
            fetching: None,
            settling: None,
            opening: None,
            deliveries: FuturesUnordered::new(),
            underway: HashMap::new(),
            witness: None,
            renewing: None,
            renew_at: taken.plus(lease.lease_ms / 3),
            ours_until: taken.plus(lease.lease_ms),
            stop_at: None,
            wanted: false,
            has_caught_up: false,
            shown: "",
            stored_error: None,
            outages: 0,
            counted_pause: None,
            elsewhere: None,
            missing: String::new(),
        }
    }

    pub(crate) async fn drive(&mut self) -> End {
        loop {
            if let Err(error) = self.task.load_scheduled(&mut self.pipeline).await {
                return End::Failed(error);
            }
            let until = loop {
                match self.pipeline.poll(clock::now()) {
                    Action::Wait { until } => break until,
                    Action::Finished(Finish::Shutdown) if self.wanted => return End::Wanted,
                    Action::Finished(Finish::Shutdown) => {
                        let blocked = self.task.count_blocked(&self.pipeline).await;
                        return blocked.map_or_else(End::Failed, |lines| End::Stopped(self.drained(lines)));
                    }
                    Action::Finished(Finish::LeaseLost) => {
                        return self.elsewhere.take().map_or(End::LeaseLost, End::Elsewhere);
                    }
                    action => self.start(action),
                }
            };
            self.show_health();
            if self.task.until_idle && self.stop_at.is_none() {
                match self.has_drained().await {
                    Ok(false) => {}
                    Ok(true) => {
                        self.begin_stop();
                        continue;
                    }
                    Err(error) => return End::Failed(error),
                }
            }
            if let Err(end) = self.wait(until).await {
                return end;
            }
        }
    }

    fn start(&mut self, action: Action) {
        match action {
            Action::Open => {
                let factory = Arc::clone(&self.task.factory);
                let mut context = self.task.context(self.lease, &self.identity, &self.standing, 0);
                let (reader, writer, deadline) =
                    (self.task.reader.of(&self.identity), self.task.writer.clone(), self.task.deadline);
                let fresh = std::mem::take(&mut self.fresh);
                let open = async move {
                    if !fresh && slot::asks_what_is_settled(&*factory) {
                        slot::look_up_settled(&mut context, &writer, &reader).await;
                    }
                    let opened = slot::open_for_delivery(factory, context, deadline).await;
                    (opened, reader.head().await)
                };
                self.opening = Some(open.boxed());
            }
            Action::Read { after } => {
                let (reader, pace, looked) = (self.task.reader.of(&self.identity), self.task.pace, self.looked);
                self.reading = Some(async move { pace::read(&reader, after, pace, looked).await }.boxed());
            }
            Action::Fetch { seqs } => {
                let (reader, writer) = (self.task.reader.of(&self.identity), self.task.writer.clone());
                let destination = Arc::clone(&self.lease.destination);
                self.fetching = Some(cancellations::fetch(reader, writer, destination, seqs).boxed());
            }
            Action::Deliver(delivery) => {
                self.underway.insert(delivery.id, Meter::leaves(&delivery, clock::instant()));
                let connection = self.slots.get_mut(delivery.slot).and_then(Option::take);
                let factory = Arc::clone(&self.task.factory);
                let mut context = self.task.context(self.lease, &self.identity, &self.standing, delivery.slot);
                let (reader, writer, deadline) =
                    (self.task.reader.of(&self.identity), self.task.writer.clone(), self.task.deadline);
                let rate = self.task.shared.rate.clone();
                let deliver = async move {
                    if let Some(rate) = rate {
                        rate.pass(delivery.events.len()).await;
                    }
                    if connection.is_none() && slot::asks_what_is_settled(&*factory) {
                        slot::look_up_settled(&mut context, &writer, &reader).await;
                    }
                    slot::deliver(connection, factory, context, delivery, deadline).await
                };
                self.deliveries.push(deliver.boxed());
            }
            Action::Settle(mut settlement) => {
                settlement.reached = self.standing.reached;
                settlement.witness = self.witness.take();
                let (writer, lease) = (self.task.writer.clone(), self.lease.clone());
                let id = settlement.id.unwrap_or(SettlementId(0));
                self.settling = Some(async move { (id, writer.settle(lease, settlement).await) }.boxed());
            }
            Action::Wait { .. } | Action::Finished(_) => {}
        }
    }

    /// Waits for whatever comes first, and tells the pipeline.
    async fn wait(&mut self, until: Option<Millis>) -> Result<(), End> {
        // A renewal that is under way is not begun again.
        let renew_at = self.renewing.is_none().then_some(self.renew_at);
        let wake_at = [until, renew_at, Some(self.ours_until), self.stop_at].into_iter().flatten().min();
        self.task.beat.until(wake_at.unwrap_or_default().max(clock::mono()));
        let timer = tokio::time::sleep_until(clock::timer(wake_at.unwrap_or_default()));
        let (stopping, repairs) = (self.stop_at.is_some(), &self.task.repairs);
        tokio::select! {
            biased;
            Some(answer) = self.deliveries.next(), if !self.deliveries.is_empty() => self.answered(answer),
            (id, settled) = pending(&mut self.settling) => {
                self.settling = None;
                match settled {
                    Ok(Settled::Committed) => self.pipeline.settled(id),
                    Ok(Settled::LeaseLost) => self.pipeline.lease_lost(),
                    // Read anew, since written again it would be counted twice.
                    Ok(Settled::Unsynced) => return Err(End::Failed("cannot sync delivery progress to disk".to_owned())),
                    Err(error) => return Err(End::Failed(error)),
                }
            }
            chunk = pending(&mut self.reading) => {
                self.reading = None;
                let chunk = chunk.map_err(End::Failed)?;
                self.looked = Some(Looked::at(clock::instant(), &chunk, self.looked));
                self.pipeline.chunk(&chunk, clock::now());
                self.task.coverage.warn_of_unrouted(self.pipeline.left_to_others());
            }
            rows = pending(&mut self.fetching) => {
                self.fetching = None;
                let (events, cancelled) = rows.map_err(End::Failed)?;
                self.pipeline.fetched(events, clock::now());
                self.pipeline.cancelled(&cancelled, clock::now());
            }
            (opened, head) = pending(&mut self.opening) => {
                self.opening = None;
                self.opened(opened, head.map_err(End::Failed)?);
            }
            renewed = pending(&mut self.renewing) => {
                self.renewing = None;
                match renewed {
                    Ok(Some(at)) => {
                        self.ours_until = at.plus(self.lease.lease_ms);
                        self.renew_at = at.plus(self.lease.lease_ms / 3);
                    }
                    Ok(None) => self.pipeline.lease_lost(),
                    Err(error) => tracing::warn!(destination = %self.task.destination, %error, "cannot renew the lease"),
                }
            }
            () = self.task.stop.cancelled(), if !stopping || self.wanted => {
                self.wanted = false;
                self.begin_stop();
            }
            () = self.task.reader.wanted(&self.task.destination, self.task.lane.index), if !stopping => {
                self.wanted = true;
                self.begin_stop();
            }
            repair = async { repairs.lock().await.recv().await } => {
                if let Some((_, error_code)) = repair.ok().filter(|(lane, _)| *lane != self.task.lane.index) {
                    self.pipeline.retry_held(&error_code, clock::now());
                }
            }
            seqs = self.cancellations.next_page(), if !stopping && cancellations::has_blocked(&self.pipeline) => {
                self.pipeline.cancelled(&seqs, clock::now());
            }
            () = timer => self.timers()?,
        }
        Ok(())
    }

    fn answered(&mut self, answer: Answer) {
        if let Some(underway) = self.underway.remove(&answer.id) {
            self.task.meter.answered(&underway, &answer.outcomes, clock::instant(), clock::wall());
            self.witness = underway.witness.or(self.witness.take());
        }
        if let Some(slot) = self.slots.get_mut(answer.slot) {
            *slot = answer.connection;
        }
        self.standing.reached = self.standing.reached.max(answer.reached.unwrap_or_default());
        let troubles = answer.outcomes.iter().filter_map(|outcome| match outcome {
            Outcome::Unavailable(trouble) => Some(trouble),
            _ => None,
        });
        self.note_fence(troubles);
        self.tell_what_is_missing(&answer.outcomes);
        let rng = &mut self.rng;
        self.pipeline.outcomes(answer.id, answer.outcomes, clock::now(), &mut || rng.chance());
        for error_code in self.pipeline.take_repairs() {
            // Cannot fail: this lane is a receiver, too.
            let _ = self.task.shared.repairs.send((self.task.lane.index, error_code));
        }
        self.count_outages();
    }

    fn opened(&mut self, opened: Opened, head: Seq) {
        let applied = match opened.applied {
            Ok(Some(applied)) if applied.newest() > head => Err(Unavailable::new(
                UnavailableKind::Denied,
                format!(
                    "the destination has applied event {newest}, but the log ends at {head}: the outbox file was \
                     restored from an older copy, so delivery is stopped; put the original database back, run \
                     `litepost adopt` to deliver this copy's pending events (duplicates are possible), or run \
                     `litepost fast-forward` to mark them delivered without sending them",
                    newest = applied.newest()
                ),
            )),
            other => other,
        };
        self.note_fence(applied.as_ref().err());
        if applied.is_ok() {
            self.slots[0] = opened.connection;
            self.standing.reached = self.standing.reached.max(opened.reached.unwrap_or_default());
        }
        let rng = &mut self.rng;
        self.pipeline.opened(applied, clock::now(), &mut || rng.chance());
        self.count_outages();
    }

    fn note_fence<'t>(&mut self, troubles: impl IntoIterator<Item = &'t Unavailable>) {
        if self.task.factory.is_exclusive() {
            let fence = troubles.into_iter().find(|trouble| trouble.kind == UnavailableKind::Fenced);
            self.elsewhere = fence.map(|trouble| trouble.message.clone()).or(self.elsewhere.take());
        }
    }

    /// An event that waits until its destination has what it needs (a table, a right) never becomes a dead letter, which would be seen.
    fn tell_what_is_missing(&mut self, outcomes: &[Outcome]) {
        let missing = outcomes.iter().find_map(|outcome| match outcome {
            Outcome::Rejected(rejection) if rejection.retry == RetryHint::Hold => Some(&*rejection.message),
            _ => None,
        });
        if let Some(missing) = missing.filter(|missing| *missing != self.missing) {
            tracing::warn!(
                destination = %self.task.destination,
                error = missing,
                "an event requires something that is missing at the destination; retrying until it exists"
            );
            missing.clone_into(&mut self.missing);
        }
    }

    /// Pauses of the breaker in a row. Deliveries that fail during one pause count once.
    fn count_outages(&mut self) {
        match *self.pipeline.health() {
            Health::Open { until, .. } => self.outages += u32::from(self.counted_pause.replace(until) != Some(until)),
            _ => self.outages = 0,
        }
    }

    fn timers(&mut self) -> Result<(), End> {
        let now = clock::mono();
        if now >= self.ours_until {
            return Err(End::LeaseLost);
        }
        if self.stop_at.is_some_and(|at| now >= at) {
            tracing::warn!(destination = %self.task.destination, "in-flight deliveries did not finish in time and will be sent again");
            return Err(if self.wanted { End::Wanted } else { End::Stopped(Drained::Stopped) });
        }
        if now >= self.renew_at && self.renewing.is_none() {
            self.renew_at = now.plus(self.lease.lease_ms / 3);
            let (writer, lease) = (self.task.writer.clone(), self.lease.clone());
            self.renewing = Some(async move { writer.renew(lease).await }.boxed());
        }
        Ok(())
    }

    fn begin_stop(&mut self) {
        let abandons = self.task.factory.is_long_running() && !self.underway.is_empty();
        self.stop_at = Some(clock::mono().plus(if abandons { ABANDON_WITHIN_MS } else { STOP_WITHIN_MS }));
        self.pipeline.shutdown();
    }

    /// With `until_idle`: whether there is nothing more to do, or no use in waiting.
    async fn has_drained(&mut self) -> Result<bool, String> {
        // What is not saved yet is saved by the stop that follows.
        if self.pipeline.is_stalled() {
            return Ok(true);
        }
        // Each connection may fail by itself.
        let for_others = TRIES_FOR_OTHERS.saturating_mul(u32::try_from(self.slots.len()).unwrap_or(u32::MAX));
        let tries = if self.pipeline.suspects_an_event() { for_others } else { TRIES_WHEN_DRAINING };
        if self.outages >= tries {
            return Ok(true);
        }
        // The rows of cancelled events cannot be loaded during a settlement.
        if !self.pipeline.is_decided() || (self.pipeline.has_distant() && self.settling.is_some()) {
            return Ok(false);
        }
        let read = self.pipeline.read_position();
        // Whoever asks waits for what the reader is reading.
        if self.standing.head <= read {
            let outbox = Arc::clone(&self.task.outbox);
            let extended = tokio::task::spawn_blocking(move || outbox.extend_log(read)).await;
            extended.map_err(|error| error.to_string())?.map_err(|error| crate::explain(&error))?;
            let Ok(head) = self.task.reader.head().await else { return Ok(false) };
            self.standing.head = head;
        }
        self.has_caught_up = self.standing.head <= read;
        if self.has_caught_up {
            self.cancellations.catch_up(&mut self.pipeline).await;
            self.task.load_scheduled(&mut self.pipeline).await?;
        }
        Ok(self.has_caught_up)
    }

    fn drained(&self, lines: usize) -> Drained {
        match self.pipeline.health() {
            Health::Stalled { expected, found } => Drained::Stalled { expected: *expected, found: *found },
            Health::Open { error, .. } | Health::HalfOpen { error } => Drained::Unavailable { error: error.clone() },
            Health::Closed if lines > 0 => Drained::Blocked { lines },
            Health::Closed if self.has_caught_up || (self.pipeline.is_idle() && self.task.until_idle) => {
                Drained::Everything
            }
            Health::Closed => Drained::Stopped,
        }
    }

    /// Tells people, in the log and in the file, when the destination's state changes.
    fn show_health(&mut self) {
        let (state, error) = match self.pipeline.health() {
            Health::Closed => ("closed", None),
            Health::Open { error, .. } => ("open", Some(error.clone())),
            Health::HalfOpen { error } => ("half_open", Some(error.clone())),
            Health::Stalled { expected, found } => {
                ("stalled", Some(format!("event {expected} is missing from the log; the next event is {found}")))
            }
        };
        if state == self.shown {
            return;
        }
        let destination = &self.task.destination;
        match (state, &error) {
            ("open", Some(error)) => {
                tracing::warn!(%destination, %error, "destination unavailable; retrying");
            }
            ("stalled", Some(error)) => tracing::error!(%destination, %error, "delivery stopped: events are missing"),
            ("closed", _) if self.shown == "half_open" => {
                tracing::info!(%destination, "destination available again");
            }
            _ => {}
        }
        // Probing an unavailable destination is not worth two writes each time.
        if error.is_none() || error != self.stored_error {
            self.stored_error.clone_from(&error);
            self.task.writer.health(self.lease.clone(), state, error);
        }
        self.shown = state;
    }

    /// Whether something may have been delivered that is not settled, now that the session has come to its `end`.
    pub(crate) fn may_have_delivered(&self, end: &End) -> bool {
        !self.underway.is_empty() || matches!(end, End::Failed(_) | End::LeaseLost | End::Elsewhere(_))
    }

    pub(crate) async fn close(&mut self) {
        let open = self.slots.iter_mut().flatten().map(|sink| sink.close());
        let _ = tokio::time::timeout(self.task.deadline, future::join_all(open)).await;
    }
}

/// Awaits what is there; for ever when nothing is.
async fn pending<T>(future: &mut Option<BoxFuture<'static, T>>) -> T {
    match future {
        Some(future) => future.await,
        None => future::pending().await,
    }
}
