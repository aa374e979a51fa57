//! From a configuration to a relay that carries it out.
//!
//! Called by `litepost run` and by programs that embed a relay. Invariant: every key that concerns delivery arrives
//! here; one that cannot be honoured was refused when the configuration was read.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use litepost::limits::ByteLimit;
use litepost_core::pipeline::OnDead;
use litepost_core::{BreakerPolicy, HintScope, LaneAssignment, Ordering, PipelineConfig, TopicFilter};
use litepost_engine::settings::DestinationSettings;
use litepost_replicate::changes::CaptureDeclaration;
use litepost_store::lanes::DestinationFilter;
use litepost_store::routing::UnroutedRetention;

use crate::config::{self, Config, DeliveryPolicy, Destination, OutboxFile, StartSetting};
use crate::relay::siblings::{AppFiles, Siblings};
use crate::relay::{self, DestinationConfig, LiveSettings, OutboxConfig, RelayConfig, SourceConfig, StoredSettings};
use crate::rename::RenameDetector;
use crate::sink::SinkFactory;
use crate::sql_checks::CheckedFactory;
use crate::stores::OutboxLocation;

impl config::App {
    /// Its `retain_unrouted`.
    #[doc(hidden)]
    #[must_use]
    pub fn unrouted_retention(&self) -> UnroutedRetention {
        stored(self).unrouted_retention.unwrap_or_default()
    }
}

impl Config {
    /// What a relay needs to know to deliver everything this configuration names.
    #[must_use]
    pub fn relay(&self) -> RelayConfig {
        self.relay_for(&|_| true)
    }

    /// As [`Config::relay`], but an omitted setting gets its default, where that leaves the stored value alone. So the outbox's
    /// `retain_unrouted` is reset, and tables that `changes` does not list are no longer captured.
    #[must_use]
    pub fn relay_with_defaults(&self) -> RelayConfig {
        let applies_defaults = true;
        self.build_relay(&|_| true, applies_defaults)
    }

    /// [`Config::relay`] for the outboxes that `wanted` selects.
    #[must_use]
    pub fn relay_for(&self, wanted: &dyn Fn(&OutboxFile) -> bool) -> RelayConfig {
        let applies_defaults = false;
        self.build_relay(wanted, applies_defaults)
    }

    fn build_relay(&self, wanted: &dyn Fn(&OutboxFile) -> bool, applies_defaults: bool) -> RelayConfig {
        let (mut files, mut seen) = (self.files(), std::collections::HashSet::new());
        let mut files_by_app = HashMap::<String, AppFiles>::new();
        for file in files.iter().filter(|file| file.table.is_some() || is_pattern(self, file)) {
            files_by_app.entry(file.app.clone()).or_default().lock().push(file.location.clone());
        }

        // A new file may match the patterns of two apps.
        files.retain(|file| !file.routes.is_empty() && seen.insert(file.location.clone()) && wanted(file));

        let mut declarations = self.changes();
        let to_source = |file: &OutboxFile| {
            let changes = file.location.file().and_then(|path| declarations.remove(path));
            let mut source =
                source(self, file, changes.filter(|declared| applies_defaults || !declared.tables.is_empty()));
            if let Some(all) = files_by_app.get(&file.app) {
                let siblings = Arc::new(Siblings { own: file.location.clone(), all: Arc::clone(all) });
                for destination in &mut source.destinations {
                    Arc::make_mut(&mut destination.settings).siblings = Some(Arc::clone(&siblings) as _);
                }
            }
            if applies_defaults {
                source.live.stored.unrouted_retention.get_or_insert_default();
            }
            source
        };
        RelayConfig { sources: files.iter().map(to_source).collect() }
    }

    /// The size limits that this configuration sets, with their outboxes. `None` removes a limit.
    #[must_use]
    pub fn byte_limits(&self) -> Vec<(OutboxLocation, ByteLimit, Option<i64>)> {
        let mut all = Vec::new();
        for app in &self.apps {
            for (limit, bytes) in stored(app).limits {
                all.extend(app.files().into_iter().map(|file| (file.location, limit, bytes)));
            }
        }
        all
    }
}

