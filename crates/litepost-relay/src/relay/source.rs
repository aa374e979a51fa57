//! One outbox file: opens it, delivers from it, and closes it when it is idle or replaced. One tokio task per file.

mod backlogs;
mod closed;
mod migrations;
mod monitor;
mod probe;
mod replicas;
mod scheduler;
#[cfg(feature = "postgres")]
mod server;
mod session;
#[cfg(feature = "postgres")]
mod sleep;
mod turn_end;
mod turns;
mod warm;

use std::path::Path;
use std::sync::Arc;

use litepost::connection::{self, AccessMode};
use litepost_core::hint;
use litepost_engine::{
    BudgetShare, DestinationConfig, DestinationUpdate, DestinationUpdates, Dispatcher, DispatcherSettings,
    DrainOutcome, LaneMemory, LaneReport, OpenOutbox, RelayHeartbeats, failed_lanes,
};
use litepost_store::LaneError;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

pub(super) use self::replicas::ReplicaWakeState;
pub(super) use self::scheduler::RecurringScheduler;
pub(super) use self::session::StateBetweenTurns;
pub(super) use self::turns::TurnLimits;
use super::bridge::BridgeTask;
use super::config::OutboxConfig;
use super::live_settings::SharedLiveSettings;
use super::notifier::FileNotifier;
use super::snapshots::SnapshotTask;
use super::table_order::TableFiles;

/// Delivers from one outbox.
pub(super) struct SourceTask {
    pub(super) config: OutboxConfig,
    pub(super) destinations: Vec<DestinationConfig>,
    pub(super) owner: String,
    pub(super) notifier: Arc<FileNotifier>,
    /// What the file may keep in memory.
    pub(super) share: BudgetShare,
    pub(super) pulse: RelayHeartbeats,
    pub(super) live_settings: SharedLiveSettings,
    pub(super) turns: Arc<TurnLimits>,
    pub(super) table_files: TableFiles,
    /// Ends the task.
    pub(super) end: CancellationToken,
    /// Closes the file; a child of `end`.
    pub(super) stop: CancellationToken,
    pub(super) abort: CancellationToken,
    pub(super) until_idle: bool,
    pub(super) final_drain: Option<std::time::Duration>,
    pub(super) orders: DestinationUpdates,
    pub(super) woken: ReplicaWakeState,
    pub(super) memory: LaneMemory,
    pub(super) between: StateBetweenTurns,
    pub(super) scheduler: RecurringScheduler,
}

impl SourceTask {
    /// Whether the file is closed while it is idle.
    fn closes_when_idle(&self) -> bool {
        self.orders.closes_when_idle()
    }

    fn names(&self) -> Vec<String> {
        self.destinations.iter().map(|destination| destination.name.to_string()).collect()
    }

    /// True if the destinations have changed. Otherwise the order is answered at once.
    fn take_while_closed(&mut self, order: DestinationUpdate) -> bool {
        let (old, new) = (&self.destinations, &order.destinations);
        let reassigns = order.is_reload && self.memory.reload_assignments(new);
        let changed = reassigns || old.len() != new.len() || old.iter().zip(new).any(|(old, new)| !old.is_same(new));
        self.orders.apply(order, &mut self.destinations);
        if !changed {
            self.orders.waiting.pop();
        }
        changed
    }

    fn settings(&self) -> DispatcherSettings {
        DispatcherSettings {
            owner: self.owner.clone(),
            pulse: self.pulse.clone(),
            stop: self.stop.clone(),
            abort: self.abort.clone(),
            until_idle: self.until_idle,
            final_drain: self.final_drain,
            on_copy: self.config.on_copy,
            max_pending: self.config.max_pending,
            is_table_file: self.config.may_be_missing,
            memory: self.memory.clone(),
            is_brief: false,
        }
    }

