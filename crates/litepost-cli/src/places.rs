//! Which outbox files a command is about: one database, or everything a configuration names.
//!
//! Used by every command that takes `--database` or `--config`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use litepost::StoreError;
use litepost::location::PathPattern;
use litepost_relay::config::{AppOutbox, Config, LoadPurpose, OutboxFile};
use litepost_relay::stores::OutboxLocation;

use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::{hints, report};

/// The outboxes that the arguments name.
pub(crate) enum OutboxSelection {
    /// One database.
    Database(OutboxLocation),
    /// The outbox files of a folder, and its databases that cannot be read.
    Folder(Vec<PathBuf>, Vec<PathBuf>),
    /// A configuration.
    Config(Box<Config>),
}

impl OutboxArgs {
    /// The value of `--db-dir`, or that of `--database` unless it names a server.
    pub(crate) fn directory_or_file(&self) -> Option<&Path> {
        self.db_dir.as_deref().or_else(|| self.database.as_ref()?.file())
    }

    /// As [`OutboxArgs::load`], for the commands of sqloutbox that know `--db-dir`: beside a configuration a folder is not looked at,
    /// which is told. A file is refused: it is what somebody means.
    pub(crate) fn load_as_sqloutbox(&self, purpose: LoadPurpose) -> Result<OutboxSelection, CommandError> {
        match (&self.config, self.directory_or_file()) {
            (Some(config), Some(folder)) if !folder.is_file() => {
                report::say(&format!("note: {} is ignored because --config is given", folder.display()));
                Self { config: Some(config.clone()), ..Self::default() }.load(purpose)
            }
            _ => self.load(purpose),
        }
    }

    /// As [`OutboxArgs::load`], without the files that [`OutboxSelection::skip_unusable`] leaves out.
    pub(crate) fn load_usable(&self, purpose: LoadPurpose) -> Result<OutboxSelection, CommandError> {
        let mut place = self.load(purpose)?;
        place.skip_unusable();
        Ok(place)
    }

    /// For `--lost`, where `--database` can select one of a configuration's outboxes: the arguments that select the outboxes, and
    /// those that select their connection settings.
    pub(crate) fn split_off_config(&self) -> (Self, Self) {
        let has_config = || {
            self.config.is_some()
                || config(None, LoadPurpose::Look).is_ok_and(|config| can_have_several_outboxes(&config))
        };
        if self.database.is_some() && has_config() {
            (Self { config: None, ..self.clone() }, Self { config: self.config.clone(), ..Self::default() })
        } else {
            (self.clone(), self.clone())
        }
    }

    /// Loads what was named; without arguments the configuration in the working folder.
    pub(crate) fn load(&self, purpose: LoadPurpose) -> Result<OutboxSelection, CommandError> {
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
            return outboxes_in(folder);
        }
        match &self.database {
            Some(OutboxLocation::File(folder)) if folder.is_dir() => outboxes_in(folder),
            Some(database) => Ok(OutboxSelection::Database(database.clone())),
            None => Ok(OutboxSelection::Config(Box::new(config(self.config.as_deref(), purpose)?))),
        }
    }
}

/// The databases of a folder that hold an outbox, litepost's or sqloutbox's, and those that cannot be read, which may hold one;
/// other files are nobody's business here. There is none before the first event.
fn outboxes_in(folder: &Path) -> Result<OutboxSelection, CommandError> {
    let listed = std::fs::read_dir(folder).map_err(|error| {
        CommandError::user(
            format!("{} cannot be read: {error}", folder.display()),
            "check the path and the permissions",
        )
    })?;
    let mut databases: Vec<PathBuf> = listed
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.extension().is_some_and(|end| end == "db") && path.is_file())
        .collect();
    databases.sort();
    hints::remember_several_outboxes();
    let (mut files, mut unreadable) = (Vec::new(), Vec::new());
    for path in databases {
        match litepost::sqloutbox::is_outbox(&path) {
            Ok(true) => files.push(path),
            Ok(false) => {}
            Err(_) => unreadable.push(path),
        }
    }
    Ok(OutboxSelection::Folder(files, unreadable))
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
pub(crate) fn config(named: Option<&Path>, purpose: LoadPurpose) -> Result<Config, CommandError> {
    let path = match named {
        Some(path) if may_hold_password(path.as_os_str()) && !path.exists() => {
            return Err(CommandError::user(
                "--config names a file, not a URL",
                "set the URL as `database` in that file",
            ));
        }
        Some(path) => path.to_path_buf(),
        // `./` would only lengthen every message.
        None => Config::find(Path::new("."))?.strip_prefix(".").map(Path::to_path_buf).unwrap_or_default(),
    };

    let config = Config::load(&path, purpose)?;
    hints::remember_tables(&config);
    if can_have_several_outboxes(&config) {
        hints::remember_several_outboxes();
    }
    Ok(config)
}

