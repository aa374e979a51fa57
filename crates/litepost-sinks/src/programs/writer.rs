//! `python`: the destination behind sqloutbox's `writer_class`.
//!
//! Turns the settings into the command and the options of `python -m litepost.host`, which numbers the rows and reads
//! the writer's results. Invariant: secrets travel in the environment and on stdin, never on the command line.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use litepost_connect::hidden::Redacted;
use litepost_connect::settings;
use secrecy::SecretString;
use serde::Deserialize;

use super::LaunchSpec;
use super::shared::SharedProgram;
use crate::sink::{SinkConfigError, SinkFactory, SinkSettings, SinkType};

pub(crate) const PYTHON: SinkType = SinkType {
    name: "python",
    summary: "passes statement events to the Python class named in `writer_class`",
    acknowledged: "`write_batch` has returned `ok` for the statement",
    duplicates: "after a [lost answer](../switch-to-litepost/python-writers.md#lost-answers), a plain INSERT with \
        neither `outbox_seq` nor a unique key is repeated",
    statements: true,
    connection_schema: || schemars::json_schema!({ "type": "object", "description": "Arguments of the class." }),
    build,
};

/// How much of several tables goes into one call, unless `max_batch_bytes` is given.
const DEFAULT_MAX_JOINED_BYTES: usize = 16 << 20;

/// What a `python` destination has beside its connection; see `config/writer.rs`.
#[derive(Deserialize)]
struct WriterOptions {
    writer_class: Option<String>,
    db_dir: Option<PathBuf>,
    database: Option<PathBuf>,
    max_batch_bytes: Option<usize>,
    /// Passed on to the host.
    #[serde(default)]
    layout: toml::Table,
    #[serde(default)]
    environment: BTreeMap<String, SecretString>,
}

/// Checks `writer_class`, and builds the factory that runs it in litepost's Python host.
fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let WriterOptions { writer_class, db_dir, database, max_batch_bytes, layout, environment } =
        settings::options(settings)?;

    let Some(class) = writer_class else {
        return Err(SinkConfigError::new("writer_class", "is required, in the form \"package.module:Class\""));
    };
    let is_dotted_name =
        |name: &str| !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || c == '_' || c == '.');
    if !class.split_once(':').is_some_and(|(module, name)| is_dotted_name(module) && is_dotted_name(name)) {
        return Err(SinkConfigError::new("writer_class", format!("must be \"package.module:Class\", not {class:?}")));
    }

    let connection = serde_json::to_value(&settings.connection);
    let connection = connection.map_err(|error| SinkConfigError::new("connection", error.to_string()))?;
    let can_open_outbox_file = db_dir.is_some() || database.is_some();
    let options = serde_json::json!({
        "connection": connection,
        "folder": settings.base_dir.to_string_lossy(),
        "tables": settings.tables,
        "layout": layout,
        "db_dir": db_dir,
        "database": database,
    });

    let launch = LaunchSpec {
        program: find_python(),
        arguments: vec!["-m".into(), "litepost.host".into(), class],
        env: environment,
        // As under sqloutbox, modules are found in the directory where the daemon was started.
        folder: std::env::current_dir().unwrap_or_else(|_| settings.base_dir.clone()),
        options: Redacted::new(options),
        // Marks the Python host, which outlives the relay to record the results of its last call.
        statements: true,
    };
    Ok(Arc::new(SharedProgram::new(launch, max_batch_bytes.unwrap_or(DEFAULT_MAX_JOINED_BYTES), can_open_outbox_file)))
}

/// The interpreter: the one named by `LITEPOST_PYTHON`, the one beside this very program (a virtual environment that
/// litepost was installed into), or the one in PATH.
pub fn find_python() -> PathBuf {
    if let Some(configured_path) = std::env::var_os("LITEPOST_PYTHON").filter(|name| !name.is_empty()) {
        return configured_path.into();
    }

    let sibling_python =
        std::env::current_exe().ok().and_then(|executable| Some(executable.parent()?.join(crate::platform::PYTHON)));
    sibling_python.filter(|python| python.exists()).unwrap_or_else(|| Path::new(crate::platform::PYTHON).to_owned())
}
