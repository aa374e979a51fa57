//! `litepost completions`: what a shell needs to complete the command line.

use clap::Args;
use clap_complete::Shell;

use crate::failure::CommandError;
use crate::output;

const EXAMPLES: &str = "\
Examples:
  litepost completions bash > /etc/bash_completion.d/litepost
  litepost completions fish > ~/.config/fish/completions/litepost.fish";

/// Print completions for a shell.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CompletionsCommand {
    /// The shell
    shell: Shell,
}

/// Prints them.
pub(crate) fn run(command: &CompletionsCommand, mut root: clap::Command) -> Result<(), CommandError> {
    let mut text = Vec::new();
    clap_complete::generate(command.shell, &mut root, "litepost", &mut text);
    output::bytes(&text)
}
