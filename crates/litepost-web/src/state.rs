//! What the handlers know: the outbox files, and how to look into them.
//!
//! Invariant: a look runs on a thread that may block, on a read-only connection of its own, and holds no snapshot
//! longer than its answer takes.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::http::StatusCode;
use litepost::connection::{self, Access};
use litepost_core::Millis;
use litepost_relay::replica::{self, Progress};
use litepost_relay::stores;
use litepost_store::aside::{self, Summary};
use litepost_store::clock::wall;
use litepost_store::health::{Finding, Severity};
use litepost_store::lanes::Routing;
use litepost_store::status::{self, DestinationStatus, FileStatus};
use litepost_store::{Snapshot, Store, StoreError};
use serde::Serialize;

use crate::auth::Token;
use crate::error::Refusal;
use crate::metrics::Recorder;
use crate::shown::Shown;

/// One outbox file.
#[derive(Clone, Debug)]
pub struct Source {
    /// The database.
    pub path: PathBuf,
    /// The destinations that this relay delivers to.
    pub destinations: Vec<Arc<str>>,
    /// What each of them takes.
    pub routing: Arc<[Routing]>,
    /// How long an event may wait for those destinations that say so themselves, milliseconds.
    pub freshness_ms: Arc<[(Arc<str>, i64)]>,
}

impl Source {
    /// Converts the released field `path`, which may name an outbox in PostgreSQL.
    pub(crate) fn location(&self) -> stores::Location {
        stores::Location::of(&self.path)
    }

    pub(crate) fn store(&self) -> Box<dyn Store> {
        self.location().store()
    }

    /// Whether periodic checks must leave the database alone. It had no pending event when it fell asleep.
    pub(crate) fn is_asleep(&self) -> bool {
        self.location().is_asleep()
    }
}

/// What the listener serves.
#[derive(Debug)]
pub struct Admin {
    /// The outbox files, and the configuration as text.
    pub shown: Shown,
    /// Asked for with every request when there is one.
    pub token: Option<Token>,
    /// `/ready` fails when a destination's oldest event has waited longer, milliseconds; some say a time of their own.
    pub freshness_ms: i64,
    /// The program's version.
    pub version: String,
    /// Where the relay's own counters are.
    pub recorder: Recorder,
}

/// One replica of a file.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Replica {
    #[serde(flatten)]
    pub(crate) progress: Progress,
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
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Looked {
    pub(crate) database: String,
    #[serde(flatten)]
    pub(crate) status: Option<FileStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
    /// Events that are set aside or unrouted; absent when there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) set_aside: Option<Summary>,
    /// The progress of this relay's replicas; absent when there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) replicas: Vec<Replica>,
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
}

impl Looked {
    /// This relay's destinations, registered or not.
    pub(crate) fn destinations(&self) -> impl Iterator<Item = &DestinationStatus> {
        self.status.iter().flat_map(|status| &status.destinations).chain(&self.unregistered)
    }

    /// The name of a destination in messages, with this file if that is one of many sources.
    pub(crate) fn label(&self, destination: &str) -> String {
        let is_source =
            self.replicas.iter().any(|found| found.progress.destination == destination && found.source.is_some());
        if is_source { format!("{destination} ({})", self.database) } else { destination.to_owned() }
    }

    /// The problems of a destination that need attention. `freshness_ms` applies unless it has a limit of its own.
    pub(crate) fn findings(&self, found: &DestinationStatus, freshness_ms: i64) -> Vec<Finding> {
        let own = self.freshness_ms.iter().find(|(name, _)| **name == found.destination);
        let problems = found.assess(own.map_or(freshness_ms, |(_, own)| *own));
        let findings = problems.iter().map(|problem| Finding::of(problem, &found.destination));
        findings.filter(|finding| finding.severity > Severity::Notice).collect()
    }
}

impl Admin {
    /// Looks at every file. One that cannot be read stops no other.
    pub(crate) async fn look(&self) -> Vec<Looked> {
        let all = look_where(&self.shown, |_| true).await;
        all.into_iter().map(|(_, looked)| looked).collect()
    }

    /// The status of the file at `index`, if there is one.
    pub(crate) async fn file_status(&self, index: usize) -> Option<Looked> {
        let source = self.shown.sources().get(index)?.clone();
        tokio::task::spawn_blocking(move || looked(&source, wall())).await.ok()
    }

    /// Runs `work` in one snapshot of the file at `index`.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        index: usize,
        work: impl FnOnce(&dyn Snapshot) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Refusal> {
        read(&self.shown, index, work).await
    }
}