fn can_have_several_outboxes(config: &Config) -> bool {
    config.apps.len() > 1
        || config.apps.iter().any(|app| app.is_pattern() || matches!(app.outbox, AppOutbox::Folder(_)))
}

impl OutboxSelection {
    /// Leaves out, with a warning, the files of a pattern that have no outbox or cannot be read. True if one cannot be read.
    pub(crate) fn skip_unusable(&mut self) -> bool {
        let Self::Config(config) = self else { return false };
        let mut unreadable = false;
        for app in config.apps.iter_mut().filter(|app| app.is_pattern()) {
            for path in app.candidates() {
                let Err(error) = OutboxLocation::of(&path).store().read(|_| Ok(())) else { continue };
                if !error.is_transient() {
                    unreadable |= !matches!(error, StoreError::NotMigrated | StoreError::Missing { .. });
                    report::say(&format!("warning: skipping {}: {error}", path.display()));
                    app.skip_file(path);
                }
            }
        }
        unreadable
    }

    /// The files that match, if `--database` is a pattern. It is an error if there are none.
    pub(crate) fn matches(&self) -> Result<Option<Vec<PathBuf>>, CommandError> {
        let Self::Database(OutboxLocation::File(path)) = self else { return Ok(None) };
        let files = PathPattern::new(Path::new(""), path).map(|pattern| pattern.files());
        if files.as_ref().is_some_and(Vec::is_empty) {
            return Err(CommandError::user(format!("no file matches {}", path.display()), "check the pattern"));
        }
        Ok(files)
    }

    /// The name and the pattern of each configured app that has one.
    pub(crate) fn patterns(&self) -> impl Iterator<Item = (&str, &Path)> {
        let apps = if let Self::Config(config) = self { &config.apps[..] } else { &[] };
        apps.iter().filter_map(|app| match &app.outbox {
            AppOutbox::Database(pattern) if app.is_pattern() => Some((app.name.as_str(), pattern.as_path())),
            _ => None,
        })
    }

    /// The outbox files.
    pub(crate) fn files(&self) -> Vec<OutboxLocation> {
        match self {
            Self::Database(outbox) => vec![outbox.clone()],
            Self::Folder(paths, _) => paths.iter().cloned().map(OutboxLocation::File).collect(),
            Self::Config(config) => {
                let mut outboxes: Vec<OutboxLocation> = config.files().iter().map(OutboxFile::location).collect();
                outboxes.dedup();
                outboxes
            }
        }
    }

    /// The outbox files, each with its destinations if they are known.
    pub(crate) fn each_outbox(&self) -> Vec<(OutboxLocation, Option<OutboxFile>)> {
        match self {
            Self::Config(config) => config.files().into_iter().map(|file| (file.location(), Some(file))).collect(),
            _ => self.files().into_iter().map(|location| (location, None)).collect(),
        }
    }

    /// The databases of a folder of which nobody can say whether they hold an outbox: for commands that check files.
    pub(crate) fn unreadable(&self) -> &[PathBuf] {
        match self {
            Self::Folder(_, unreadable) => unreadable,
            _ => &[],
        }
    }

    /// The outbox files with their destinations; none are known for a bare database.
    pub(crate) fn outboxes(&self) -> Vec<OutboxFile> {
        match self {
            Self::Database(_) | Self::Folder(..) => Vec::new(),
            Self::Config(config) => config.files(),
        }
    }
}
