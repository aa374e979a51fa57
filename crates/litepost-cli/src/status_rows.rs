//! Reads each destination's delivery status from its outboxes.
//!
//! Called by `status`, `top` and `doctor`. Invariant: opens read-only, works beside a running relay, changes nothing.

mod affected_files;
pub(crate) mod findings;
pub(crate) mod sources;

use litepost_core::pipeline::OperatorDecisions;
use litepost_core::{HintScope, LaneAssignment, Millis};
use litepost_relay::config::OutboxFile;
use litepost_relay::replica::{self, ReplicaProgress, ReplicaSummary};
use litepost_relay::stores::OutboxLocation;
use litepost_store::breaker::BreakerState;
use litepost_store::browse::{self, WaitReason, WaitingEvent, WaitingListPosition};
use litepost_store::health::{BlockedCounts, DEFAULT_FRESHNESS_MS, HealthFinding, HealthProblem};
use litepost_store::operations::{HeldGroup, PauseRecord, oldest_hold, postponement};
use litepost_store::status::{self, DestinationCondition, DestinationStatus, FileStatus};
use litepost_store::{Snapshot, StoreError};
use serde::Serialize;

use self::sources::SourceRow;
use crate::failure::CommandError;
use crate::places::OutboxSelection;
use crate::store::ReadOnlyStore;
use crate::{clock, store};

/// One destination, all its outbox files together.
#[derive(Debug, Default, Serialize)]
pub(crate) struct StatusRow {
    pub(crate) app: String,
    pub(crate) name: String,
    pub(crate) pending: i64,
    pub(crate) oldest_age_ms: Option<i64>,
    pub(crate) dead: i64,
    /// Whether there are more of them in an outbox file than `max_dead` allows.
    pub(crate) too_many_dead: bool,
    pub(crate) blocked_keys: i64,
    /// The destination's error for the first event that awaits a retry.
    pub(crate) blocked_error: Option<String>,
    /// An outbox, and its oldest topic that a rejected event without a key blocks, after [`find_holds`].
    #[serde(skip)]
    pub(crate) blocked_topic: Option<(String, WaitingEvent)>,
    pub(crate) held_keys: i64,
    pub(crate) scheduled: i64,
    pub(crate) state: String,
    /// The worst of its outbox files; `None` while none of them exists.
    pub(crate) condition: Option<DestinationCondition>,
    /// Its problems in all outbox files.
    #[serde(skip)]
    pub(crate) assessed: Vec<HealthProblem>,
    /// The same in words, with those of the configuration. Set by [`StatusRow::describe`].
    #[serde(rename = "problems")]
    pub(crate) findings: Vec<HealthFinding<String>>,
    pub(crate) error: Option<String>,
    /// When an unavailable destination is tried next, in milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) next_attempt: Option<Millis>,
    pub(crate) delivered: i64,
    pub(crate) expired: i64,
    pub(crate) skipped: i64,
    pub(crate) left_out: i64,
    /// Of those pending, rows that a relay has not taken over from sqloutbox.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) in_sqloutbox: i64,
    /// What an operator has paused of it.
    pub(crate) paused: Vec<PauseRecord>,
    /// Whether the configuration names it; unknown for a bare database.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) configured: Option<bool>,
    /// A file that has its state although the configuration no longer gives it that file.
    #[serde(skip)]
    pub(crate) left_behind: Option<String>,
    pub(crate) outboxes: Vec<OutboxRow>,
    /// Its files, if it is a replica with a source column.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) sources: Vec<SourceRow>,
    /// What a replica is doing.
    #[serde(skip)]
    pub(crate) phase: &'static str,
    /// The progress of a replica, summed over its files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) replica: Option<ReplicaProgress>,
    /// Whether it is a replica whose cutover has finished.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) cut_over: bool,
    /// Whether an unfinished cutover has stopped it: as its replica, or by closing its outbox.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) cutover_unfinished: bool,
}

