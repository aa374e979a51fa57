//! `--remove`: takes a replica, and litepost's tables if they are unused, out of the source. Needs neither the target nor its secrets.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use litepost::connection::{self, AccessMode};
use litepost::location::{PathPattern, real};
use litepost_core::{HintScope, hint};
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
    was_cut_over: bool,
    /// The logged changes that the target never got.
    pending_changes: u64,
}

/// Removes the selected replicas from their files. A removal that fails in one file does not stop the others.
pub(super) fn run(command: &ReplicateCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let files = select_files(command, scope)?;
    for (database, name) in &files {
        require_no_running_pattern(database, name.as_deref())?;
        // The removal below reports a file whose replicas cannot be selected.
        for name in select_replica_names(command, database, name.clone()).unwrap_or_default() {
            select::require_all_tables(command, "--remove", || litepost_replicate::stored_tables(database, &name))?;
        }
    }

    let mut removals = Vec::new();
    let mut failures = Vec::new();
    let mut processed_databases = BTreeSet::new();
    for (database, name) in files {
        let remove_replicas = |names: Vec<String>| {
            names
                .into_iter()
                .map(|name| remove_replica(&database, name, command.dry_run))
                .collect::<Result<Vec<_>, _>>()
        };
        match select_replica_names(command, &database, name).and_then(remove_replicas) {
            Ok(file_removals) => {
                removals.extend(file_removals);
                processed_databases.insert(database);
            }
            Err(failure) => failures.push(failure.about(&database)),
        }
    }
    if !processed_databases.is_empty() {
        uninstall_and_report(command, &processed_databases, &removals, scope)?;
    }

    // The caller prints the failure that is returned.
    let last_failure = failures.pop();
    for failure in &failures {
        report::failure(failure, scope);
    }
    last_failure.map_or(Ok(()), Err)
}

/// Drops litepost's tables, and prints the results.
fn uninstall_and_report(
    command: &ReplicateCommand,
    databases: &BTreeSet<PathBuf>,
    removals: &[RemovalReport],
    scope: &HintScope,
) -> Result<(), CommandError> {
    let mut uninstalled_databases = Vec::new();
    for database in databases.iter().filter(|database| database.is_file()) {
        let has_dropped_tables = drop_unused_tables(command, database, removals)?;
        if has_dropped_tables {
            uninstalled_databases.push(database);
        }
    }

    // Without SOURCE the replica comes from the configuration, and without `--source` all its files are meant.
    let is_whole_configured_replica = command.source_path().is_none() && command.source.is_none();
    if is_whole_configured_replica && !command.dry_run {
        report::say(
            &hint!("note: remove the replica from the configuration too, or the next `litepost run` starts it again")
                .render(scope),
        );
    }
    for removal in removals {
        warn_of_consequences(removal, command.dry_run);
    }

    if command.json {
        let to_result = |removal: &RemovalReport| ReplicaResult {
            name: removal.name.clone(),
            source: removal.source.clone(),
            result: json!({ "removed": removal.existed }),
        };
        let results: Vec<_> = removals.iter().map(to_result).collect();
        let paths: Vec<_> = uninstalled_databases.iter().map(|database| database.display().to_string()).collect();
        return output::json(&json!({ "dry_run": command.dry_run, "replicas": results, "dropped_tables_from": paths }));
    }

    let mut out = BufferedStdout::new();
    if removals.is_empty() {
        out.line("there is no replica to remove")?;
    }
    for RemovalReport { database, name, existed, .. } in removals {
        let database = database.display();
        let name = harmless(name);
        let verb = if command.dry_run { "would remove" } else { "removed" };
        if *existed {
            out.line(format_args!("{verb} {name} and its triggers from {database}; the target keeps its tables"))?;
        } else {
            out.line(format_args!("{database} has no replica {name}"))?;
        }
    }
    for file in &uninstalled_databases {
        let verb = if command.dry_run { "would drop" } else { "dropped" };
        out.line(format_args!("{verb} litepost's tables from {}", file.display()))?;
    }

    let has_shared_target = removals.iter().any(|removal| removal.source.is_some());
    if has_shared_target {
        out.line("--remove-source NAME deletes a source's rows from the target; to replicate a file again, use --take-over first")?;
    } else if !uninstalled_databases.is_empty() {
        let options =
            if removals.iter().any(|removal| removal.was_cut_over) { "--repair --overwrite" } else { "--overwrite" };
        out.line(format_args!(
            "to replicate again, use an empty database, or replace the target's rows with {options}"
        ))?;
    }
    out.flush()
}

