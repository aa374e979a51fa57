//! One lane of one destination: takes its lease, drives its pipeline, and executes the pipeline's actions.
//!
//! Each lane is a tokio task. Invariants: nothing is delivered or written without a lease; nothing starts once the lease may have
//! expired, by this process's monotonic clock; a graceful stop settles the in-flight events and releases the lane at once.

mod adoption;
mod cancellations;
mod dispatch;
mod distant;
mod draining;
mod failures;
mod handover;
mod initial_state;
mod lease_session;
mod notices;
mod quotation;
mod recheck;
mod renewal;
mod routing;
mod starts;
mod traceback;
mod turns;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use litepost_core::{Hint, Lane, Millis, PipelineConfig, hint};
use litepost_store::LaneError;
use litepost_store::lanes::{Lease, LeaseClaim};
use litepost_store::routing::ConfiguredDestination;
use tokio::sync::{Mutex, broadcast, watch};
use tokio_util::sync::CancellationToken;

use self::initial_state::InitialLaneState;
use self::lease_session::LeaseSession;
pub(crate) use self::notices::LoggedOutage;
use self::notices::OutageReporter;
pub use self::routing::filters_of;
pub(crate) use self::starts::HandlerStarts;
pub(crate) use self::turns::LaneTurns;
use crate::coverage::TopicCoverage;
use crate::destination::DestinationConfig;
use crate::lease::{AcquireOutcome, HeartbeatWatch, LOOK_EVERY, WISH_EVERY};
use crate::meter::LaneMetrics;
use crate::outbox::Outbox;
use crate::pace::PollingPolicy;
use crate::pulse::LaneHeartbeat;
use crate::rate::RateLimit;
use crate::reader::{EpochIdentity, ReaderHandle};
use crate::report::{DrainOutcome, LaneReport};
use crate::settings::DestinationSettings;
use crate::sink::{LogPeek, SinkContext, SinkFactory};
use crate::table_gate::TableGate;
use crate::writer::WriterHandle;
use crate::{OutboxError, clock, slot};

/// The delay before the lane is acquired again after an outbox error or a lost lease.
const AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The delay after releasing the lane to another process that owns the destination: long enough for a standby to take it.
const LEFT_TO_OTHERS: Duration = Duration::from_secs(2);

/// Why a destination refuses a lease that nobody has taken over.
const FENCED_BY_A_COPY: &str = "the destination has seen a newer fencing token than this outbox has issued, so the \
    outbox may have been restored from a backup, or a copy of it is being delivered";

/// What an operator can do about an outbox that is older than its destination's records.
fn restored_remedy() -> Hint {
    hint!(
        "Put the original database back, run `litepost adopt` to deliver this copy's pending \
         events (duplicates are possible), or run `litepost fast-forward` to mark them delivered without sending them"
    )
}

/// The capacity of the repair channel. If a busy lane misses a repair, its keys only wait for their own retry timers.
const REPAIRS_KEPT: usize = 16;

/// How long a stop waits for a long-running delivery, which resumes later.
const ABANDON_WITHIN_MS: i64 = 1_000;

/// How long a stop waits: for the deliveries in flight, and then for their outcomes to be saved.
pub(crate) fn stop_within_ms(deadline: Duration) -> i64 {
    const SAVE_WITHIN_MS: i64 = 10_000;
    i64::try_from(deadline.as_millis()).unwrap_or(i64::MAX).saturating_add(SAVE_WITHIN_MS)
}

/// How one session of a lane ended.
pub(crate) enum SessionEnd {
    /// Asked to stop, or everything is delivered.
    Stopped(DrainOutcome),
    /// A handover was requested, by an operator or another relay.
    Wanted,
    /// The outbox names another holder.
    LeaseLost,
    /// The lease could not be renewed in time, so another relay may have it.
    Expired(Option<OutboxError>),
    /// The destination has seen a newer fencing token.
    Fenced,
    /// The outbox is behind the destination's ledger, and the relay must adopt it.
    Behind(LaneError),
    /// Another process has exclusive use of the destination, or this one cannot read its ledger. The lane is left to other relays.
    Elsewhere(LaneError),
    Failed(LaneError),
}

