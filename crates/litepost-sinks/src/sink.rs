//! What a destination implements ([`Sink`], [`SinkFactory`]), and how its type describes itself ([`SinkType`]).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

pub use litepost_engine::sink::{Batch, LedgerOf, LedgerRow, LogPeek, Sink, SinkContext, SinkFactory};

/// What a sink type tells about itself: one entry in the registry, from which configuration, `litepost sinks`, docs
/// and the conformance tests follow.
pub struct SinkType {
    /// The word after `type =`.
    pub name: &'static str,
    /// One line: what it is.
    pub summary: &'static str,
    /// What "acknowledged" means there.
    pub acknowledged: &'static str,
    /// Where duplicates can come from, and how a consumer removes them.
    pub duplicates: &'static str,
    /// Whether it executes statement events (`[app.N.db.D]`) or delivers events (`[app.N.sink.S]`).
    pub statements: bool,
    /// JSON Schema of its `connection` table.
    pub connection_schema: fn() -> schemars::Schema,
    /// Checks the `connection` table and makes a factory; touches neither network nor disk.
    pub build: fn(&SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError>,
}

/// The configuration of one destination as its sink sees it. Its `Debug` shows no value of `connection` or `options`.
#[derive(Clone)]
pub struct SinkSettings {
    /// The destination's full name, `app.name`.
    pub destination: Arc<str>,
    /// Folder of the configuration file: what relative paths are relative to.
    pub base_dir: std::path::PathBuf,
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
