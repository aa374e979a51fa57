//! Reading a sink's `connection` table into its own type, with errors that name the key.
//!
//! Called by every sink's `build`. Invariant: an unknown key is an error, never ignored.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::de::DeserializeOwned;

use crate::pem::{self, PemError};

/// The configuration of one destination as its sink sees it. Its `Debug` shows no value of `connection` or `options`.
#[derive(Clone)]
pub struct SinkSettings {
    /// The destination's full name, `app.name`.
    pub destination: Arc<str>,
    /// Folder of the configuration file: what relative paths are relative to.
    pub base_dir: PathBuf,
    /// The `connection` table, `${VAR}` already resolved.
    pub connection: toml::Table,
    /// The destination's own keys beside `connection` that the sink type understands (`dedupe`, `auto_schema` …).
    pub options: toml::Table,
    /// `tables` of a SQL target, with their overrides.
    pub tables: BTreeMap<String, toml::Table>,
}

impl fmt::Debug for SinkSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SinkSettings")
            .field("destination", &self.destination)
            .field("connection", &self.connection.keys().collect::<Vec<_>>())
            .field("options", &self.options.keys().collect::<Vec<_>>())
            .field("tables", &self.tables)
            .finish_non_exhaustive()
    }
}

/// Why a destination's settings were refused.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct SinkConfigError {
    /// The key within the destination's table, `connection.path` for example; empty when it concerns the whole.
    pub key: String,
    /// What is wrong and what would be right.
    pub message: String,
}

impl SinkConfigError {
    /// An error about one key.
    pub fn new(key: impl Into<String>, message: impl Into<String>) -> Self {
        Self { key: key.into(), message: message.into() }
    }
}

/// The `connection` table as `T` (which denies unknown fields).
pub fn connection<T: DeserializeOwned>(settings: &SinkSettings) -> Result<T, SinkConfigError> {
    table(&settings.connection, "connection")
}

/// The keys beside `connection` as `T` (which denies unknown fields).
pub fn options<T: DeserializeOwned>(settings: &SinkSettings) -> Result<T, SinkConfigError> {
    table(&settings.options, "")
}

fn table<T: DeserializeOwned>(table: &toml::Table, key: &str) -> Result<T, SinkConfigError> {
    toml::Value::Table(table.clone()).try_into().map_err(|e: toml::de::Error| unreadable(&e, key))
}

/// The error with the key it is about. The reader keeps the key for its own text only, as a last line.
pub fn unreadable(error: &toml::de::Error, above: &str) -> SinkConfigError {
    let text = error.to_string();
    let below = text.lines().find_map(|line| line.strip_prefix("in `")?.strip_suffix('`'));
    let key =
        [Some(above).filter(|above| !above.is_empty()), below].into_iter().flatten().collect::<Vec<_>>().join(".");
    let message = error.message();
    let missing = message.strip_prefix("missing field `").and_then(|rest| rest.strip_suffix('`'));
    SinkConfigError::new(key, missing.map_or_else(|| plain(message), |field| format!("requires {field}")))
}

/// What serde says of a wrong type, in the words that the rest of the configuration has.
fn plain(message: &str) -> String {
    let rest = message.strip_prefix("invalid type: ").or_else(|| message.strip_prefix("invalid value: "));
    let Some((found, expected)) = rest.and_then(|rest| rest.split_once(", expected ")) else {
        return message.to_owned();
    };
    let expected = match expected {
        "u8" | "u16" | "u32" | "u64" | "usize" => "a non-negative integer",
        "path string" => "a path",
        "a boolean" => "true or false",
        "a sequence" => "a list",
        "a map" => "a table",
        other => other,
    };
    let value = |kind: &str| found.strip_prefix(kind)?.strip_prefix(" `")?.strip_suffix('`');
    let found = match (found, found.strip_prefix("string ")) {
        (_, Some(text)) => format!("the string {text}"),
        ("sequence", _) => "a list".to_owned(),
        ("map", _) => "a table".to_owned(),
        _ => match (value("integer").or_else(|| value("floating point")), value("boolean")) {
            (Some(number), _) => format!("the number {number}"),
            (_, Some(word)) => word.to_owned(),
            _ => found.to_owned(),
        },
    };
    format!("expected {expected}, found {found}")
}