impl StatusRow {
    /// The state as shown to people.
    pub(crate) fn label(&self) -> &'static str {
        self.condition.map_or("-", DestinationCondition::label)
    }

    pub(crate) fn full_name(&self) -> String {
        if self.app.is_empty() { self.name.clone() } else { format!("{}.{}", self.app, self.name) }
    }

    pub(crate) fn note(&mut self, problem: HealthProblem) {
        self.condition = self.condition.max(Some(problem.condition()));
        if let HealthProblem::Waiting { until, .. } = problem {
            self.next_attempt.get_or_insert(until);
        }
        problem.merge_into(&mut self.assessed);
    }

    fn add_replica(&mut self, location: &OutboxLocation, summary: &ReplicaSummary) {
        self.cut_over = summary.is_cut_over && !summary.is_cutover_unfinished;
        self.cutover_unfinished = summary.is_cutover_unfinished;
        if self.replica.is_none() || summary.progress.copying {
            self.phase = summary.phase();
        }
        self.replica.get_or_insert_default().add(&summary.progress);
        let database = location.to_string();
        if let Some(source) = self.sources.last_mut().filter(|source| source.database == database) {
            source.apply_summary(summary);
        }
    }

    /// A file without a cursor shows no relay, although one that serves the other files will open it.
    fn explain_unopened_files(&mut self) {
        let is_missing_relay = |problem: &HealthProblem| matches!(problem, HealthProblem::NoRelay { .. });
        let has_relay = self.outboxes.iter().any(|file| !file.lanes.is_empty() && shows_relay(&file.status.problems));
        if !has_relay || self.replica.is_some() {
            return;
        }

        let mut has_unopened_file = false;
        for FileState { problems, condition, .. } in
            self.outboxes.iter_mut().filter(|file| file.lanes.is_empty()).map(|file| &mut file.status)
        {
            if let Some(problem) = problems.iter_mut().find(|problem| is_missing_relay(problem)) {
                *problem = HealthProblem::NotOpened;
                *condition = problems.iter().map(HealthProblem::condition).max().unwrap_or_default();
                has_unopened_file = true;
            }
        }

        if has_unopened_file {
            self.condition = None;
            self.assessed.clear();
            let problems: Vec<_> = self.outboxes.iter().flat_map(|file| file.status.problems.clone()).collect();
            for problem in problems {
                self.note(problem);
            }
        }
    }

    pub(crate) fn describe(&mut self, scope: &HintScope) {
        self.findings = findings::describe_row(self, scope);
    }
}

/// Whether a running relay has the file with these problems. A paused or stopped file does not show that.
pub(crate) fn shows_relay(problems: &[HealthProblem]) -> bool {
    use DestinationCondition::{NoRelayRunning, Paused, Stopped};
    !problems.iter().any(|problem| matches!(problem.condition(), NoRelayRunning | Paused | Stopped))
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde asks like that")]
fn is_zero(number: &i64) -> bool {
    *number == 0
}

/// An outbox file that no relay has served: its events wait for a destination.
#[derive(Debug, Serialize)]
pub(crate) struct UnservedOutbox {
    pub(crate) database: String,
    pub(crate) events: i64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) problems: Vec<HealthFinding<String>>,
}

/// What one outbox file says about a destination.
#[derive(Debug, Serialize)]
pub(crate) struct OutboxRow {
    #[serde(skip)]
    pub(crate) location: OutboxLocation,
    pub(crate) database: String,
    pub(crate) pending: i64,
    pub(crate) head: i64,
    /// Whether it is a copy, from which nothing is delivered.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) copied: bool,
    /// Whether a cutover has moved it to PostgreSQL.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) moved: bool,
    #[serde(flatten)]
    pub(crate) growth: status::OutboxSize,
    pub(crate) lanes: Vec<status::LaneStatus>,
    /// The kinds of its problems that need attention. Only for the files of a pattern, whose totals do not name them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) problems: Vec<&'static str>,
    /// The same for the notices that say why it waits.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) notices: Vec<&'static str>,
    #[serde(skip)]
    pub(crate) status: FileState,
}

/// A destination's state in one file.
#[derive(Debug, Default)]
pub(crate) struct FileState {
    pub(crate) condition: DestinationCondition,
    pub(crate) oldest_age_ms: Option<i64>,
    pub(crate) problems: Vec<HealthProblem>,
    pub(crate) blocked_counts: BlockedCounts,
    /// The oldest hold, after [`find_holds`].
    pub(crate) hold: Option<HeldGroup>,
}

impl FileState {
    fn problem(&self, kind: &str) -> Option<&HealthProblem> {
        self.problems.iter().find(|problem| problem.kind() == kind)
    }
}

