//! The commands, whose options are read from the shell completions.

use litepost_testkit::cli::Project;

use super::walk::{Interface, KnownOptions, Response};

pub(super) struct CommandLine;

impl Interface for CommandLine {
    const DRY_RUN: &str = "--dry-run";
    const NO_WAIT: &str = "--wait=0";
    const FORCE: &str = "--force";

    fn list_options(&self, project: &Project) -> KnownOptions {
        let mut known_options = KnownOptions::new();
        // A line is like this: complete -n "…using_subcommand dead; and __fish_seen_subcommand_from list" -l topic …
        for line in project.good(&["completions", "fish"]).lines().filter(|line| line.starts_with("complete")) {
            let word_after = |marker: &str| line.split_once(marker)?.1.split([' ', ';', '"']).next();
            let Some(option) = word_after(" -l ") else { continue };

            let words = [word_after("_using_subcommand "), word_after("and __fish_seen_subcommand_from ")];
            let command = words.into_iter().flatten().collect::<Vec<_>>().join(" ");
            known_options.entry(command).or_default().insert(format!("--{option}"));
        }
        known_options
    }

    fn call(&self, project: &Project, command: &str, arguments: &str) -> Response {
        let words: Vec<&str> = command.split_whitespace().chain(arguments.split_whitespace()).collect();
        let answer = project.litepost(&words);
        Response { has_succeeded: answer.code == 0, output: answer.stdout, messages: answer.stderr }
    }
}
