//! Connects the delivery loop to an outbox in PostgreSQL.
//!
//! Every relay runs a sequencer, which also deletes pruned events. Only the one with the lease moves events, but each reports
//! the head, and that wakes the reader. Connections reopen by themselves, so a restart of the server closes nothing here.

use std::sync::Arc;

use litepost_core::{HintScope, Seq};
use litepost_engine::{
    BudgetShare, DestinationConfig, HintSubscription, Housekeeping, LaneConnection, OpenOutbox, Outbox, ReaderThread,
    TopicCoverage, WithdrawnSinks, WriteHint, WriterThread,
};
use litepost_postgres::{EnqueueLimit, IntakeBacklog, PostgresStore, Sequencer};
use litepost_store::lanes::StartPosition;
use litepost_store::{LaneError, LaneWrite, Store, StoreError};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::config::OutboxConfig;
use super::live_settings::{SharedLiveSettings, StoredSettings};
use crate::stores::{self, OutboxLocation};

/// Dropping it waits for its threads.
pub(super) struct OpenPostgresOutbox {
    pub(super) outbox: OpenOutbox,
    /// The random id of the outbox when it was opened.
    pub(super) origin: String,
    /// Its term at that time, which a failover changes.
    pub(super) term: i64,
    /// Cancelling this keeps the reader and the writer from using their connections again.
    pub(super) replaced: CancellationToken,
    _sequencer: Sequencer,
}

/// Connects to the outbox, and starts its sequencer, writer and reader threads. Blocks.
pub(super) fn open(
    store: &PostgresStore,
    config: &OutboxConfig,
    destinations: &[DestinationConfig],
    memory_budget: BudgetShare,
    live_settings: SharedLiveSettings,
    stop: CancellationToken,
    until_idle: bool,
) -> Result<OpenPostgresOutbox, StoreError> {
    let lanes = store.lanes()?;

    // A restored or promoted database may reuse positions that were delivered.
    config.claim_resolving_copy(|| store.claim())?;
    // A term is the time that the outbox spends on one running server, until a restart or a failover.
    let term = litepost_store::lineage::term(&*store.stored_state()?)?;

    let removes_stored_limit = config.unlimited;
    if config.max_pending.is_some() || removes_stored_limit {
        store.set_limit(EnqueueLimit::Pending, config.max_pending)?;
    }
    let mut lanes = PostgresLanes {
        store: store.clone(),
        lanes,
        location: config.location.clone(),
        live_settings,
        last_stored_settings: StoredSettings::default(),
    };
    // Stores the size limits and the retention of unrouted events.
    lanes.before_housekeeping()?;

    // A new destination may start at the head, so every committed event must be in the log first.
    if destinations.iter().any(|destination| destination.start != StartPosition::Earliest) {
        store.sequence_all()?;
    }

    let log = store.log()?;
    let origin = log.origin()?;
    let replaced = CancellationToken::new();
    // A drain must also deliver the events that are still in the intake table.
    let backlog = Mutex::new(if until_idle { store.backlog()? } else { None });
    let outbox = Arc::new(PostgresOutbox {
        store: store.clone(),
        reader_hint: Mutex::default(),
        backlog,
        replaced: replaced.clone(),
        hint_scope: config.hint_scope.clone(),
    });
    let sequencer = store.start_sequencer(on_sequenced(Arc::clone(&outbox), config.location.clone()))?;

    let outbox: Arc<dyn Outbox> = outbox;
    let coverage = TopicCoverage::default();
    coverage.set(destinations);
    let housekeeping = Housekeeping::new(store.id(), config.retention, config.cleanup_every, until_idle)
        .covering(coverage.clone(), WithdrawnSinks::default());

    let thread_error =
        |error: std::io::Error| StoreError::Unavailable { doing: "starting a thread", reason: error.to_string() };
    let writer = WriterThread::start(Box::new(lanes), Arc::clone(&outbox), housekeeping, stop).map_err(thread_error)?;
    let reader =
        ReaderThread::start(log, Arc::clone(&outbox), config.durable_reads, memory_budget).map_err(thread_error)?;

    Ok(OpenPostgresOutbox {
        outbox: OpenOutbox { reader, writer, coverage, outbox },
        origin,
        term,
        replaced,
        _sequencer: sequencer,
    })
}

