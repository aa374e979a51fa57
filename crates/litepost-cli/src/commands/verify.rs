//! `litepost verify`: whether the files keep their promises, and whether the destinations agree with them.
//!
//! Invariant: opens read-only, works on a file in use, changes nothing; what is found is an answer on stdout and exit
//! code 1.

use std::collections::{BTreeMap, HashMap};

use clap::Args;
use litepost::connection::{self, AccessMode};
use litepost::schema::{self, SchemaState};
use litepost::sqloutbox::{ChainBreakKind, NamespaceSurvey, survey};
use litepost_core::{Hint, HintScope, hint};
use litepost_relay::config::LoadPurpose;
use litepost_relay::remote;
use litepost_relay::stores::OutboxLocation;
use litepost_store::verify::{LISTED_PROBLEMS_MAX, LedgerProblem, VerifyProblem, VerifyReport, verify};
use serde::Serialize;

use super::lost::{self, RecheckOutcome};
use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::operation_args;
use crate::output::{self, BufferedStdout, harmless};
use crate::places::OutboxSelection;
use crate::report;
use crate::table_import::unimported::{self, UnimportedRows};

const EXAMPLES: &str = "\
Examples:
  litepost verify --database shop.db
  litepost verify --config litepost.toml --json
  litepost verify --config litepost.toml --remote     also ask SQL and Redis destinations what they have

Checks SQLite integrity, triggers, gaps in the log, each destination's delivery counters, blocked
keys, dead letters and receipt digests. In sqloutbox tables it checks the row chain for lost events.
It reads the whole log, which takes a while on a large file; the application and the relay can keep
running.";