/// The values that `app` sets explicitly.
fn stored(app: &config::App) -> StoredSettings {
    let limits = [
        (ByteLimit::Payload, &app.limits.max_payload_bytes),
        (ByteLimit::Headers, &app.limits.max_header_bytes),
        (ByteLimit::Pending, &app.limits.max_pending_bytes),
    ];
    let retain_unrouted = app.unrouted.retain_unrouted.as_ref();
    StoredSettings {
        unrouted_retention: retain_unrouted
            .map(|given| given.value.0.map_or(UnroutedRetention::Forever, UnroutedRetention::For)),
        limits: limits.into_iter().filter_map(|(limit, given)| Some((limit, given.as_ref()?.value.0))).collect(),
    }
}

/// Between two saves of a cursor. What is delivered meanwhile a destination without a ledger would get again after a crash; with a save
/// for each batch one that takes a million events a second had the writer at work for a third of that time.
const SAVE_PAUSE_MS: i64 = 5;

/// Between two saves when all destinations are replicas. Their ledgers make a late cursor harmless, whereas each commit may fail a
/// transaction of the application.
const REPLICAS_SAVE_MS: i64 = 1_000;

/// How late a cursor in a SQLite file is saved under load, and after the last delivery. Each commit may fail a transaction of
/// the application. Together with the wait for readers, a crash repeats at most a second.
const SHARED_SAVE_MS: (i64, i64) = (750, 250);

/// The longest pause during an outage of a destination that sqloutbox had. It tried every second.
const SQLOUTBOX_PROBE_MS: i64 = 3_000;

/// Whether something waits for the saved cursor: a producer at a limit, or another of many files for its turn.
fn needs_prompt_saves(config: &Config, file: &OutboxFile) -> bool {
    let waits = |app: &config::App| app.is_pattern() || app.limits.max_pending_bytes.is_some();
    file.table.is_some()
        || file.policy.max_pending.is_some()
        || config.apps.iter().any(|app| app.name == file.app && waits(app))
}

fn source(config: &Config, file: &OutboxFile, changes: Option<CaptureDeclaration>) -> SourceConfig {
    let mut destinations: Vec<_> =
        file.routes.iter().map(|(destination, policy)| one(config, file, destination, policy)).collect();
    if file.location.file().is_some() && !needs_prompt_saves(config, file) {
        for DestinationConfig { pipeline, .. } in &mut destinations {
            pipeline.save_after_ms = SHARED_SAVE_MS.0;
            pipeline.save_idle_ms = pipeline.save_idle_ms.max(SHARED_SAVE_MS.1);
        }
    }
    if file.routes.iter().all(|(destination, _)| destination.is_replica()) {
        for DestinationConfig { pipeline, .. } in &mut destinations {
            (pipeline.save_after_ms, pipeline.save_pause_ms) = (REPLICAS_SAVE_MS, REPLICAS_SAVE_MS);
            pipeline.save_idle_ms = REPLICAS_SAVE_MS / 2;
        }
    }
    let app = config.apps.iter().find(|app| app.name == file.app);
    let live = LiveSettings {
        stored: app.map_or_default(stored),
        recurring: app.map_or_default(|app| app.recurring.clone()),
        changes,
    };
    let (on_copy, sleep_ms) = app.map_or_default(|app| (app.on_copy, app.file_sleep_ms));
    let outbox = OutboxConfig {
        location: file.location.clone(),
        may_be_missing: file.table.is_some(),
        durable_reads: file.policy.durable_reads,
        max_pending: file.policy.max_pending,
        unlimited: file.policy.unlimited,
        retention: file.policy.retention(),
        cleanup_every: file.policy.cleanup_every,
        tenant: tenant(config, file),
        on_copy,
        sleep_ms,
        hint_scope: HintScope::default(),
    };
    SourceConfig { outbox, live, destinations }
}

