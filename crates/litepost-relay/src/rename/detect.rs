//! Detects that a SQL destination is another one under a new name.
//!
//! It is taken to be one when the ledger in its target has no row of its own, and has rows of a destination that the
//! configuration no longer lists and that has applied events which this one would apply. A `writer_class` has no ledger, so a
//! table of a `db_dir` that moves between one and a built-in type is always reported. Invariant: nothing is written.

use std::sync::Arc;

use litepost::StoreError;
use litepost_core::{Argument, HeaderFilter, Hint, Seq, TopicFilter, Unavailable, UnavailableKind, hint};
use litepost_store::Snapshot;
use litepost_store::ledger::LaneHistory;
use litepost_store::operations::{RenameCandidate, delivered_with_ledger};
use litepost_store::routing::first_era;
use litepost_store::snapshot::OutboxIdentity;

use crate::config::{Config, DeliveryPolicy, Destination, OutboxFile, StartSetting};
use crate::inspect::InspectionFinding;
use crate::sink::{LedgerRow, LedgerSelector, SinkFactory, ledger_rows};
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
    configured_names: Vec<Arc<str>>,
    /// Set for a destination that begins at the start of a file of a `db_dir`.
    table: Option<FolderTable>,
    /// `--config PATH`, unless the configuration has no file.
    config_flag: Option<Argument>,
}

/// The table of a file in a `db_dir`.
#[derive(Clone)]
struct FolderTable {
    /// The destinations that take it.
    destination_names: Vec<Arc<str>>,
    /// Whether the detector's destination is a `writer_class`.
    is_writer_class: bool,
}

/// The outbox's side of the evidence.
struct RenameEvidence {
    origin: String,
    epoch: i64,
    /// The destination's own lane assignments.
    own_generations: Vec<i64>,
    unfinished_renames: Vec<(String, String)>,
    candidates: Vec<RenameCandidate>,
}

