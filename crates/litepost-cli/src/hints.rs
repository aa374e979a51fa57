//! Completes the commands that a hint suggests with the user's `--config`, `--database` or `--db-dir`, or with the file that it is about.
//!
//! Invariant: a suggestion is changed only if the result is a valid command line.

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::{ArgMatches, Command};
use litepost::location::is_postgres;
use litepost_relay::config::{AppOutbox, Config, LoadPurpose, is_pattern};
use litepost_relay::stores::OutboxLocation;
use litepost_store::StoreError;
use litepost_store::hints::{extend_commands, flag_with_value, for_file, for_table, has_flag, is_loss_recovery};
pub(crate) use litepost_store::text::quoted;
use parking_lot::Mutex;

use crate::args::SourceOrTarget;
use crate::places::{self, DopplerWait};

/// Builds the parser that validates suggestions.
type ParserFactory = fn() -> Command;

/// The arguments that select outbox files: clap's id, and the flag.
const OUTBOX_FLAGS: [(&str, &str); 3] = [("config", "--config"), ("database", "--database"), ("db_dir", "--db-dir")];

/// The flag that the user gave, its value, and the parser.
static GIVEN_OUTBOX_FLAG: OnceLock<(&str, String, ParserFactory)> = OnceLock::new();

static PARSER_FACTORY: OnceLock<ParserFactory> = OnceLock::new();

/// The destination that the command line names.
static GIVEN_DESTINATION: OnceLock<String> = OnceLock::new();

/// Whether the command has loaded a directory, or a configuration that can have several outboxes.
static HAS_SEVERAL_OUTBOXES: AtomicBool = AtomicBool::new(false);

/// The `db_dir` of each app in the configuration that was loaded last; `None` before the first.
static DB_DIRS: Mutex<Option<Vec<PathBuf>>> = Mutex::new(None);

/// Records the destination that the command line names, and its flag that selects outboxes, for later hints.
/// Those repeat the flag in the commands that they suggest, and use `build_parser` to check that the result is valid.
pub(crate) fn remember_arguments(matches: &ArgMatches, build_parser: ParserFactory) {
    if let Some((_, subcommand_matches)) = matches.subcommand() {
        return remember_arguments(subcommand_matches, build_parser);
    }

    PARSER_FACTORY.get_or_init(|| build_parser);
    if let Ok(Some(name)) = matches.try_get_one::<String>("destination") {
        GIVEN_DESTINATION.get_or_init(|| name.clone());
    }

    for (id, flag) in OUTBOX_FLAGS {
        // The type of the value differs between commands.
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
        GIVEN_OUTBOX_FLAG.get_or_init(|| (flag, value, build_parser));
    }
}

/// Records that a suggested command without a file could act on several.
pub(crate) fn remember_several_outboxes() {
    HAS_SEVERAL_OUTBOXES.store(true, Ordering::Relaxed);
}

/// Records which files are the tables of a `db_dir`.
pub(crate) fn remember_tables(config: &Config) {
    *DB_DIRS.lock() = Some(db_dirs_of(config));
}

fn db_dirs_of(config: &Config) -> Vec<PathBuf> {
    let directories = config.apps.iter().filter_map(|app| match &app.outbox {
        AppOutbox::Folder(directory) => Some(directory.clone()),
        AppOutbox::Database(_) => None,
    });
    directories.collect()
}

/// Whether `path` is a `db_dir`, or a file in one. A command that has loaded no configuration consults the default one,
/// as the suggested command would. Without that too, only `--db-dir` shows it.
fn is_in_db_dir(path: &str) -> bool {
    let load_default = || {
        let config = places::read_config(None, LoadPurpose::Look, DopplerWait::Brief).ok()?;
        Some(db_dirs_of(&config))
    };
    let remembered_directories = DB_DIRS.lock().clone();
    let Some(directories) = remembered_directories.or_else(load_default) else {
        return GIVEN_OUTBOX_FLAG.get().is_some_and(|(flag, ..)| *flag == "--db-dir");
    };

    // The file itself may be a link, so only its directory is resolved.
    let path = Path::new(path);
    let directory = if path.is_dir() { path } else { litepost::location::directory(path) };
    let Ok(directory) = directory.canonicalize() else { return false };
    directories.iter().any(|db_dir| Path::new(".").join(db_dir).canonicalize().is_ok_and(|db_dir| db_dir == directory))
}

