//! `litepost man`: the manual page, from the same types as `--help`.

use clap::Args;
use litepost_core::hint;

use crate::failure::CommandError;
use crate::output;

const EXAMPLES: &str = "\
Examples:
  litepost man > /usr/local/share/man/man1/litepost.1
  litepost man enqueue > /usr/local/share/man/man1/litepost-enqueue.1";

/// Print the manual page.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ManCommand {
    /// Print the page for this command
    command: Option<String>,
}

/// Prints it.
pub(crate) fn run(command: &ManCommand, mut root: clap::Command) -> Result<(), CommandError> {
    root.build();
    let page = match &command.command {
        None => root,
        Some(name) => match root.find_subcommand(name).filter(|found| !found.is_hide_set()) {
            Some(found) => found.clone(),
            None => {
                return Err(CommandError::user(
                    format!("there is no command {name:?}"),
                    hint!("run `litepost --help` to list the commands"),
                ));
            }
        },
    };
    let mut text = Vec::new();
    clap_mangen::Man::new(page).render(&mut text).map_err(|error| {
        CommandError::unexpected(format!("cannot render the manual page: {error}"), "report this as a bug")
    })?;
    output::bytes(&text)
}
