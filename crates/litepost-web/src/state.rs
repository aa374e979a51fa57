//! What the handlers know: the outbox files, and how to look into them.
//!
//! Invariant: a look runs on a thread that may block, on a read-only connection of its own, and holds no snapshot
//! longer than its answer takes.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;

use axum::http::StatusCode;
use litepost::connection::{self, AccessMode};
use litepost_core::{DbDirTest, HintScope};
use litepost_relay::recurring::RecurringEvent;
use litepost_relay::relay::{DestinationConfig, SourceConfig};
use litepost_relay::replica::ReplicaProgress;
use litepost_relay::stores;
use litepost_store::aside::AsideSummary;
use litepost_store::clock::wall;
use litepost_store::dead::DeadCount;
use litepost_store::health::{BlockedCounts, HealthFinding, Severity};
use litepost_store::lanes::DestinationFilter;
use litepost_store::status::{DestinationStatus, FileStatus, ProcessLivenessCache};
use litepost_store::{Snapshot, Store, StoreError};
use serde::Serialize;

use crate::config_view::ConfigView;
use crate::error::ApiError;
use crate::metrics::MetricsRecorder;
use crate::named_outbox::NamedOutbox;
use crate::readings::OutboxReading;
use crate::token::AccessToken;

/// One outbox file.
#[derive(Clone, Debug)]
pub struct ServedOutbox {
    /// Where it is.
    pub location: stores::OutboxLocation,
    /// The destinations that this relay delivers to.
    pub destinations: Vec<Arc<str>>,
    /// What each of them takes.
    pub routing: Arc<[DestinationFilter]>,
    /// The `freshness` of the destinations that set their own, in milliseconds.
    pub freshness_ms: Arc<[(Arc<str>, i64)]>,
    /// `max_attempts` of the destinations that have a limit.
    pub attempt_limits: Arc<AttemptLimits>,
    /// The destinations whose running calls are listed.
    pub calling: Arc<[Arc<str>]>,
    /// Its recurring events.
    pub recurring: Arc<[RecurringEvent]>,
    /// Whether a pattern has matched the file.
    pub is_tenant: bool,
    /// Whether it is a table's file in a `db_dir`.
    pub is_table: bool,
}

pub(crate) type AttemptLimits = HashMap<Arc<str>, u32>;

impl ServedOutbox {
    /// An outbox without destinations.
    #[must_use]
    pub fn at(location: stores::OutboxLocation) -> Self {
        Self {
            location,
            destinations: Vec::new(),
            routing: Arc::default(),
            freshness_ms: Arc::default(),
            attempt_limits: Arc::default(),
            calling: Arc::default(),
            recurring: Arc::default(),
            is_tenant: false,
            is_table: false,
        }
    }

    /// The outbox that a relay serves as `source`. No destination has a `freshness` of its own.
    #[must_use]
    pub fn of(source: &SourceConfig) -> Self {
        let destinations = || source.destinations.iter();
        let name_of = |destination: &DestinationConfig| Arc::clone(&destination.name);
        let attempt_limits = destinations()
            .filter_map(|destination| Some((name_of(destination), destination.pipeline.retry.max_attempts?)));
        let calling = destinations().filter(|destination| {
            let capabilities = destination.factory.capabilities();
            capabilities.per_event.is_some() || capabilities.calls_with_batches
        });

        Self {
            location: source.outbox.location.clone(),
            destinations: destinations().map(name_of).collect(),
            routing: source.filters().iter().map(|destination| destination.routing.clone()).collect(),
            freshness_ms: Arc::default(),
            attempt_limits: Arc::new(attempt_limits.collect()),
            calling: calling.map(name_of).collect(),
            recurring: source.live.recurring.as_slice().into(),
            is_tenant: source.outbox.tenant.is_some(),
            is_table: destinations().any(|destination| destination.settings.is_table),
        }
    }

    pub(crate) fn delivers_to(&self, destination: &str) -> bool {
        self.destinations.iter().any(|name| **name == *destination)
    }