/// `path`, relative to the folder of the configuration file.
pub fn path(settings: &SinkSettings, path: &Path, key: &str) -> Result<PathBuf, SinkConfigError> {
    if path.as_os_str().is_empty() {
        return Err(SinkConfigError::new(key, "must not be empty; set it to a file path"));
    }
    Ok(settings.base_dir.join(path))
}

/// Checks numbers of the connection: each at least 1, and at most its bound where it has one.
pub fn within<'a>(numbers: impl IntoIterator<Item = (&'a str, u64, Option<u64>)>) -> Result<(), SinkConfigError> {
    for (key, value, most) in numbers {
        let message = match most {
            Some(most) if value == 0 || value > most => format!("must be between 1 and {most}"),
            None if value == 0 => "must be at least 1".to_owned(),
            _ => continue,
        };
        return Err(SinkConfigError::new(format!("connection.{key}"), message));
    }
    Ok(())
}

/// A file that the connection names, relative to the folder of the configuration file.
pub fn file(settings: &SinkSettings, given: Option<&Path>, key: &str) -> Result<Option<PathBuf>, SinkConfigError> {
    given.map(|given| path(settings, given, &format!("connection.{key}"))).transpose()
}

/// `tls_root_cert`. Fails if the file has no certificate.
pub fn tls_root_cert(settings: &SinkSettings, given: Option<&Path>) -> Result<Option<PathBuf>, SinkConfigError> {
    let path = file(settings, given, "tls_root_cert")?;
    if let Some(path) = &path {
        pem::check(pem::certificates(path)).map_err(|error| unusable_file_error("tls_root_cert", &error))?;
    }
    Ok(path)
}

fn unusable_file_error(key: &str, error: &PemError) -> SinkConfigError {
    SinkConfigError::new(format!("connection.{key}"), format!("cannot be used: {error}"))
}

/// `tls_client_cert` and `tls_client_key`: both or neither.
pub fn tls_client(
    settings: &SinkSettings,
    cert: Option<&Path>,
    key: Option<&Path>,
) -> Result<Option<(PathBuf, PathBuf)>, SinkConfigError> {
    match (file(settings, cert, "tls_client_cert")?, file(settings, key, "tls_client_key")?) {
        (Some(cert), Some(key)) => {
            pem::check(pem::certificates(&cert)).map_err(|error| unusable_file_error("tls_client_cert", &error))?;
            pem::check(pem::client_identity(&cert, &key))
                .map_err(|error| unusable_file_error("tls_client_key", &error))?;
            Ok(Some((cert, key)))
        }
        (None, None) => Ok(None),
        _ => {
            let message = "and tls_client_key must be set together";
            Err(SinkConfigError::new("connection.tls_client_cert", message))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_type_is_told_in_plain_words() {
        for (said, told) in [
            ("invalid type: integer `5`, expected path string", "expected a path, found the number 5"),
            (
                "invalid type: string \"many\", expected usize",
                "expected a non-negative integer, found the string \"many\"",
            ),
            ("invalid value: integer `-1`, expected u64", "expected a non-negative integer, found the number -1"),
            ("invalid type: boolean `true`, expected a string", "expected a string, found true"),
            ("invalid type: map, expected a sequence", "expected a list, found a table"),
            ("invalid type: floating point `1.5`, expected a boolean", "expected true or false, found the number 1.5"),
            ("unknown variant `x`, expected `y`", "unknown variant `x`, expected `y`"),
        ] {
            assert_eq!(plain(said), told);
        }
    }
}
