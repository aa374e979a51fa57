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
    let root = reflow_after_help(Cli::command());
    let style = *root.get_styles().get_header();
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);

    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    // Writing into a String cannot fail.
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{style}{heading}:{style:#}");
        for subcommand in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = subcommand.get_about().map_or_default(|text| text.ansi().to_string());
            let _ = writeln!(template, "  {:width$}  {about}", subcommand.get_name());
        }
    }

    let _ = write!(template, "\n{style}Options:{style:#}\n{{options}}{{after-help}}");
    root.help_template(template)
}

/// Joins the lines of each prose paragraph below the options, and wraps the examples, in all subcommands too. The
/// source wraps that text, and clap would wrap each of those lines again.
fn reflow_after_help(command: Command) -> Command {
    let command = command.mut_subcommands(reflow_after_help);
    // The texts have no styles, and `to_string` would search them for some at every start.
    let Some(text) = command.get_after_help().map(|text| text.ansi().to_string()) else { return command };

    let reflow_paragraph = |text: &str| match text.split_once('\n') {
        Some((heading @ ("Example:" | "Examples:"), lines)) => {
            lines.lines().fold(heading.to_owned(), |wrapped_text, line| wrapped_text + &wrap_example(line))
        }
        // A paragraph with indented lines keeps its layout.
        _ if text.contains("\n ") => text.to_owned(),
        _ => text.replace('\n', " "),
    };
    command.after_help(text.split("\n\n").map(reflow_paragraph).collect::<Vec<_>>().join("\n\n"))
}

/// Wraps one line of an example. The command is split into lines that end in `\`, and its description goes below it.
fn wrap_example(line: &str) -> String {
    const WIDTH: usize = 78;
    const MIN_DESCRIPTION_INDENT: usize = 12;
    const CONTINUATION_INDENT: usize = 4;
    const CONTINUATION_MARK: &str = " \\";

    // A description follows its command after two spaces, or has a deeply indented line of its own.
    let text = line.trim_start();
    let source_indent = line.len() - text.len();
    let (command, description) =
        if source_indent >= MIN_DESCRIPTION_INDENT { ("", text) } else { text.split_once("  ").unwrap_or((text, "")) };

    let mut wrapped_text = String::new();
    let mut rest = command;
    let mut indent = source_indent.min(CONTINUATION_INDENT);
    while !rest.is_empty() {
        let can_break_at = |index: &usize| {
            let (before, after) = rest.split_at(*index);
            let is_quoted = ['\'', '"'].iter().any(|quote| before.matches(*quote).count() % 2 == 1);
            let follows_flag = || before.rsplit(' ').next().is_some_and(|word| word.starts_with("--"));
            after.starts_with(' ') && !is_quoted && !follows_flag()
        };
        let indices = rest.char_indices().map(|(index, _)| index);
        let fitting_indices = indices.take_while(|index| indent + index <= WIDTH - CONTINUATION_MARK.len());
        let break_index = if indent + rest.len() <= WIDTH { None } else { fitting_indices.filter(can_break_at).last() };

        let (part, mark) = break_index.map_or((rest, ""), |index| (&rest[..index], CONTINUATION_MARK));
        let _ = write!(wrapped_text, "\n{:indent$}{part}{mark}", "");
        rest = rest[part.len()..].trim_start();
        indent = CONTINUATION_INDENT;
    }

    if !description.is_empty() {
        let _ = write!(wrapped_text, "\n        {}", description.trim_start());
    }
    wrapped_text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_80_columns_no_example_is_wrapped_again_and_no_word_is_lost() {
        fn check(original: &Command, shown: &Command) {
            let words = |command: &Command| {
                let text = command.get_after_help().map_or_default(ToString::to_string);
                text.split_whitespace().filter(|word| *word != "\\").map(str::to_owned).collect::<Vec<_>>()
            };
            assert_eq!(words(original), words(shown));
            let text = shown.get_after_help().map_or_default(ToString::to_string);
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