    /// The scope of the commands that concern this outbox, which is one of `all_outboxes`.
    pub(crate) fn hint_scope(&self, all_outboxes: &[Self]) -> HintScope {
        let is_table = self.is_table;
        HintScope {
            has_several_outboxes: all_outboxes.len() > 1 || self.is_tenant,
            outbox: Some(self.location.to_string()),
            is_in_db_dir: Some(DbDirTest(Arc::new(move |_| is_table))),
            ..HintScope::default()
        }
    }

    pub(crate) fn store(&self) -> Box<dyn Store> {
        self.location.store()
    }

    /// Whether periodic checks must leave the database alone. It had no pending event when it fell asleep.
    pub(crate) fn is_asleep(&self) -> bool {
        self.location.is_asleep()
    }
}

/// What the listener serves.
#[derive(Debug)]
pub struct AdminState {
    /// The outbox files, and the configuration as text.
    pub shown: ConfigView,
    /// Asked for with every request when there is one.
    pub token: Option<AccessToken>,
    /// `/ready` fails when an event has been pending for longer, in milliseconds. A destination can override it.
    pub freshness_ms: i64,
    /// The program's version.
    pub version: String,
    /// Where the relay's own counters are.
    pub recorder: MetricsRecorder,
}

/// One replica of a file.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ReplicaStatus {
    #[serde(flatten)]
    pub(crate) progress: ReplicaProgress,
    /// Whether a cutover has ended it; absent otherwise.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) cut_over: bool,
    /// The file's name among many sources; absent otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) source: Option<String>,
    #[serde(skip)]
    pub(crate) phase: &'static str,
}

/// The status of one file, or why there is none.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct OutboxStatus {
    pub(crate) database: String,
    #[serde(skip)]
    pub(crate) named: NamedOutbox,
    #[serde(flatten)]
    pub(crate) status: Option<FileStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
    /// Events that are set aside or unrouted; absent when there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) set_aside: Option<AsideSummary>,
    /// The progress of this relay's replicas; absent when there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) replicas: Vec<ReplicaStatus>,
    /// Whether a cutover of any of its replicas is unfinished; absent otherwise.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) cutover_unfinished: bool,
    /// Bytes of the -wal file.
    pub(crate) wal_bytes: u64,
    /// Bytes of the database file.
    pub(crate) database_bytes: u64,
    /// Bytes that are free on its file system.
    pub(crate) free_bytes: Option<u64>,
    #[serde(skip)]
    pub(crate) freshness_ms: Arc<[(Arc<str>, i64)]>,
    /// This relay's destinations that the outbox does not know yet.
    #[serde(skip)]
    pub(crate) unregistered: Vec<DestinationStatus>,
    /// The names of this relay's replicas of the file, started or not.
    #[serde(skip)]
    pub(crate) replicated_by: Vec<String>,
    #[serde(skip)]
    pub(crate) is_tenant: bool,
    /// See [`ServedOutbox::calling`].
    #[serde(skip)]
    pub(crate) calling: Arc<[Arc<str>]>,
    #[serde(skip)]
    pub(crate) hint_scope: HintScope,
    /// Only from [`statuses_with_dead_letters`].
    #[serde(skip)]
    pub(crate) dead: Vec<DeadCount>,
    #[serde(skip)]
    pub(crate) blocked_counts: BTreeMap<String, BlockedCounts>,
}