impl From<OutboxError> for SessionEnd {
    fn from(error: OutboxError) -> Self {
        Self::Failed(error.into())
    }
}

/// What the lanes of one destination share.
#[derive(Clone)]
pub(crate) struct SharedLaneState {
    pub(crate) rate: Option<Arc<RateLimit>>,
    /// A lane, and the code of an error that held one of its keys until now.
    pub(crate) repairs: broadcast::Sender<(u32, String)>,
    starts: Option<HandlerStarts>,
}

impl SharedLaneState {
    pub(crate) fn new(destination: &DestinationConfig) -> Self {
        let starts = HandlerStarts::for_program(destination.factory.capabilities().program);
        let rate = destination.rate_limit.map(|per_second| Arc::new(RateLimit::new(per_second)));
        Self { rate, repairs: broadcast::Sender::new(REPAIRS_KEPT), starts }
    }
}

/// Everything one lane needs.
pub(crate) struct LaneTask {
    pub(crate) outbox: Arc<dyn Outbox>,
    pub(crate) destination: Arc<str>,
    /// All destinations of the outbox, as they are configured now.
    pub(crate) configured: watch::Receiver<Arc<[ConfiguredDestination]>>,
    pub(crate) lane: Lane,
    pub(crate) config: PipelineConfig,
    pub(crate) factory: Arc<dyn SinkFactory>,
    pub(crate) settings: Arc<DestinationSettings>,
    pub(crate) deadline: Duration,
    /// Most events in one transaction of the destination.
    pub(crate) batch_events: usize,
    pub(crate) has_max_pending: bool,
    pub(crate) pace: Option<PollingPolicy>,
    pub(crate) shared: SharedLaneState,
    /// Receives [`SharedLaneState::repairs`], also between two leases.
    pub(crate) repairs: Mutex<broadcast::Receiver<(u32, String)>>,
    pub(crate) claim: LeaseClaim,
    pub(crate) reader: ReaderHandle,
    pub(crate) writer: WriterHandle,
    pub(crate) coverage: TopicCoverage,
    /// Shared by the lanes of the destination.
    pub(crate) stop: CancellationToken,
    /// See [`crate::DispatcherSettings::abort`].
    pub(crate) abort: CancellationToken,
    pub(crate) until_idle: bool,
    /// See [`crate::DispatcherSettings::final_drain`].
    pub(crate) final_drain: Option<Duration>,
    pub(crate) on_copy: crate::settings::OnCopy,
    pub(crate) meter: LaneMetrics,
    pub(crate) beat: LaneHeartbeat,
    pub(crate) turns: LaneTurns,
    pub(crate) table_gate: Option<Arc<dyn TableGate>>,
    /// How often the lane has tried to adopt the outbox since it last connected.
    pub(crate) adoptions: AtomicU32,
}

impl LaneTask {
    /// Runs until it is stopped or, with `until_idle`, until all pending events are delivered.
    pub(crate) async fn run(self) -> LaneReport {
        let report = self.hold_leases().await;
        if let Some(gate) = &self.table_gate {
            gate.report_end(&report.drained);
        }
        report
    }