/// Reads the status of every outbox of `place`.
#[cfg(feature = "top")]
pub(crate) fn read_all(place: &OutboxSelection) -> Result<Vec<StatusRow>, CommandError> {
    let (rows, failures) = read_available(place);
    failures.into_iter().next().map_or(Ok(rows), |(_, failure)| Err(failure))
}

/// The destinations of the outbox files that can be read, and why the others cannot.
pub(crate) fn read_available(place: &OutboxSelection) -> (Vec<StatusRow>, Vec<(OutboxLocation, CommandError)>) {
    let mut survey = StatusCollector::new(place);
    for outbox in place.each_outbox() {
        survey.add(&ReadOnlyStore::new(outbox.location.clone()), outbox.configured.as_ref(), &place.scope);
    }
    survey.describe(&place.scope);
    (survey.rows, survey.failures)
}

/// Adds up the destinations of outbox files, one file at a time.
#[derive(Default)]
pub(crate) struct StatusCollector {
    pub(crate) rows: Vec<StatusRow>,
    pub(crate) failures: Vec<(OutboxLocation, CommandError)>,
    /// Only files that were named without a configuration.
    pub(crate) unserved: Vec<UnservedOutbox>,
    freshness_ms: i64,
}

impl StatusCollector {
    pub(crate) fn new(place: &OutboxSelection) -> Self {
        let freshness_ms = place.config().and_then(|config| config.admin.freshness_ms);
        Self { freshness_ms: freshness_ms.unwrap_or(DEFAULT_FRESHNESS_MS), ..Self::default() }
    }

    /// False if the file cannot be read.
    pub(crate) fn add(&mut self, file: &ReadOnlyStore, outbox: Option<&OutboxFile>, scope: &HintScope) -> bool {
        let read = match outbox {
            Some(outbox) => configured(file, outbox, self.freshness_ms, &mut self.rows, scope),
            None => self.add_bare(file, scope),
        };
        let failure = read.and(self.add_replicas(file)).err();
        let is_read = failure.is_none();
        self.failures.extend(failure.map(|failure| (file.location.clone(), failure)));
        is_read
    }

    /// To be called after the last file.
    pub(crate) fn describe(&mut self, scope: &HintScope) {
        for row in &mut self.rows {
            if row.sources.iter().all(|source| source.name.is_none()) {
                row.sources.clear();
            }
            row.explain_unopened_files();
            row.describe(scope);
        }
    }

    fn add_replicas(&mut self, file: &ReadOnlyStore) -> Result<(), CommandError> {
        if !file.location.file().is_some_and(std::path::Path::is_file) {
            return Ok(());
        }
        let Some(connection) = file.connection().map_err(|error| file.failure(error))? else { return Ok(()) };
        let summaries = replica::summaries_of(connection).map_err(|error| file.failure(error))?;

        if litepost::export::is_closed(connection).unwrap_or(false) {
            // The file is closed before PostgreSQL commits its events.
            let is_unfinished = summaries.iter().any(|summary| summary.is_cutover_unfinished);
            for row in &mut self.rows {
                if let Some(outbox) = row.outboxes.last_mut().filter(|outbox| outbox.location == file.location) {
                    outbox.moved = !is_unfinished;
                    row.cutover_unfinished |= is_unfinished;
                }
            }
        }

        for summary in summaries {
            if let Some(row) = self.rows.iter_mut().find(|row| row.full_name() == summary.progress.destination) {
                row.add_replica(&file.location, &summary);
            }
        }
        Ok(())
    }

    fn add_bare(&mut self, file: &ReadOnlyStore, scope: &HintScope) -> Result<(), CommandError> {
        let old = old_queue(file)?;
        for (namespace, waiting) in &old.namespaces {
            let row = row(&mut self.rows, "sqloutbox", namespace, None);
            row.pending += waiting;
            if old.alone {
                row.note(HealthProblem::NoRelay { is_needed: *waiting > 0 });
            }
        }
        if old.alone {
            return Ok(());
        }
        let status = status_of(file)?;
        for found in &status.destinations {
            add(&mut self.rows, file, &status, found, None, DEFAULT_FRESHNESS_MS, scope)?;
        }
        if status.destinations.is_empty() && status.growth.log_rows > 0 {
            let reached =
                file.read(|snapshot| snapshot.stored().reached_limit()).map_err(|error| file.failure(error))?;
            let problems = Vec::from_iter(
                reached.map(|limit| HealthFinding::of(&HealthProblem::OutboxFull(limit), "").render(scope)),
            );
            self.unserved.push(UnservedOutbox {
                database: file.location.to_string(),
                events: status.growth.log_rows,
                problems,
            });
        }
        Ok(())
    }
}

