//! Tries the options of one command in each of its modes, and judges the results.
//!
//! Invariant: a result contains nothing that differs between two equal runs, so a difference is the option's effect.

use std::collections::{BTreeMap, BTreeSet};

use litepost_testkit::cli::Project;
use serde_json::Value;

use super::fixture::{Contents, Fixture};
use super::tables::{CommandEntry, Exception};

/// The options that are tried in every mode of a command that has them, without a sample.
const DRY_RUN_OPTIONS: [&str; 2] = ["--dry-run", "dry_run"];
const WAIT_OPTIONS: [&str; 2] = ["--wait", "wait_ms"];
const FORCE_OPTIONS: [&str; 2] = ["--force", "force"];

/// The names of each command's options.
pub(super) type KnownOptions = BTreeMap<String, BTreeSet<String>>;

/// The command line or the HTTP API.
pub(super) trait Interface {
    const DRY_RUN: &str;
    const NO_WAIT: &str;
    const FORCE: &str;

    fn list_options(&self, project: &Project) -> KnownOptions;

    fn call(&self, project: &Project, command: &str, arguments: &str) -> Response;
}

#[derive(Debug)]
pub(super) struct Response {
    pub(super) has_succeeded: bool,
    pub(super) output: String,
    /// Errors and warnings.
    pub(super) messages: String,
}

struct Run {
    response: Response,
    changes: Contents,
}

impl Run {
    /// What the run has changed, or else what it has printed. The audit log and the output of a change are left out, because
    /// they may repeat an option that had no effect.
    fn result(&self) -> String {
        let data_changes = self.changes.iter().filter(|(name, _)| !name.ends_with(":litepost_audit"));
        let changes: Vec<String> =
            data_changes.map(|(name, text)| format!("{name}\n{}", mask_volatile(text))).collect();
        let effect = if changes.is_empty() { without_numbers(&self.response.output) } else { changes.join("\n") };
        format!("{} {effect}", if self.response.has_succeeded { "succeeded" } else { "failed" })
    }

    /// Whether this run was refused. Where the mode itself fails, as with a finding, a refusal also prints no result.
    fn is_refusal_of(&self, mode: &Self) -> bool {
        let has_no_finding = mode.response.has_succeeded || self.response.output.is_empty();
        !self.response.has_succeeded && self.changes.is_empty() && has_no_finding
    }

    fn warns_of(&self, option: &str) -> bool {
        self.response.messages.lines().any(|line| line.starts_with("warning") && line.contains(option))
    }
}

/// Whether walking `entry` tries `option`.
pub(super) fn covers(entry: &CommandEntry, known_options: &BTreeSet<String>, option: &str) -> bool {
    let takes_lanes = WAIT_OPTIONS.iter().any(|name| known_options.contains(*name));
    DRY_RUN_OPTIONS.contains(&option)
        || (takes_lanes && (WAIT_OPTIONS.contains(&option) || FORCE_OPTIONS.contains(&option)))
        || entry.modes.iter().chain(entry.samples()).any(|arguments| has_option(arguments, option))
}

/// Returns the problems that it finds.
pub(super) fn walk_command<I: Interface>(
    interface: &I,
    fixture: &Fixture,
    command: &str,
    entry: &CommandEntry,
    known_options: &BTreeSet<String>,
) -> Vec<String> {
    let has_preview = known_options.contains(option_name(I::DRY_RUN));
    let takes_lanes = known_options.contains(option_name(I::NO_WAIT));
    // Previews are compared as JSON, where that exists.
    let format = if has_preview && known_options.contains("--json") { "--json" } else { "" };
    let mut walk = Walk {
        interface,
        fixture,
        command,
        entry,
        format,
        honoured: BTreeSet::new(),
        excused: BTreeSet::new(),
        problems: Vec::new(),
    };

    let mut results = BTreeSet::new();
    for mode in &entry.modes {
        let mode_run = walk.run(mode);
        if results.is_empty() && walk.run(mode).result() != mode_run.result() {
            walk.report(mode, &format!("is not repeatable: {}", mode_run.result()));
        }
        let is_refused = mode_run.is_refusal_of(&mode_run);
        if !results.insert(mode_run.result()) && !is_refused {
            walk.report(mode, &format!("has the result of another mode: {:?}", mode_run.response));
        }

        let mut is_usable = !is_refused;
        for sample in entry.samples().filter(|sample| !has_option(mode, option_name(sample))) {
            is_usable |= walk.try_option(mode, &mode_run, sample);
        }
        if !is_usable {
            walk.report(mode, &format!("is always refused: {}", mode_run.response.messages));
        }

        if has_preview {
            walk.try_preview(mode, &mode_run);
        }
        if takes_lanes && mode_run.response.has_succeeded {
            walk.try_handover(mode);
        }
    }

    walk.finish(takes_lanes.then_some(I::FORCE))
}

struct Walk<'a, I> {
    interface: &'a I,
    fixture: &'a Fixture,
    command: &'a str,
    entry: &'a CommandEntry,
    /// Added to every run.
    format: &'a str,
    /// The samples that have changed a result.
    honoured: BTreeSet<&'a str>,
    /// The reasons of the exceptions that were needed.
    excused: BTreeSet<&'a str>,
    problems: Vec<String>,
}

impl<'a, I: Interface> Walk<'a, I> {
    fn run(&self, arguments: &str) -> Run {
        let response =
            self.interface.call(&self.fixture.project, self.command, &format!("{arguments} {}", self.format));
        Run { response, changes: self.fixture.restore() }
    }

    fn report(&mut self, arguments: &str, problem: &str) {
        self.problems.push(format!("`{} {arguments}` {problem}", self.command));
    }