/// As [`Admin::look`], for periodic checks: it wakes no database.
pub(crate) async fn look(shown: &Shown) -> Vec<Looked> {
    look_indexed(shown).await.into_iter().map(|(_, looked)| looked).collect()
}

/// As [`look`], with the index of each file.
pub(crate) async fn look_indexed(shown: &Shown) -> Vec<(usize, Looked)> {
    look_where(shown, |source| !source.is_asleep()).await
}

async fn look_where(shown: &Shown, wanted: fn(&Source) -> bool) -> Vec<(usize, Looked)> {
    let sources = shown.sources();
    let now = wall();
    let look = move || {
        let wanted = sources.iter().enumerate().filter(|(_, source)| wanted(source));
        wanted.map(|(index, source)| (index, looked(source, now))).collect()
    };
    tokio::task::spawn_blocking(look).await.unwrap_or_default()
}

/// As [`Admin::read`].
pub(crate) async fn read<T: Send + 'static>(
    shown: &Shown,
    index: usize,
    work: impl FnOnce(&dyn Snapshot) -> Result<T, StoreError> + Send + 'static,
) -> Result<T, Refusal> {
    let sources = shown.sources();
    let Some(source) = sources.get(index) else {
        return Err(Refusal::not_found(format!("there is no outbox file {index}")));
    };
    let store = source.store();
    match tokio::task::spawn_blocking(move || store.read(work)).await {
        Ok(done) => Ok(done?),
        Err(error) => Err(Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string(), "report this as a bug")),
    }
}

fn looked(source: &Source, now: Millis) -> Looked {
    // A file that is not delivered from any more is nobody's trouble.
    let (mut set_aside, mut unregistered) = (None, Vec::new());
    let read = (!source.destinations.is_empty()).then(|| {
        source.store().read(|snapshot| {
            let status = status::read(snapshot, now)?;
            set_aside = Some(aside::summary(snapshot)?).filter(|found| !found.is_empty());
            for Routing { destination, topics, .. } in source.routing.iter() {
                if status.destinations.iter().all(|found| found.destination != *destination) {
                    unregistered.push(status::unregistered(snapshot, destination, topics, now)?);
                }
            }
            Ok(status)
        })
    });
    let replicated_by: Vec<String> = source
        .routing
        .iter()
        .filter(|routing| routing.topics.is_internal())
        .map(|routing| routing.destination.clone())
        .collect();
    let (status, error) = match read.unwrap_or_else(|| Err(StoreError::Missing { path: source.path.clone() })) {
        Ok(mut status) => {
            status.destinations.retain(|found| source.destinations.iter().any(|ours| **ours == found.destination));
            (Some(status), source.location().trouble())
        }
        // A file that its first event will make is no trouble.
        Err(StoreError::Missing { .. }) => (None, None),
        // The relay creates the tables in the file's first turn, unless it cannot write there.
        Err(StoreError::NotMigrated) if !replicated_by.is_empty() => {
            (None, connection::open(&source.path, Access::ReadWrite).err().map(|error| error.to_string()))
        }
        Err(error) => (None, Some(error.to_string())),
    };
    let (database_bytes, wal_bytes, free_bytes) = match source.location().file() {
        Some(path) => file_sizes(path),
        None => (status.as_ref().map_or(0, |status| status.growth.file_bytes.unsigned_abs()), 0, None),
    };
    Looked {
        database: source.path.display().to_string(),
        status,
        error,
        set_aside,
        replicas: replicas(source),
        wal_bytes,
        database_bytes,
        free_bytes,
        freshness_ms: Arc::clone(&source.freshness_ms),
        unregistered,
        replicated_by,
    }
}

/// The bytes of a database file, of its -wal, and that are free beside them.
fn file_sizes(path: &Path) -> (u64, u64, Option<u64>) {
    let bytes = |path: &Path| std::fs::metadata(path).map_or(0, |metadata| metadata.len());
    let (wal, directory) = (litepost::location::beside(path, "-wal"), litepost::location::directory(path));
    (bytes(path), bytes(&wal), litepost::platform::free_bytes(directory))
}

/// A file that cannot be read is reported with its status.
fn replicas(source: &Source) -> Vec<Replica> {
    if !source.routing.iter().any(|routing| routing.topics.is_internal()) {
        return Vec::new();
    }
    let mut found = replica::summaries(&source.path).unwrap_or_default();
    found.retain(|replica| source.destinations.iter().any(|ours| **ours == replica.progress.destination));
    let shown = |summary: replica::Summary| Replica {
        phase: summary.phase(),
        cut_over: summary.is_cut_over,
        source: summary.member.map(|member| member.tag.name),
        progress: summary.progress,
    };
    found.into_iter().map(shown).collect()
}
