//! Completes the commands that a hint suggests with the user's `--config`, `--database` or `--db-dir`.
//!
//! Invariant: a suggestion is changed only if the result is a valid command line.

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use clap::{ArgMatches, Command};
use litepost_relay::stores::OutboxLocation;
use litepost_store::StoreError;
pub(crate) use litepost_store::text::quoted;

use crate::args::SourceOrTarget;

/// Builds the parser that validates suggestions.
type ParserFactory = fn() -> Command;

/// The arguments that select outbox files: clap's id, and the flag.
const FLAGS: [(&str, &str); 3] = [("config", "--config"), ("database", "--database"), ("db_dir", "--db-dir")];

/// The flag that the user gave, its value, and the parser.
static GIVEN: OnceLock<(&str, String, ParserFactory)> = OnceLock::new();

static PARSER: OnceLock<ParserFactory> = OnceLock::new();

/// The destination that the command line names.
static DESTINATION: OnceLock<String> = OnceLock::new();

/// Records the destination and which of the flags the command line has.
pub(crate) fn remember(matches: &ArgMatches, parser: ParserFactory) {
    if let Some((_, inner)) = matches.subcommand() {
        return remember(inner, parser);
    }
    PARSER.get_or_init(|| parser);
    if let Ok(Some(name)) = matches.try_get_one::<String>("destination") {
        DESTINATION.get_or_init(|| name.clone());
    }
    for (id, flag) in FLAGS {
        let value = match (
            matches.try_get_one::<OutboxLocation>(id),
            matches.try_get_one::<PathBuf>(id),
            matches.try_get_one::<SourceOrTarget>(id),
        ) {
            (Ok(Some(OutboxLocation::File(path))), ..)
            | (_, Ok(Some(path)), _)
            | (.., Ok(Some(SourceOrTarget::Source(path)))) => path.display().to_string(),
            // The name of an outbox in PostgreSQL lacks the password and options that a command needs.
            #[cfg(feature = "postgres")]
            (Ok(Some(_)), ..) => "postgres://...".to_owned(),
            _ => continue,
        };
        GIVEN.get_or_init(|| (flag, value, parser));
    }
}

/// Returns `hint` with the recorded flag added to each command in backticks that accepts it.
pub(crate) fn complete(hint: &str) -> String {
    GIVEN.get().map_or_else(|| hint.to_owned(), |(flag, value, parser)| with_flag(hint, flag, value, *parser))
}

/// Returns `hint` with each of its commands restricted to one `database`, if that is a file.
pub(crate) fn for_database(hint: &str, database: &str) -> String {
    // The name of an outbox in PostgreSQL lacks its password, and parsing it would replace the registered URL.
    let parser = PARSER.get().filter(|_| OutboxLocation::of(Path::new(database)).file().is_some());
    parser.map_or_else(|| hint.to_owned(), |parser| with_flag(hint, "--database", database, *parser))
}

/// The error's hint, for the destination that the command line names.
pub(crate) fn of(error: &StoreError) -> String {
    DESTINATION.get().map_or_else(|| error.hint().to_owned(), |name| error.hint_for(name))
}

fn with_flag(hint: &str, flag: &str, value: &str, parser: ParserFactory) -> String {
    // With a mistyped path, `migrate` would create a database that nothing uses.
    let is_missing_file = flag == "--database" && !OutboxLocation::of(Path::new(value)).exists();
    let accepts = |text: &str| {
        let words: Vec<&str> = text.split(' ').collect();
        // The flags of `init` describe the file to write.
        matches!(words[..], ["litepost", command, ..] if command != "init")
            && !(words[1] == "migrate" && is_missing_file)
            && !FLAGS.iter().any(|(_, known)| words.contains(known))
            && parser().try_get_matches_from(words.iter().chain([&flag, &value])).is_ok()
    };
    let part = |text: &str| if accepts(text) { format!("{text} {flag} {}", quoted(value)) } else { text.to_owned() };
    hint.split('`').map(part).collect::<Vec<_>>().join("`")
}
