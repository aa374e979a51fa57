//! A replica as a destination of the relay. Events only tell it when to work: a thread reads the source itself.
//!
//! Invariants: an event is delivered once the target has a complete state that includes it. No event is ever rejected, so
//! none becomes a dead letter; any failure makes the destination unavailable until it succeeds.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::{Outcome, StopReason, Unavailable, UnavailableKind};
use litepost_engine::inspect::Finding;
use litepost_engine::sink::{Batch, Sink, SinkContext, SinkFactory};
use tokio::sync::oneshot;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::log::{self, TOPIC};
use super::{Replication, Replicator, lease};
use crate::Error;

/// How often the thread looks at the source without an event. A rebuilt table has no triggers to cause one.
const POLL: Duration = Duration::from_millis(100);

/// Receives the position up to which the log has been applied.
type Reply = oneshot::Sender<Result<i64, Unavailable>>;

pub(super) struct Factory {
    replication: Replication,
    /// The source is prepared once, so that a reconnection does not undo a removal.
    is_prepared: Arc<AtomicBool>,
}

impl Factory {
    pub(super) fn new(replication: Replication) -> Self {
        Self { replication, is_prepared: Arc::default() }
    }
}

impl SinkFactory for Factory {
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let stop = CancellationToken::new();
            let (requests, inbox) = mpsc::channel();
            let (ready, started) = oneshot::channel();
            let worker = Worker {
                replication: self.replication.clone(),
                is_prepared: Arc::clone(&self.is_prepared),
                token: lease::token(context.generation, context.token),
                stop: stop.clone(),
            };
            let sink = ReplicaSink { requests, applied: 0, stop: stop.clone(), _stop_on_drop: stop.drop_guard() };
            spawn(move || worker.run(ready, &inbox))?;
            started.await.map_err(|_| ended())??;
            Ok(Box::new(sink) as Box<dyn Sink>)
        })
    }

    fn inspect<'a>(&'a self, _: &'a SinkContext) -> BoxFuture<'a, Result<Vec<Finding>, Unavailable>> {
        Box::pin(async move {
            let (replication, (reply, planned)) = (self.replication.clone(), oneshot::channel());
            spawn(move || drop(reply.send(replication.plan())))?;
            let plan = match planned.await.map_err(|_| ended())? {
                Ok(plan) => plan,
                Err(Error::Target(trouble)) => return Err(trouble),
                Err(error) => return Ok(vec![Finding::broken(error.to_string(), error.hint())]),
            };
            let tables = plan.tables.iter().map(|table| {
                let copy = format!("a copy of table {}", table.name);
                if table.copy { Finding::creates(copy) } else { Finding::found(copy) }
            });
            let skipped = plan
                .skipped
                .iter()
                .map(|table| Finding::weaker(format!("table {} is skipped: {}", table.name, table.reason), ""));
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
    requests: mpsc::Sender<Reply>,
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

struct Worker {
    replication: Replication,
    is_prepared: Arc<AtomicBool>,
    token: i64,
    stop: CancellationToken,
}

impl Worker {
    fn run(self, ready: oneshot::Sender<Result<(), Unavailable>>, inbox: &mpsc::Receiver<Reply>) {
        let _closed = self.stop.clone().drop_guard();
        let mut replicator = match self.start() {
            Ok(replicator) => replicator,
            Err(error) => return drop(ready.send(Err(unavailable(error)))),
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
            match (replicator.catch_up(), request) {
                (Ok(()), Some(reply)) => drop(reply.send(Ok(replicator.position()))),
                (Ok(()), None) => {}
                (Err(error), request) => return self.fail(&replicator, error, request, inbox),
            }
        }
    }

    fn start(&self) -> Result<Replicator, Error> {
        if !self.is_prepared.load(Ordering::Acquire) {
            self.replication.prepare()?;
            self.is_prepared.store(true, Ordering::Release);
        }
        let mut replicator = Replicator::open(&self.replication, Some(self.token), self.stop.clone())?;
        if !replicator.is_current()? {
            self.keep_pending(&replicator)?;
        }
        Ok(replicator)
    }

    /// Reports `error` through the next delivery, which is the only way to the relay.
    fn fail(&self, replicator: &Replicator, error: Error, request: Option<Reply>, inbox: &mpsc::Receiver<Reply>) {
        if request.is_none()
            && !self.stop.is_cancelled()
            && let Err(error) = self.keep_pending(replicator)
        {
            tracing::warn!(destination = %self.replication.destination, %error, "cannot wake the replica");
        }
        if let Some(reply) = request.or_else(|| inbox.recv().ok()) {
            let _ = reply.send(Err(unavailable(error)));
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
    let spawned = std::thread::Builder::new().name("litepost-replica".to_owned()).spawn(work);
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
