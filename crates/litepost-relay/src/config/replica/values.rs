//! The values of a replica's keys.

use litepost_replicate::TimeZones;
use serde_json::json;

use crate::config::problem::quoted;
use crate::config::reader::{TomlNode, TomlValue};
use crate::config::values::{ValueKind, expected};

/// One or more table names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableNames(pub Vec<String>);

impl ValueKind for TableNames {
    fn read(node: &TomlNode) -> Result<Self, String> {
        match &node.value {
            TomlValue::Array(items) if items.is_empty() => {
                Err("the list is empty; remove it to replicate every table".into())
            }
            TomlValue::Array(items) => items.iter().map(String::read).collect::<Result<_, _>>().map(Self),
            _ => expected(&Self::describe(), node),
        }
    }

    fn schema() -> serde_json::Value {
        json!({"type": "array", "minItems": 1, "items": String::schema()})
    }

    fn describe() -> String {
        "a list of table names".into()
    }
}

/// Tables, and columns as `table.column`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExcludedNames(pub Vec<String>);

impl ValueKind for ExcludedNames {
    fn read(node: &TomlNode) -> Result<Self, String> {
        let TomlValue::Array(items) = &node.value else { return expected(&Self::describe(), node) };
        items.iter().map(String::read).collect::<Result<_, _>>().map(Self)
    }

    fn schema() -> serde_json::Value {
        json!({"type": "array", "items": String::schema()})
    }

    fn describe() -> String {
        "a list of tables and columns such as [\"sessions\", \"users.password\"]".into()
    }
}

/// Target types by `table.column`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnTypes(pub Vec<(String, String)>);

impl ValueKind for ColumnTypes {
    fn read(node: &TomlNode) -> Result<Self, String> {
        let Some(entries) = node.entries() else { return expected(&Self::describe(), node) };

        let mut types = Vec::new();
        for (key, node) in entries.iter().filter_map(|entry| Some((&entry.key, entry.node.as_ref()?))) {
            // TOML reads an unquoted `table.column` as a nested table.
            let Some(columns) = node.entries() else {
                types.push((require_qualified_column(key.clone())?, String::read(node)?));
                continue;
            };
            for (name, node) in columns.iter().filter_map(|entry| Some((&entry.key, entry.node.as_ref()?))) {
                types.push((format!("{key}.{name}"), String::read(node)?));
            }
        }
        Ok(Self(types))
    }

    fn schema() -> serde_json::Value {
        let nested_table = json!({"type": "object", "additionalProperties": String::schema()});
        json!({"type": "object", "additionalProperties": {"anyOf": [String::schema(), nested_table]}})
    }

    fn describe() -> String {
        "a table such as { \"orders.total\" = \"numeric(12,2)\" }".into()
    }
}

fn require_qualified_column(name: String) -> Result<String, String> {
    if name.trim_matches('.').contains('.') {
        return Ok(name);
    }
    Err(format!("expected \"table.column\", found {}", quoted(&name)))
}

/// The name of a time zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneName(pub(in crate::config) String);

impl ValueKind for ZoneName {
    fn read(node: &TomlNode) -> Result<Self, String> {
        let TomlValue::Text(name) = &node.value else { return expected(&Self::describe(), node) };
        TimeZones::check(name).map(|()| Self(name.clone())).map_err(|error| error.to_string())
    }

    fn schema() -> serde_json::Value {
        String::schema()
    }

    fn describe() -> String {
        "a time zone such as \"America/Chicago\"".into()
    }
}

/// Time zones by `table.column`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnZones(pub(in crate::config) Vec<(String, String)>);

impl ValueKind for ColumnZones {
    fn read(node: &TomlNode) -> Result<Self, String> {
        if node.entries().is_none() {
            return expected(&Self::describe(), node);
        }

        // Zones have the same form as types: a string for each `table.column`.
        let ColumnTypes(zones) = ColumnTypes::read(node)?;
        zones
            .iter()
            .try_for_each(|(_, name)| TimeZones::check(name))
            .map(|()| Self(zones))
            .map_err(|error| error.to_string())
    }

    fn schema() -> serde_json::Value {
        ColumnTypes::schema()
    }

    fn describe() -> String {
        "a table such as { \"orders.created_at\" = \"UTC\" }".into()
    }
}