fn status_of(file: &ReadOnlyStore) -> Result<FileStatus, CommandError> {
    file.read(|snapshot| status::read(snapshot, Millis(clock::wall_ms()))).map_err(|error| file.failure(error))
}

/// What sqloutbox's queue in a file holds.
#[derive(Default)]
struct SqloutboxBacklog {
    namespaces: Vec<(String, i64)>,
    /// There are no litepost tables yet.
    alone: bool,
}

fn old_queue(file: &ReadOnlyStore) -> Result<SqloutboxBacklog, CommandError> {
    let read = || -> Result<SqloutboxBacklog, CommandError> {
        let Some(connection) = file.connection()? else { return Ok(SqloutboxBacklog::default()) };
        if !litepost::sqloutbox::is_present(connection)? {
            return Ok(SqloutboxBacklog::default());
        }
        let alone = litepost::schema::version(connection)? == litepost::schema::SchemaState::Absent;
        Ok(SqloutboxBacklog { namespaces: litepost::sqloutbox::waiting(connection)?, alone })
    };
    read().map_err(|failure| file.failure(failure))
}

fn configured(
    file: &ReadOnlyStore,
    outbox: &OutboxFile,
    freshness_ms: i64,
    rows: &mut Vec<StatusRow>,
    scope: &HintScope,
) -> Result<(), CommandError> {
    // A file of a db_dir is made by its first event.
    if outbox.table.is_some() && !outbox.location.exists() {
        for (destination, _) in &outbox.routes {
            row(rows, &outbox.app, &destination.short, Some(true));
        }
        return Ok(());
    }
    // The relay takes these over by itself; until then they are waiting all the same.
    let old = old_queue(file)?;
    for (destination, _) in &outbox.routes {
        let of_table = |name: &str| outbox.table.as_deref().is_none_or(|table| table == name);
        let waiting = old.namespaces.iter().filter(|(name, _)| of_table(name) && destination.takes(name));
        let waiting: i64 = waiting.map(|(_, n)| n).sum();
        let row = row(rows, &outbox.app, &destination.short, Some(true));
        row.pending += waiting;
        row.in_sqloutbox += waiting;
        if old.alone {
            row.note(HealthProblem::NoRelay { is_needed: waiting > 0 });
        }
    }
    if old.alone {
        return Ok(());
    }
    let status = status_of(file)?;
    for (destination, policy) in &outbox.routes {
        let mut found = match status.destinations.iter().find(|found| *found.destination == *destination.name) {
            Some(found) => found.clone(),
            None => file
                .read(|snapshot| {
                    status::unregistered(snapshot, &destination.name, &destination.filter(), Millis(clock::wall_ms()))
                })
                .map_err(|error| file.failure(error))?,
        };
        if !destination.is_replica() {
            let change = file.read(|snapshot| unapplied_change(snapshot, &found, &policy.split()));
            found.problems.extend(change.map_err(|error| file.failure(error))?);
        }
        let row = add(rows, file, &status, &found, Some(true), policy.freshness_ms.unwrap_or(freshness_ms), scope)?;
        row.too_many_dead |= policy.max_dead.is_some_and(|most| found.dead > most);
    }
    for found in &status.destinations {
        if outbox.routes.iter().all(|(destination, _)| *destination.name != *found.destination) {
            add(rows, file, &status, found, Some(false), freshness_ms, scope)?;
        }
    }
    Ok(())
}

/// Why the `configured` lane assignment is not in effect, unless it only needs a relay to open the outbox.
fn unapplied_change(
    snapshot: &dyn Snapshot,
    status: &DestinationStatus,
    configured: &LaneAssignment,
) -> Result<Option<HealthProblem>, StoreError> {
    if status.lanes.is_empty() || snapshot.split(&status.destination).ok().is_none_or(|stored| stored == *configured) {
        return Ok(None);
    }
    if postponement::interim_assignment(snapshot, &status.destination, configured)?.is_some() {
        return Ok(Some(HealthProblem::OrderPostponed));
    }

    let is_held = status.lanes.iter().any(|lane| lane.owner.is_some());
    Ok(is_held.then_some(HealthProblem::LanesUnchanged))
}