    async fn deliver(&mut self, open: &OpenOutbox, is_brief: bool) -> Vec<LaneReport> {
        let settings = DispatcherSettings { is_brief, ..self.settings() };
        let registered = Dispatcher::register(open, &mut self.destinations, &mut self.orders, settings).await;
        let mut lanes = match registered {
            Ok(lanes) => lanes,
            Err(error) => return self.failed(&error.into()),
        };

        let table_file = self.table_files.of_outbox(&self.config);
        if let Some(file) = &table_file {
            file.mark_open();
            lanes.set_table_gates(self.table_files.gate_factory(Arc::clone(file), self.until_idle));
        }

        // After registration, so that a destination that starts with the next event gets sqloutbox's pending rows.
        let bridging = BridgeTask::new(open.writer.handle(), &self.config, Arc::clone(&self.notifier));
        let snapshots = SnapshotTask::new(open.writer.handle(), &self.config, self.stop.clone());
        if self.until_idle {
            bridging.once().await;
            self.scheduler.drain(&open.outbox, &mut lanes).await;
            drain_old_queue(self.config.path(), open, &bridging, &mut lanes, &self.stop).await;
            snapshots.drain(&mut lanes).await;
        } else {
            let bridging = tokio::spawn(bridging.run(self.stop.clone()).in_current_span());
            let snapshots = tokio::spawn(snapshots.run().in_current_span());
            self.scheduler.enqueue_during(&open.outbox, lanes.run()).await;
            snapshots.abort();
            bridging.abort();
        }

        if let Some(file) = table_file {
            file.close().await;
        }
        lanes.finish()
    }

    fn failed(&self, error: &LaneError) -> Vec<LaneReport> {
        self.destinations.iter().flat_map(|destination| failed_lanes(destination, error)).collect()
    }
}

/// Has what sqloutbox left, and found no room in the log at first, taken over and delivered as well. What cannot be taken over is
/// told: somebody may rely on the queue being empty. What is written meanwhile is for the next run.
async fn drain_old_queue(
    file: &Path,
    open: &OpenOutbox,
    bridging: &BridgeTask,
    lanes: &mut Dispatcher<'_>,
    stop: &CancellationToken,
) {
    let drained = |reports: &[LaneReport]| reports.iter().all(|report| report.drained == DrainOutcome::Everything);
    let path = file.to_owned();
    let newest = move || litepost::sqloutbox::newest_waiting(&connection::open(&path, AccessMode::ReadOnly)?);
    let Ok(Ok(last @ 1..)) = tokio::task::spawn_blocking(newest).await else { return };
    let path = file.to_owned();
    let look = move || litepost::sqloutbox::waiting_up_to(&connection::open(&path, AccessMode::ReadOnly)?, last);
    let waiting = async || {
        let looked = tokio::task::spawn_blocking(look.clone()).await;
        looked.ok().and_then(Result::ok).unwrap_or_default()
    };
    while drained(lanes.reports()) && !stop.is_cancelled() && !waiting().await.is_empty() && bridging.once().await {
        lanes.drain_again(|_| true).await;
    }
    for (namespace, rows) in waiting().await {
        let (takers, _) = open.coverage.of(&namespace);
        let late = |report: &&mut LaneReport| {
            report.drained == DrainOutcome::Everything && takers.contains(&report.destination)
        };
        for report in lanes.reports().iter_mut().filter(late) {
            let error = hint!(
                "{rows} rows of {namespace} in sqloutbox's queue cannot be imported; run `litepost verify` for \
                 details"
            );
            report.drained = DrainOutcome::Failed { error: LaneError::new(error) };
        }
    }
}

#[cfg(test)]
mod tests {
    use litepost_core::Lane;
    use litepost_engine::pipeline_of;

    use crate::config::{Config, LoadPurpose};

    #[test]
    fn where_only_so_many_may_wait_what_was_delivered_is_saved_at_once() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("litepost.toml");
        let text = "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.none]\ntype = 'blackhole'\nconnection = {}\n";
        std::fs::write(&file, text).unwrap();
        let source = Config::load(&file, LoadPurpose::Deliver).unwrap().relay().sources.remove(0);
        let saved = |max_pending| {
            let pipeline = pipeline_of(&source.destinations[0], Lane::ONLY, max_pending);
            (pipeline.save_after_events, pipeline.save_pause_ms)
        };
        let (events, pause) = saved(None);
        assert!(events > 100 && pause > 0);
        assert_eq!([saved(Some(800)), saved(Some(1))], [(100, 0), (1, 0)]);
    }
}