/// Warns of changes that the target may lack, and of a source that was read-only since its cutover.
fn warn_of_consequences(removal: &RemovalReport, dry_run: bool) {
    let database = removal.database.display();
    let name = harmless(&removal.name);

    if removal.pending_changes > 0 {
        let changes = output::count(removal.pending_changes, "change");
        report::say(&format!("warning: the target of {name} may lack {changes}, not applied according to the source"));
    }
    if removal.was_cut_over {
        let verb = if dry_run { "would accept" } else { "accepts" };
        report::say(&format!("note: {database} {verb} writes again, and the target will not get them"));
        let is_outbox_closed = connection::open(&removal.database, AccessMode::ReadOnly)
            .and_then(|source| litepost::export::is_closed(&source));
        if is_outbox_closed.unwrap_or(false) {
            report::warning(
                &format!("the outbox in {database} still refuses events, because the cutover has closed it"),
                "see \"Going back\" in docs/replicate-tables/sqlite-to-postgresql.md",
            );
        }
        // Nothing keeps `--overwrite` from deleting the target's newer rows any more.
        replicas::warn_of_lifted_fence(&removal.name);
    }
}

/// Drops litepost's tables unless something may need them, and says why they stay. Returns whether it did, or in a
/// dry run whether it would.
fn drop_unused_tables(
    command: &ReplicateCommand,
    database: &Path,
    removals: &[RemovalReport],
) -> Result<bool, CommandError> {
    let outcome = if command.dry_run {
        let file_removals = removals.iter().filter(|removal| removal.existed && removal.database == database);
        let removed_names: Vec<&str> = file_removals.map(|removal| removal.name.as_str()).collect();
        litepost_replicate::plan_uninstall(database, &removed_names, command.purge)?
    } else {
        litepost_replicate::uninstall(database, command.purge)?
    };

    let reason_to_keep = match outcome {
        UninstallOutcome::InUse(reason) => harmless(&reason),
        UninstallOutcome::Unclaimed => {
            "the application may have created them\n  hint: if it writes no events, drop them with --remove --purge"
                .into()
        }
        outcome => return Ok(outcome == UninstallOutcome::Dropped),
    };
    report::say(&format!("note: litepost's tables stay in {}, because {reason_to_keep}", database.display()));
    Ok(false)
}

/// Each selected file, with the name of the replica to remove from it. Without a name, its only replica is meant.
fn select_files(
    command: &ReplicateCommand,
    scope: &mut HintScope,
) -> Result<Vec<(PathBuf, Option<String>)>, CommandError> {
    let Some(source) = command.source_path() else {
        // `Look` loads the configuration without the target's secrets.
        let config = select::load_declared_replicas(command, LoadPurpose::Look, scope)?;
        let declared_files = select::source_files(command, &select::active_replicas(&config))?;
        return Ok(declared_files
            .into_iter()
            .map(|replica| (replica.database, Some(replica.name.to_string())))
            .collect());
    };

    let working_directory = Path::new("");
    let files = if let Some(pattern) = PathPattern::new(working_directory, source) {
        let named_files = pattern.files().into_iter().map(|file| (Some(pattern.name_of(&file)), file)).collect();
        select::filter_by_source_flag(command, named_files, PathBuf::as_path)?
    } else {
        require_source_name(command, source)?;
        vec![source.to_owned()]
    };
    // There is a first file, because the filter fails if it selects none.
    select::require_source(&files[0], command.any_file_system)?;

    let target_address = select::parse_target(command)?.map(|(_, address)| address);
    let name = select::full_replica_name(command, target_address.as_ref());
    Ok(files.into_iter().map(|file| (file, name.clone())).collect())
}