    async fn hold_leases(&self) -> LaneReport {
        let mut report = LaneReport::new(&self.destination, self.lane.index);
        let mut watch = HeartbeatWatch::default();
        // Whether something may have been delivered and not settled when the lane was given up.
        let mut doubt = false;
        let mut notices = OutageReporter::new(self);
        let mut last_token = None;
        loop {
            let lease = match self.take_lease(&mut watch).await {
                Ok(lease) => lease,
                Err(end) => {
                    report.drained = end;
                    return report;
                }
            };
            // A lease that this task failed to release has not expired.
            if last_token.replace(lease.token) != Some(lease.token - 1) && lease.taken_over {
                self.count_takeover(&mut report, "took over an expired lease");
            }
            match self.hold_unwinding(&lease, &mut doubt, &mut notices, &mut report).await {
                // The file was replaced, so its reader and writer have ended.
                SessionEnd::Failed(_) if self.outbox.is_replaced() => return report,
                SessionEnd::Stopped(drained) => {
                    let _ = self.writer.release(lease).await;
                    report.drained = drained;
                    return report;
                }
                SessionEnd::Wanted => {
                    let _ = self.writer.release(lease).await;
                    continue;
                }
                SessionEnd::Fenced if self.is_still_held(&lease).await => {
                    notices.report_unavailable(&lease, &LaneError::new(FENCED_BY_A_COPY));
                    let _ = self.writer.release(lease).await;
                }
                SessionEnd::Behind(error) if self.is_still_held(&lease).await => {
                    self.adopt(lease, &error).await;
                    continue;
                }
                SessionEnd::LeaseLost | SessionEnd::Fenced | SessionEnd::Behind(_) => {
                    self.count_takeover(&mut report, "lease lost: another relay has taken over");
                }
                SessionEnd::Expired(error) => {
                    self.count_takeover(&mut report, &expiry_message(error).render(self.outbox.hint_scope()));
                }
                SessionEnd::Elsewhere(error) => {
                    notices.report_unavailable(&lease, &error);
                    let _ = self.writer.release(lease).await;
                    if self.until_idle {
                        report.drained = DrainOutcome::Unavailable { error };
                        return report;
                    }
                    if self.pause(LEFT_TO_OTHERS).await {
                        return report;
                    }
                }
                SessionEnd::Failed(error) => {
                    notices.report_outbox_failure(&lease, &error);
                    let _ = self.writer.release(lease).await;
                    if self.until_idle {
                        report.drained = DrainOutcome::Failed { error };
                        return report;
                    }
                }
            }
            if self.pause(AGAIN_AFTER).await {
                return report;
            }
        }
    }

    /// Deliveries catch their own panics. After any other panic, the lane restarts from its stored state.
    async fn hold_unwinding(
        &self,
        lease: &Lease,
        doubt: &mut bool,
        notices: &mut OutageReporter,
        report: &mut LaneReport,
    ) -> SessionEnd {
        notices.begin_session();
        let held = AssertUnwindSafe(self.hold(lease, doubt, notices, report)).catch_unwind().await;
        self.beat.within(lease.lease_ms);
        self.turns.leave();
        if let Some(gate) = &self.table_gate {
            gate.report_release();
        }
        held.unwrap_or_else(|_| {
            *doubt = true;
            SessionEnd::Failed(LaneError::new("the lane panicked; this is a bug, see the relay's standard error"))
        })
    }

    /// Checks the lease in the outbox itself. The writer's `renew` may answer from a recent renewal.
    async fn is_still_held(&self, lease: &Lease) -> bool {
        let lease = lease.clone();
        self.writer.call(move |store| store.renew_all(&[&lease])).await.is_ok_and(|held| held == [true])
    }

    /// Waits for a handover request. It is logged at once, because the running calls can take long to finish.
    async fn handover_requested(&self) {
        self.reader.wait_until_requested(&self.destination, self.lane.index, true).await;
        tracing::info!(destination = %self.destination, lane = self.lane.index, "handover requested by an operator or another relay");
    }

    fn count_takeover(&self, report: &mut LaneReport, message: &str) {
        tracing::warn!(destination = %self.destination, lane = self.lane.index, "{message}");
        report.takeovers += 1;
        self.meter.takeover();
    }

    /// Sleeps for `time`. True if the lane was stopped meanwhile.
    async fn pause(&self, time: Duration) -> bool {
        tokio::select! {
            () = self.stop.cancelled() => true,
            () = tokio::time::sleep(time) => false,
        }
    }

