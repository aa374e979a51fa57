//! A replica as a destination of the relay. Events only tell it when to work: a thread reads the source itself.
//!
//! Invariants: an event is delivered once the target has a complete state that includes it. No event is ever rejected, so
//! none becomes a dead letter; any failure makes the destination unavailable until it succeeds.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::{Millis, Outcome, StopReason, Unavailable, UnavailableKind, hint};
use litepost_engine::inspect::InspectionFinding;
use litepost_engine::log_scope::in_current_span;
use litepost_engine::sink::SinkCapabilities;
use litepost_engine::sink::{Batch, Sink, SinkContext, SinkFactory};
use litepost_store::clock;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::log::{self, TOPIC};
use super::{Replication, Replicator, lease};
use crate::Error;

/// How often the thread looks at the source without an event. A rebuilt table has no triggers to cause one.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// One of many sources pauses for this many times as long as its failed attempt took, so that a copy which always fails near its
/// end does not occupy the others' connections.
const PAUSE_FACTOR: i64 = 4;
const MAX_PAUSE_MS: i64 = 300_000;

/// Receives the position up to which the log has been applied.
type AppliedReply = oneshot::Sender<Result<i64, Unavailable>>;

pub(super) struct Factory {
    replication: Replication,
    reconnect_state: Arc<Mutex<ReconnectState>>,
}

/// What one worker leaves for the next.
#[derive(Default)]
struct ReconnectState {
    /// The source is prepared once, so that a reconnection does not undo a removal.
    is_prepared: bool,
    /// A failure that is reported until this time, without another attempt.
    paused_failure: Option<(Millis, Unavailable)>,
}

impl Factory {
    pub(super) fn new(replication: Replication) -> Self {
        Self { replication, reconnect_state: Arc::default() }
    }
}

impl SinkFactory for Factory {
    /// Starts the replica's worker thread, and waits until it has connected to the target.
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let stop = CancellationToken::new();
            let (requests, request_receiver) = mpsc::channel();
            let (startup_sender, startup_receiver) = oneshot::channel();
            let worker = ReplicaWorker {
                replication: self.replication.clone(),
                reconnect_state: Arc::clone(&self.reconnect_state),
                fencing_token: lease::fencing_token(context.generation, context.token),
                stop: stop.clone(),
            };
            let sink = ReplicaSink { requests, applied_seq: 0, stop: stop.clone(), _stop_on_drop: stop.drop_guard() };

            spawn_thread(move || worker.run(startup_sender, &request_receiver))?;
            startup_receiver.await.map_err(|_| thread_ended_error())??;
            Ok(Box::new(sink) as Box<dyn Sink>)
        })
    }

    /// Reports which tables the target has, would get, or cannot get. Planning blocks, so it runs on a thread.
    fn inspect<'a>(&'a self, _: &'a SinkContext) -> BoxFuture<'a, Result<Vec<InspectionFinding>, Unavailable>> {
        Box::pin(async move {
            let replication = self.replication.clone();
            let (plan_sender, plan_receiver) = oneshot::channel();
            spawn_thread(move || drop(plan_sender.send(replication.plan())))?;
            let plan = match plan_receiver.await.map_err(|_| thread_ended_error())? {
                Ok(plan) => plan,
                Err(Error::Target(outage)) => return Err(outage),
                Err(error) => return Ok(vec![InspectionFinding::broken(error.to_string(), error.hint())]),
            };

            let table_findings = plan.tables.iter().map(|table| {
                let description = format!("a copy of table {}", table.name);
                if table.copy { InspectionFinding::creates(description) } else { InspectionFinding::found(description) }
            });
            // A skipped table is reported as a weaker guarantee, without a hint.
            let skipped_findings = plan.skipped.iter().map(|table| {
                InspectionFinding::weaker(format!("table {} is skipped: {}", table.name, table.reason), "")
            });
            Ok(table_findings.chain(skipped_findings).collect())
        })
    }

    fn capabilities(&self) -> SinkCapabilities {
        SinkCapabilities { needs_watermark: true, is_long_running: true, ..SinkCapabilities::default() }
    }
}

