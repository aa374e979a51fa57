//! A destination of the configuration, fed from the bench's own outbox.
//!
//! Invariant: it is the destination as configured (connection, batches, concurrency, limits); only where its events come
//! from differs, and that it takes all of them.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use litepost::{Durability, enqueue};
use litepost_core::{HeaderFilter, HintScope, Outcome, Seq, TopicFilter, Unavailable, hint};
use litepost_relay::config::LoadPurpose;
use litepost_relay::relay::{DestinationConfig, OutboxConfig, Relay, RelayConfig, SourceConfig, StartPosition};
use litepost_relay::sink::{Batch, Sink, SinkContext, SinkFactory};
use litepost_relay::stores::OutboxLocation;
use parking_lot::Mutex;
use rusqlite::TransactionBehavior;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::measure::{CommitTimings, ScratchOutbox, rate, runtime};
use crate::failure::CommandError;
use crate::{clock, places};

/// Single events whose way is timed, and how long one of them may take.
const SINGLE: u32 = 200;
const PATIENCE: Duration = Duration::from_secs(10);
/// Between two of them, so that each finds a relay at rest.
const PAUSE: Duration = Duration::from_millis(5);

#[derive(Serialize)]
pub(crate) struct DeliveryTimings {
    pub(crate) destination: String,
    pub(crate) events: i64,
    pub(crate) per_s: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
}

/// A destination, and the file it belongs to.
pub(crate) struct BenchTarget {
    source: SourceConfig,
    destination: DestinationConfig,
}

/// The destination of this name: `app.name`.
pub(crate) fn find(config: Option<&Path>, name: &str, scope: &mut HintScope) -> Result<BenchTarget, CommandError> {
    let config = places::config(config, LoadPurpose::Deliver, scope)?;
    let relay = config.relay();
    let mut known = Vec::new();
    for source in relay.sources {
        for destination in &source.destinations {
            if *destination.name == *name && destination.pipeline.topics.is_internal() {
                return Err(CommandError::user(
                    format!("{name} is a replica"),
                    "choose a destination that receives events",
                ));
            }
            if *destination.name == *name {
                let destination = destination.clone();
                return Ok(BenchTarget { destination, source: SourceConfig { destinations: Vec::new(), ..source } });
            }
            known.push(destination.name.to_string());
        }
    }
    Err(CommandError::user(
        format!("the configuration has no destination {name}"),
        format!("use one of: {}", known.join(", ")),
    ))
}

type ConfirmationTimes = Arc<Mutex<Vec<(Seq, Instant)>>>;

impl BenchTarget {
    /// A backlog, then single events.
    pub(crate) fn deliver(
        mut self,
        scratch: &ScratchOutbox,
        topic: &str,
        events: u32,
    ) -> Result<DeliveryTimings, CommandError> {
        let path = scratch.outbox("target.db")?;
        scratch.fill(&path, topic, events)?;
        let seen = ConfirmationTimes::default();
        self.destination.factory =
            Arc::new(TimingFactory { factory: Arc::clone(&self.destination.factory), seen: Arc::clone(&seen) });
        self.destination.pipeline.topics = TopicFilter::all();
        self.destination.pipeline.headers = HeaderFilter::default();
        self.destination.start = StartPosition::Earliest;
        self.destination.lanes = 1;
        let destination = self.destination.name.to_string();
        let outbox =
            OutboxConfig { location: OutboxLocation::File(path.clone()), may_be_missing: false, ..self.source.outbox };
        let source = SourceConfig { outbox, live: self.source.live, destinations: vec![self.destination] };
        let config = RelayConfig { sources: vec![source] };
        let runtime = runtime()?;
        let began = clock::start();
        let report = runtime
            .block_on(Relay::new(config.clone()).enqueues_recurring(false).run_until_idle(std::future::pending()));
        let took = began.elapsed();
        if report.delivered() < i64::from(events) {
            return Err(CommandError::user(
                format!("{destination} accepted {} of {events} events", report.delivered()),
                hint!("run `litepost check --connect`, and check that the destination accepts --payload and --type"),
            ));
        }
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let running =
            runtime.spawn(Relay::new(config).enqueues_recurring(false).run(async move { stopped.cancelled().await }));
        let single = singles(scratch, &path, topic, &seen);
        stop.cancel();
        let ended = runtime.block_on(running);
        ended
            .map_err(|error| CommandError::unexpected(format!("the relay failed: {error}"), "report this as a bug"))?;
        let CommitTimings { p50_us, p99_us, .. } = CommitTimings::of(single?);
        let per_s = rate(usize::try_from(events).unwrap_or(0), took);
        Ok(DeliveryTimings { destination, events: i64::from(events), per_s, p50_us, p99_us })
    }
}

/// One event after the other, each from its commit until it is confirmed.
fn singles(
    scratch: &ScratchOutbox,
    path: &Path,
    topic: &str,
    seen: &ConfirmationTimes,
) -> Result<Vec<Duration>, CommandError> {
    let mut connection = ScratchOutbox::open(path, Durability::Normal)?;
    let mut taken = Vec::new();
    // The first finds a relay that is still starting, and is not counted.
    for n in 0..=SINGLE {
        let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let seq = enqueue(&tx, &scratch.event(topic, n))?.seq();
        let began = clock::start();
        tx.commit()?;
        // Nothing is a duplicate here: the events have no key for that.
        let Some(seq) = seq else { continue };
        let confirmed = confirmed(seen, seq, began)?;
        if n > 0 {
            taken.push(confirmed.saturating_duration_since(began));
        }
        std::thread::sleep(PAUSE);
    }
    Ok(taken)
}

fn confirmed(seen: &ConfirmationTimes, seq: Seq, began: Instant) -> Result<Instant, CommandError> {
    loop {
        let found = seen.lock().iter().rev().find(|one| one.0 == seq).copied();
        if let Some((_, at)) = found {
            return Ok(at);
        }
        if began.elapsed() > PATIENCE {
            return Err(CommandError::user(
                format!("an event was not confirmed within {} seconds", PATIENCE.as_secs()),
                hint!("run `litepost check --connect` to test the destination"),
            ));
        }
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// Records when the destination confirms each event.
struct TimingFactory {
    factory: Arc<dyn SinkFactory>,
    seen: ConfirmationTimes,
}

impl SinkFactory for TimingFactory {
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async {
            let sink = self.factory.connect(context).await?;
            Ok(Box::new(TimingSink { sink, seen: Arc::clone(&self.seen) }) as Box<dyn Sink>)
        })
    }

    fn wrapped_factory(&self) -> Option<Arc<dyn SinkFactory>> {
        Some(Arc::clone(&self.factory))
    }
}

struct TimingSink {
    sink: Box<dyn Sink>,
    seen: ConfirmationTimes,
}

impl Sink for TimingSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async {
            let outcomes = self.sink.deliver(batch).await;
            let at = clock::start();
            let all = batch.events.iter().zip(&outcomes).filter(|(_, outcome)| **outcome == Outcome::Delivered);
            self.seen.lock().extend(all.map(|(event, _)| (event.seq, at)));
            outcomes
        })
    }

    litepost_relay::forward_sink!(sink);
}
