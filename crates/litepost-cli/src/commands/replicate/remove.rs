//! `--remove`: takes a replica, and litepost's tables if they are unused, out of the source. Needs neither the target nor its secrets.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use litepost_relay::config::Purpose;
use litepost_replicate::Uninstalled;
use litepost_store::operations::{self, Operator, Who};
use serde_json::json;

use super::{Replicate, select};
use crate::failure::Failure;
use crate::output::{self, Out, harmless};
use crate::{platform, report, store};

/// What became of one replica.
struct Removed {
    database: PathBuf,
    name: String,
    existed: bool,
    was_fenced: bool,
    /// The logged changes that the target never got.
    pending_changes: u64,
}

pub(super) fn run(command: &Replicate) -> Result<(), Failure> {
    let mut results = Vec::new();
    for (database, name) in replicas(command)? {
        results.push(remove(&database, name, command.dry_run).map_err(|failure| failure.about(&database))?);
    }
    let mut databases: BTreeSet<&PathBuf> = results.iter().map(|removed| &removed.database).collect();
    databases.extend(&command.source);
    let mut dropped = Vec::new();
    for database in databases.into_iter().filter(|database| !command.dry_run && database.is_file()) {
        dropped.extend(uninstall(command, database)?.then_some(database));
    }
    if command.source.is_none() && !command.dry_run {
        report::say("note: remove the replica from the configuration too, or the next `litepost run` starts it again");
    }
    for removed in &results {
        warn(removed, command.dry_run);
    }
    if command.json {
        let results: Vec<_> = results.iter().map(|one| json!({ "name": one.name, "removed": one.existed })).collect();
        return output::json(&json!({ "dry_run": command.dry_run, "replicas": results }));
    }
    let mut out = Out::new();
    if results.is_empty() {
        out.line("there is no replica to remove")?;
    }
    for Removed { database, name, existed, .. } in &results {
        let (database, name) = (database.display(), harmless(name));
        let verb = if command.dry_run { "would remove" } else { "removed" };
        if *existed {
            out.line(format_args!("{verb} {name} and its triggers from {database}; the target keeps its tables"))?;
        } else {
            out.line(format_args!("{database} has no replica {name}"))?;
        }
    }
    for file in dropped {
        out.line(format_args!("dropped litepost's tables from {}", file.display()))?;
        out.line("to replicate again, use an empty database, or replace the target's rows with --overwrite")?;
    }
    out.flush()
}

fn warn(removed: &Removed, dry_run: bool) {
    let (database, name) = (removed.database.display(), harmless(&removed.name));
    if removed.pending_changes > 0 {
        let changes = output::count(removed.pending_changes, "change");
        report::say(&format!("warning: the target of {name} may lack {changes}, not applied according to the source"));
    }
    if removed.was_fenced {
        let verb = if dry_run { "would accept" } else { "accepts" };
        report::say(&format!("note: {database} {verb} writes again, and the target will not get them"));
    }
}

/// Drops litepost's tables unless something may need them, and says why they stay. Returns whether it did.
fn uninstall(command: &Replicate, database: &Path) -> Result<bool, Failure> {
    let why = match litepost_replicate::uninstall(database, command.purge)? {
        Uninstalled::InUse(reason) => harmless(&reason),
        Uninstalled::Unclaimed => {
            "the application may have created them\n  hint: if it writes no events, drop them with --remove --purge"
                .into()
        }
        outcome => return Ok(outcome == Uninstalled::Dropped),
    };
    report::say(&format!("note: litepost's tables stay in {}, because {why}", database.display()));
    Ok(false)
}

/// The source and name of each replica to remove.
fn replicas(command: &Replicate) -> Result<Vec<(PathBuf, String)>, Failure> {
    let Some(source) = &command.source else {
        let declared = select::replicas(&select::declared(command, Purpose::Look)?);
        return Ok(declared.into_iter().map(|replica| (replica.database, replica.name.to_string())).collect());
    };
    select::require_source(source, command.any_file_system)?;
    let installed = select::installed(source)?;
    let choose = || format!("select one with --name: {}", harmless(&installed.join(", ")));
    match select::name(command, select::target(command)?.map(|(_, address)| address).as_ref()) {
        // Succeeding would suggest that the triggers are gone.
        Some(name) if !installed.is_empty() && !installed.contains(&name) => {
            Err(Failure::user(format!("{} has no replica {}", source.display(), harmless(&name)), choose()))
        }
        Some(name) => Ok(vec![(source.clone(), name)]),
        None if installed.len() > 1 => {
            Err(Failure::user(format!("{} has several replicas", source.display()), choose()))
        }
        None => Ok(installed.iter().map(|name| (source.clone(), name.clone())).collect()),
    }
}

fn remove(database: &Path, name: String, dry_run: bool) -> Result<Removed, Failure> {
    let progress = litepost_relay::replica::progress(database)?.into_iter().find(|found| found.destination == name);
    let existed = progress.is_some();
    let was_fenced = existed && litepost_replicate::is_fenced(database, &name)?;
    // A cutover applies all changes, but does not move the cursor by which they are counted.
    let pending_changes = progress.filter(|_| !was_fenced).map_or(0, |progress| progress.pending_changes);
    if existed && !dry_run {
        forget(database, &name)?;
    }
    Ok(Removed { database: database.to_owned(), name, existed, was_fenced, pending_changes })
}

fn forget(database: &Path, name: &str) -> Result<(), Failure> {
    // First the cursor: a running relay hands over its lane, and without one it cannot install the triggers again.
    let outbox = litepost_relay::stores::Location::File(database.into());
    if store::read(&outbox, operations::destinations)?.iter().any(|known| known == name) {
        let who = Who {
            actor: platform::user_name().unwrap_or_else(|| "unknown".into()),
            reason: Some("replicate --remove".into()),
        };
        Operator::open(&*outbox.store(), who)?.outlast_leases(name)?.forget(name)?;
    }
    litepost_replicate::remove(database, name)?;
    Ok(())
}