/// The value of `--config`.
pub(crate) fn given_config() -> Option<&'static Path> {
    GIVEN_OUTBOX_FLAG.get().filter(|(flag, ..)| *flag == "--config").map(|(_, path, _)| Path::new(path))
}

/// Whether the command line can select more than one outbox.
pub(crate) fn has_several_outboxes() -> bool {
    HAS_SEVERAL_OUTBOXES.load(Ordering::Relaxed) || is_pattern_given()
}

/// Whether `--database` is a pattern. Few commands accept one, so no single command selects the same files.
pub(crate) fn is_pattern_given() -> bool {
    GIVEN_OUTBOX_FLAG.get().is_some_and(|(flag, value, _)| *flag == "--database" && is_pattern(Path::new(value)))
}

/// Returns `hint` with the user's `--config`, `--database` or `--db-dir` added to each command in backticks that
/// accepts it.
pub(crate) fn complete(hint: &str) -> String {
    GIVEN_OUTBOX_FLAG
        .get()
        .map_or_else(|| hint.to_owned(), |(flag, value, build_parser)| with_flag(hint, flag, value, *build_parser))
}

/// Adds `--database OUTBOX` to the commands in `hint` that act on one file, if `outbox` is one of several SQLite files.
pub(crate) fn for_outbox(hint: &str, outbox: &str) -> String {
    if !has_several_outboxes() || is_postgres(Path::new(outbox)) {
        return hint.to_owned();
    }

    // Few hints differ for a table, and finding out whether the file is one can load a configuration.
    let file_hint = for_file(hint, outbox);
    let table_hint = for_table(hint, outbox);
    let hint_with_database = if table_hint != file_hint && is_in_db_dir(outbox) { table_hint } else { file_hint };

    // With `--lost`, a command also needs the destination's connection settings, so append the user's `--config`.
    extend_commands(&hint_with_database, |words| {
        let (flag, config_path, _parser) = GIVEN_OUTBOX_FLAG.get().filter(|(flag, ..)| *flag == "--config")?;
        let needs_config = has_flag(words, &["--lost"]) && !has_flag(words, &[flag]);
        needs_config.then(|| flag_with_value(flag, config_path))
    })
}

/// Returns `hint` with every command restricted to the file `database`. This suits a replica's source, which needs no configuration.
pub(crate) fn for_database(hint: &str, database: &str) -> String {
    // The name of an outbox in PostgreSQL lacks its password.
    let build_parser = PARSER_FACTORY.get().filter(|_| !is_postgres(Path::new(database)));
    build_parser.map_or_else(|| hint.to_owned(), |build_parser| with_flag(hint, "--database", database, *build_parser))
}

/// The error's hint, for the destination that the command line names.
pub(crate) fn for_error(error: &StoreError) -> String {
    GIVEN_DESTINATION.get().map_or_else(|| error.hint().to_owned(), |name| error.hint_for(name))
}

/// Returns `hint` with `flag` and `value` added to each command in backticks that selects no outbox yet, and that the
/// parser accepts with them.
fn with_flag(hint: &str, flag: &str, value: &str, build_parser: ParserFactory) -> String {
    // With a mistyped path, `migrate` would create a database that nothing uses.
    let is_missing_file = flag == "--database" && !is_postgres(Path::new(value)) && !Path::new(value).exists();
    extend_commands(hint, |words| {
        let subcommand = words.get(1)?;
        // The parser would refuse this placeholder.
        let arguments = words.iter().map(|word| if word == "AGE" { "1d" } else { word });

        // The flags of `init` describe the file to write.
        let is_accepted = subcommand != "init"
            && !(subcommand == "migrate" && is_missing_file)
            && !(is_loss_recovery(words) && flag != "--config" && is_in_db_dir(value))
            && !has_flag(words, &OUTBOX_FLAGS.map(|(_, outbox_flag)| outbox_flag))
            && build_parser().try_get_matches_from(arguments.chain([&*format!("{flag}={value}")])).is_ok();
        is_accepted.then(|| flag_with_value(flag, value))
    })
}