/// Check that nothing is lost, doubled or changed.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, infer_long_args = true, args_override_self = true)]
pub(crate) struct VerifyCommand {
    #[command(flatten)]
    place: OutboxArgs,
    /// Also compare with the records of SQL and Redis destinations
    #[arg(long, conflicts_with = "database")]
    remote: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct FileVerification {
    database: String,
    ok: bool,
    /// None for a file that only sqloutbox has written.
    #[serde(flatten)]
    found: Option<VerifyReport>,
    /// What sqloutbox has left in it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    sqloutbox: Vec<NamespaceSurvey>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unimported: Vec<UnimportedRows>,
    /// The destinations that `--remote` cannot compare.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unchecked: Vec<String>,
    hints: Vec<String>,
}

impl FileVerification {
    fn to_json(&self, scope: &HintScope) -> serde_json::Value {
        let mut document = serde_json::json!(self);
        for (index, problem) in self.found.iter().flat_map(|found| &found.problems).enumerate() {
            if let VerifyProblem::Ledger { found: LedgerProblem::DataLost { remedy, .. }, .. } = problem {
                document["problems"][index]["found"]["remedy"] = remedy.render(&scope.about(&self.database)).into();
            }
        }
        document
    }
}

/// The remedy of each destination that has lost events which are pruned.
#[derive(Default)]
struct PrunedRemedies(BTreeMap<String, Hint>);

impl PrunedRemedies {
    /// The usual hint of `problem`, unless a remedy replaces it.
    fn hint_for(&self, problem: &VerifyProblem) -> Hint {
        lost::destination_of_loss(problem).and_then(|name| self.0.get(name).cloned()).unwrap_or_else(|| problem.hint())
    }
}

/// Checks every file.
pub(crate) fn run(command: &VerifyCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let purpose = if command.remote { LoadPurpose::Deliver } else { LoadPurpose::Look };
    let place = command.place.load_as_sqloutbox(purpose, scope)?;
    let (mut rows, mut failed) = (Vec::new(), false);
    // A file that cannot be read is one whose events are lost, until somebody has looked.
    for location in files(&place).into_iter().chain(place.unreadable_files()) {
        match verify_outbox(command, &place, &location) {
            Ok(row) => rows.push(row),
            Err(failure) if place.database().is_some() => return Err(failure),
            // The other files are none of this one's business.
            Err(failure) => {
                report::failure(&failure, scope);
                failed = true;
            }
        }
    }
    let ok = !failed && rows.iter().all(|row| row.ok);
    if command.json {
        let databases = Vec::from_iter(rows.iter().map(|row| row.to_json(scope)));
        output::json(&serde_json::json!({ "ok": ok, "databases": databases }))?;
    } else if !failed || !rows.is_empty() {
        print_results(&rows, scope)?;
    }
    rows.iter().for_each(note_cut_findings);
    if ok { Ok(()) } else { Err(CommandError::Finding) }
}

fn note_cut_findings(row: &FileVerification) {
    let mut counts_by_kind = HashMap::new();
    for problem in row.found.iter().flat_map(|found| &found.problems) {
        *counts_by_kind.entry(std::mem::discriminant(problem)).or_insert(0) += 1;
    }

    if counts_by_kind.values().any(|count| *count >= usize::from(LISTED_PROBLEMS_MAX)) {
        report::say(&format!(
            "note: {}: at most {LISTED_PROBLEMS_MAX} findings of a kind are listed; resolve them, and verify again for the rest",
            row.database
        ));
    }
}

fn verify_outbox(
    command: &VerifyCommand,
    place: &OutboxSelection,
    location: &OutboxLocation,
) -> Result<FileVerification, CommandError> {
    let about = |error: litepost::StoreError| CommandError::from(error).about(location);
    let (old, alone) = old(location).map_err(about)?;
    let mut found = if alone { None } else { Some(verify(&*location.store()).map_err(about)?) };
    let mut unchecked = Vec::new();
    let mut pruned_remedies = PrunedRemedies::default();
    if let Some(found) = &mut found
        // A file that cannot be read to its end has nothing to compare.
        && command.remote
        && !found.problems.iter().any(|problem| matches!(problem, VerifyProblem::Damaged { .. }))
    {
        unchecked = compare(place, location, &mut found.problems, &mut pruned_remedies)?;
    }
    let hint_of = |problem| pruned_remedies.hint_for(problem).about(location).render(&place.scope);
    let hints = found.iter().flat_map(|found| &found.problems).map(hint_of).collect();
    let mut unimported = unimported::find(&crate::store::ReadOnlyStore::new(location.clone()));
    unimported.retain(UnimportedRows::has_rows);
    let ok = unimported.is_empty() && found.as_ref().is_none_or(VerifyReport::is_healthy) && !old.iter().any(is_broken);
    Ok(FileVerification { database: location.to_string(), ok, found, sqloutbox: old, unimported, unchecked, hints })
}

/// What sqloutbox has left in a file, and whether litepost has nothing in it yet.
pub(super) fn old(location: &OutboxLocation) -> Result<(Vec<NamespaceSurvey>, bool), litepost::StoreError> {
    let Some(path) = location.file() else { return Ok((Vec::new(), false)) };
    // Damage is what `verify` tells, and how.
    let Ok(connection) = connection::open(path, AccessMode::ReadOnly) else { return Ok((Vec::new(), false)) };
    let read = || -> Result<_, litepost::StoreError> {
        let found = survey(&connection)?;
        let alone = found.is_some() && schema::version(&connection)? == SchemaState::Absent;
        Ok((found.unwrap_or_default().namespaces, alone))
    };
    match read() {
        Err(litepost::StoreError::Corrupt { .. }) => Ok((Vec::new(), false)),
        other => other,
    }
}

fn is_broken(namespace: &NamespaceSurvey) -> bool {
    namespace.findings.iter().any(|finding| finding.kind == ChainBreakKind::Missing)
}

/// The files that are there; a file of a db_dir is made by its first event.
fn files(place: &OutboxSelection) -> Vec<OutboxLocation> {
    let outboxes = place.outboxes();
    let may_be_missing = |location: &OutboxLocation| {
        outboxes.iter().any(|outbox| outbox.location == *location && outbox.table.is_some())
    };
    place.files().into_iter().filter(|location| location.exists() || !may_be_missing(location)).collect()
}

/// Adds the disagreements with the destinations to `problems`, and returns the destinations that cannot be compared.
fn compare(
    place: &OutboxSelection,
    location: &OutboxLocation,
    problems: &mut Vec<VerifyProblem>,
    pruned_remedies: &mut PrunedRemedies,
) -> Result<Vec<String>, CommandError> {
    let mut unchecked = Vec::new();
    for outbox in place.outboxes().iter().filter(|outbox| outbox.location == *location) {
        let found = operation_args::asking(remote::compare(outbox))?;
        problems.extend(found.map_err(|error| CommandError::from(error).about(location))?);
        for (route, _) in &outbox.routes {
            if problems.iter().any(|problem| lost::destination_of_loss(problem) == Some(&*route.name)) {
                let remedy = lost::find_pruned_remedy(outbox, route).map_err(|failure| failure.about(location))?;
                pruned_remedies.0.extend(remedy.map(|remedy| (route.name.to_string(), remedy)));
            }

            let answer = lost::recheck_destination(outbox, route)?;
            if matches!(answer, RecheckOutcome::Unknown)
                || (matches!(answer, RecheckOutcome::Intact) && !route.factory.capabilities().remembers)
            {
                unchecked.push(route.name.to_string());
            }
            problems.extend(answer.into_problem(&route.name, &place.scope));
            let is_about_it = |problem: &VerifyProblem| matches!(problem, VerifyProblem::Ledger { destination, .. } if **destination == *route.name);
            if !problems.iter().any(is_about_it) {
                problems.extend(lost::find_dispute(location, &route.name, &place.scope)?);
            }
            lost::warn_of_earlier_loss(location, &route.name)?;
        }
    }
    Ok(unchecked)
}

fn print_results(rows: &[FileVerification], scope: &HintScope) -> Result<(), CommandError> {
    let mut out = BufferedStdout::new();
    if rows.is_empty() {
        out.line("there is no outbox file yet")?;
    }
    for FileVerification { database, found, sqloutbox, unimported, unchecked, hints, .. } in rows {
        print_sqloutbox_results(&mut out, database, sqloutbox, scope)?;
        unimported.iter().try_for_each(|table| out.line(table.line(scope)))?;
        for name in unchecked {
            out.line(format_args!(
                "{database}: {name} was not checked, because it cannot be asked which events it has"
            ))?;
        }
        let Some(found) = found else { continue };
        if found.copy {
            out.line(
                hint!("{database}: a copy or backup, which a relay will not deliver from; see `litepost adopt --help`")
                    .render(scope),
            )?;
        }
        if found.is_healthy() && (sqloutbox.iter().any(is_broken) || !unimported.is_empty()) {
            continue;
        }
        if found.is_healthy() {
            let range = match (found.oldest, found.newest) {
                (Some(oldest), Some(newest)) => {
                    format!("{} ({oldest} to {newest})", output::count(found.events, "event"))
                }
                _ => "no events".into(),
            };
            let imported = match found.imported_receipts {
                0 => String::new(),
                count => format!(", {}", output::count(count, "sqloutbox receipt")),
            };
            out.line(format_args!(
                "{database}: good: {range}, {}, {}{imported}",
                output::count(found.lanes, "lane"),
                output::count(found.receipts, "receipt")
            ))?;
            continue;
        }
        let count = found.problems.len();
        out.line(format_args!("{database}: {count} {}", if count == 1 { "finding" } else { "findings" }))?;
        let mut shown = "";
        for (problem, hint) in found.problems.iter().zip(hints) {
            out.line(format_args!("- {}", harmless(&problem.to_string())))?;
            if hint != shown {
                out.line(format_args!("  hint: {}", harmless(hint)))?;
                shown = hint;
            }
        }
    }
    out.flush()
}

fn print_sqloutbox_results(
    out: &mut BufferedStdout,
    database: &str,
    namespaces: &[NamespaceSurvey],
    scope: &HintScope,
) -> Result<(), CommandError> {
    for namespace in namespaces {
        out.line(format_args!(
            "{database}: sqloutbox's {}: {}: {} pending, {} dead, {} receipts, {} imported",
            harmless(&namespace.namespace),
            if is_broken(namespace) { "an event is lost" } else { "good" },
            namespace.pending,
            namespace.dead,
            namespace.receipts,
            namespace.imported
        ))?;
        for finding in &namespace.findings {
            out.line(format_args!("- {}", harmless(&finding.to_string())))?;
        }
        if is_broken(namespace) {
            let hint = hint!(
                "restore the row, or stop the relay and accept the loss with \
                 `litepost import --from {database} --accept-missing`"
            );
            out.line(format_args!("  hint: {}", hint.render(scope)))?;
        }
    }
    Ok(())
}
