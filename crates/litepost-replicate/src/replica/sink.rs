//! A replica as a destination of the relay. Events only tell it when to work: a thread reads the source itself.
//!
//! Invariants: an event is delivered once the target has a complete state that includes it. No event is ever rejected, so
//! none becomes a dead letter; any failure makes the destination unavailable until it succeeds.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::{Millis, Outcome, StopReason, Unavailable, UnavailableKind};
use litepost_engine::inspect::InspectionFinding;
use litepost_engine::log_scope::in_current_span;
use litepost_engine::sink::{Batch, Sink, SinkContext, SinkFactory};
use litepost_store::clock;
use litepost_store::text::quoted;
use tokio::sync::oneshot;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::log::{self, TOPIC};
use super::{Replication, Replicator, lease};
use crate::Error;

/// How often the thread looks at the source without an event. A rebuilt table has no triggers to cause one.
const POLL: Duration = Duration::from_millis(100);

/// One of many sources pauses for this many times as long as its failed attempt took, so that a copy which always fails near its
/// end does not occupy the others' connections.
const PAUSE_FACTOR: i64 = 4;
const PAUSE_MS_MAX: i64 = 300_000;

/// Receives the position up to which the log has been applied.
type AppliedReply = oneshot::Sender<Result<i64, Unavailable>>;

pub(super) struct Factory {
    replication: Replication,
    memory: Arc<Mutex<WorkerCarryover>>,
}

/// What one worker leaves for the next.
#[derive(Default)]
struct WorkerCarryover {
    /// The source is prepared once, so that a reconnection does not undo a removal.
    is_prepared: bool,
    /// A failure that is reported until this time, without another attempt.
    held: Option<(Millis, Unavailable)>,
}

impl Factory {
    pub(super) fn new(replication: Replication) -> Self {
        Self { replication, memory: Arc::default() }
    }
}

impl SinkFactory for Factory {
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let stop = CancellationToken::new();
            let (requests, inbox) = mpsc::channel();
            let (ready, started) = oneshot::channel();
            let worker = ReplicaWorker {
                replication: self.replication.clone(),
                memory: Arc::clone(&self.memory),
                token: lease::token(context.generation, context.token),
                stop: stop.clone(),
            };
            let sink = ReplicaSink { requests, applied: 0, stop: stop.clone(), _stop_on_drop: stop.drop_guard() };
            spawn(move || worker.run(ready, &inbox))?;
            started.await.map_err(|_| ended())??;
            Ok(Box::new(sink) as Box<dyn Sink>)
        })
    }

    fn inspect<'a>(&'a self, _: &'a SinkContext) -> BoxFuture<'a, Result<Vec<InspectionFinding>, Unavailable>> {
        Box::pin(async move {
            let (replication, (reply, planned)) = (self.replication.clone(), oneshot::channel());
            spawn(move || drop(reply.send(replication.plan())))?;
            let plan = match planned.await.map_err(|_| ended())? {
                Ok(plan) => plan,
                Err(Error::Target(trouble)) => return Err(trouble),
                Err(error) => return Ok(vec![InspectionFinding::broken(error.to_string(), error.hint())]),
            };
            let tables = plan.tables.iter().map(|table| {
                let copy = format!("a copy of table {}", table.name);
                if table.copy { InspectionFinding::creates(copy) } else { InspectionFinding::found(copy) }
            });
            let skipped = plan.skipped.iter().map(|table| {
                InspectionFinding::weaker(format!("table {} is skipped: {}", table.name, table.reason), "")
            });
            Ok(tables.chain(skipped).collect())
        })
    }

    fn needs_watermark(&self) -> bool {
        true
    }

    fn is_long_running(&self) -> bool {
        true
    }
}

struct ReplicaSink {
    requests: mpsc::Sender<AppliedReply>,
    applied: i64,
    stop: CancellationToken,
    _stop_on_drop: DropGuard,
}

impl ReplicaSink {
    async fn catch_up(&mut self) -> Result<(), Unavailable> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(reply).map_err(|_| ended())?;
        self.applied = answer.await.map_err(|_| ended())??;
        Ok(())
    }
}

impl Sink for ReplicaSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            let is_applied = batch.events.iter().all(|event| event.seq.0 <= self.applied);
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
    memory: Arc<Mutex<WorkerCarryover>>,
    token: i64,
    stop: CancellationToken,
}

