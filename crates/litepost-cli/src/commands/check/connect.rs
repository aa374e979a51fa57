//! `litepost check --connect`: what a relay would find, create and change, at every outbox file and destination.
//!
//! Invariant: nothing is changed anywhere; outbox files are opened read-only, destinations are only asked.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use litepost::connection::{self, AccessMode};
use litepost_relay::config::OnCopy;
use litepost_relay::stores::OutboxLocation;
use litepost_store::LaneError;

use litepost::schema::SchemaState;
use litepost_core::{Hint, HintScope, Lane, hint};
use litepost_relay::config::{Config, ConfigProblem, Destination, OutboxFile, StartSetting};
use litepost_relay::inspect::{FindingKind, InspectionFinding};
use litepost_relay::replica::ReplicaProgress;
use litepost_relay::sink::SinkContext;
use litepost_store::status::FileStatus;
use serde::Serialize;
use tokio::task::JoinSet;

use super::obstacles;
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout};
use crate::store;

/// The findings for one destination or outbox.
#[derive(Serialize)]
pub(super) struct ConnectionReport<Text = Hint> {
    /// An outbox file or a destination.
    place: String,
    /// Whether it is an outbox in SQLite.
    #[serde(skip)]
    is_file: bool,
    #[serde(skip_serializing_if = "Option::is_none", rename = "type")]
    kind: Option<&'static str>,
    /// Whether it answered.
    reachable: bool,
    /// What "delivered" means there.
    #[serde(skip_serializing_if = "Option::is_none")]
    acknowledged: Option<&'static str>,
    /// Where an event could arrive twice.
    #[serde(skip_serializing_if = "Option::is_none")]
    duplicates: Option<&'static str>,
    findings: Vec<InspectionFinding<Text>>,
}

impl ConnectionReport {
    fn render(self, scope: &HintScope) -> ConnectionReport<String> {
        let Self { place, is_file, kind, reachable, acknowledged, duplicates, findings } = self;
        let findings = findings.iter().map(|finding| finding.render(scope)).collect();
        ConnectionReport { place, is_file, kind, reachable, acknowledged, duplicates, findings }
    }
}

impl ConnectionReport<String> {
    pub(super) fn count(&self, kind: FindingKind) -> usize {
        self.findings.iter().filter(|finding| finding.kind == kind).count()
    }
}

/// How much of its file a configuration holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coverage {
    Whole,
    /// The destinations with errors are missing, so nothing follows from the absence of one.
    ValidPart,
}

/// Inspects the outboxes, and then the destinations concurrently.
pub(super) fn inspect_all(
    config: &Config,
    any_file_system: bool,
    scope: &HintScope,
) -> Result<Vec<ConnectionReport<String>>, CommandError> {
    let reports = inspect(config, Coverage::Whole, any_file_system)?;
    Ok(reports.into_iter().map(|report| report.render(scope)).collect())
}

/// What would stop delivery in the valid part of an invalid configuration, and a warning about the rest.
pub(super) fn find_problems(valid_part: &Config, any_file_system: bool) -> Result<Vec<ConfigProblem>, CommandError> {
    let mut problems = Vec::new();
    for ConnectionReport { place, findings, .. } in inspect(valid_part, Coverage::ValidPart, any_file_system)? {
        for finding in findings.into_iter().filter(|finding| finding.kind == FindingKind::Broken) {
            let error = ConfigProblem::error("", format!("{place}: {}", finding.message));
            problems.push(if finding.hint.is_empty() { error } else { error.hint(finding.hint) });
        }
    }

    let skipped = ConfigProblem::warning("", "--connect has skipped each destination that an error may concern");
    problems.push(skipped.hint("correct the errors, and run the check again"));
    Ok(problems)
}

