//! Connects the delivery loop to an outbox in PostgreSQL.
//!
//! Every relay runs a sequencer, which also deletes pruned events. Only the one with the lease moves events, but each reports
//! the head, and that wakes the reader. Connections reopen by themselves, so a restart of the server closes nothing here.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use litepost_core::Seq;
use litepost_engine::{
    BudgetShare, DestinationConfig, HintSubscription, Housekeeping, LaneConnection, OpenOutbox, Outbox, ReaderThread,
    TopicCoverage, WithdrawnSinks, WriteHint, WriterThread, explain,
};
use litepost_postgres::{EnqueueLimit, IntakeBacklog, PostgresStore, Sequencer};
use litepost_store::lanes::StartPosition;
use litepost_store::{LaneWrite, Store, StoreError};
use tokio_util::sync::CancellationToken;

use super::config::OutboxConfig;
use super::unrouted::{StoredSettings, UnroutedRetention};
use crate::stores::{self, OutboxLocation};

/// Dropping it waits for its threads.
pub(super) struct OpenPostgresOutbox {
    pub(super) outbox: OpenOutbox,
    /// The random id of the outbox when it was opened.
    pub(super) origin: String,
    /// Its term at that time.
    pub(super) term: i64,
    /// Cancelling this keeps the reader and the writer from using their connections again.
    pub(super) replaced: CancellationToken,
    _sequencer: Sequencer,
}

/// Connects, and starts the threads. Blocks.
pub(super) fn open(
    store: &PostgresStore,
    config: &OutboxConfig,
    destinations: &[DestinationConfig],
    share: BudgetShare,
    unrouted: UnroutedRetention,
    stop: CancellationToken,
    until_idle: bool,
) -> Result<OpenPostgresOutbox, StoreError> {
    let (name, lanes) = (config.path.clone(), store.lanes()?);
    // A restored or promoted database may reuse positions that were delivered.
    config.claim_resolving_copy(|| store.claim())?;
    let term = litepost_store::lineage::term(&*store.stored_state()?)?;
    if config.max_pending.is_some() || config.unlimited {
        store.set_limit(EnqueueLimit::Pending, config.max_pending)?;
    }
    let mut lanes = PostgresLanes { store: store.clone(), lanes, name, unrouted, stored: StoredSettings::default() };
    lanes.before_housekeeping()?;

    // A new destination may start at the head, so it must include every committed event.
    if destinations.iter().any(|destination| destination.start != StartPosition::Earliest) {
        store.sequence_all()?;
    }
    let log = store.log()?;
    let (origin, replaced) = (log.origin()?, CancellationToken::new());
    let backlog = Mutex::new(if until_idle { store.backlog()? } else { None });
    let outbox =
        Arc::new(PostgresOutbox { store: store.clone(), hint: Mutex::default(), backlog, replaced: replaced.clone() });
    let sequencer = store.start_sequencer(on_sequenced(Arc::clone(&outbox), config.location()))?;

    let (outbox, coverage): (Arc<dyn Outbox>, _) = (outbox, TopicCoverage::default());
    coverage.set(destinations);
    let house = Housekeeping::new(store.id(), config.retention, config.cleanup_every, until_idle)
        .covering(coverage.clone(), WithdrawnSinks::default());
    let no_thread =
        |error: std::io::Error| StoreError::Unavailable { doing: "starting a thread", reason: error.to_string() };
    let writer = WriterThread::start(Box::new(lanes), Arc::clone(&outbox), house, stop).map_err(no_thread)?;
    let reader = ReaderThread::start(log, Arc::clone(&outbox), config.durable_reads, share).map_err(no_thread)?;
    Ok(OpenPostgresOutbox {
        outbox: OpenOutbox { reader, writer, coverage, outbox },
        origin,
        term,
        replaced,
        _sequencer: sequencer,
    })
}

/// Wakes the reader after a change. Logs each error once, and keeps it for the health check until a poll succeeds.
fn on_sequenced(
    outbox: Arc<PostgresOutbox>,
    location: OutboxLocation,
) -> impl FnMut(Result<Seq, &StoreError>) + Send + 'static {
    let mut logged = None;
    move |head| {
        let error = head.err().map(explain);
        if let OutboxLocation::Postgres(shared) = &location {
            shared.state().trouble = head.err().map(StoreError::to_string);
        }
        match &error {
            None => outbox.hint.lock().unwrap_or_else(PoisonError::into_inner).iter().for_each(|hint| hint()),
            Some(_) if error == logged => {}
            Some(error) => {
                tracing::warn!(database = outbox.store.id(), error, "cannot move events to the log; retrying");
            }
        }
        logged = error;
    }
}

struct PostgresOutbox {
    store: PostgresStore,
    /// The reader's. Hints cost producers nothing, so it stays when its subscription ends.
    hint: Mutex<Option<WriteHint>>,
    /// What a drain must deliver although it is not in the log yet.
    backlog: Mutex<Option<IntakeBacklog>>,
    replaced: CancellationToken,
}

impl Outbox for PostgresOutbox {
    fn store(&self) -> &dyn Store {
        &self.store
    }

    fn watch(&self, hint: WriteHint) -> HintSubscription {
        *self.hint.lock().unwrap_or_else(PoisonError::into_inner) = Some(hint);
        Box::new(())
    }

    fn hints_are_exact(&self) -> bool {
        true
    }

    fn extend_log(&self, read: Seq) -> Result<(), StoreError> {
        let backlog = self.backlog.lock().unwrap_or_else(PoisonError::into_inner);
        backlog.as_ref().map_or(Ok(()), |backlog| backlog.sequence_after(read))
    }

    fn is_replaced(&self) -> bool {
        self.replaced.is_cancelled()
    }

    /// A `writer_class` keeps no journal on disk for this store.
    fn require_settled(&self, _: &[Arc<str>; 2], _: &str, _: Seq) -> Result<(), String> {
        Ok(())
    }
}

/// The relay's writing connection.
struct PostgresLanes {
    store: PostgresStore,
    lanes: Box<dyn LaneWrite>,
    name: PathBuf,
    unrouted: UnroutedRetention,
    /// What this relay stored last. Writing only changes keeps relays with different configurations from alternating.
    stored: StoredSettings,
}

impl LaneConnection for PostgresLanes {
    fn lanes(&mut self) -> &mut dyn LaneWrite {
        &mut *self.lanes
    }

    fn before_housekeeping(&mut self) -> Result<(), StoreError> {
        let wanted = self.unrouted.stored_settings(&self.name);
        if wanted != self.stored {
            wanted.limits.iter().try_for_each(|&(limit, bytes)| stores::set_byte_limit(&self.store, limit, bytes))?;
            wanted.keep_ms.map_or(Ok(()), |keep_ms| self.store.set_retain_unrouted(keep_ms))?;
            self.stored = wanted;
        }
        Ok(())
    }

    /// Keeps the relay's load the same for up to 30 idle outboxes.
    fn idle_rounds_to_skip(&self) -> u32 {
        Sequencer::running().clamp(1, 30) - 1
    }

    fn maintain(&mut self, _busy: bool) -> bool {
        false
    }

    /// The base only matters to sqloutbox, which cannot take this outbox back.
    fn record_base(&mut self, _table: String, _base: i64) {}

    fn closing(&mut self) {}
}
