//! Finds the configuration of selected files: their settings if a flag selects them, and their connections on demand.
//!
//! Invariant: a configuration that cannot be loaded never blocks `--database` or `--db-dir`.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use litepost_core::{HintScope, hint};
use litepost_relay::config::{App, AppOutbox, Config, ConfigError, LoadPurpose, OnCopy, OutboxFile, Severity};
use litepost_relay::stores::OutboxLocation;

use crate::failure::CommandError;
use crate::output::harmless;
use crate::report;

const BRIEF_DOPPLER_WAIT: Duration = Duration::from_secs(3);

/// How long a command whose outboxes a flag selects waits for the variables of a configuration.
#[derive(Clone, Copy, Default)]
pub(crate) enum DopplerWait {
    /// Through all attempts, because the command could destroy or repeat events without its settings.
    #[default]
    Full,
    Brief,
    /// For what is left of the command's own timeout, but at least briefly.
    Within {
        began_at: Instant,
        timeout: Duration,
    },
}

impl DopplerWait {
    pub(super) fn timeout(self) -> Option<Duration> {
        match self {
            Self::Full => None,
            Self::Brief => Some(BRIEF_DOPPLER_WAIT),
            Self::Within { began_at, timeout } => {
                Some(timeout.saturating_sub(began_at.elapsed()).max(BRIEF_DOPPLER_WAIT))
            }
        }
    }
}

/// The `on_copy` of an outbox in the configuration at `config_path`, or else in the default one.
pub(crate) fn on_copy_of(location: &OutboxLocation, config_path: Option<&Path>) -> OnCopy {
    FlagSettings::load(config_path, Some(location), DopplerWait::Brief)
        .file_at(location)
        .map_or_default(|file| file.on_copy)
}

/// The configuration that may serve the files that `--database` or `--db-dir` selects.
#[derive(Default)]
pub(super) enum FlagSettings {
    #[default]
    Absent,
    /// One that cannot be loaded.
    Broken {
        path: PathBuf,
        /// Its first error. `litepost check` may not find that, because it waits longer for Doppler.
        cause: Option<String>,
    },
    Loaded {
        config: Box<Config>,
        files_by_real_name: HashMap<OutboxLocation, OutboxFile>,
    },
}

impl FlagSettings {
    /// Loads the configuration at `path`, or else that of the working folder. `database` is the flag's value.
    pub(super) fn load(path: Option<&Path>, database: Option<&OutboxLocation>, doppler_wait: DopplerWait) -> Self {
        let Some(path) = path.map(Path::to_owned).or_else(|| Config::find(Path::new("")).ok()) else {
            return Self::Absent;
        };
        let config = match load_config(&path, LoadPurpose::Look, database, doppler_wait) {
            Ok(config) => config,
            Err(failure) => return Self::Broken { path, cause: first_error(&failure) },
        };

        // Reversed, so that the first app of a shared file is kept.
        let files = config.apps.iter().rev().flat_map(App::files_by_name);
        let files_by_real_name = files.map(|file| (real_name(&file.location), file)).collect();
        Self::Loaded { config: Box::new(config), files_by_real_name }
    }

    pub(super) fn config(&self) -> Option<&Config> {
        if let Self::Loaded { config, .. } = self { Some(config) } else { None }
    }

    pub(super) fn broken_path(&self) -> Option<&Path> {
        if let Self::Broken { path, .. } = self { Some(path) } else { None }
    }

    /// The configuration of the outbox at `location`, however the two paths are spelled, and whichever role connects.
    pub(super) fn file_at(&self, location: &OutboxLocation) -> Option<OutboxFile> {
        let Self::Loaded { files_by_real_name, .. } = self else { return None };
        let file = files_by_real_name.get(&real_name(location));
        file.or_else(|| find_for_other_role(files_by_real_name.values(), location)).cloned()
    }

    /// Warns with `consequence` that the configuration does not have the outbox at `url`.
    pub(super) fn warn_of_unknown_url(&self, url: &OutboxLocation, consequence: &str) {
        let Self::Loaded { config, files_by_real_name } = self else { return };
        let configured_urls =
            files_by_real_name.values().map(|file| &file.location).filter(|other| other.file().is_none());

        let hint = match configured_urls.min() {
            Some(configured) => {
                format!("if it is the configured {configured}, leave out --database, or write the URL in that way")
            }
            None => "if the outbox has a configuration, select it with --config instead of --database".to_owned(),
        };
        let message = format!("the settings of {} do not apply to {url}, so {consequence}", config.source.name());
        report::warning(&harmless(&message), &harmless(&hint));
    }

