//! Builds the scope in which a command shows its hints: from its arguments, and then from the configuration that it loads.

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use clap::ArgMatches;
use litepost_core::{DbDirTest, HintScope, OutboxFlag};
use litepost_relay::config::{AppOutbox, Config, LoadPurpose, is_pattern};
use litepost_relay::stores::OutboxLocation;

use crate::args::SourceOrTarget;
use crate::places::{self, DopplerWait};

/// The scope that repeats the `--config`, `--database` or `--db-dir` of a command line.
pub(crate) fn scope_of(matches: &ArgMatches) -> HintScope {
    if let Some((_, subcommand_matches)) = matches.subcommand() {
        return scope_of(subcommand_matches);
    }

    // The type of the value differs between commands.
    let value_of = |id| match (matches.try_get_one(id), matches.try_get_one::<PathBuf>(id), matches.try_get_one(id)) {
        (Ok(Some(OutboxLocation::File(path))), ..)
        | (_, Ok(Some(path)), _)
        | (.., Ok(Some(SourceOrTarget::Source(path)))) => Some(path.display().to_string()),
        _ => None,
    };
    let to_database_flag = |name: String| match Path::new(&name) {
        path if is_pattern(path) => OutboxFlag::Pattern(name),
        path if path.exists() => OutboxFlag::Database(name),
        _ => OutboxFlag::MissingFile(name),
    };
    // The name of an outbox in PostgreSQL lacks the password and options that a command needs.
    let has_url = matches!(matches.try_get_one::<OutboxLocation>("database"), Ok(Some(url)) if url.file().is_none());
    let selection = (value_of("config").map(OutboxFlag::Config))
        .or_else(|| value_of("database").map(to_database_flag))
        .or_else(|| has_url.then(|| OutboxFlag::Database("postgres://...".into())))
        .or_else(|| value_of("db_dir").map(OutboxFlag::Directory));

    // Few hints depend on it. The suggested command would consult the default configuration too.
    let default_db_dirs =
        LazyLock::new(|| Some(db_dirs_of(&places::read_config(None, LoadPurpose::Look, DopplerWait::Brief).ok()?)));
    let has_db_dir_flag = matches!(selection, Some(OutboxFlag::Directory(_)));
    let is_in_db_dir = move |path: &str| default_db_dirs.as_ref().map_or(has_db_dir_flag, |known| is_in(known, path));

    HintScope {
        has_several_outboxes: matches!(selection, Some(OutboxFlag::Pattern(_))),
        is_in_db_dir: Some(DbDirTest(Arc::new(is_in_db_dir))),
        selection,
        ..HintScope::default()
    }
}

/// Tells `scope` which files are the tables of a `db_dir`.
pub(crate) fn add_tables(scope: &mut HintScope, config: &Config) {
    let db_dirs = db_dirs_of(config);
    scope.is_in_db_dir = Some(DbDirTest(Arc::new(move |path| is_in(&db_dirs, path))));
}

/// Whether `--database` is a pattern. Few commands accept one, so no single command selects the same files.
pub(crate) fn is_pattern_given(scope: &HintScope) -> bool {
    matches!(scope.selection, Some(OutboxFlag::Pattern(_)))
}

/// The value of `--config`.
pub(crate) fn given_config(scope: &HintScope) -> Option<&Path> {
    if let Some(OutboxFlag::Config(path)) = &scope.selection { Some(Path::new(path)) } else { None }
}

fn db_dirs_of(config: &Config) -> Vec<PathBuf> {
    let directories = config.apps.iter().filter_map(|app| match &app.outbox {
        AppOutbox::Folder(directory) => Some(directory.clone()),
        AppOutbox::Database(_) => None,
    });
    directories.collect()
}

/// Whether `path` is one of `db_dirs`, or a file in one.
fn is_in(db_dirs: &[PathBuf], path: &str) -> bool {
    // The file itself may be a link, so only its directory is resolved.
    let path = Path::new(path);
    let directory = if path.is_dir() { path } else { litepost::location::directory(path) };
    let Ok(directory) = directory.canonicalize() else { return false };
    db_dirs.iter().any(|db_dir| Path::new(".").join(db_dir).canonicalize().is_ok_and(|db_dir| db_dir == directory))
}
