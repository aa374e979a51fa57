//! Says what state a cutover leaves when a signal ends it, and how to finish it.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use litepost::connection::{AccessMode, ConnectionOptions};
use litepost_core::{Argument, Hint, HintScope, hint, quoted};
use litepost_relay::config::ConfiguredReplica;
use litepost_replicate::Error;

use super::ReplicateCommand;
use super::select::TARGET_VARIABLE;
use crate::args::SecretArg;
use crate::output::harmless;
use crate::{platform, report};

/// The cutover itself may hold the source's write lock for long, while it waits for the target.
const LOCK_TIMEOUT_MS: u32 = 512;

static RUNNING_CUTOVER: OnceLock<RunningCutover> = OnceLock::new();

struct RunningCutover {
    /// Each replica's name and source.
    replicas: Vec<(Arc<str>, PathBuf)>,
    /// How to repeat the command.
    repeat_hint: String,
}

/// Makes Ctrl-C and SIGTERM report the state of each replica before they end the process.
pub(super) fn report_on_stop_signal(command: &ReplicateCommand, replicas: &[ConfiguredReplica]) {
    RUNNING_CUTOVER.get_or_init(|| RunningCutover {
        replicas: replicas.iter().map(|replica| (Arc::clone(&replica.name), replica.database.clone())).collect(),
        repeat_hint: repeat_hint(command).render(&HintScope::default()),
    });
    platform::clean_up_on_stop_signal(report_interruption);
}

fn report_interruption() {
    let Some(RunningCutover { replicas, repeat_hint }) = RUNNING_CUTOVER.get() else { return };

    let describe_replica = |(name, source): &(Arc<str>, PathBuf)| {
        let state = describe_state(name, source).unwrap_or_else(|_| {
            format!("the tables in {} may be read-only, and the target may not be ready", source.display())
        });
        format!("{name}: {state}")
    };
    let states: Vec<String> = replicas.iter().map(describe_replica).collect();
    report::error(&harmless(&format!("the cutover was interrupted; {}", states.join("; "))), repeat_hint);
}

/// Describes how far a replica's cutover is. Keeps the source's write lock, so that this stays true until the process ends.
fn describe_state(name: &str, source: &Path) -> Result<String, Error> {
    let connection = ConnectionOptions::new(AccessMode::ReadWrite).busy_timeout_ms(LOCK_TIMEOUT_MS).open(source)?;
    let is_locked = connection.execute_batch("BEGIN IMMEDIATE").is_ok();
    let summaries = litepost_replicate::summaries(&connection)?;
    std::mem::forget(connection);

    let source = source.display();
    Ok(match summaries.iter().find(|summary| summary.progress.destination == name) {
        Some(summary) if summary.is_cutover_unfinished => {
            format!("the tables in {source} are read-only, and the target is not ready for the application")
        }
        Some(summary) if summary.is_cut_over => {
            format!("the tables in {source} are read-only, and the target has been handed to the application")
        }
        _ if is_locked => format!("the tables in {source} are still writable, and the target is not ready"),
        // The lock's holder may be the step that makes them read-only.
        _ => format!("the tables in {source} may be read-only, and the target is not ready"),
    })
}

/// Names this process's command line. A target that may hold a secret is left to the environment.
fn repeat_hint(command: &ReplicateCommand) -> Hint {
    let secret_target =
        command.target.as_ref().map(|SecretArg(target)| target).filter(|target| may_hold_secret(target));
    let arguments = std::env::args_os().skip(2).map(|argument| argument.to_string_lossy().into_owned());
    let words: Vec<Argument> = arguments
        .filter(|argument| Some(argument) != secret_target)
        .map(|argument| Argument::word(quoted(&argument)))
        .collect();

    let condition = secret_target.map_or_default(|_| format!("set {TARGET_VARIABLE} to the target's URL and "));
    hint!("to finish it, {condition}run `litepost replicate {words..}`")
}

/// Whether `target` is anything but a plain path, or the URL of a server without a password or unknown parameters.
fn may_hold_secret(target: &str) -> bool {
    const PUBLIC_PARAMETERS: [&str; 5] = ["schema", "sslmode", "host", "port", "user"];
    let Some(("postgres" | "postgresql" | "mysql", rest)) = target.split_once("://") else {
        return target.contains([':', '=']);
    };

    let has_password = rest.rsplit_once('@').is_some_and(|(user, _)| user.contains(':'));
    let is_public =
        |parameter: &str| parameter.split_once('=').is_some_and(|(key, _)| PUBLIC_PARAMETERS.contains(&key));
    has_password || rest.split(['?', '&', ';']).skip(1).any(|parameter| !is_public(parameter))
}

#[cfg(test)]
mod tests {
    use super::may_hold_secret;

    #[test]
    fn only_a_target_without_a_secret_is_repeated() {
        for target in ["copy.db", "postgres://ada@host:5432/db?schema=app&sslmode=require", "mysql://host:3306/db"] {
            assert!(!may_hold_secret(target), "{target}");
        }
        for target in [
            "postgres://ada:s3cret@host/db",
            "postgres://ada:s3/c@r?et@host/db",
            "postgres://host/db?schema=app&password=s3cret",
            "host=db password=s3cret",
            "libsql://host?authToken=s3cret",
        ] {
            assert!(may_hold_secret(target), "{target}");
        }
    }
}
