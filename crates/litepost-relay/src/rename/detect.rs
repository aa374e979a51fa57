//! Detects that a SQL destination is another one under a new name.
//!
//! It is taken to be one when the ledger in its target has no row of its own, and has rows of a destination that the
//! configuration no longer lists and that has applied events which this one would apply. A `writer_class` has no ledger, so a
//! table of a `db_dir` that moves between one and a built-in type is always reported. Invariant: nothing is written.

use std::sync::Arc;

use litepost::StoreError;
use litepost_core::{HeaderFilter, Seq, TopicFilter, Unavailable, UnavailableKind};
use litepost_store::Snapshot;
use litepost_store::ledger::LaneHistory;
use litepost_store::operations::{RenameCandidate, delivered_with_ledger};
use litepost_store::routing::first_era;
use litepost_store::snapshot::OutboxIdentity;

use crate::config::{Config, DeliveryPolicy, Destination, OutboxFile, StartSetting};
use crate::inspect::InspectionFinding;
use crate::sink::{LedgerRow, LedgerSelector, SinkFactory};
use crate::stores::OutboxLocation;

/// The detection for one destination of one outbox file.
#[derive(Clone)]
pub(crate) struct RenameDetector {
    outbox: OutboxLocation,
    name: Arc<str>,
    factory: Arc<dyn SinkFactory>,
    topics: TopicFilter,
    headers: Option<HeaderFilter>,
    /// The destinations that the configuration lists for the app. One that has left this file gave up its table.
    configured: Vec<Arc<str>>,
    /// Set for a destination that begins at the start of a file of a `db_dir`.
    table: Option<FolderTable>,
    /// ` --config PATH`, quoted for a shell; empty for a configuration without a file.
    config_flag: String,
}

/// The table of a file in a `db_dir`.
#[derive(Clone)]
struct FolderTable {
    /// The destinations that take it.
    takers: Vec<Arc<str>>,
    /// Whether the detector's destination is a `writer_class`.
    to_writer: bool,
}

/// The outbox's side of the evidence.
struct RenameEvidence {
    origin: String,
    epoch: i64,
    /// The destination's own lane assignments.
    splits: Vec<i64>,
    unfinished: Vec<(String, String)>,
    candidates: Vec<RenameCandidate>,
}

/// For each outbox file of `destination`, the rename that would keep a relay from delivering.
pub fn findings(config: &Config, destination: &Destination) -> impl Future<Output = Vec<InspectionFinding>> + use<> {
    let files = config.files();
    let files = files.iter().filter(|file| file.routes.iter().any(|(route, _)| route.name == destination.name));
    let detectors: Vec<RenameDetector> = files.map(|file| RenameDetector::new(config, file, destination)).collect();
    async move {
        let mut found = Vec::new();
        for detector in detectors {
            // A file or a destination that cannot be read is reported by its own check.
            if let Ok(Some(finding)) = detector.find().await
                && !found.contains(&finding)
            {
                found.push(finding);
            }
        }
        found
    }
}

/// The destination whose statements `destination` may repeat, after a table has moved between a `writer_class` and a
/// built-in type.
#[doc(hidden)]
pub fn former_taker(
    config: &Config,
    file: &OutboxFile,
    destination: &Destination,
) -> Result<Option<String>, StoreError> {
    let detector = RenameDetector::new(config, file, destination);
    file.location().store().read(|snapshot| detector.former_taker(snapshot))
}

impl RenameDetector {
    pub(crate) fn new(config: &Config, file: &OutboxFile, destination: &Destination) -> Self {
        let path = config.source.path.as_ref().map(|path| std::path::absolute(path).unwrap_or_else(|_| path.clone()));
        let destinations = config.apps.iter().filter(|app| app.name == file.app).flat_map(|app| &app.destinations);
        let replays = |(route, policy): &(Destination, DeliveryPolicy)| {
            route.name == destination.name && route.takes_statements() && matches!(policy.start, StartSetting::Earliest)
        };
        let table = file.table.as_ref().filter(|_| file.routes.iter().any(replays)).map(|_| FolderTable {
            takers: file.routes.iter().map(|(route, _)| Arc::clone(&route.name)).collect(),
            to_writer: destination.kind.name == "python",
        });
        Self {
            table,
            outbox: file.location(),
            name: Arc::clone(&destination.name),
            factory: Arc::clone(&destination.factory),
            topics: file.table.as_ref().map_or_else(|| destination.filter(), |table| TopicFilter::exact([table])),
            headers: (!destination.headers.is_empty()).then(|| destination.header_filter()),
            configured: destinations.map(|other| Arc::clone(&other.name)).collect(),
            config_flag: path.map(|path| format!(" --config {}", quoted(&path.to_string_lossy()))).unwrap_or_default(),
        }
    }

