//! Which outbox files a command is about: one database, or everything a configuration names.
//!
//! Used by every command that takes `--database` or `--config`. Invariant: a command resolves them once, into an
//! [`OutboxSelection`].

mod selection;
mod settings;

use std::path::{Path, PathBuf};
use std::time::Duration;

use litepost_core::HintScope;
use litepost_relay::config::{AppOutbox, Config, LoadPurpose, VariableSources};
use litepost_relay::stores::OutboxLocation;

pub(crate) use self::selection::{OutboxSelection, SelectedOutbox, describe_skipped_file, lasting_error, locations};
pub(crate) use self::settings::{DopplerWait, on_copy_of};
use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::{hints, report};

/// What the arguments name.
pub(crate) enum OutboxSource {
    /// One database.
    Database(OutboxLocation),
    /// A folder of outbox files.
    Folder(PathBuf),
    /// A configuration.
    Config(Box<Config>),
}

impl OutboxArgs {
    /// The value of `--db-dir`, or that of `--database` unless it names a server.
    pub(crate) fn directory_or_file(&self) -> Option<&Path> {
        self.db_dir.as_deref().or_else(|| self.database.as_ref()?.file())
    }

    /// What was named; without arguments the configuration in the working folder. No outbox is opened.
    pub(crate) fn source(&self, purpose: LoadPurpose, scope: &mut HintScope) -> Result<OutboxSource, CommandError> {
        if self.config.is_some() && (self.database.is_some() || self.db_dir.is_some()) {
            return Err(CommandError::user(
                "--config cannot be used with --database or --db-dir",
                "give only one of them; --config selects all of its outbox files",
            ));
        }
        if let Some(folder) = &self.db_dir {
            if !folder.is_dir() {
                return Err(CommandError::user(
                    format!("{} is not a directory", folder.display()),
                    "give the db_dir of an app, or a file with --database",
                ));
            }
            return Ok(OutboxSource::Folder(folder.clone()));
        }
        match &self.database {
            Some(OutboxLocation::File(folder)) if folder.is_dir() => Ok(OutboxSource::Folder(folder.clone())),
            Some(database) => Ok(OutboxSource::Database(database.clone())),
            None => Ok(OutboxSource::Config(Box::new(config(self.config.as_deref(), purpose, scope)?))),
        }
    }

    /// Lists the outboxes, for a command that itself reports the files that cannot be read.
    pub(crate) fn load(&self, purpose: LoadPurpose, scope: &mut HintScope) -> Result<OutboxSelection, CommandError> {
        let source = self.source(purpose, scope)?;
        scope.has_several_outboxes |= matches!(source, OutboxSource::Folder(_));
        OutboxSelection::list(source, scope.clone())
    }

    /// As [`OutboxArgs::load`], for the commands of sqloutbox that know `--db-dir`: beside a configuration a folder is not looked at,
    /// which is told. A file is refused: it is what somebody means.
    pub(crate) fn load_as_sqloutbox(
        &self,
        purpose: LoadPurpose,
        scope: &mut HintScope,
    ) -> Result<OutboxSelection, CommandError> {
        match (&self.config, self.directory_or_file()) {
            (Some(config), Some(folder)) if !folder.is_file() => {
                report::say(&format!("note: {} is ignored because --config is given", folder.display()));
                Self { config: Some(config.clone()), ..Self::default() }.load(purpose, scope)
            }
            _ => self.load(purpose, scope),
        }
    }

    /// Lists the outboxes, and warns of each file that is left out because it cannot be used.
    pub(crate) fn load_usable(
        &self,
        purpose: LoadPurpose,
        scope: &mut HintScope,
    ) -> Result<OutboxSelection, CommandError> {
        let mut selection = self.load(purpose, scope)?;
        selection.skip_unusable();
        Ok(selection)
    }

    /// As [`OutboxArgs::load_usable`], for a command that changes delivery. A file that a flag selects gets its
    /// settings from the default configuration, if that serves it.
    pub(crate) fn load_with_settings(
        &self,
        doppler_wait: DopplerWait,
        scope: &mut HintScope,
    ) -> Result<OutboxSelection, CommandError> {
        let mut selection = self.load_usable(LoadPurpose::Look, scope)?;
        selection.find_settings(None, doppler_wait);
        selection.settings().into_iter().for_each(|config| hints::add_tables(scope, config));
        selection.scope = scope.clone();
        Ok(selection)
    }

    /// As [`OutboxArgs::load_with_settings`], for `--lost`, which also accepts `--database` beside `--config`.
    pub(crate) fn load_for_loss(&self, scope: &mut HintScope) -> Result<OutboxSelection, CommandError> {
        if self.database.is_none() {
            return self.load_with_settings(DopplerWait::Full, scope);
        }

        let mut selection = Self { config: None, ..self.clone() }.load_usable(LoadPurpose::Look, scope)?;
        selection.find_settings(self.config.as_deref(), DopplerWait::Full);
        selection.settings().into_iter().for_each(|config| add_to_scope(config, scope));
        selection.scope = scope.clone();
        Ok(selection)
    }
}

/// The pause between two listings of patterns that match so many files.
pub(crate) fn listing_pause(files: usize) -> Duration {
    const FILES_PER_SECOND: usize = 2_000;
    Duration::from_secs(files.div_ceil(FILES_PER_SECOND).max(1) as u64)
}

/// Whether `value` is a URL or a connection string, well-formed or not, which no message may repeat.
pub(crate) fn may_hold_password(value: &std::ffi::OsStr) -> bool {
    let text = value.to_string_lossy();
    text.contains("://") || text.contains(['@', '=']) && litepost_relay::config::database_path(&text).is_err()
}

/// Loads a configuration; without a name the one in the working folder.
pub(crate) fn config(
    named: Option<&Path>,
    purpose: LoadPurpose,
    scope: &mut HintScope,
) -> Result<Config, CommandError> {
    let config = read_config(named, purpose, DopplerWait::Full)?;
    add_to_scope(&config, scope);
    Ok(config)
}

/// As [`config`], for a command that selects its outboxes otherwise.
pub(crate) fn read_config(
    named: Option<&Path>,
    purpose: LoadPurpose,
    doppler_wait: DopplerWait,
) -> Result<Config, CommandError> {
    let path = match named {
        Some(path) if may_hold_password(path.as_os_str()) && !path.exists() => {
            return Err(CommandError::user(
                "--config names a file, not a URL",
                "set the URL as `database` in that file",
            ));
        }
        Some(path) => path.to_path_buf(),
        // `./` would only lengthen every message.
        None => Config::find(Path::new("."))?.strip_prefix(".").map_or_default(Path::to_path_buf),
    };

    let variables = VariableSources::from_process().with_doppler_timeout(doppler_wait.timeout());
    Ok(Config::load_with(&path, variables, purpose)?)
}

fn add_to_scope(config: &Config, scope: &mut HintScope) {
    hints::add_tables(scope, config);
    scope.has_several_outboxes |= config.apps.len() > 1
        || config.apps.iter().any(|app| app.is_pattern() || matches!(app.outbox, AppOutbox::Folder(_)));
}