/// The row of a destination, made when it is not there.
fn row<'a>(rows: &'a mut Vec<StatusRow>, app: &str, name: &str, configured: Option<bool>) -> &'a mut StatusRow {
    let at = rows.iter().position(|row| row.app == app && row.name == name).unwrap_or_else(|| {
        rows.push(StatusRow {
            app: app.to_owned(),
            name: name.to_owned(),
            state: BreakerState::New.name().into(),
            ..StatusRow::default()
        });
        rows.len() - 1
    });
    rows[at].configured = rows[at].configured.max(configured);
    &mut rows[at]
}

fn add<'a>(
    rows: &'a mut Vec<StatusRow>,
    store: &ReadOnlyStore,
    file: &FileStatus,
    found: &DestinationStatus,
    configured: Option<bool>,
    freshness_ms: i64,
    scope: &HintScope,
) -> Result<&'a mut StatusRow, CommandError> {
    let location = &store.location;
    let blocked_counts = if found.blocked_keys > 0 {
        store
            .read(|snapshot| snapshot.blocked_counts(Some(&found.destination)))
            .map_err(|error| store.failure(error))?
    } else {
        BlockedCounts::default()
    };

    let (app, name) = found.destination.split_once('.').unwrap_or(("", &found.destination));
    let row = row(rows, app, name, configured);
    if configured == Some(false) {
        row.left_behind = Some(location.to_string());
    }
    row.condition = row.condition.max(Some(found.condition));
    let problems = found.assess(freshness_ms);
    row.sources.push(SourceRow::new(location, &found.destination, &problems));
    for problem in &problems {
        row.note(problem.clone());
    }
    row.pending += found.pending;
    row.oldest_age_ms = row.oldest_age_ms.max(found.oldest_age_ms);
    row.dead += found.dead;
    row.blocked_keys += found.blocked_keys;
    row.blocked_error = row.blocked_error.take().or_else(|| found.blocked_error.clone());
    row.held_keys += found.held_keys;
    row.scheduled += found.scheduled;
    row.delivered += found.delivered;
    row.expired += found.expired;
    row.skipped += found.skipped;
    row.left_out += found.left_out;
    row.paused.extend(file.pauses.iter().filter(|pause| pause.destination == found.destination).cloned());
    if BreakerState::of(&found.state) > BreakerState::of(&row.state) {
        row.state.clone_from(&found.state);
        row.error = found.error.as_ref().map(|error| error.render(&scope.about(location)));
    }
    row.outboxes.push(OutboxRow {
        location: location.clone(),
        database: location.to_string(),
        pending: found.pending,
        head: file.head.0,
        copied: file.copied,
        moved: false,
        growth: file.growth,
        lanes: found.lanes.clone(),
        problems: Vec::new(),
        notices: Vec::new(),
        status: FileState {
            condition: found.condition,
            oldest_age_ms: found.oldest_age_ms,
            problems,
            blocked_counts,
            hold: None,
        },
    });
    Ok(row)
}

/// Finds the oldest hold in each file that is listed. This can scan the log, so [`read_all`] leaves it out.
pub(crate) fn find_holds(rows: &mut [StatusRow], scope: &HintScope) -> Result<(), CommandError> {
    for row in rows {
        let name = row.full_name();
        let held_files = row.outboxes.iter_mut().filter(|outbox| outbox.status.problem("held").is_some());
        for outbox in held_files.take(findings::MAX_DESCRIBED_FILES) {
            outbox.status.hold = store::read(&outbox.location, |state| oldest_hold(state, &name))?;
        }

        for outbox in row.outboxes.iter().filter(|outbox| !outbox.lanes.is_empty()) {
            if outbox.status.problem("rejected").is_some() && row.blocked_topic.is_none() {
                let oldest = store::read(&outbox.location, |state| {
                    browse::waiting(
                        state,
                        browse::WaitingList::new(WaitReason::Blocked, Some(&name)),
                        &WaitingListPosition::default(),
                        100,
                    )
                })?;
                let is_topic = |key: &WaitingEvent| {
                    let is_rejected = key.error_code.as_deref() != Some(OperatorDecisions::WAITING_FOR_TABLE);
                    key.blocks == "topic" && key.key.is_none() && key.state == "backoff" && is_rejected
                };
                row.blocked_topic =
                    oldest.rows.into_iter().find(is_topic).map(|first| (outbox.database.clone(), first));
            }
        }
        row.describe(scope);
    }
    Ok(())
}
