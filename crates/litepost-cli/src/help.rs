//! The layout of `--help`: commands grouped by task, and notes that fit any width.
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
    let root = reflowed(Cli::command());
    let style = *root.get_styles().get_header();
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    // Writing into a String cannot fail.
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{style}{heading}:{style:#}");
        for found in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = found.get_about().map(|text| text.ansi().to_string()).unwrap_or_default();
            let _ = writeln!(template, "  {:width$}  {about}", found.get_name());
        }
    }
    let _ = write!(template, "\n{style}Options:{style:#}\n{{options}}{{after-help}}");
    root.help_template(template)
}

/// The source wraps the text below the options, and clap would wrap each of those lines again.
fn reflowed(command: Command) -> Command {
    let command = command.mut_subcommands(reflowed);
    // The texts have no styles, and `to_string` would search them for some at every start.
    let Some(text) = command.get_after_help().map(|text| text.ansi().to_string()) else { return command };
    let paragraph = |text: &str| match text.split_once('\n') {
        Some((heading @ ("Example:" | "Examples:"), lines)) => {
            lines.lines().fold(heading.to_owned(), |all, line| all + &example(line))
        }
        _ if text.contains("\n ") => text.to_owned(),
        _ => text.replace('\n', " "),
    };
    command.after_help(text.split("\n\n").map(paragraph).collect::<Vec<_>>().join("\n\n"))
}

/// Puts a command on lines of its own, which a shell joins again, and its description below it.
fn example(line: &str) -> String {
    const WIDTH: usize = 78;
    const DESCRIPTION_FROM: usize = 12;
    let (text, indent) = (line.trim_start(), line.len() - line.trim_start().len());
    let (command, description) =
        if indent >= DESCRIPTION_FROM { ("", text) } else { text.split_once("  ").unwrap_or((text, "")) };
    let (mut all, mut rest, mut indent) = (String::new(), command, indent.min(4));
    while !rest.is_empty() {
        let is_gap = |at: &usize| {
            let is_quoted = ['\'', '"'].iter().any(|quote| rest[..*at].matches(*quote).count() % 2 == 1);
            rest[*at..].starts_with(' ')
                && !is_quoted
                && !rest[..*at].rsplit(' ').next().is_some_and(|word| word.starts_with("--"))
        };
        let gaps = rest.char_indices().map(|(at, _)| at).take_while(|at| indent + at <= WIDTH - 2);
        let end = if indent + rest.len() <= WIDTH { None } else { gaps.filter(is_gap).last() };
        let (part, mark) = end.map_or((rest, ""), |end| (&rest[..end], " \\"));
        let _ = write!(all, "\n{:indent$}{part}{mark}", "");
        (rest, indent) = (rest[part.len()..].trim_start(), 4);
    }
    if !description.is_empty() {
        let _ = write!(all, "\n        {}", description.trim_start());
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_80_columns_no_example_is_wrapped_again_and_no_word_is_lost() {
        fn check(original: &Command, shown: &Command) {
            let words = |command: &Command| {
                let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
                text.split_whitespace().filter(|word| *word != "\\").map(str::to_owned).collect::<Vec<_>>()
            };
            assert_eq!(words(original), words(shown));
            let text = shown.get_after_help().map(ToString::to_string).unwrap_or_default();
            for line in text.lines().filter(|line| line.starts_with("  ") && !line.starts_with("        ")) {
                assert!(line.chars().count() <= 80, "{}: {line}", shown.get_name());
            }
            original.get_subcommands().zip(shown.get_subcommands()).for_each(|(one, other)| check(one, other));
        }
        check(&Cli::command(), &command());
    }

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
