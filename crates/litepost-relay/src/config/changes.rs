//! The value of `changes`: the tables whose changes become events.

use std::collections::HashMap;
use std::path::PathBuf;

use litepost_replicate::changes::{CaptureDeclaration, DeclaredTable};
use serde_json::json;

use super::Config;
use super::problem::{ConfigProblem, quoted};
use super::reader::{TomlNode, TomlValue};
use super::resolve::AppOutbox;
use super::spec::AppSpec;
use super::values::{ValueKind, expected};
use crate::stores::OutboxLocation;

/// The entries of `changes`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeclaredTables(pub(super) Vec<DeclaredTable>);

impl ValueKind for DeclaredTables {
    fn read(node: &TomlNode) -> Result<Self, String> {
        let TomlValue::Array(items) = &node.value else { return expected(&Self::describe(), node) };

        let mut tables: Vec<DeclaredTable> = Vec::new();
        for item in items {
            let table = read_declared_table(item)?;
            if tables.iter().any(|other| other.name.eq_ignore_ascii_case(&table.name)) {
                return Err(format!("the table {} is listed twice", quoted(&table.name)));
            }
            tables.push(table);
        }
        Ok(Self(tables))
    }

    fn schema() -> serde_json::Value {
        let name = json!({ "type": "string", "minLength": 1 });
        let properties = json!({ "name": name, "topic": name, "exclude": { "type": "array", "items": name } });
        let table =
            json!({ "type": "object", "additionalProperties": false, "required": ["name"], "properties": properties });
        json!({ "type": "array", "items": { "oneOf": [name, table] } })
    }

    fn describe() -> String {
        "a list of tables such as [\"orders\", { name = \"users\", exclude = [\"password\"] }]".into()
    }
}

/// Reads one item of `changes`: a table's name, or `{ name, topic, exclude }`.
fn read_declared_table(item: &TomlNode) -> Result<DeclaredTable, String> {
    let Some(entries) = item.entries() else {
        return Ok(DeclaredTable { name: read_nonempty_text(item, "a table's name")?, ..DeclaredTable::default() });
    };

    let mut table = DeclaredTable::default();
    for entry in entries {
        // An entry without a value has already been reported as unreadable.
        let Some(node) = &entry.node else { continue };
        match (entry.key.as_str(), &node.value) {
            ("name", _) => table.name = read_nonempty_text(node, "a table's name")?,
            ("topic", _) => table.topic = Some(read_nonempty_text(node, "a topic")?),
            ("exclude", TomlValue::Array(columns)) => {
                table.exclude = columns
                    .iter()
                    .map(|column| read_nonempty_text(column, "a column's name"))
                    .collect::<Result<_, _>>()?;
            }
            ("exclude", _) => return expected("exclude to be a list of columns", node),
            (key, _) => return Err(format!("unknown key {}; a table has name, topic and exclude", quoted(key))),
        }
    }

    if table.name.is_empty() {
        return Err("a table has no name".into());
    }
    if table.topic.as_deref().is_some_and(litepost_core::is_internal_topic) {
        return Err(format!("topics that start with {} are reserved", litepost_core::INTERNAL_TOPIC_PREFIX));
    }
    Ok(table)
}

fn read_nonempty_text(node: &TomlNode, description: &str) -> Result<String, String> {
    match &node.value {
        TomlValue::Text(text) if !text.is_empty() && !text.contains('\0') => Ok(text.clone()),
        _ => expected(description, node),
    }
}

/// Reports `changes` in an app with a `db_dir` or PostgreSQL. Only an application's own SQLite database has tables to
/// capture.
pub(super) fn check(app: &AppSpec, problems: &mut Vec<ConfigProblem>) {
    let is_unsupported_outbox = app.keys.db_dir.is_some() || app.postgres.is_some();
    if let Some(changes) = &app.changes.changes
        && is_unsupported_outbox
    {
        problems.push(
            ConfigProblem::error(&changes.key, format!("{} needs database to be a SQLite file", changes.key))
                .at(changes.span.clone())
                .label("these tables")
                .hint("set database to the file that has the tables"),
        );
    }
}

impl Config {
    /// The tables whose changes are captured, by database.
    #[must_use]
    pub fn changes(&self) -> HashMap<PathBuf, CaptureDeclaration> {
        let mut declarations = HashMap::new();
        let sqlite_apps =
            self.apps.iter().filter(|app| matches!(app.outbox, AppOutbox::Database(OutboxLocation::File(_))));
        for app in sqlite_apps {
            let declared_tables = app.changes.changes.as_ref().map(|setting| &setting.value);
            let tables = declared_tables.map_or(&[][..], |DeclaredTables(tables)| tables);
            let format = app.change_format.changes_format.as_ref().map_or_default(|setting| setting.value);
            let snapshot_after_gap = app.change_format.snapshot_after_gap.as_ref().map(|setting| setting.value);

            // A relay that only has replicas may run beside the one that declares the app's change events.
            let has_only_replicas = !app.destinations.is_empty() && app.replicas.len() == app.destinations.len();
            if tables.is_empty() && has_only_replicas {
                continue;
            }

            for path in app.files().iter().filter_map(|file| file.location.file()) {
                let file_stem = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
                let database = app.pattern.as_ref().map_or(file_stem, |pattern| pattern.name_of(path));
                let tables = tables.to_vec();
                declarations.entry(path.to_owned()).or_insert(CaptureDeclaration {
                    app: app.name.clone(),
                    database,
                    tables,
                    format,
                    snapshots_after_gap: snapshot_after_gap != Some(false),
                    snapshots_earlier_gaps: snapshot_after_gap == Some(true),
                });
            }
        }
        declarations
    }
}
