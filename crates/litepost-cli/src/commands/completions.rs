//! `litepost completions`: what a shell needs to complete the command line.

use clap::Args;
use clap_complete::Shell;

use crate::failure::Failure;
use crate::output;

const EXAMPLES: &str = "\
Examples:
  litepost completions bash > /etc/bash_completion.d/litepost
  litepost completions fish > ~/.config/fish/completions/litepost.fish";

/// Print completions for a shell.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Completions {
    /// The shell
    shell: Shell,
}

/// Prints them.
pub(crate) fn run(command: &Completions, mut root: clap::Command) -> Result<(), Failure> {
    let mut text = Vec::new();
    clap_complete::generate(command.shell, &mut root, "litepost", &mut text);
    output::bytes(&text)
}
