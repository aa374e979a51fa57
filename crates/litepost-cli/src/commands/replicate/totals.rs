//! Keeps the output of an action on many sources short: it shows those that need attention, and then the totals.
//!
//! Invariant: a source that fails does not keep the action from the others.

use std::cell::Cell;

use litepost_core::HintScope;
use litepost_relay::config::ConfiguredReplica;
use serde::Serialize;

use super::{ReplicaResult, ReplicateCommand, display_name};
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, count};
use crate::report;

/// Why the action failed for one source.
#[derive(Serialize)]
pub(super) struct SourceFailure {
    error: String,
}

fn has_many_sources(replicas: &[ConfiguredReplica]) -> bool {
    replicas.iter().filter(|replica| replica.source.is_some()).nth(1).is_some()
}

/// Prints the failure of one of many sources and returns `Ok`, so that the others go on. Any other failure is an `Err`.
pub(super) fn tolerate_source_failure(
    replica: &ConfiguredReplica,
    all_replicas: &[ConfiguredReplica],
    failure: CommandError,
    scope: &HintScope,
) -> Result<SourceFailure, CommandError> {
    match failure {
        CommandError::User { message, hint } | CommandError::Unexpected { message, hint }
            if has_many_sources(all_replicas) =>
        {
            let hint = hint.only_for(replica.database.display()).render(scope);
            report::error(&format!("{}: {message}", display_name(replica)), &hint);
            Ok(SourceFailure { error: message })
        }
        other => Err(other),
    }
}

/// Runs `action` on each replica and prints the results, as [`super::run_on_each`] does. Among many sources, those that
/// pass `is_routine` are only counted, in a last line that has `routine_label`.
pub(super) fn run_and_summarise<T: Serialize>(
    command: &ReplicateCommand,
    replicas: &[ConfiguredReplica],
    action: impl Fn(&ConfiguredReplica) -> Result<T, CommandError>,
    print_result: impl Fn(&mut BufferedStdout, &str, &T) -> Result<(), CommandError>,
    (routine_label, is_routine): (&str, impl Fn(&T) -> bool),
    scope: &HintScope,
) -> Result<Vec<ReplicaResult<T>>, CommandError> {
    if command.json || !has_many_sources(replicas) {
        return super::run_on_each(command, replicas, action, print_result, scope);
    }

    let routine_count = Cell::new(0_usize);
    let results = super::run_on_each(
        command,
        replicas,
        action,
        |out, name, result| {
            if !is_routine(result) {
                return print_result(out, name, result);
            }
            routine_count.set(routine_count.get() + 1);
            Ok(())
        },
        scope,
    );

    let suffix = if routine_count.get() < replicas.len() { "; the rest are listed above" } else { "" };
    output::line(format_args!(
        "{} of {}: {routine_label}{suffix}",
        routine_count.get(),
        count(replicas.len(), "source")
    ))?;
    results
}