    fn find_exception(&mut self, mode: &str, option: &str) -> Option<&'a Exception> {
        let exception = self.entry.exceptions.iter().find(|exception| {
            exception.options.iter().any(|name| name == option)
                && exception.beside.iter().any(|part| mode.contains(part.as_str()))
        })?;
        self.excused.insert(&exception.reason);
        Some(exception)
    }

    /// Returns whether the option was honoured.
    fn try_option(&mut self, mode: &str, mode_run: &Run, sample: &'a str) -> bool {
        let option = option_name(sample);
        let run = self.run(&format!("{mode} {sample}"));
        if run.is_refusal_of(mode_run) || run.warns_of(option) {
            return false;
        }

        let is_honoured = run.result() != mode_run.result();
        if is_honoured {
            self.honoured.insert(sample);
        } else if self.find_exception(mode, option).is_none() {
            self.report(mode, &format!("ignores {sample}"));
        }
        is_honoured
    }

    /// A dry run must change nothing, and end and report as the real run does.
    fn try_preview(&mut self, mode: &str, real_run: &Run) {
        let preview = self.run(&format!("{mode} {}", I::DRY_RUN));
        if !preview.changes.is_empty() {
            self.report(mode, &format!("changes {:?} in a dry run", preview.changes.keys()));
        }

        let has_same_status = preview.response.has_succeeded == real_run.response.has_succeeded;
        let has_same_facts = |ignored_fields: &[String]| {
            reported_facts(&preview.response.output, ignored_fields)
                == reported_facts(&real_run.response.output, ignored_fields)
        };
        let is_predicted = (has_same_status && has_same_facts(&[]))
            || self
                .find_exception(mode, option_name(I::DRY_RUN))
                .is_some_and(|exception| (has_same_status || exception.status) && has_same_facts(&exception.fields));
        if !is_predicted {
            self.report(
                mode,
                &format!("is predicted as\n  {:?}, but gives\n  {:?}", preview.response, real_run.response),
            );
        }
    }

    /// While a relay holds the lanes, a mode that needs them must give up when its wait ends, and succeed by force.
    fn try_handover(&mut self, mode: &str) {
        let succeeds_while_leased = |arguments: &str| {
            self.fixture.lease_lanes();
            let response = self.run(&format!("{mode} {} {arguments}", I::NO_WAIT)).response;
            // The API's pause reports that it has not got the lanes, instead of failing.
            response.has_succeeded && !response.output.contains("still_running")
        };
        if succeeds_while_leased("") {
            return;
        }

        if succeeds_while_leased(I::FORCE) {
            self.honoured.insert(I::FORCE);
        } else {
            self.report(mode, &format!("ignores {}", I::FORCE));
        }
    }

    /// Adds the samples that were never honoured and the exceptions that were never needed to the problems.
    fn finish(mut self, handover_sample: Option<&'a str>) -> Vec<String> {
        let entry = self.entry;
        for sample in entry.options.iter().map(String::as_str).chain(handover_sample) {
            if !self.honoured.contains(sample) {
                self.report(sample, "is honoured in no mode");
            }
        }
        for exception in &entry.exceptions {
            if !self.excused.contains(exception.reason.as_str()) {
                self.report(&exception.options.join(" "), "needs no exception");
            }
        }
        self.problems
    }
}

/// The first option of `arguments`, without its value.
fn option_name(arguments: &str) -> &str {
    arguments.split([' ', '=']).next().unwrap()
}

fn has_option(arguments: &str, option: &str) -> bool {
    arguments.split_whitespace().any(|word| option_name(word) == option)
}

fn has_digit(word: &str) -> bool {
    word.contains(|character: char| character.is_ascii_digit())
}

/// Masks the present time and generated ids, which are long words with a digit. The fixture's times are far from now, and stay.
fn mask_volatile(text: &str) -> String {
    const DAY_MS: u64 = 86_400_000;
    let now_ms = litepost_store::clock::wall().0;
    let is_volatile = |word: &str| match word.parse::<i64>() {
        Ok(time_ms) if word.len() == now_ms.to_string().len() => time_ms.abs_diff(now_ms) < 30 * DAY_MS,
        // A renamed destination's state gets a random suffix.
        _ => (word.len() >= 12 && has_digit(word)) || word.contains('~'),
    };

    let words = text.split(|character: char| !character.is_alphanumeric() && !"-:.~".contains(character));
    words.map(|word| if is_volatile(word) { "*" } else { word }).collect::<Vec<_>>().join(" ")
}

/// The words of an output, without its numbers and their units, since ages grow between runs.
fn without_numbers(output: &str) -> String {
    let words = output.split(|character: char| !character.is_alphanumeric() && character != '-');
    let is_stable = |word: &&str| !has_digit(word) && !["", "ms", "s", "min"].contains(word);
    words.filter(is_stable).collect::<Vec<_>>().join(" ")
}

/// What a preview and a real run must agree on: the values in their JSON, or else the numbers in their text.
fn reported_facts(output: &str, ignored_fields: &[String]) -> String {
    let facts = match serde_json::from_str(output) {
        Ok(document) => list_values(&document, ignored_fields),
        Err(_) => output.split_whitespace().filter(|word| has_digit(word)).map(str::to_owned).collect(),
    };
    mask_volatile(&facts.join(" "))
}

fn list_values(document: &Value, ignored_fields: &[String]) -> Vec<String> {
    match document {
        Value::Object(fields) => fields
            .iter()
            .filter(|(name, _)| *name != "dry_run" && !ignored_fields.contains(name))
            .flat_map(|(_, value)| list_values(value, ignored_fields))
            .collect(),
        Value::Array(values) => values.iter().flat_map(|value| list_values(value, ignored_fields)).collect(),
        value => vec![value.to_string()],
    }
}