/// Returns the sequencer's callback, which wakes the reader after a change. It logs each error once, and keeps it for
/// the health check until a poll succeeds.
fn on_sequenced(
    outbox: Arc<PostgresOutbox>,
    location: OutboxLocation,
) -> impl FnMut(Result<Seq, &StoreError>) + Send + 'static {
    let mut last_error = None;
    move |poll_result| {
        let error = poll_result.err().map(|error| error.explain().render(&outbox.hint_scope));
        if let OutboxLocation::Postgres(shared_outbox) = &location {
            shared_outbox.state().lock().last_error = poll_result.err().map(StoreError::to_string);
        }

        match &error {
            None => outbox.reader_hint.lock().iter().for_each(|wake| wake()),
            Some(_) if error == last_error => {}
            Some(error) => {
                tracing::warn!(database = outbox.store.id(), error, "cannot move events to the log; retrying");
            }
        }
        last_error = error;
    }
}

struct PostgresOutbox {
    store: PostgresStore,
    /// Wakes the reader. Hints cost producers nothing, so it stays when its subscription ends.
    reader_hint: Mutex<Option<WriteHint>>,
    /// The events that a drain must deliver although they are not in the log yet.
    backlog: Mutex<Option<IntakeBacklog>>,
    replaced: CancellationToken,
    hint_scope: HintScope,
}

impl Outbox for PostgresOutbox {
    fn store(&self) -> &dyn Store {
        &self.store
    }

    fn hint_scope(&self) -> &HintScope {
        &self.hint_scope
    }

    fn watch(&self, hint: WriteHint) -> HintSubscription {
        *self.reader_hint.lock() = Some(hint);
        Box::new(())
    }

    fn hints_are_exact(&self) -> bool {
        true
    }

    /// In a drain, moves more events from the intake table to the log, so that it continues after `last_read_seq`.
    fn extend_log(&self, last_read_seq: Seq) -> Result<(), StoreError> {
        let backlog = self.backlog.lock();
        backlog.as_ref().map_or(Ok(()), |backlog| backlog.sequence_after(last_read_seq))
    }

    fn is_replaced(&self) -> bool {
        self.replaced.is_cancelled()
    }

    /// A `writer_class` keeps no journal on disk for this store.
    fn require_settled(&self, _: &[Arc<str>; 2], _: &str, _: Seq) -> Result<(), LaneError> {
        Ok(())
    }
}

/// The relay's writing connection.
struct PostgresLanes {
    store: PostgresStore,
    lanes: Box<dyn LaneWrite>,
    location: OutboxLocation,
    live_settings: SharedLiveSettings,
    /// The settings that this relay stored last.
    last_stored_settings: StoredSettings,
}

impl LaneConnection for PostgresLanes {
    fn lanes(&mut self) -> &mut dyn LaneWrite {
        &mut *self.lanes
    }

    /// Stores the size limits and the retention of unrouted events. Only changes are written, so that relays with
    /// different configurations do not keep overwriting each other.
    fn before_housekeeping(&mut self) -> Result<(), StoreError> {
        let settings = self.live_settings.stored_settings(&self.location);
        if settings == self.last_stored_settings {
            return Ok(());
        }

        for &(limit, bytes) in &settings.limits {
            stores::set_byte_limit(&self.store, limit, bytes)?;
        }
        if let Some(retention) = settings.unrouted_retention {
            self.store.set_retain_unrouted(retention)?;
        }

        self.last_stored_settings = settings;
        Ok(())
    }

    /// With n open outboxes, an idle one runs only every nth round of housekeeping. That keeps the relay's load the
    /// same for up to 30 idle outboxes.
    fn idle_rounds_to_skip(&self) -> u32 {
        let open_outboxes = Sequencer::running();
        open_outboxes.clamp(1, 30) - 1
    }

    fn maintain(&mut self, _is_pruning: bool) -> bool {
        false
    }

    /// The base only matters to sqloutbox, which cannot take this outbox back.
    fn record_base(&mut self, _table: String, _base: i64) {}

    fn closing(&mut self) {}
}
