//! `litepost reload`: has the running relay read its configuration again.
//!
//! Invariant: the file is checked before any process is told; the relay's own answer, which it writes into the audit
//! trail, decides the exit code, and so does a destination that has stopped or whose change is not in effect.

mod changes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use litepost_core::{HintScope, hint};
use litepost_relay::config::LoadPurpose;
use litepost_relay::stores::OutboxLocation;
use litepost_store::health::{HealthFinding, HealthProblem};
use litepost_store::operations::AuditEntry;
use litepost_store::status::DestinationCondition;
use serde::Serialize;

use super::run::RELOAD;
use crate::failure::CommandError;
use crate::{clock, older, output, places, platform, relays, report, store};

const EXAMPLES: &str = "\
Examples:
  litepost reload                        validate litepost.toml, then make its relay apply it
  litepost reload --config /etc/litepost.toml --pid 4711

Reloads every `litepost run` on this machine that uses these outboxes, standbys included. Unchanged
destinations keep running. Exits with status 1 if the configuration is invalid (nothing is changed),
if a handler cannot be loaded, if a destination is stopped, or if a change is not in effect yet.";

/// How many of the newest audit entries are searched for a reload.
const AUDIT_ROWS: u32 = 200;
/// Time between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How long a relay that was just started gets to register.
const START_TIMEOUT: Duration = Duration::from_secs(3);
const START_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a restarted destination gets to clear a stop from before the reload.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Have the relay read its configuration again.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ReloadCommand {
    /// Configuration file [default: litepost.toml or outbox.toml in the working directory]
    #[arg(long, short = 'c', value_name = "FILE")]
    config: Option<PathBuf>,
    /// The relay's process ID [default: found through the outboxes]
    #[arg(long)]
    pid: Option<u32>,
    /// Maximum time to wait for the relay
    #[arg(long, value_name = "SECONDS", default_value = "60", value_parser = crate::flags::parse_seconds)]
    timeout: Duration,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct ReloadOutput {
    pid: u32,
    #[serde(flatten)]
    detail: serde_json::Value,
}

/// Checks the file, tells the relay, waits for its answer.
pub(crate) fn run(command: &ReloadCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let config = places::config(command.config.as_deref(), LoadPurpose::Deliver, scope)?;
    report::findings(&config.source, &config.warnings, scope);
    let mut files: Vec<OutboxLocation> =
        config.files().into_iter().map(|file| file.location).filter(OutboxLocation::exists).collect();
    files.dedup();
    let pids = find_relays(command.pid, &files, command.timeout)?;
    let older = older::count_older_events(&config, true);
    report::findings(&config.source, &older.iter().map(older::OlderEventTotals::warning).collect::<Vec<_>>(), scope);
    let before: BTreeMap<&OutboxLocation, i64> = files.iter().filter_map(|file| Some((file, newest(file)?))).collect();
    for &pid in &pids {
        signal(pid)?;
    }
    let deadline = clock::wall_ms().saturating_add(i64::try_from(command.timeout.as_millis()).unwrap_or(i64::MAX));
    let mut answers = BTreeMap::new();
    while answers.len() < pids.len() {
        for (file, &seen) in &before {
            for entry in audit_entries(file).into_iter().filter(|entry| entry.audit_id > seen && entry.action == RELOAD)
            {
                let pid = entry.detail["pid"].as_u64().and_then(|pid| u32::try_from(pid).ok()).unwrap_or_default();
                if pids.contains(&pid) {
                    let mut detail = entry.detail;
                    detail.as_object_mut().map(|detail| detail.remove("pid"));
                    answers.entry(pid).or_insert(detail);
                }
            }
        }
        if answers.len() < pids.len() && clock::wall_ms() > deadline {
            let missing: Vec<String> =
                pids.iter().filter(|pid| !answers.contains_key(pid)).map(u32::to_string).collect();
            return Err(CommandError::user(
                format!("process {} has not confirmed within {} s", missing.join(", "), command.timeout.as_secs_f64()),
                "check the relay's log; the reload may still complete",
            ));
        }
        std::thread::sleep(LOOK_EVERY);
    }
    let waiting = changes::wait_until_applied(&config, &served(answers.values()), deadline, scope);
    let answer = |(pid, mut detail): (u32, serde_json::Value)| {
        let own = served([&detail]);
        let waiting: Vec<_> = waiting.iter().filter(|change| own.contains(&*change.destination)).collect();
        let older: Vec<_> =
            older.iter().filter(|older| older.has_events() && own.contains(&*older.destination)).collect();
        if !older.is_empty() {
            detail["older_events"] = serde_json::json!(older);
        }
        if !waiting.is_empty() {
            (detail["settled"], detail["waiting"]) = (false.into(), serde_json::json!(waiting));
        }
        let stalled = stalled(&files, &detail, scope);
        detail.as_object_mut().map(|detail| detail.insert("stalled".into(), stalled.into()));
        ReloadOutput { pid, detail }
    };
    let answers: Vec<ReloadOutput> = answers.into_iter().map(answer).collect();
    print_results(&answers, command.json, scope)
}

/// The destinations that relays run after their reload.
fn served<'a>(details: impl IntoIterator<Item = &'a serde_json::Value>) -> BTreeSet<&'a str> {
    details
        .into_iter()
        .flat_map(|detail| ["started", "restarted", "kept"].map(|key| distinct(&detail[key])))
        .flatten()
        .collect()
}