struct ReplicaSink {
    requests: mpsc::Sender<AppliedReply>,
    applied_seq: i64,
    stop: CancellationToken,
    _stop_on_drop: DropGuard,
}

impl ReplicaSink {
    /// Asks the worker thread to catch up, and waits for the position that it has applied.
    async fn catch_up(&mut self) -> Result<(), Unavailable> {
        let (reply_sender, reply_receiver) = oneshot::channel();
        self.requests.send(reply_sender).map_err(|_| thread_ended_error())?;
        self.applied_seq = reply_receiver.await.map_err(|_| thread_ended_error())??;
        Ok(())
    }
}

impl Sink for ReplicaSink {
    /// The events are not sent. They count as delivered once the worker has applied the log up to them.
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            let is_applied = batch.events.iter().all(|event| event.seq.0 <= self.applied_seq);
            let result = if is_applied { Ok(()) } else { self.catch_up().await };
            vec![result.map_or_else(Outcome::Unavailable, |()| Outcome::Delivered); batch.events.len()]
        })
    }

    fn is_closed(&mut self) -> bool {
        self.stop.is_cancelled()
    }
}

struct ReplicaWorker {
    replication: Replication,
    reconnect_state: Arc<Mutex<ReconnectState>>,
    fencing_token: i64,
    stop: CancellationToken,
}

impl ReplicaWorker {
    /// Connects, and then catches up on every request and every change of the source. Ends at the first failure, or
    /// when the sink is dropped. A request is a channel for the applied position.
    fn run(
        self,
        startup_sender: oneshot::Sender<Result<(), Unavailable>>,
        request_receiver: &mpsc::Receiver<AppliedReply>,
    ) {
        let _close_sink_on_exit = self.stop.clone().drop_guard();

        // During the pause after a failure, repeat that failure without another attempt.
        if let Some((_, outage)) =
            self.reconnect_state().paused_failure.clone().filter(|(paused_until, _)| clock::mono() < *paused_until)
        {
            return drop(startup_sender.send(Err(outage)));
        }
        let mut replicator = match self.open_replicator() {
            Ok(replicator) => replicator,
            Err(error) => {
                let elapsed_ms = 0;
                let outage = self.record_failure(error, elapsed_ms);
                return drop(startup_sender.send(Err(outage)));
            }
        };
        let _ = startup_sender.send(Ok(()));

        let mut last_data_version = None;
        loop {
            let request = match request_receiver.recv_timeout(POLL_INTERVAL) {
                Err(mpsc::RecvTimeoutError::Disconnected) => return,
                received => received.ok(),
            };

            // SQLite's `data_version` changes with every commit of another connection.
            let data_version = replicator
                .source_connection()
                .pragma_query_value(Some("main"), "data_version", |row| row.get::<_, i64>(0))
                .ok();
            let is_source_unchanged = data_version.is_some() && data_version == last_data_version;
            last_data_version = data_version;
            if is_source_unchanged && request.is_none() {
                continue;
            }

            let started_at = clock::mono();
            match (replicator.catch_up(), request) {
                (Ok(()), Some(reply)) => drop(reply.send(Ok(replicator.applied_seq()))),
                (Ok(()), None) => {}
                (Err(error), request) => {
                    let outage = self.record_failure(error, clock::mono().since(started_at));
                    return self.report_failure(&replicator, outage, request, request_receiver);
                }
            }
        }
    }