/// Fails if the file has replicas, and `--source` names another source.
fn require_source_name(command: &ReplicateCommand, file: &Path) -> Result<(), CommandError> {
    // The removal reports a file that cannot be read.
    let summaries = replica::summaries(file).unwrap_or_default();
    if summaries.is_empty() {
        return Ok(());
    }

    let named_files =
        summaries.into_iter().map(|summary| (summary.member.map(|member| member.tag.name), file.to_owned()));
    select::filter_by_source_flag(command, named_files.collect(), PathBuf::as_path).map(drop)
}

/// The replicas to remove from `source`: the named one, or else its only one, if it has any.
fn select_replica_names(
    command: &ReplicateCommand,
    source: &Path,
    name: Option<String>,
) -> Result<Vec<String>, CommandError> {
    let installed_names = select::installed_replica_names(source)?;
    let selection_hint = || format!("select one with --name: {}", harmless(&installed_names.join(", ")));

    match name {
        // Succeeding would suggest that the triggers are gone.
        Some(name)
            if command.source_path().is_some() && !installed_names.is_empty() && !installed_names.contains(&name) =>
        {
            Err(CommandError::user(
                format!("{} has no replica {}", source.display(), harmless(&name)),
                selection_hint(),
            ))
        }
        Some(name) => Ok(vec![name]),
        None if installed_names.len() > 1 => {
            Err(CommandError::user(format!("{} has several replicas", source.display()), selection_hint()))
        }
        None => Ok(installed_names),
    }
}

/// Fails if a running process would take the file for a new one of its pattern, and replicate it again.
fn require_no_running_pattern(database: &Path, name: Option<&str>) -> Result<(), CommandError> {
    for summary in replica::summaries(database).unwrap_or_default() {
        let replica_name = summary.progress.destination;
        let is_selected = name.is_none_or(|name| name == replica_name);
        // The real path at which a pattern found the file, if one did.
        let matched_path = summary.member.and_then(|member| member.matched);
        let is_running = || {
            let stopped_replicas = replicas::find_unconsumed(&OutboxLocation::File(database.into()));
            stopped_replicas.iter().all(|replica| replica.destination != replica_name)
        };

        if is_selected && matched_path == Some(real(database)) && is_running() {
            return Err(CommandError::user(
                format!("{} matches the pattern of a running replica, which would add it again", database.display()),
                "stop that process, or move the file out of the pattern first",
            ));
        }
    }
    Ok(())
}

/// Removes one replica from a file, unless this is a dry run, and reports the state that it had.
fn remove_replica(database: &Path, name: String, dry_run: bool) -> Result<RemovalReport, CommandError> {
    let summary = replica::summaries(database)?.into_iter().find(|summary| summary.progress.destination == name);
    let existed = summary.is_some();
    let was_cut_over = summary.as_ref().is_some_and(|summary| summary.is_cut_over);
    let (progress, member) = summary.map(|summary| (summary.progress, summary.member)).unzip();
    // Only a file that is one of many sources has a source name.
    let source = member.flatten().map(|member| member.tag.name);
    // A cutover applies all changes, but does not move the cursor by which they are counted.
    let pending_changes = progress.filter(|_| !was_cut_over).map_or(0, |progress| progress.pending_changes);

    if existed && !dry_run {
        delete_cursor_and_triggers(database, &name)?;
    }
    Ok(RemovalReport { database: database.to_owned(), name, source, existed, was_cut_over, pending_changes })
}

fn delete_cursor_and_triggers(database: &Path, name: &str) -> Result<(), CommandError> {
    // First the cursor: a running relay hands over its lane, and without one it cannot install the triggers again.
    let outbox = OutboxLocation::File(database.into());
    let has_cursor = store::read(&outbox, operations::destinations)?.iter().any(|destination| destination == name);
    if has_cursor {
        let attribution = AuditAttribution {
            actor: platform::user_name().unwrap_or_else(|| "unknown".into()),
            reason: Some("replicate --remove".into()),
        };
        // Waits long enough for a dead relay's lease to expire.
        Operator::open(&*outbox.store(), attribution)?
            .on_wait(crate::operation_args::report_wait)
            .outlast_leases(name)?
            .forget(name)?;
    }

    litepost_replicate::remove(database, name)?;
    Ok(())
}