/// The relay's destinations that wait for an operator, and why.
fn stalled(files: &[OutboxLocation], detail: &serde_json::Value, scope: &HintScope) -> Vec<serde_json::Value> {
    let (own, kept, began) = (served([detail]), distinct(&detail["kept"]), clock::start());
    loop {
        let statuses = files.iter().filter_map(|file| Some((file, store::status(file).ok()?)));
        let destinations = statuses.flat_map(|(file, status)| std::iter::repeat(file).zip(status.destinations));
        let mut stopped = BTreeMap::new();
        for (file, found) in destinations.filter(|(_, found)| own.contains(&*found.destination)) {
            let error = match found.problems.iter().find(|problem| problem.condition() == DestinationCondition::Stopped)
            {
                Some(HealthProblem::Stopped { error }) => error.render(&scope.about(file)),
                Some(problem) => HealthFinding::of(problem, &found.destination).render(&scope.about(file)).to_string(),
                None => continue,
            };
            stopped.insert(found.destination, error);
        }
        if stopped.keys().all(|name| kept.contains(&name.as_str())) || began.elapsed() >= RECOVERY_TIMEOUT {
            let entry = |(name, error): (String, String)| serde_json::json!({ "destination": name, "error": error });
            return stopped.into_iter().map(entry).collect();
        }
        std::thread::sleep(START_POLL_INTERVAL);
    }
}

fn print_results(answers: &[ReloadOutput], json: bool, scope: &HintScope) -> Result<(), CommandError> {
    if json {
        output::json(&answers)?;
    }
    let mut all = true;
    for ReloadOutput { pid, detail } in answers {
        let names = |key: &str| distinct(&detail[key]);
        if let Some(error) = detail["error"].as_str() {
            all = false;
            report::error(
                &format!("relay {pid} rejected the configuration: {}", output::harmless(error)),
                &hint!("fix the configuration and run `litepost reload` again").render(scope),
            );
        } else if !json {
            let mut out = output::BufferedStdout::new();
            out.line(format_args!("relay {pid} reloaded {}", detail["config"].as_str().unwrap_or_default()))?;
            for key in ["started", "stopped", "restarted", "kept"] {
                if !names(key).is_empty() {
                    out.line(format_args!("  {key}: {}", names(key).join(", ")))?;
                }
            }
            out.flush()?;
        }
        if detail["settled"] == false {
            all = false;
            report_unfinished(*pid, &detail["waiting"], scope);
        }
        for handler in detail["broken_handlers"].as_array().into_iter().flatten() {
            all = false;
            let of = |key: &str| output::harmless(handler[key].as_str().unwrap_or_default());
            report::error(
                &format!("cannot load the handler of {}: {}", of("destination"), of("error")),
                &hint!("fix the error and run `litepost reload` again; delivery may stop until then, because no new process can start").render(scope),
            );
        }
        for stalled in detail["stalled"].as_array().into_iter().flatten() {
            all = false;
            let of = |key: &str| output::harmless(stalled[key].as_str().unwrap_or_default());
            report::error(
                &format!("{} has stopped: {}", of("destination"), of("error")),
                &hint!("the other changes were applied; run `litepost status` for details").render(scope),
            );
        }
    }
    if all { Ok(()) } else { Err(CommandError::Finding) }
}