    async fn take_lease(&self, watch: &mut HeartbeatWatch) -> Result<Lease, DrainOutcome> {
        let mut told = false;
        let mut last_error = None;
        loop {
            self.beat.within(self.claim.lease_ms);
            let asked = watch
                .ask(&self.writer, &self.destination, self.lane.index, &self.claim, self.may_request_handover())
                .await;
            let earlier_error = std::mem::replace(&mut last_error, asked.as_ref().err().map(OutboxError::explain));
            let pause = match asked {
                Ok(AcquireOutcome::Granted(lease)) => return Ok(lease),
                Ok(AcquireOutcome::Held { by, .. }) if watch.is_served(self.final_drain) => {
                    return Err(DrainOutcome::HeldElsewhere { by });
                }
                Ok(AcquireOutcome::Held { by, for_at_least, look_after }) => {
                    if !told {
                        tracing::info!(destination = %self.destination, lane = self.lane.index, holder = %by, "standing by: another relay holds the lane");
                        told = true;
                    }
                    // A one-shot drain waits for a dead holder's lease to expire, but not for a live holder to stop.
                    let patience = Duration::from_millis(u64::try_from(self.claim.lease_ms).unwrap_or(0));
                    if self.until_idle && for_at_least < patience && watch.watched_for() > patience * 2 {
                        return Err(DrainOutcome::HeldElsewhere { by });
                    }
                    look_after
                }
                Ok(AcquireOutcome::Paused) if self.until_idle => return Err(DrainOutcome::Paused),
                Ok(AcquireOutcome::Paused) => {
                    if !told {
                        tracing::info!(destination = %self.destination, lane = self.lane.index, "paused by an operator");
                        told = true;
                    }
                    LOOK_EVERY
                }
                Ok(AcquireOutcome::Wanted) if watch.take_lasting_request() => {
                    handover::wait_for_requester(self).await;
                    WISH_EVERY
                }
                Ok(AcquireOutcome::Wanted) => WISH_EVERY,
                Err(_) if self.is_reassigned().await => {
                    // Ends the destination's other lanes too. The dispatcher then stands by.
                    self.stop.cancel();
                    return Err(DrainOutcome::HeldElsewhere { by: "a relay with other lanes".to_owned() });
                }
                Err(error) if self.until_idle => return Err(DrainOutcome::Failed { error: error.into() }),
                Err(_) if self.is_renamed_by_other_relay().await => return Err(DrainOutcome::Stopped),
                // A destination that was forgotten fails in the same way until the relay stops.
                Err(_) if earlier_error == last_error => AGAIN_AFTER,
                Err(error) => {
                    tracing::warn!(destination = %self.destination, error = error.render(self.outbox.hint_scope()), "cannot acquire the lease; retrying");
                    AGAIN_AFTER
                }
            };
            self.beat.within(i64::try_from(pause.as_millis()).unwrap_or(i64::MAX));
            if self.pause(pause).await {
                return Err(DrainOutcome::Stopped);
            }
        }
    }

    /// Renews the lease while `work` runs, and updates `renewed`. Loading many lanes from a distant server can take longer than a
    /// lease, and lanes that then start over would keep each other from ever finishing.
    async fn renewing<T>(&self, lease: &Lease, renewed: &mut Millis, work: impl Future<Output = T>) -> T {
        let renew = async {
            loop {
                tokio::time::sleep(Duration::from_millis(lease.lease_ms.unsigned_abs() / 3)).await;
                match self.writer.renew(lease.clone()).await {
                    Ok(Some(at)) => *renewed = at,
                    // The session renews at once, and reports the outcome.
                    Ok(None) | Err(_) => return std::future::pending().await,
                }
            }
        };
        tokio::select! {
            done = work => done,
            never = renew => never,
        }
    }

