//! `--remove`: takes a replica, and litepost's tables if they are unused, out of the source. Needs neither the target nor its secrets.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use litepost::location::{PathPattern, real};
use litepost_relay::config::LoadPurpose;
use litepost_relay::replica;
use litepost_relay::stores::OutboxLocation;
use litepost_replicate::UninstallOutcome;
use litepost_store::operations::{self, AuditAttribution, Operator};
use serde_json::json;

use super::{ReplicaResult, ReplicateCommand, select};
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, harmless};
use crate::{platform, replicas, report, store};

struct RemovalReport {
    database: PathBuf,
    name: String,
    /// Its name among many sources.
    source: Option<String>,
    existed: bool,
    was_fenced: bool,
    /// The logged changes that the target never got.
    pending_changes: u64,
}

pub(super) fn run(command: &ReplicateCommand) -> Result<(), CommandError> {
    let (files, mut results, mut failures) = (files(command)?, Vec::new(), Vec::new());
    for (database, name) in &files {
        require_unmatched(database, name.as_deref())?;
    }
    let mut databases = BTreeSet::new();
    for (database, name) in files {
        let remove_all = |names: Vec<String>| {
            names.into_iter().map(|name| remove(&database, name, command.dry_run)).collect::<Result<Vec<_>, _>>()
        };
        match names(command, &database, name).and_then(remove_all) {
            Ok(removed) => {
                results.extend(removed);
                databases.insert(database);
            }
            Err(failure) => failures.push(failure.about(&database)),
        }
    }
    if !databases.is_empty() {
        finish(command, &databases, &results)?;
    }
    let last = failures.pop();
    failures.iter().for_each(report::failure);
    last.map_or(Ok(()), Err)
}

/// Drops litepost's tables, and prints the results.
fn finish(
    command: &ReplicateCommand,
    databases: &BTreeSet<PathBuf>,
    results: &[RemovalReport],
) -> Result<(), CommandError> {
    let mut dropped = Vec::new();
    for database in databases.iter().filter(|database| !command.dry_run && database.is_file()) {
        dropped.extend(uninstall(command, database)?.then_some(database));
    }
    if command.database().is_none() && command.source.is_none() && !command.dry_run {
        report::say("note: remove the replica from the configuration too, or the next `litepost run` starts it again");
    }
    for removed in results {
        warn(removed, command.dry_run);
    }
    if command.json {
        let named = |one: &RemovalReport| ReplicaResult {
            name: one.name.clone(),
            source: one.source.clone(),
            result: json!({ "removed": one.existed }),
        };
        let results: Vec<_> = results.iter().map(named).collect();
        return output::json(&json!({ "dry_run": command.dry_run, "replicas": results }));
    }
    let mut out = BufferedStdout::new();
    if results.is_empty() {
        out.line("there is no replica to remove")?;
    }
    for RemovalReport { database, name, existed, .. } in results {
        let (database, name) = (database.display(), harmless(name));
        let verb = if command.dry_run { "would remove" } else { "removed" };
        if *existed {
            out.line(format_args!("{verb} {name} and its triggers from {database}; the target keeps its tables"))?;
        } else {
            out.line(format_args!("{database} has no replica {name}"))?;
        }
    }
    for file in &dropped {
        out.line(format_args!("dropped litepost's tables from {}", file.display()))?;
    }
    if results.iter().any(|removed| removed.source.is_some()) {
        out.line("--remove-source NAME deletes a source's rows from the target; to replicate a file again, use --take-over first")?;
    } else if !dropped.is_empty() {
        out.line("to replicate again, use an empty database, or replace the target's rows with --overwrite")?;
    }
    out.flush()
}

fn warn(removed: &RemovalReport, dry_run: bool) {
    let (database, name) = (removed.database.display(), harmless(&removed.name));
    if removed.pending_changes > 0 {
        let changes = output::count(removed.pending_changes, "change");
        report::say(&format!("warning: the target of {name} may lack {changes}, not applied according to the source"));
    }
    if removed.was_fenced {
        let verb = if dry_run { "would accept" } else { "accepts" };
        report::say(&format!("note: {database} {verb} writes again, and the target will not get them"));
        replicas::warn_of_lifted_fence(&removed.name);
    }
}

