//! The top-level `--help`, with commands grouped by task.
//!
//! clap cannot group subcommands, so only the help template is replaced. Parsing, completions and man pages are
//! unaffected.

use std::fmt::Write as _;

use clap::{Command, CommandFactory as _};

use crate::cli::Cli;

/// Headings and their commands, in the order shown. A command that this platform lacks is left out.
const GROUPS: &[(&str, &[&str])] = &[
    ("Everyday commands", &["init", "migrate", "enqueue", "run", "replicate", "status", "top", "tail", "dead"]),
    ("Configure", &["check", "reload", "sinks", "schema", "rename", "forget", "import"]),
    ("Control delivery", &["pause", "resume", "retry", "drain", "skip", "cancel", "rewind"]),
    ("Diagnose", &["where", "blocked", "scheduled", "doctor", "verify", "audit"]),
    ("Maintain and recover", &["backup", "restore", "adopt", "fast-forward", "prune", "preflight"]),
    ("Consume events", &["inbox", "decrypt"]),
    ("Learn and set up your shell", &["demo", "completions", "man"]),
    ("sqloutbox compatibility", &["runservice", "dead-letter"]),
    ("Benchmarks and stress tests", &["bench", "torture"]),
];

/// The parser, with grouped help.
pub(crate) fn command() -> Command {
    let root = Cli::command();
    let style = *root.get_styles().get_header();
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    // Writing into a String cannot fail.
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{style}{heading}:{style:#}");
        for found in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = found.get_about().map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(template, "  {:width$}  {about}", found.get_name());
        }
    }
    let _ = write!(template, "\n{style}Options:{style:#}\n{{options}}{{after-help}}");
    root.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_listed_once() {
        let help = command().render_help().to_string();
        for found in Cli::command().get_subcommands() {
            let start = format!("  {} ", found.get_name());
            let listed = help.lines().filter(|line| line.starts_with(&start)).count();
            assert_eq!(listed, usize::from(!found.is_hide_set()), "{start}: see GROUPS\n{help}");
        }
    }

    #[test]
    fn everyday_commands_come_first_and_stress_tests_last() {
        let help = command().render_help().to_string();
        let order = ["\n  run ", "\n  rewind ", "\n  runservice ", "\n  bench ", "\nOptions:", "\nExit codes:"];
        assert!(order.map(|text| help.find(text).unwrap()).is_sorted(), "{help}");
    }
}