fn inspect(config: &Config, coverage: Coverage, any_file_system: bool) -> Result<Vec<ConnectionReport>, CommandError> {
    let files: Arc<[OutboxFile]> = config.files().into();
    let mut looked: Vec<ConnectionReport> =
        files.iter().map(|file| source(file, file.on_copy, any_file_system)).collect();
    if coverage == Coverage::Whole && config.apps.iter().all(|app| app.destinations.is_empty()) {
        looked.push(ConnectionReport {
            place: config.source.name(),
            is_file: false,
            kind: None,
            reachable: true,
            acknowledged: None,
            duplicates: None,
            findings: vec![InspectionFinding::broken(
                "there is no destination",
                "add [app.NAME.sink.S] or [app.NAME.db.D]",
            )],
        });
    }
    let runtime = crate::operation_args::runtime(tokio::runtime::Builder::new_current_thread(), "restart the relay")?;
    let found = runtime.block_on(async {
        let mut looks = JoinSet::new();
        let destinations = config.apps.iter().flat_map(|app| app.destinations.iter().map(|one| (one, app.on_copy)));
        for (at, (destination, on_copy)) in destinations.enumerate() {
            let (destination, context) = (destination.clone(), context(destination, &files));
            let renamed = litepost_relay::rename::findings(config, &destination);
            let files = Arc::clone(&files);
            looks.spawn(async move {
                let (mut looked, renamed) = tokio::join!(target(&destination, &context, &files, on_copy), renamed);
                looked.findings.extend(renamed.into_iter().filter(|_| coverage == Coverage::Whole));
                (at, looked)
            });
        }
        let mut found = looks.join_all().await;
        found.sort_by_key(|(at, _)| *at);
        found
    });
    runtime.shutdown_timeout(Duration::from_millis(500));
    looked.extend(found.into_iter().map(|(_, looked)| looked));
    Ok(looked)
}

/// Who asks: as the relay would for the first lane, but with no token.
pub(crate) fn context(destination: &Destination, files: &[OutboxFile]) -> SinkContext {
    let known = files.iter().find_map(|file| {
        let (_, policy) = file.routes.iter().find(|(routed, _)| routed.name == destination.name)?;
        let status = status(&file.location)?;
        let generation = obstacles::forecast_routing(&file.location, destination, policy).ok()?.generation;
        let lanes = obstacles::confirmed_positions(file, destination)?;
        let first = lanes.into_iter().find(|&(lane, of, _)| (lane, of) == (0, generation));
        let name = store::read(&file.location, |snapshot| snapshot.state_name(&destination.name)).ok()?;
        Some((
            status.origin.into(),
            status.epoch,
            generation,
            policy,
            first.map_or(0, |(_, _, seq)| seq.0),
            name.into(),
        ))
    });
    let (origin, epoch, generation, policy, confirmed, state_name) =
        known.unwrap_or_else(|| (Arc::from("check"), 0, 0, &destination.policy, 0, Arc::clone(&destination.name)));
    let deadline = Duration::from_millis(u64::try_from(destination.policy.timeout_ms).unwrap_or(0));
    SinkContext {
        origin,
        epoch,
        lane: Lane { index: 0, count: policy.split().lanes },
        generation,
        // A name of its own where connections have one: a broker would end the relay's connection for ours.
        slot: usize::MAX,
        ordering: destination.policy.ordering,
        topics: destination.topics.iter().filter(|topic| !topic.contains('*')).cloned().collect(),
        confirmed,
        state_name,
        ..SinkContext::for_check(Arc::clone(&destination.name), deadline)
    }
}

async fn target(
    destination: &Destination,
    context: &SinkContext,
    files: &[OutboxFile],
    on_copy: OnCopy,
) -> ConnectionReport {
    let patience = Duration::from_millis(u64::try_from(destination.policy.timeout_ms).unwrap_or(0));
    let found = tokio::time::timeout(patience, destination.factory.inspect(context)).await;
    let (reachable, findings) = match found {
        Ok(Ok(mut findings)) => {
            // A ledger that cannot be used has been reported already.
            if findings.iter().all(|finding| finding.kind != FindingKind::Broken) {
                findings.extend(obstacles::inspect_ledger(destination, files, on_copy, patience).await);
            }
            (true, findings)
        }
        Ok(Err(why)) => (false, vec![InspectionFinding::broken(output::harmless(&LaneError::from(why).encode()), "")]),
        Err(_) => {
            let message = format!("no answer within {} ms", patience.as_millis());
            (false, vec![InspectionFinding::broken(message, "check the destination, or raise timeout")])
        }
    };
    ConnectionReport {
        place: destination.name.to_string(),
        is_file: false,
        kind: Some(destination.kind.name),
        reachable,
        acknowledged: Some(destination.kind.acknowledged),
        duplicates: Some(destination.kind.duplicates),
        findings,
    }
}

fn status(location: &OutboxLocation) -> Option<FileStatus> {
    store::status(location).ok()
}