fn report_unfinished(pid: u32, waiting: &serde_json::Value, scope: &HintScope) {
    let hint = hint!("the relay applies the change when it can; run `litepost status` to follow it").render(scope);
    let Some(waiting) = waiting.as_array() else {
        return report::error(&format!("relay {pid} is still stopping or starting some destinations"), &hint);
    };
    for change in waiting {
        let of = |key: &str| output::harmless(change[key].as_str().unwrap_or_default());
        report::error(&format!("the change of {} is not in effect yet: {}", of("destination"), of("reason")), &hint);
    }
}

/// The names in a list, each once: the relay names a destination for every outbox file.
fn distinct(names: &serde_json::Value) -> Vec<&str> {
    let mut seen = BTreeSet::new();
    names
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(serde_json::Value::as_str)
        .filter(|name| seen.insert(*name))
        .collect()
}

/// The processes to signal: `pid` if it is a relay, or else the relays of `files`. Waits briefly for a relay that is starting.
fn find_relays(pid: Option<u32>, files: &[OutboxLocation], timeout: Duration) -> Result<BTreeSet<u32>, CommandError> {
    let began = clock::start();
    loop {
        let found = match pid {
            Some(pid) => platform::may_request_reload(pid).then_some(pid).into_iter().collect(),
            None => relays::reloadable_pids(files),
        };
        if !found.is_empty() {
            return Ok(found);
        }
        if began.elapsed() >= timeout.min(START_TIMEOUT) {
            break;
        }
        std::thread::sleep(START_POLL_INTERVAL);
    }
    if let Some(pid) = pid {
        return Err(CommandError::user(
            format!("process {pid} is not litepost's relay, or cannot reload"),
            hint!("name a `litepost run` process without --until-idle; see `pgrep -a litepost`"),
        ));
    }
    // An unreadable outbox hides its relay.
    files.iter().try_for_each(|file| store::read(file, |_| Ok(())))?;
    Err(CommandError::user(
        "no relay on this machine runs with these outboxes",
        hint!("start one with `litepost run`; if you changed `database`, name the relay with --pid"),
    ))
}

fn audit_entries(file: &OutboxLocation) -> Vec<AuditEntry> {
    // A file that is locked or being made is looked at again.
    store::read(file, |snapshot| snapshot.audit_entries(None, None, AUDIT_ROWS)).unwrap_or_default()
}

/// `None` if the outbox cannot be read for now: an earlier reload in its audit trail would later pass for this one.
fn newest(file: &OutboxLocation) -> Option<i64> {
    match file.store().read(|snapshot| snapshot.audit_entries(None, None, AUDIT_ROWS)) {
        Err(error) if error.is_transient() => None,
        entries => Some(entries.unwrap_or_default().last().map_or(0, |entry| entry.audit_id)),
    }
}

fn signal(pid: u32) -> Result<(), CommandError> {
    platform::request_reload(pid).map_err(|error| {
        CommandError::user(
            format!("cannot signal process {pid}: {error}"),
            "run this as the relay's user, on its machine",
        )
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_destination_of_several_files_is_named_once() {
        assert_eq!(super::distinct(&serde_json::json!(["a.y", "a.x", "a.y"])), ["a.y", "a.x"]);
    }
}