/// For each outbox file of `destination`, the rename that would keep a relay from delivering.
pub fn findings(config: &Config, destination: &Destination) -> impl Future<Output = Vec<InspectionFinding>> + use<> {
    let files = config.files();
    let files = files.iter().filter(|file| file.routes.iter().any(|(route, _)| route.name == destination.name));
    let detectors: Vec<RenameDetector> = files.map(|file| RenameDetector::new(config, file, destination)).collect();

    async move {
        let mut findings = Vec::new();
        for detector in detectors {
            // A file or a destination that cannot be read is reported by its own check.
            if let Ok(Some(finding)) = detector.find_rename().await
                && !findings.contains(&finding)
            {
                findings.push(finding);
            }
        }
        findings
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
    file.location.store().read(|snapshot| detector.previous_table_destination(snapshot))
}

impl RenameDetector {
    pub(crate) fn new(config: &Config, file: &OutboxFile, destination: &Destination) -> Self {
        let config_path = config
            .source
            .path
            .as_ref()
            .map(|config_path| std::path::absolute(config_path).unwrap_or_else(|_| config_path.clone()));
        let app_destinations = config.apps.iter().filter(|app| app.name == file.app).flat_map(|app| &app.destinations);

        // Only a file of a `db_dir` has a table.
        let replays_statements_from_start = |(route, policy): &(Destination, DeliveryPolicy)| {
            route.name == destination.name && route.takes_statements() && matches!(policy.start, StartSetting::Earliest)
        };
        let table = file.table.as_ref().filter(|_| file.routes.iter().any(replays_statements_from_start)).map(|_| {
            FolderTable {
                destination_names: file.routes.iter().map(|(route, _)| Arc::clone(&route.name)).collect(),
                // This is the type of a destination with a `writer_class`.
                is_writer_class: destination.kind.name == "python",
            }
        });

        Self {
            table,
            outbox: file.location.clone(),
            name: Arc::clone(&destination.name),
            factory: Arc::clone(&destination.factory),
            topics: file.table.as_ref().map_or_else(|| destination.filter(), |table| TopicFilter::exact([table])),
            headers: (!destination.headers.is_empty()).then(|| destination.header_filter()),
            configured_names: app_destinations.map(|other| Arc::clone(&other.name)).collect(),
            config_flag: config_path.map(|path| Argument::option("--config", path.display())),
        }
    }

    /// The reason not to deliver, if the destination would repeat statements that were applied under another name.
    pub(crate) async fn find_rename(&self) -> Result<Option<InspectionFinding>, Unavailable> {
        // A table of a `db_dir` may have moved between a `writer_class` and a built-in type.
        if self.table.is_some()
            && let Some(from) = self.read_outbox(Self::previous_table_destination).await?
        {
            let message = format!("{} would receive statements that {from} may have delivered", self.name);
            let hint = hint!(
                "if both use the same database, make sure that {from} has nothing pending, then run {}; otherwise run \
                 `litepost forget --reapply {..} {..}`",
                self.rename_command(&from, &self.name),
                [Argument::Value(from.clone())],
                self.config_flag
            );
            return Ok(Some(InspectionFinding::broken(message, hint)));
        }

        let has_ledger = self.factory.ledger().is_some();
        if !has_ledger {
            return Ok(None);
        }

        let evidence = self.read_outbox(Self::read_evidence).await?;
        if let Some((from, to)) =
            evidence.unfinished_renames.iter().find(|(from, to)| *self.name == *from || *self.name == *to)
        {
            let message = format!("the rename of {from} to {to} is not finished");
            return Ok(Some(InspectionFinding::broken(message, hint!("run {}", self.rename_command(from, to)))));
        }

        // The candidates for its old name have delivered with a ledger, and are no longer configured.
        if evidence.candidates.is_empty() {
            return Ok(None);
        }

        // A destination that has ledger rows of its own is not new to this database.
        for epoch in (1..=evidence.epoch).rev() {
            let rows = self.ledger_rows(&evidence, &self.name, epoch).await?;
            if rows.iter().any(|row| evidence.own_generations.contains(&row.generation)) {
                return Ok(None);
            }
        }

        for candidate in &evidence.candidates {
            if self.would_repeat(&evidence, candidate).await? {
                let from = &candidate.destination;
                let to = &*self.name;
                let message = format!(
                    "{to} would reapply statements that {from} already applied to the same database; {from} is no \
                     longer in the configuration"
                );
                let hint = hint!(
                    "if it was renamed, run {}; to apply them again, run `litepost forget --reapply {..} {..}`",
                    self.rename_command(from, to),
                    [Argument::Value(from.clone())],
                    self.config_flag
                );
                return Ok(Some(InspectionFinding::broken(message, hint)));
            }
        }
        Ok(None)
    }

    /// The destination that had this file's table before, if the table has moved between a `writer_class` (a user's
    /// Python class) and a built-in type. `None` once this destination has delivered anything.
    fn previous_table_destination(&self, snapshot: &dyn Snapshot) -> Result<Option<String>, StoreError> {
        let Some(table) = &self.table else { return Ok(None) };
        if !snapshot.delivered_topics(&self.name)?.is_empty() {
            return Ok(None);
        }

        let app_of = |name: &str| name.split('.').next().map(str::to_owned);
        for lane in snapshot.cursors()? {
            let candidate = lane.destination;
            // A built-in type keeps a ledger, and a `writer_class` keeps a journal beside the outbox.
            let journal =
                self.outbox.file().map(|file| file.with_file_name(format!(".litepost-writer-{candidate}.state")));
            let keeps_ledger = lane.ledger;
            let is_other_kind = if table.is_writer_class {
                keeps_ledger
            } else {
                !keeps_ledger && journal.is_some_and(|journal| journal.exists())
            };
            let still_takes_table = || table.destination_names.iter().any(|name| **name == candidate);

            // Its counters are not consulted: they lack a batch that was interrupted, and rows after a failing one.
            if is_other_kind && app_of(&candidate) == app_of(&self.name) && !still_takes_table() {
                return Ok(Some(candidate));
            }
        }
        Ok(None)
    }

    /// Whether `candidate` has a ledger in this target, and has applied events that this destination takes.
    async fn would_repeat(&self, evidence: &RenameEvidence, candidate: &RenameCandidate) -> Result<bool, Unavailable> {
        // An era is an epoch and a generation. Rows of earlier eras belong to a forgotten destination of that name.
        let name = candidate.destination.clone();
        let earliest_era =
            self.read_outbox(move |detector, _| first_era(&*detector.outbox.store().stored_state()?, &name)).await?;

        // After `litepost adopt` its rows are those of an earlier epoch.
        for epoch in (1..=evidence.epoch).rev() {
            let mut rows = self.ledger_rows(evidence, &candidate.destination, epoch).await?;
            rows.retain(|row| (epoch, row.generation) >= earliest_era);
            if rows.is_empty() {
                continue;
            }

            // The outbox's counters show which topics the candidate has delivered.
            if self.headers.is_none() && candidate.topics.iter().any(|topic| self.topics.matches(topic)) {
                return Ok(true);
            }

            // After a crash the ledger is ahead of those counters, so check the events that it names. A row without a
            // hash names none by its watermark.
            let watermark_seqs = rows.iter().filter(|row| !row.hash.is_empty()).map(|row| row.seq);
            let individual_seqs = rows.iter().flat_map(|row| row.events.iter().map(|(seq, _)| *seq));
            let applied_seqs: Vec<Seq> = watermark_seqs.chain(individual_seqs).map(Seq).collect();
            let read_envelopes = move |_: &Self, snapshot: &dyn Snapshot| {
                applied_seqs.iter().filter_map(|seq| snapshot.envelope(*seq).transpose()).collect::<Result<Vec<_>, _>>()
            };
            let events = self.read_outbox(read_envelopes).await?;

            let matches_headers =
                |headers: Option<&str>| self.headers.as_ref().is_none_or(|filter| filter.matches(headers));
            if events.iter().any(|event| self.topics.matches(&event.topic) && matches_headers(event.headers.as_deref()))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn ledger_rows(
        &self,
        evidence: &RenameEvidence,
        destination: &str,
        epoch: i64,
    ) -> Result<Vec<LedgerRow>, Unavailable> {
        let selector = LedgerSelector { origin: evidence.origin.clone(), epoch, destination: destination.to_owned() };
        ledger_rows(&*self.factory, &selector).await
    }

    /// Reads the outbox's evidence of a rename. The candidates for the old name are no longer configured.
    fn read_evidence(&self, snapshot: &dyn Snapshot) -> Result<RenameEvidence, StoreError> {
        let mut candidates = delivered_with_ledger(snapshot)?;
        candidates.retain(|candidate| !self.configured_names.iter().any(|name| **name == candidate.destination));

        let OutboxIdentity { origin, epoch } = snapshot.identity()?;
        // The generations of this destination's lane assignments whose ledger rows are still valid.
        let own_generations = LaneHistory::read(snapshot, &self.name)?.splits_that_count();
        Ok(RenameEvidence {
            origin,
            epoch,
            own_generations,
            unfinished_renames: snapshot.unfinished_renames()?,
            candidates,
        })
    }

    /// Reads the outbox file on a thread that may block.
    async fn read_outbox<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Self, &dyn Snapshot) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Unavailable> {
        let detector = self.clone();
        let read_snapshot = move || detector.outbox.store().read(|snapshot| read(&detector, snapshot));
        let task_result = tokio::task::spawn_blocking(move || read_snapshot().map_err(|error| error.to_string())).await;

        let to_outage =
            |reason| Unavailable::new(UnavailableKind::Server, format!("the outbox cannot be read: {reason}"));
        task_result.unwrap_or_else(|join_error| Err(join_error.to_string())).map_err(to_outage)
    }

    fn rename_command(&self, from: &str, to: &str) -> Hint {
        hint!("`litepost rename {from} {to} {..}`", self.config_flag)
    }
}