impl ReplicaWorker {
    fn run(self, ready: oneshot::Sender<Result<(), Unavailable>>, inbox: &mpsc::Receiver<AppliedReply>) {
        let _closed = self.stop.clone().drop_guard();
        if let Some((_, trouble)) = self.memory().held.clone().filter(|(until, _)| clock::mono() < *until) {
            return drop(ready.send(Err(trouble)));
        }
        let mut replicator = match self.start() {
            Ok(replicator) => replicator,
            Err(error) => return drop(ready.send(Err(self.failure(error, 0)))),
        };
        let _ = ready.send(Ok(()));
        let mut idle_at = None;
        loop {
            let request = match inbox.recv_timeout(POLL) {
                Err(mpsc::RecvTimeoutError::Disconnected) => return,
                received => received.ok(),
            };
            // It changes with every commit of another connection.
            let version = replicator
                .connection()
                .pragma_query_value(Some("main"), "data_version", |row| row.get::<_, i64>(0))
                .ok();
            if std::mem::replace(&mut idle_at, version) == version && version.is_some() && request.is_none() {
                continue;
            }
            let began = clock::mono();
            match (replicator.catch_up(), request) {
                (Ok(()), Some(reply)) => drop(reply.send(Ok(replicator.position()))),
                (Ok(()), None) => {}
                (Err(error), request) => {
                    return self.fail(&replicator, self.failure(error, clock::mono().since(began)), request, inbox);
                }
            }
        }
    }

    fn memory(&self) -> MutexGuard<'_, WorkerCarryover> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Converts the error of an attempt that took `took_ms`. A fault of one of many sources gets its name, and a pause.
    fn failure(&self, error: Error, took_ms: i64) -> Unavailable {
        if matches!(error, Error::Restored) && self.replication.member.is_some() {
            let file = quoted(&self.replication.database.display().to_string());
            let remedy = format!(
                "put the newer file back, or run `litepost adopt --in-place --database {file}` to replace the source's rows with this file's"
            );
            return Unavailable::stopped(StopReason::OutboxBehind, &error.to_string(), &remedy).unsent();
        }
        let is_own = !matches!(error, Error::Target(_));
        let mut trouble = unavailable(error);
        if let Some(member) = self.replication.member.as_ref().filter(|_| is_own) {
            trouble.message = format!("{}: {}", member.tag.name, trouble.message);
            self.memory().held =
                Some((clock::mono().plus((took_ms * PAUSE_FACTOR).min(PAUSE_MS_MAX)), trouble.clone()));
        }
        trouble
    }

    fn start(&self) -> Result<Replicator, Error> {
        if !self.memory().is_prepared {
            self.replication.prepare()?;
            self.memory().is_prepared = true;
        }
        let mut replicator = Replicator::open(&self.replication, Some(self.token), self.stop.clone())?;
        // Another file has taken the place of the prepared one.
        if self.replication.is_matched() && !self.replication.is_stored(replicator.connection())? {
            self.replication.prepare()?;
        }
        if !replicator.is_current()? {
            self.keep_pending(&replicator)?;
        }
        Ok(replicator)
    }

    /// Reports `trouble` through the next delivery, which is the only way to the relay.
    fn fail(
        &self,
        replicator: &Replicator,
        trouble: Unavailable,
        request: Option<AppliedReply>,
        inbox: &mpsc::Receiver<AppliedReply>,
    ) {
        if request.is_none()
            && !self.stop.is_cancelled()
            && let Err(error) = self.keep_pending(replicator)
        {
            tracing::warn!(destination = %self.replication.destination, %error, "cannot wake the replica");
        }
        if let Some(reply) = request.or_else(|| inbox.recv().ok()) {
            let _ = reply.send(Err(trouble));
        }
    }

    /// Makes sure that an event is pending, so that the relay does not take unfinished work for being idle.
    fn keep_pending(&self, replicator: &Replicator) -> Result<(), Error> {
        let sql = "SELECT 1 FROM main.litepost_outbox WHERE seq = (SELECT max(seq) FROM main.litepost_outbox) \
                   AND topic = ?2 AND NOT EXISTS (SELECT 1 FROM main.litepost_cursor WHERE destination = ?1 AND acked >= seq)";
        if !replicator.connection().prepare(sql)?.exists([&self.replication.destination, TOPIC])? {
            log::commit_marker(replicator.connection())?;
        }
        Ok(())
    }
}

fn spawn(work: impl FnOnce() + Send + 'static) -> Result<(), Unavailable> {
    let spawned = std::thread::Builder::new().name("litepost-replica".to_owned()).spawn(in_current_span(work));
    spawned
        .map(drop)
        .map_err(|error| Unavailable::new(UnavailableKind::Server, format!("cannot start a thread: {error}")))
}

fn ended() -> Unavailable {
    Unavailable::new(UnavailableKind::Server, "the replica's thread has ended unexpectedly").unsent()
}

/// Always `unsent`: the ledger knows what arrived, so the pipeline need not find out.
fn unavailable(error: Error) -> Unavailable {
    let message = match error.hint() {
        "" => error.to_string(),
        hint => format!("{error} ({hint})"),
    };
    match error {
        Error::Target(trouble) => trouble.unsent(),
        Error::Restored => Unavailable::stopped(StopReason::OutboxBehind, &error.to_string(), error.hint()).unsent(),
        _ => Unavailable::new(UnavailableKind::Denied, message).unsent(),
    }
}
