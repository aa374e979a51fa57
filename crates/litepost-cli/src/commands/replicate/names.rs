//! `--take-over` and `--remove-source`: which file has a source's name in the target, if any.

use std::collections::BTreeSet;

use litepost_relay::config::{ConfiguredReplica, LoadPurpose};
use litepost_replicate::destination::TargetAddress;
use serde::Serialize;
use serde_json::json;

use super::{ReplicateCommand, operations, select, totals};
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, harmless};
use crate::replicas::some_of;
use crate::report;

#[derive(Serialize)]
struct NameTakeoverOutput {
    taken_over: bool,
}

pub(super) fn take_over(command: &ReplicateCommand, sources: &[ConfiguredReplica]) -> Result<(), CommandError> {
    const UNCHANGED: &str = "no other file had the name";
    if sources.iter().any(|source| source.source.is_none()) {
        let hint = "give --source-column and --source, or select such a replica with --name";
        return Err(CommandError::user("--take-over needs a replica with a source column", hint));
    }
    let take = |source: &ConfiguredReplica| {
        let taken_over = operations(source)?.take_over()?;
        if command.until_idle {
            operations(source)?.repair()?;
        }
        Ok(NameTakeoverOutput { taken_over })
    };
    let show = |out: &mut BufferedStdout, name: &str, result: &NameTakeoverOutput| {
        let taken = if command.until_idle {
            "the name and the source's rows are now this file's"
        } else {
            "the name now belongs to this file; replicating it replaces the source's rows"
        };
        out.line(format_args!("{name}: {}", if result.taken_over { taken } else { UNCHANGED }))
    };
    totals::each(command, sources, take, show, (UNCHANGED, |result| !result.taken_over)).map(drop)
}

pub(super) fn remove(command: &ReplicateCommand) -> Result<(), CommandError> {
    let (target, given) = (target(command)?, &command.remove_source);
    let mut names: Vec<String> = target.sources()?.into_iter().map(|source| source.name).collect();
    if let Some(unknown) = given.iter().find(|name| *name != "*" && !names.contains(name)) {
        let hint =
            if names.is_empty() { "it has no sources".to_owned() } else { format!("it has {}", some_of(&names)) };
        return Err(CommandError::user(format!("the target has no source {}", harmless(unknown)), hint));
    }
    names.retain(|name| given.iter().any(|given| given == name || given == "*"));
    for name in &names {
        if !command.dry_run {
            target.remove_source(name)?;
        }
        if !command.json {
            let verb = if command.dry_run { "would remove" } else { "removed" };
            output::line(format_args!("{verb} the source {} and its rows from the target", harmless(name)))?;
        }
    }
    match (command.json, names.is_empty()) {
        (true, _) => output::json(&json!({ "dry_run": command.dry_run, "removed_sources": names })),
        (false, true) => output::line("the target has no sources"),
        (false, false) => Ok(()),
    }
}

/// TARGET, or else that of the one declared replica with a source column.
fn target(command: &ReplicateCommand) -> Result<TargetAddress, CommandError> {
    if command.config.is_none()
        && let Some((_, address)) = select::target(command)?
    {
        return Ok(address);
    }
    if command.database().is_some() {
        return Err(select::no_target());
    }
    let mut replicas = select::replicas(&select::declared(command, LoadPurpose::Deliver)?);
    replicas.retain(|replica| replica.source_column.is_some());
    match &replicas[..] {
        [replica] => Ok(operations(replica)?.target().clone()),
        [] => Err(CommandError::user("no declared replica has a source_column", "give the target's URL")),
        _ => Err(CommandError::user("several replicas have a source_column", "select one with --name")),
    }
}

/// Names the sources that a comparison of all files leaves out.
pub(super) fn note_without_file(
    command: &ReplicateCommand,
    replicas: &[ConfiguredReplica],
) -> Result<(), CommandError> {
    for replica in replicas.iter().filter(|replica| replica.is_pattern() && command.source.is_none()) {
        let files: BTreeSet<String> = replica.sources().into_iter().filter_map(|file| file.source).collect();
        let known = operations(replica)?.target().sources()?.into_iter().map(|source| source.name);
        let others: Vec<String> = known.filter(|name| !files.contains(name)).collect();
        if !others.is_empty() {
            report::say(&format!(
                "note: the rows of {} are not compared, because their files are elsewhere or gone",
                some_of(&others)
            ));
        }
    }
    Ok(())
}