    async fn hold(
        &self,
        lease: &Lease,
        doubt: &mut bool,
        notices: &mut OutageReporter,
        report: &mut LaneReport,
    ) -> SessionEnd {
        let mut taken = clock::mono();
        self.beat.within(lease.lease_ms);
        *doubt |= lease.taken_over;
        let load = async {
            self.apply_configured_filter(lease).await?;
            let is_adopted =
                |error: &LaneError| error.stop.as_ref().is_some_and(|stop| self.should_adopt(stop.reason, lease, None));
            self.load_initial_state(lease)
                .await
                .map_err(|error| if is_adopted(&error) { SessionEnd::Behind(error) } else { SessionEnd::Failed(error) })
        };
        let (mut loaded, identity, mut standing) = match self.renewing(lease, &mut taken, load.boxed()).await {
            Ok(loaded) => loaded,
            Err(end) => return end,
        };
        // The ledger of a built-in SQL destination does not know what a `writer_class` of the same name has sent.
        if self.config.statements_only && slot::asks_what_is_settled(&*self.factory) {
            let names = [Arc::clone(&self.destination), Arc::clone(&standing.state_name)];
            let (outbox, origin, settled) =
                (Arc::clone(&self.outbox), Arc::clone(&identity.origin), standing.settled_by_all);
            let checked = tokio::task::spawn_blocking(move || outbox.require_settled(&names, &origin, settled)).await;
            if let Err(error) = checked.unwrap_or_else(|error| Err(LaneError::new(error))) {
                return SessionEnd::Elsewhere(error);
            }
        }
        if *doubt {
            loaded.doubt_until = standing.head;
        }
        let acked = loaded.acked;
        let mut pipeline = self.create_pipeline(loaded, &mut standing);
        if standing.is_healthy {
            notices.note_stored_as_healthy();
        }
        let resumed = self.turns.resume_backoff(&standing, &mut pipeline, notices);
        let mut session = LeaseSession::new(self, lease, identity, pipeline, standing, taken, notices);
        if self.turns.takes_turns() {
            tracing::debug!(destination = %self.destination, lane = self.lane.index, after = acked.0, "delivering");
        } else {
            tracing::info!(destination = %self.destination, lane = self.lane.index, after = acked.0, "delivering");
        }
        let end = session.drive().await;
        *doubt = session.may_have_delivered(&end);
        // A sink that panics while closing changes nothing about how the lane ended.
        let _ = AssertUnwindSafe(session.close()).catch_unwind().await;
        let blocked = match end {
            SessionEnd::Stopped(DrainOutcome::Blocked { lines }) => lines,
            _ => session.pipeline.blocked_lines(),
        };
        let pipeline = session.into_pipeline();
        report.add(pipeline.totals(), blocked);
        if matches!(end, SessionEnd::Stopped(_)) && !self.until_idle {
            self.turns.remember_backoff(lease, &resumed, pipeline, notices);
        }
        end
    }

    pub(crate) fn context(
        &self,
        lease: &Lease,
        identity: &EpochIdentity,
        standing: &InitialLaneState,
        slot: usize,
    ) -> SinkContext {
        let (reader, heads, writer) = (self.reader.of(identity), self.reader.clone(), self.writer.clone());
        SinkContext {
            destination: Arc::clone(&self.destination),
            origin: Arc::clone(&identity.origin),
            epoch: identity.epoch,
            lane: self.lane,
            generation: standing.generation,
            former: Arc::clone(&standing.former_assignments),
            settled_by_all: standing.settled_by_all.0,
            slot,
            ordering: self.config.ordering,
            token: lease.token,
            deadline: self.deadline,
            abort: self.abort.clone(),
            batch_events: self.batch_events,
            topics: Vec::new(),
            acked: standing.settled.0,
            confirmed: standing.last_confirmed.0,
            log: LogPeek {
                read: Some(Arc::new(move |seq| {
                    let reader = reader.clone();
                    async move { Ok(reader.fetch(vec![seq]).await?.into_iter().next()) }.boxed()
                })),
                head: Some(Arc::new(move || {
                    let reader = heads.clone();
                    async move { reader.head().await }.boxed()
                })),
                saved: Some(Arc::new(slot::saved(lease, &self.writer, self.reader.of(identity)))),
            },
            dead_rows: None,
            writer: Some(writer),
            lease: Some(lease.clone()),
            state_name: Arc::clone(&standing.state_name),
            tenant: self.settings.tenant.clone(),
            is_table: self.settings.is_table,
            sharing: self.turns.resource_sharing(standing),
            table_gate: self.table_gate.clone(),
            restarts: standing.restarts,
            lineage: Arc::clone(&standing.lineage),
            passed_positions: Arc::clone(&standing.passed_positions),
            unrecorded: standing.unrecorded.clone(),
            uncertain_events: Arc::default(),
        }
    }
}

/// Awaits the future. Never returns if there is none.
async fn pending<T>(future: &mut Option<BoxFuture<'static, T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

fn expiry_message(error: Option<OutboxError>) -> Hint {
    let cause = error.map_or_default(|error| hint!(": {}", error.explain()));
    hint!("lease lost: it could not be renewed in time{cause}")
}