/// Drops litepost's tables unless something may need them, and says why they stay. Returns whether it did.
fn uninstall(command: &ReplicateCommand, database: &Path) -> Result<bool, CommandError> {
    let why = match litepost_replicate::uninstall(database, command.purge)? {
        UninstallOutcome::InUse(reason) => harmless(&reason),
        UninstallOutcome::Unclaimed => {
            "the application may have created them\n  hint: if it writes no events, drop them with --remove --purge"
                .into()
        }
        outcome => return Ok(outcome == UninstallOutcome::Dropped),
    };
    report::say(&format!("note: litepost's tables stay in {}, because {why}", database.display()));
    Ok(false)
}

/// Each file, and the name of the replica to remove from it, unless that is its only one.
fn files(command: &ReplicateCommand) -> Result<Vec<(PathBuf, Option<String>)>, CommandError> {
    let Some(source) = command.database() else {
        let declared = select::sources(command, &select::replicas(&select::declared(command, LoadPurpose::Look)?))?;
        return Ok(declared.into_iter().map(|replica| (replica.database, Some(replica.name.to_string()))).collect());
    };
    let files = match PathPattern::new(Path::new(""), source) {
        Some(pattern) => select::chosen(
            command,
            pattern.files().into_iter().map(|file| (Some(pattern.name_of(&file)), file)).collect(),
            PathBuf::as_path,
        )?,
        None => vec![source.to_owned()],
    };
    select::require_source(&files[0], command.any_file_system)?;
    let name = select::name(command, select::target(command)?.map(|(_, address)| address).as_ref());
    Ok(files.into_iter().map(|file| (file, name.clone())).collect())
}

/// The replicas to remove from one of [`files`].
fn names(command: &ReplicateCommand, source: &Path, name: Option<String>) -> Result<Vec<String>, CommandError> {
    let installed = select::installed(source)?;
    let choose = || format!("select one with --name: {}", harmless(&installed.join(", ")));
    match name {
        // Succeeding would suggest that the triggers are gone.
        Some(name) if command.database().is_some() && !installed.is_empty() && !installed.contains(&name) => {
            Err(CommandError::user(format!("{} has no replica {}", source.display(), harmless(&name)), choose()))
        }
        Some(name) => Ok(vec![name]),
        None if installed.len() > 1 => {
            Err(CommandError::user(format!("{} has several replicas", source.display()), choose()))
        }
        None => Ok(installed),
    }
}

/// Fails if a running process would take the file for a new one of its pattern, and replicate it again.
fn require_unmatched(database: &Path, name: Option<&str>) -> Result<(), CommandError> {
    for found in replica::summaries(database).unwrap_or_default() {
        let (own, matched) = (found.progress.destination, found.member.and_then(|member| member.matched));
        if name.is_none_or(|name| name == own)
            && matched == Some(real(database))
            && replicas::unconsumed(&OutboxLocation::File(database.into()))
                .iter()
                .all(|stopped| stopped.destination != own)
        {
            return Err(CommandError::user(
                format!("{} matches the pattern of a running replica, which would add it again", database.display()),
                "stop that process, or move the file out of the pattern first",
            ));
        }
    }
    Ok(())
}

fn remove(database: &Path, name: String, dry_run: bool) -> Result<RemovalReport, CommandError> {
    let found = replica::summaries(database)?.into_iter().find(|found| found.progress.destination == name);
    let (existed, was_fenced) = (found.is_some(), found.as_ref().is_some_and(|found| found.is_cut_over));
    let (progress, member) = found.map(|found| (found.progress, found.member)).unzip();
    let source = member.flatten().map(|member| member.tag.name);
    // A cutover applies all changes, but does not move the cursor by which they are counted.
    let pending_changes = progress.filter(|_| !was_fenced).map_or(0, |progress| progress.pending_changes);
    if existed && !dry_run {
        forget(database, &name)?;
    }
    Ok(RemovalReport { database: database.to_owned(), name, source, existed, was_fenced, pending_changes })
}

fn forget(database: &Path, name: &str) -> Result<(), CommandError> {
    // First the cursor: a running relay hands over its lane, and without one it cannot install the triggers again.
    let outbox = OutboxLocation::File(database.into());
    if store::read(&outbox, operations::destinations)?.iter().any(|known| known == name) {
        let who = AuditAttribution {
            actor: platform::user_name().unwrap_or_else(|| "unknown".into()),
            reason: Some("replicate --remove".into()),
        };
        Operator::open(&*outbox.store(), who)?
            .on_wait(crate::operation_args::report_wait)
            .outlast_leases(name)?
            .forget(name)?;
    }
    litepost_replicate::remove(database, name)?;
    Ok(())
}
