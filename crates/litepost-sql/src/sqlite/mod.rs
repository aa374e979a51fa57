//! Another SQLite file.

pub mod errors;
mod opened;

use std::path::PathBuf;

use litepost::location::{PathPattern, database_path};
use litepost_connect::settings::{self, SinkConfigError, SinkSettings};
use litepost_connect::url_options::{Replacements, UrlOptions};
use litepost_engine::warning::ConnectionWarning;
use serde::Deserialize;

pub use self::opened::OpenedFiles;

/// `[app.N.db.D.connection]` of a sqlite destination.
#[derive(Clone, Debug, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Connection")]
pub struct Database {
    /// Database file, relative to the configuration file, or a `sqlite:///` or `file:` URL.
    pub path: PathBuf,
    /// Create the file if it does not exist.
    #[serde(default)]
    pub create: bool,
    /// Enforce foreign keys for the delivered statements. If unset, they are not enforced, and a table with a cascade to another
    /// one waits until you set it.
    pub foreign_keys: Option<bool>,
}

impl Database {
    /// Reads the `connection` table, and resolves its path.
    pub fn new(settings: &SinkSettings) -> Result<Self, SinkConfigError> {
        let database: Self = settings::connection(settings)?;

        let path_error =
            |reason: &dyn std::fmt::Display| SinkConfigError::new("connection.path", format!("is invalid: {reason}"));
        let path = PathBuf::from(database_path(&database.path.to_string_lossy()).map_err(|error| path_error(&error))?);
        if PathPattern::new(&settings.base_dir, &path).is_some() {
            return Err(path_error(&"it is a pattern, but a destination is a single file"));
        }

        Ok(Self { path: settings::path(settings, &path, "connection.path")?, ..database })
    }
}

/// Checks the options of a `path` that is a URL. See [`UrlOptions`] for `ignored` and the result.
pub fn check_url_options(
    settings: &SinkSettings,
    ignored: Replacements<'_>,
) -> Result<Vec<ConnectionWarning>, SinkConfigError> {
    const REFUSED: Replacements<'_> = &[
        (&["mode=memory", "mode=ro", "immutable", "vfs"], "the relay writes to the file itself; remove it"),
        (&["key", "hexkey", "password"], "encrypted databases are not supported"),
    ];

    // In a plain path, a `?` is part of the name.
    let is_url = |text: &&str| database_path(text).is_ok_and(|path| path != *text);
    let url = settings.connection.get("path").and_then(|path| path.as_str()).filter(is_url);

    // SQLAlchemy's `uri=true` only says that the rest is a `file:` URL.
    UrlOptions { honoured: &["uri"], refused: REFUSED, ignored }.check("path", url)
}
