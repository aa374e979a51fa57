//! Keeps the output of an action on many sources short: it shows those that need attention, and then the totals.
//!
//! Invariant: a source that fails does not keep the action from the others.

use std::cell::Cell;

use litepost_relay::config::ConfiguredReplica;
use serde::Serialize;

use super::{ReplicaResult, ReplicateCommand, label};
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, count};
use crate::{hints, report};

/// Why the action failed for one source.
#[derive(Serialize)]
pub(super) struct SourceFailure {
    error: String,
}

fn is_many(replicas: &[ConfiguredReplica]) -> bool {
    replicas.iter().filter(|replica| replica.source.is_some()).nth(1).is_some()
}

/// Reports the failure of one of many sources, and returns any other.
pub(super) fn tolerate(
    replica: &ConfiguredReplica,
    all: &[ConfiguredReplica],
    failure: CommandError,
) -> Result<SourceFailure, CommandError> {
    match failure {
        CommandError::User { message, hint } | CommandError::Unexpected { message, hint } if is_many(all) => {
            let hint = hints::for_database(&hint, &replica.database.display().to_string());
            report::error(&format!("{}: {message}", label(replica)), &hint);
            Ok(SourceFailure { error: message })
        }
        other => Err(other),
    }
}

/// As [`super::each`]. Among many sources, the results that pass `is_plain` are only counted, as `plain`.
pub(super) fn each<T: Serialize>(
    command: &ReplicateCommand,
    replicas: &[ConfiguredReplica],
    action: impl Fn(&ConfiguredReplica) -> Result<T, CommandError>,
    show: impl Fn(&mut BufferedStdout, &str, &T) -> Result<(), CommandError>,
    (plain, is_plain): (&str, impl Fn(&T) -> bool),
) -> Result<Vec<ReplicaResult<T>>, CommandError> {
    if command.json || !is_many(replicas) {
        return super::each(command, replicas, action, show);
    }
    let counted = Cell::new(0_usize);
    let results = super::each(command, replicas, action, |out, name, result| {
        if !is_plain(result) {
            return show(out, name, result);
        }
        counted.set(counted.get() + 1);
        Ok(())
    });
    let others = if counted.get() < replicas.len() { "; the rest are listed above" } else { "" };
    output::line(format_args!("{} of {}: {plain}{others}", counted.get(), count(replicas.len(), "source")))?;
    results
}