/// What a relay would do to the outbox file, and what would stop it.
fn source(file: &OutboxFile, on_copy: OnCopy, any_file_system: bool) -> ConnectionReport {
    let outbox = file.location.clone();
    let mut findings = obstacles::inspect_outbox(file, on_copy, any_file_system);
    if let Some(status) = status(&file.location) {
        cursors(file, &status, &mut findings);
        if file.policy.max_pending.is_some() && file.policy.max_pending != status.max_pending {
            findings.push(InspectionFinding::changes(format!(
                "max_pending from {} to {}",
                status.max_pending.map_or_else(|| "none".into(), |n| n.to_string()),
                file.policy.max_pending.unwrap_or_default()
            )));
        }
    } else if outbox.file().is_some_and(is_old_queue) {
        findings.push(InspectionFinding::creates("litepost's tables, beside sqloutbox's queue"));
    }
    if !file.policy.durable_reads && outbox.file().is_some() {
        findings.push(InspectionFinding::weaker(
            "durable_reads = false: where the application commits with synchronous = NORMAL, a power cut may undo an event \
             that has been delivered",
            "remove the durable_reads setting",
        ));
    }
    ConnectionReport {
        place: file.location.to_string(),
        is_file: outbox.file().is_some(),
        kind: None,
        reachable: outbox.file().map_or_else(|| !obstacles::is_unreachable(&outbox), Path::exists),
        acknowledged: None,
        duplicates: None,
        findings,
    }
}

/// Cursors that would be made, split, or that nobody moves any more.
fn cursors(file: &OutboxFile, status: &FileStatus, findings: &mut Vec<InspectionFinding>) {
    for (destination, policy) in &file.routes {
        let name = &destination.name;
        let Some(known) = status.destinations.iter().find(|known| *known.destination == **name) else {
            let from = match policy.start {
                StartSetting::Now => "the next event".to_owned(),
                StartSetting::At(_) => "the configured start time".to_owned(),
                StartSetting::Earliest => match status.tail {
                    Some(tail) => format!("event {tail}, the oldest in the log ({} is the newest)", status.head),
                    None => "the first event".to_owned(),
                },
            };
            findings.push(InspectionFinding::creates(format!("the cursor of {name}, which begins at {from}")));
            continue;
        };
        let lanes = policy.split().lanes;
        if known.lanes.len() != lanes as usize {
            findings.push(InspectionFinding::changes(format!("{name} from {} to {lanes} lanes", known.lanes.len())));
        }
    }
    let replicas =
        file.location.file().and_then(|path| litepost_relay::replica::progress(path).ok()).unwrap_or_default();
    let unconsumed = crate::replicas::find_unconsumed(&file.location);
    let has = |list: &[ReplicaProgress], name: &str| list.iter().any(|replica| replica.destination == name);
    for known in &status.destinations {
        // `litepost replicate` needs no configuration.
        let is_served = has(&replicas, &known.destination) && !has(&unconsumed, &known.destination);
        if !is_served && !file.routes.iter().any(|(destination, _)| *destination.name == *known.destination) {
            findings.push(InspectionFinding::weaker(
                format!(
                    "{} has a cursor here and is not in this configuration: {} kept for it",
                    known.destination,
                    output::agreeing(known.pending, "event is", "events are")
                ),
                hint!("if no other relay delivers to it, remove it with `litepost forget {}`", known.destination),
            ));
        }
    }
}

fn is_old_queue(path: &Path) -> bool {
    path.exists()
        && connection::open(path, AccessMode::ReadOnly).is_ok_and(|found| {
            litepost::sqloutbox::is_present(&found).unwrap_or(false)
                && matches!(litepost::schema::version(&found), Ok(SchemaState::Absent))
        })
}

pub(super) fn print_reports(out: &mut BufferedStdout, looked: &[ConnectionReport<String>]) -> Result<(), CommandError> {
    out.line("\nWhat a relay would do (nothing was changed):")?;
    for place in looked {
        let kind = place.kind.map_or_default(|kind| format!(" ({kind})"));
        let nothing = place.findings.iter().all(|finding| finding.kind == FindingKind::Found);
        let word = match (place.reachable, nothing) {
            (true, true) => ": nothing to do",
            (true, false) => ":",
            (false, _) if place.is_file => ": does not exist yet",
            (false, _) => ": cannot be used",
        };
        out.line(format_args!("{}{kind}{word}", place.place))?;
        for finding in &place.findings {
            let word = match finding.kind {
                FindingKind::Creates => "creates ",
                FindingKind::Changes => "changes ",
                FindingKind::Weaker => "weaker: ",
                FindingKind::Found => "note: ",
                _ => "broken: ",
            };
            out.line(format_args!("  {word}{}", output::harmless(&finding.message)))?;
            if !finding.hint.is_empty() {
                out.line(format_args!("    hint: {}", finding.hint))?;
            }
        }
    }
    Ok(())
}