    fn reconnect_state(&self) -> MutexGuard<'_, ReconnectState> {
        self.reconnect_state.lock()
    }

    /// Converts the error of an attempt that took `elapsed_ms`. If one of many sources is at fault, the message gets
    /// its name, and its attempts pause so that it does not occupy the others' connections.
    fn record_failure(&self, error: Error, elapsed_ms: i64) -> Unavailable {
        // The source was restored to an older state than the target has. With many sources, the hint names the file.
        if matches!(error, Error::Restored) && self.replication.shared_source.is_some() {
            let file = self.replication.database.display();
            let remedy = hint!(
                "put the newer file back, or run `litepost adopt --in-place --database {file}` to replace the source's rows with this file's"
            );
            return Unavailable::stopped(StopReason::OutboxBehind, &error.to_string(), remedy).unsent();
        }

        let is_source_fault = !matches!(error, Error::Target(_));
        let mut outage = to_unavailable(error);
        if let Some(shared_source) = self.replication.shared_source.as_ref().filter(|_| is_source_fault) {
            outage.message = format!("{}: {}", shared_source.tag.name, outage.message);
            let pause_ms = (elapsed_ms * PAUSE_FACTOR).min(MAX_PAUSE_MS);
            let paused_until = clock::mono().plus(pause_ms);
            self.reconnect_state().paused_failure = Some((paused_until, outage.clone()));
        }
        outage
    }

    /// Prepares the source, which registers the replica there and installs its triggers, and connects to the target.
    fn open_replicator(&self) -> Result<Replicator, Error> {
        // Only the first worker prepares the source, so that a reconnection does not undo the replica's removal.
        if !self.reconnect_state().is_prepared {
            self.replication.prepare()?;
            self.reconnect_state().is_prepared = true;
        }

        let mut replicator = Replicator::open(&self.replication, Some(self.fencing_token), self.stop.clone())?;
        // Another file has taken the place of the prepared one.
        if self.replication.is_from_file_pattern()
            && !self.replication.is_registered_in(replicator.source_connection())?
        {
            self.replication.prepare()?;
        }

        // Without a pending event, the relay would take the replica for idle.
        if !replicator.is_target_current()? {
            self.ensure_pending_event(&replicator)?;
        }
        Ok(replicator)
    }

    /// Reports `outage` through the next delivery, which is the only way to the relay.
    fn report_failure(
        &self,
        replicator: &Replicator,
        outage: Unavailable,
        request: Option<AppliedReply>,
        request_receiver: &mpsc::Receiver<AppliedReply>,
    ) {
        // If no delivery is waiting, a pending event causes one.
        if request.is_none()
            && !self.stop.is_cancelled()
            && let Err(error) = self.ensure_pending_event(replicator)
        {
            tracing::warn!(destination = %self.replication.destination, %error, "cannot wake the replica");
        }

        if let Some(reply) = request.or_else(|| request_receiver.recv().ok()) {
            let _ = reply.send(Err(outage));
        }
    }

    /// Makes sure that an event is pending, so that the relay does not take unfinished work for being idle.
    fn ensure_pending_event(&self, replicator: &Replicator) -> Result<(), Error> {
        let sql = "SELECT 1 FROM main.litepost_outbox WHERE seq = (SELECT max(seq) FROM main.litepost_outbox) \
                   AND topic = ?2 AND NOT EXISTS (SELECT 1 FROM main.litepost_cursor WHERE destination = ?1 AND acked >= seq)";
        let is_newest_event_pending =
            replicator.source_connection().prepare(sql)?.exists([&self.replication.destination, TOPIC])?;
        if !is_newest_event_pending {
            log::commit_marker(replicator.source_connection())?;
        }
        Ok(())
    }
}

fn spawn_thread(work: impl FnOnce() + Send + 'static) -> Result<(), Unavailable> {
    let spawn_result = std::thread::Builder::new().name("litepost-replica".to_owned()).spawn(in_current_span(work));
    spawn_result
        .map(drop)
        .map_err(|error| Unavailable::new(UnavailableKind::Server, format!("cannot start a thread: {error}")))
}

fn thread_ended_error() -> Unavailable {
    Unavailable::new(UnavailableKind::Server, "the replica's thread has ended unexpectedly").unsent()
}

/// Converts an error for the pipeline. It is always marked `unsent`: the ledger knows what arrived, so the pipeline
/// need not find out.
fn to_unavailable(error: Error) -> Unavailable {
    let hint = error.hint();
    match error {
        Error::Target(outage) => outage.unsent(),
        Error::Restored => Unavailable::stopped(StopReason::OutboxBehind, &error.to_string(), hint).unsent(),
        _ if hint.is_empty() => Unavailable::new(UnavailableKind::Denied, error.to_string()).unsent(),
        _ => Unavailable::new(UnavailableKind::Denied, error.to_string()).with_hint(hint!(" ({hint})")).unsent(),
    }
}
