//! Adds the user's `--config`, `--database` or `--db-dir` to the commands that a hint suggests.
//!
//! Invariant: a suggestion is changed only if the result is a valid command line.

#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::OnceLock;

use clap::{ArgMatches, Parser as _};

use crate::args::Cli;

/// The arguments that select outbox files: clap's id, and the flag.
const FLAGS: [(&str, &str); 3] = [("config", "--config"), ("database", "--database"), ("db_dir", "--db-dir")];

/// The flag that the user gave, and its value.
static GIVEN: OnceLock<(&str, String)> = OnceLock::new();

/// Records which of the flags the command line has.
pub(crate) fn remember(matches: &ArgMatches) {
    if let Some((_, inner)) = matches.subcommand() {
        return remember(inner);
    }
    for (id, flag) in FLAGS {
        if let Ok(Some(path)) = matches.try_get_one::<PathBuf>(id) {
            GIVEN.get_or_init(|| (flag, path.display().to_string()));
        }
    }
}

/// Returns `hint` with the recorded flag added to each command in backticks that accepts it.
pub(crate) fn complete(hint: &str) -> String {
    GIVEN.get().map_or_else(|| hint.to_owned(), |(flag, value)| with_flag(hint, flag, value))
}

fn with_flag(hint: &str, flag: &str, value: &str) -> String {
    let accepts = |text: &str| {
        let words: Vec<&str> = text.split(' ').collect();
        // The flags of `init` describe the file to write.
        matches!(words[..], ["litepost", command, ..] if command != "init")
            && !FLAGS.iter().any(|(_, known)| words.contains(known))
            && Cli::try_parse_from(words.iter().chain([&flag, &value])).is_ok()
    };
    let part = |text: &str| if accepts(text) { format!("{text} {flag} {}", quoted(value)) } else { text.to_owned() };
    hint.split('`').map(part).collect::<Vec<_>>().join("`")
}

/// Quotes `text` for a POSIX shell, if it needs it.
pub(crate) fn quoted(text: &str) -> String {
    if !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || "/._-+:@".contains(c)) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}