    pub(super) fn warn_if_broken(&self, consequence: &str) {
        // A missing path may be a URL with a password.
        if let Self::Broken { path, cause } = self
            && path.exists()
        {
            let path = path.to_string_lossy();
            let cause = cause.as_ref().map_or_default(|error| format!("\n  cause: {error}"));
            let hint = hint!("run `litepost check --config {path}` to see why").render(&HintScope::default());
            report::warning(&format!("{path} cannot be loaded, so {consequence}{cause}"), &hint);
        }
    }
}

/// A configuration's files by app and path, with resolved connections. They are loaded once, when a command needs them.
#[derive(Default)]
pub(super) struct ConnectedFiles(OnceCell<Option<FilesByApp>>);

type FilesByApp = HashMap<(String, OutboxLocation), OutboxFile>;

impl ConnectedFiles {
    /// Only the first call returns the configuration's own error.
    pub(super) fn load(
        &self,
        path: &Path,
        database: Option<&OutboxLocation>,
        doppler_wait: DopplerWait,
    ) -> Result<&FilesByApp, CommandError> {
        let mut load_failure = None;
        let files = self.0.get_or_init(|| {
            let config = load_config(path, LoadPurpose::Deliver, database, doppler_wait)
                .map_err(|failure| load_failure = Some(failure))
                .ok()?;
            let files = config.apps.iter().flat_map(App::files_by_name);
            Some(files.map(|file| ((file.app.clone(), file.location.clone()), file)).collect())
        });

        let repeated_failure =
            || CommandError::user("the configuration cannot be loaded", hint!("run `litepost check`"));
        files.as_ref().ok_or_else(|| load_failure.unwrap_or_else(repeated_failure))
    }

    pub(super) fn has_failed(&self) -> bool {
        self.0.get().is_some_and(Option::is_none)
    }
}

/// Loads a configuration, and keeps the password and options of a URL that `--database` gives for the same outbox.
fn load_config(
    path: &Path,
    purpose: LoadPurpose,
    database: Option<&OutboxLocation>,
    doppler_wait: DopplerWait,
) -> Result<Config, CommandError> {
    let config = super::read_config(Some(path), purpose, doppler_wait)?;

    for app in &config.apps {
        if let (AppOutbox::Database(configured), Some(given)) = (&app.outbox, database) {
            configured.share_with(given);
        }
    }
    Ok(config)
}

fn first_error(failure: &CommandError) -> Option<String> {
    let CommandError::Config(error) = failure else { return None };
    let ConfigError::Invalid { problems, .. } = &**error else { return None };
    problems.iter().find(|problem| problem.severity == Severity::Error).map(|problem| problem.message.clone())
}

/// The outbox in PostgreSQL that differs from `location` only in the role of its URL. Each role can have a schema of its own, so
/// this connects to compare their ids.
fn find_for_other_role<'a>(
    files: impl Iterator<Item = &'a OutboxFile>,
    location: &OutboxLocation,
) -> Option<&'a OutboxFile> {
    let read_id = |location: &OutboxLocation| Some(location.store().read(|snapshot| snapshot.identity()).ok()?.origin);
    let address = without_role(location)?;

    let mut candidates = files.filter(|file| without_role(&file.location) == Some(address)).peekable();
    candidates.peek()?;
    let id = read_id(location)?;
    candidates.find(|file| read_id(&file.location).is_some_and(|other_id| other_id == id))
}

/// The servers, the database and the search path in the name of an outbox in PostgreSQL.
fn without_role(location: &OutboxLocation) -> Option<&str> {
    // A role's name may contain `@`, as in some clouds.
    location.as_ref().to_str()?.strip_prefix("postgres://")?.rsplit('@').next()
}

fn real_name(location: &OutboxLocation) -> OutboxLocation {
    location.file().map_or_else(|| location.clone(), |path| OutboxLocation::File(litepost::location::real(path)))
}