    /// The reason not to deliver, if there is one.
    pub(crate) async fn find(&self) -> Result<Option<InspectionFinding>, Unavailable> {
        if self.table.is_some()
            && let Some(from) = self.in_file(Self::former_taker).await?
        {
            let message = format!("{} would receive statements that {from} may have delivered", self.name);
            let hint = format!(
                "if both use the same database, make sure that {from} has nothing pending, then run {}; otherwise run \
                 `litepost forget --reapply {}{}`",
                self.command(&from, &self.name),
                quoted(&from),
                self.config_flag
            );
            return Ok(Some(InspectionFinding::broken(message, hint)));
        }
        if !self.factory.remembers() || !self.factory.needs_watermark() {
            return Ok(None);
        }
        let known = self.in_file(Self::known).await?;
        if let Some((from, to)) = known.unfinished.iter().find(|(from, to)| *self.name == *from || *self.name == *to) {
            let message = format!("the rename of {from} to {to} is not finished");
            return Ok(Some(InspectionFinding::broken(message, format!("run {}", self.command(from, to)))));
        }
        if known.candidates.is_empty() {
            return Ok(None);
        }
        for epoch in (1..=known.epoch).rev() {
            if self.rows(&known, &self.name, epoch).await?.iter().any(|row| known.splits.contains(&row.generation)) {
                return Ok(None);
            }
        }
        for old in &known.candidates {
            if self.would_repeat(&known, old).await? {
                let (from, to) = (&old.destination, &*self.name);
                let message = format!(
                    "{to} would reapply statements that {from} already applied to the same database; {from} is no \
                     longer in the configuration"
                );
                let hint = format!(
                    "if it was renamed, run {}; to apply them again, run `litepost forget --reapply {}{}`",
                    self.command(from, to),
                    quoted(from),
                    self.config_flag
                );
                return Ok(Some(InspectionFinding::broken(message, hint)));
            }
        }
        Ok(None)
    }

    /// The destination that had the table before this one began, if exactly one of them is a `writer_class`.
    fn former_taker(&self, snapshot: &dyn Snapshot) -> Result<Option<String>, StoreError> {
        let Some(table) = &self.table else { return Ok(None) };
        if !snapshot.delivered_topics(&self.name)?.is_empty() {
            return Ok(None);
        }
        let app = |name: &str| name.split('.').next().map(str::to_owned);
        for lane in snapshot.cursors()? {
            let old = lane.destination;
            let journal = self.outbox.name().with_file_name(format!(".litepost-writer-{old}.state"));
            let is_other_kind = if table.to_writer { lane.ledger } else { !lane.ledger && journal.exists() };
            // Its counters prove nothing: they lack a batch that was interrupted, and rows behind a failing one.
            if is_other_kind && app(&old) == app(&self.name) && !table.takers.iter().any(|name| **name == old) {
                return Ok(Some(old));
            }
        }
        Ok(None)
    }

    /// Whether `old` has a ledger in this target, and has applied events that this destination takes.
    async fn would_repeat(&self, known: &RenameEvidence, old: &RenameCandidate) -> Result<bool, Unavailable> {
        let name = old.destination.clone();
        let first = self.in_file(move |this, _| first_era(&*this.outbox.store().stored_state()?, &name)).await?;
        // After `litepost adopt` its rows are those of an earlier epoch.
        for epoch in (1..=known.epoch).rev() {
            let mut rows = self.rows(known, &old.destination, epoch).await?;
            rows.retain(|row| (epoch, row.generation) >= first);
            if rows.is_empty() {
                continue;
            }
            if self.headers.is_none() && old.topics.iter().any(|topic| self.topics.matches(topic)) {
                return Ok(true);
            }
            // After a crash the ledger is ahead of the file's counters.
            let last = rows.iter().filter(|row| !row.hash.is_empty()).map(|row| row.seq);
            let single = rows.iter().flat_map(|row| row.events.iter().map(|(seq, _)| *seq));
            let applied: Vec<Seq> = last.chain(single).map(Seq).collect();
            let read = move |_: &Self, snapshot: &dyn Snapshot| {
                applied.iter().filter_map(|seq| snapshot.envelope(*seq).transpose()).collect::<Result<Vec<_>, _>>()
            };
            let events = self.in_file(read).await?;
            let wanted = |headers: Option<&str>| self.headers.as_ref().is_none_or(|filter| filter.matches(headers));
            if events.iter().any(|event| self.topics.matches(&event.topic) && wanted(event.headers.as_deref())) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn rows(&self, known: &RenameEvidence, destination: &str, epoch: i64) -> Result<Vec<LedgerRow>, Unavailable> {
        let who = LedgerSelector { origin: known.origin.clone(), epoch, destination: destination.to_owned() };
        Ok(self.factory.ledger(&who).await?.unwrap_or_default())
    }

    fn known(&self, snapshot: &dyn Snapshot) -> Result<RenameEvidence, StoreError> {
        let mut candidates = delivered_with_ledger(snapshot)?;
        candidates.retain(|old| !self.configured.iter().any(|name| **name == old.destination));
        let OutboxIdentity { origin, epoch } = snapshot.identity()?;
        let splits = LaneHistory::read(snapshot, &self.name)?.splits_that_count();
        Ok(RenameEvidence { origin, epoch, splits, unfinished: snapshot.unfinished_renames()?, candidates })
    }

    /// Reads the outbox file on a thread that may block.
    async fn in_file<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Self, &dyn Snapshot) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Unavailable> {
        let this = self.clone();
        let read = move || this.outbox.store().read(|snapshot| read(&this, snapshot));
        let read = tokio::task::spawn_blocking(move || read().map_err(|error| error.to_string())).await;
        let failed = |why| Unavailable::new(UnavailableKind::Server, format!("the outbox cannot be read: {why}"));
        read.unwrap_or_else(|error| Err(error.to_string())).map_err(failed)
    }

    fn command(&self, from: &str, to: &str) -> String {
        format!("`litepost rename {} {}{}`", quoted(from), quoted(to), self.config_flag)
    }
}

/// `word` as one argument of a POSIX shell.
fn quoted(word: &str) -> String {
    if word.chars().all(|c| c.is_ascii_alphanumeric() || "_-./".contains(c)) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