impl OutboxStatus {
    /// Takes what `reading` says of this relay's destinations, as of now.
    fn add(&mut self, source: &ServedOutbox, reading: &OutboxReading, holders: &ProcessLivenessCache) {
        let (now, is_ours) = (wall(), |name: &str| source.delivers_to(name));
        let mut status = reading.recorded.status(now, holders);
        status.destinations.retain(|found| is_ours(&found.destination));
        self.status = Some(status);

        self.unregistered = reading.recorded.unregistered(now, holders);
        self.set_aside = Some(reading.set_aside.clone()).filter(|found| !found.is_empty());
        self.dead = reading.dead.clone().unwrap_or_default();
        self.blocked_counts.clone_from(&reading.blocked_counts);
        self.cutover_unfinished = reading.replicas.iter().any(|summary| summary.is_cutover_unfinished);
        for summary in reading.replicas.iter().filter(|summary| is_ours(&summary.progress.destination)) {
            let mut progress = summary.progress.clone();
            if progress.lag_ms > 0 {
                progress.lag_ms += now.since(reading.recorded.read_at());
            }
            let source = summary.member.as_ref().map(|member| member.tag.name.clone());
            self.replicas.push(ReplicaStatus {
                phase: summary.phase(),
                cut_over: summary.is_cut_over && !summary.is_cutover_unfinished,
                source,
                progress,
            });
        }
    }

    /// This relay's destinations, registered or not.
    pub(crate) fn destinations(&self) -> impl Iterator<Item = &DestinationStatus> {
        self.status.iter().flat_map(|status| &status.destinations).chain(&self.unregistered)
    }

    pub(crate) fn blocked_counts(&self, destination: &str) -> BlockedCounts {
        self.blocked_counts.get(destination).copied().unwrap_or_default()
    }

    /// Fails if the outbox cannot be read, with its name and the error.
    pub(crate) fn require_readable(&self) -> Result<(), ApiError> {
        match self.error.as_ref().filter(|_| self.status.is_none()) {
            Some(error) => {
                Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error, "").in_scope(self.hint_scope.clone()))
            }
            None => Ok(()),
        }
    }

    /// Adds up a number of one destination, or of all if its name is empty.
    pub(crate) fn sum(&self, destination: &str, number_of: fn(&DestinationStatus) -> i64) -> i64 {
        self.destinations()
            .filter(|found| destination.is_empty() || found.destination == destination)
            .map(number_of)
            .sum()
    }

    /// The name of a destination in messages, with this file if that is one of many.
    pub(crate) fn label(&self, destination: &str) -> String {
        let is_source =
            self.replicas.iter().any(|found| found.progress.destination == destination && found.source.is_some());
        if is_source || self.is_tenant { format!("{destination} ({})", self.database) } else { destination.to_owned() }
    }

    /// The problems of a destination that need attention. `freshness_ms` applies unless it has a limit of its own.
    pub(crate) fn findings(&self, found: &DestinationStatus, freshness_ms: i64) -> Vec<HealthFinding> {
        let own = self.freshness_ms.iter().find(|(name, _)| **name == found.destination);
        let problems = found.assess(own.map_or(freshness_ms, |(_, own)| *own));
        let blocked_counts = self.blocked_counts(&found.destination);
        let findings =
            problems.iter().map(|problem| HealthFinding::of_counted(problem, &found.destination, &blocked_counts));
        findings.filter(|finding| finding.severity > Severity::Notice).collect()
    }

    /// The status as the API has it.
    pub(crate) fn to_json(&self) -> serde_json::Value {
        let mut document = serde_json::json!(self);
        for (index, destination) in self.status.iter().flat_map(|status| &status.destinations).enumerate() {
            let error = destination.error.as_ref().map(|error| error.render(&self.hint_scope));
            document["destinations"][index]["error"] = error.into();
        }
        document
    }
}

impl AdminState {
    /// Looks at every file. One that cannot be read stops no other.
    pub(crate) async fn look(&self) -> Vec<OutboxStatus> {
        statuses_where(&self.shown, |_| true, false).await
    }

    /// The status of the file at `index`, if there is one.
    pub(crate) async fn file_status(&self, index: usize) -> Option<OutboxStatus> {
        let (source, shown) = (self.shown.sources().get(index)?.clone(), self.shown.clone());
        tokio::task::spawn_blocking(move || {
            read_status(&shown, index, &source, false, &ProcessLivenessCache::default())
        })
        .await
        .ok()
    }

    /// Runs `work` in one snapshot of the file at `index`.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        index: usize,
        work: impl FnOnce(&dyn Snapshot) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, ApiError> {
        read(&self.shown, index, work).await
    }
}