fn one(config: &Config, file: &OutboxFile, destination: &Destination, policy: &DeliveryPolicy) -> DestinationConfig {
    let start = match policy.start {
        StartSetting::Earliest => relay::StartPosition::Earliest,
        StartSetting::Now => relay::StartPosition::Now,
        StartSetting::At(time) => relay::StartPosition::At(litepost_core::Millis(time)),
    };
    let topics = topics(file, destination);
    let LaneAssignment { lanes, ordering, priority } = policy.split();
    let mut configured = DestinationConfig {
        name: destination.name.clone(),
        factory: factory(config, file, destination, policy),
        pipeline: PipelineConfig {
            ordering,
            priority,
            topics,
            headers: destination.header_filter(),
            statements_only: destination.takes_statements(),
            retry: policy.retry,
            on_dead: policy.on_dead,
            concurrency: policy.concurrency,
            batch_events: policy.batch_size,
            batch_bytes: policy.max_batch_bytes,
            window_bytes: window_bytes(file, destination, policy),
            save_after_events: i64::try_from(policy.batch_size).unwrap_or(i64::MAX),
            save_pause_ms: SAVE_PAUSE_MS,
            // What rests between two looks has more to do.
            save_idle_ms: PipelineConfig::default().save_idle_ms + policy.pace.rest_ms,
            ..PipelineConfig::default()
        },
        lanes,
        start,
        deadline: milliseconds(policy.timeout_ms),
        lease_ms: policy.lease_ms,
        pace: Some(pace(policy.pace)),
        rate_limit: policy.rate_limit,
        fingerprint: Some(destination.fingerprint),
        settings: Arc::new(DestinationSettings {
            tenant: tenant(config, file),
            is_table: file.table.is_some(),
            start_time: if let relay::StartPosition::At(time) = start { Some(time) } else { None },
            ..destination.settings.clone()
        }),
    };
    if destination.kind.name == "python" || (file.table.is_some() && destination.takes_statements()) {
        configured.pipeline.breaker = BreakerPolicy { cap_ms: SQLOUTBOX_PROBE_MS, ..BreakerPolicy::default() };
    }
    if destination.is_replica() {
        litepost_replicate::Replication::configure(&mut configured);
    }
    configured
}

/// The files of a `writer_class` share one process, so they also share the read-ahead. Each keeps room for two batches of
/// small events.
fn window_bytes(file: &OutboxFile, destination: &Destination, policy: &DeliveryPolicy) -> usize {
    const EVENT_BYTES: usize = 512;
    let whole = policy.max_in_flight_bytes;
    if destination.kind.name != "python" || file.table.is_none() {
        return whole;
    }
    (whole / destination.tables.len().max(1)).max(policy.batch_size.saturating_mul(2 * EVENT_BYTES)).min(whole)
}

fn topics(file: &OutboxFile, destination: &Destination) -> TopicFilter {
    file.table.as_ref().map_or_else(|| destination.filter(), |table| TopicFilter::exact([table]))
}

fn is_pattern(config: &Config, file: &OutboxFile) -> bool {
    config.apps.iter().any(|app| app.name == file.app && app.is_pattern())
}

/// The file's name among those of its pattern.
fn tenant(config: &Config, file: &OutboxFile) -> Option<Arc<str>> {
    let pattern = config.apps.iter().find(|app| app.name == file.app)?.pattern.as_ref()?;
    Some(pattern.name_of(file.location.file()?).into())
}

fn factory(
    config: &Config,
    file: &OutboxFile,
    destination: &Destination,
    policy: &DeliveryPolicy,
) -> Arc<dyn SinkFactory> {
    let inner = Arc::clone(&destination.factory);
    if !destination.kind.statements || destination.is_replica() {
        return inner;
    }
    let others = file.routes.iter().filter(|(other, _)| other.takes_statements() && other.name != destination.name);
    let others = others
        .map(|(other, _)| DestinationFilter {
            destination: other.name.to_string(),
            topics: topics(file, other),
            headers: other.header_filter(),
            statements_only: true,
        })
        .collect();
    let others = destination.takes_statements().then_some(others);
    let rank = destination.tables.iter().position(|table| file.table.as_ref() == Some(&table.name));
    // A writer's host keeps the order of the tables itself.
    let earlier = &destination.tables[..rank.filter(|_| !inner.capabilities().orders_lanes).unwrap_or(0)];
    Arc::new(CheckedFactory {
        inner,
        outbox: file.location.clone(),
        rename_detector: RenameDetector::new(config, file, destination),
        other_filters: others,
        earlier_files: earlier
            .iter()
            .filter_map(|table| Some(file.location.file()?.with_file_name(format!("{}.db", table.name))))
            .collect(),
        drops_bad_rows: rank.is_some_and(|rank| destination.tables[rank].allows_outbox_seq()),
        follows_dead_rows: policy.on_dead == OnDead::HoldKeyed && policy.ordering != Ordering::None,
    })
}

fn pace(pace: config::BatchingPolicy) -> relay::PollingPolicy {
    relay::PollingPolicy {
        rest: milliseconds(pace.rest_ms),
        rest_from: pace.rest_from,
        interval: milliseconds(pace.interval_ms),
        threshold: usize::try_from(pace.threshold).unwrap_or(usize::MAX),
        max_wait: milliseconds(pace.max_wait_ms),
    }
}

fn milliseconds(ms: i64) -> Duration {
    Duration::from_millis(u64::try_from(ms).unwrap_or(0))
}
