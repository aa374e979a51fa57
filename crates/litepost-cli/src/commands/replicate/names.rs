//! `--take-over` and `--remove-source`: which file has a source's name in the target, if any.

use std::collections::BTreeSet;

use litepost_core::HintScope;
use litepost_relay::config::{ConfiguredReplica, LoadPurpose};
use litepost_replicate::destination::TargetAddress;
use serde::Serialize;
use serde_json::json;

use super::{ReplicateCommand, replication_of, select, totals};
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, harmless};
use crate::replicas::abbreviate_list;
use crate::report;

#[derive(Serialize)]
struct NameTakeoverOutput {
    taken_over: bool,
}

/// `--take-over`. Where files share the target's tables, each source name belongs to one file. This makes each of
/// `sources` the owner of its name. With `--until-idle`, a repair also replaces that name's rows with the file's.
pub(super) fn take_over(
    command: &ReplicateCommand,
    sources: &[ConfiguredReplica],
    scope: &HintScope,
) -> Result<(), CommandError> {
    const UNCHANGED: &str = "no other file had the name";
    if sources.iter().any(|file| file.source.is_none()) {
        let hint = "give --source-column and --source, or select such a replica with --name";
        return Err(CommandError::user("--take-over needs a replica with a source column", hint));
    }

    let take_name = |file: &ConfiguredReplica| {
        let taken_over = replication_of(file)?.take_over()?;
        if command.until_idle {
            replication_of(file)?.repair()?;
        }
        Ok(NameTakeoverOutput { taken_over })
    };
    let print_result = |out: &mut BufferedStdout, name: &str, result: &NameTakeoverOutput| {
        let success_message = if command.until_idle {
            "the name and the source's rows are now this file's"
        } else {
            "the name now belongs to this file; replicating it replaces the source's rows"
        };
        out.line(format_args!("{name}: {}", if result.taken_over { success_message } else { UNCHANGED }))
    };

    // Among many files, the unchanged ones are only counted.
    totals::run_and_summarise(
        command,
        sources,
        take_name,
        print_result,
        (UNCHANGED, |result| !result.taken_over),
        scope,
    )
    .map(drop)
}

/// `--remove-source`: deletes the named sources, or all for `*`, and their rows from the target.
pub(super) fn remove_sources(command: &ReplicateCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let target = resolve_target(command, scope)?;
    let requested_names = &command.remove_source;
    let mut names: Vec<String> = target.sources()?.into_iter().map(|source| source.name).collect();
    if let Some(unknown_name) = requested_names.iter().find(|name| *name != "*" && !names.contains(name)) {
        let hint = if names.is_empty() {
            "it has no sources".to_owned()
        } else {
            format!("it has {}", abbreviate_list(&names))
        };
        return Err(CommandError::user(format!("the target has no source {}", harmless(unknown_name)), hint));
    }

    names.retain(|name| requested_names.iter().any(|pattern| pattern == name || pattern == "*"));
    for name in &names {
        select::require_all_tables(command, "--remove-source", || target.tables_of_source(name))?;
    }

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

/// The address in TARGET, or else that of the one declared replica with a source column.
fn resolve_target(command: &ReplicateCommand, scope: &mut HintScope) -> Result<TargetAddress, CommandError> {
    if command.config.is_none()
        && let Some((_, address)) = select::parse_target(command)?
    {
        return Ok(address);
    }
    if command.source_path().is_some() {
        return Err(select::no_target_error());
    }

    let mut replicas = select::active_replicas(&select::load_declared_replicas(command, LoadPurpose::Deliver, scope)?);
    replicas.retain(|replica| replica.source_column.is_some());
    match &replicas[..] {
        [replica] => Ok(replication_of(replica)?.target().clone()),
        [] => Err(CommandError::user("no declared replica has a source_column", "give the target's URL")),
        _ => Err(CommandError::user("several replicas have a source_column", "select one with --name")),
    }
}

/// Names the sources that the target has but no file matches, since a comparison of all files leaves them out.
pub(super) fn note_sources_without_file(
    command: &ReplicateCommand,
    replicas: &[ConfiguredReplica],
) -> Result<(), CommandError> {
    for replica in replicas.iter().filter(|replica| replica.is_pattern() && command.source.is_none()) {
        let names_with_file: BTreeSet<String> = replica.sources().into_iter().filter_map(|file| file.source).collect();
        let names_in_target = replication_of(replica)?.target().sources()?.into_iter().map(|source| source.name);
        let names_without_file: Vec<String> = names_in_target.filter(|name| !names_with_file.contains(name)).collect();
        if !names_without_file.is_empty() {
            report::say(&format!(
                "note: the rows of {} are not compared, because their files are elsewhere or gone",
                abbreviate_list(&names_without_file)
            ));
        }
    }
    Ok(())
}