/// As [`AdminState::look`], for periodic checks: it wakes no database.
pub(crate) async fn look(shown: &ConfigView) -> Vec<OutboxStatus> {
    statuses_where(shown, |source| !source.is_asleep(), false).await
}

/// As [`look`], and counts the open dead letters by reason.
pub(crate) async fn statuses_with_dead_letters(shown: &ConfigView) -> Vec<OutboxStatus> {
    statuses_where(shown, |source| !source.is_asleep(), true).await
}

async fn statuses_where(shown: &ConfigView, wanted: fn(&ServedOutbox) -> bool, with_dead: bool) -> Vec<OutboxStatus> {
    let (sources, shown) = (shown.sources(), shown.clone());
    let look = move || {
        let (wanted, holders) =
            (sources.iter().enumerate().filter(|(_, source)| wanted(source)), ProcessLivenessCache::default());
        wanted.map(|(index, source)| read_status(&shown, index, source, with_dead, &holders)).collect()
    };
    tokio::task::spawn_blocking(look).await.unwrap_or_default()
}

/// As [`AdminState::read`].
pub(crate) async fn read<T: Send + 'static>(
    shown: &ConfigView,
    index: usize,
    work: impl FnOnce(&dyn Snapshot) -> Result<T, StoreError> + Send + 'static,
) -> Result<T, ApiError> {
    let sources = shown.sources();
    let Some(source) = sources.get(index) else {
        return Err(ApiError::not_found(format!("there is no outbox file {index}")));
    };
    let store = source.store();
    match tokio::task::spawn_blocking(move || store.read(work)).await {
        Ok(done) => done.map_err(|error| ApiError::from(error).in_scope(source.hint_scope(&sources))),
        Err(error) => Err(ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string(), "report this as a bug")),
    }
}

fn read_status(
    shown: &ConfigView,
    index: usize,
    source: &ServedOutbox,
    with_dead: bool,
    holders: &ProcessLivenessCache,
) -> OutboxStatus {
    let replicas = source.routing.iter().filter(|routing| routing.topics.is_internal());
    let mut looked = OutboxStatus {
        database: source.location.to_string(),
        named: NamedOutbox::at(&shown.sources(), index),
        freshness_ms: Arc::clone(&source.freshness_ms),
        replicated_by: replicas.map(|routing| routing.destination.clone()).collect(),
        is_tenant: source.is_tenant,
        calling: Arc::clone(&source.calling),
        hint_scope: source.hint_scope(&shown.sources()),
        ..OutboxStatus::default()
    };
    // A file that is not delivered from any more is nobody's trouble.
    if !source.destinations.is_empty() {
        let read =
            shown.readings().with_reading(index, source, with_dead, |reading| looked.add(source, reading, holders));
        looked.error = match read {
            Ok(()) => source.location.trouble(),
            // A file that its first event will make is no trouble.
            Err(StoreError::Missing { .. }) => None,
            // The relay creates the tables in the file's first turn, unless it cannot write there.
            Err(StoreError::NotMigrated) if !looked.replicated_by.is_empty() => source
                .location
                .file()
                .and_then(|path| connection::open(path, AccessMode::ReadWrite).err())
                .map(|error| error.to_string()),
            Err(error) => Some(error.to_string()),
        };
    }
    (looked.database_bytes, looked.wal_bytes, looked.free_bytes) = match source.location.file() {
        Some(path) => file_sizes(path),
        None => (looked.status.as_ref().map_or(0, |status| status.growth.file_bytes.unsigned_abs()), 0, None),
    };
    looked
}

/// The bytes of a database file, of its -wal, and that are free beside them.
fn file_sizes(path: &Path) -> (u64, u64, Option<u64>) {
    let bytes = |path: &Path| std::fs::metadata(path).map_or(0, |metadata| metadata.len());
    let (wal, directory) = (litepost::location::beside(path, "-wal"), litepost::location::directory(path));
    (bytes(path), bytes(&wal), litepost::platform::free_bytes(directory))
}
