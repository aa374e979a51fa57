//! What a database says about its capture: the triggers it has, and a record in `litepost_meta` of those it was given.

use std::collections::BTreeMap;

use litepost::statements::{DELETE_SETTING, LIST_SETTINGS, SAVE_SETTING};
use litepost_store::meta;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::catalog::{column_text, query_rows};
use crate::table::Table;

/// The record of one declared table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CaptureRecord {
    pub(super) app: String,
    /// The columns in its events; empty if it was never captured.
    pub(super) columns: Vec<String>,
    /// Its [`fingerprint`] after the triggers were created; `None` while it cannot be captured.
    pub(super) fingerprint: Option<String>,
    /// The audit's count of its gaps then.
    #[serde(default)]
    pub(super) gaps: i64,
    /// Whether events may be missing, and no snapshot has been completed since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) needs_snapshot: bool,
}

/// The records by table name in lower case. A damaged one counts as an interruption of capture.
pub(super) fn read_records(connection: &Connection) -> rusqlite::Result<BTreeMap<String, CaptureRecord>> {
    let decode_record = |row: &rusqlite::Row<'_>| {
        Ok((column_text(row, 0)?, serde_json::from_str(&column_text(row, 1)?).unwrap_or_default()))
    };
    Ok(query_rows(connection, LIST_SETTINGS, [meta::changes("")], decode_record)?.into_iter().collect())
}

/// Stores a table's record; `None` deletes it.
pub(super) fn store_record(
    connection: &Connection,
    table_id: &str,
    record: Option<&CaptureRecord>,
) -> rusqlite::Result<()> {
    store_json_setting(connection, &meta::changes(table_id), record)
}

/// Stores `value` as JSON in `litepost_meta`; `None` deletes it.
pub(super) fn store_json_setting(
    connection: &Connection,
    name: &str,
    value: Option<&impl Serialize>,
) -> rusqlite::Result<()> {
    match value {
        Some(value) => connection.execute(SAVE_SETTING, (name, serde_json::json!(value).to_string())).map(drop),
        None => connection.execute(DELETE_SETTING, [name]).map(drop),
    }
}

pub(super) fn is_utf16(connection: &Connection) -> rusqlite::Result<bool> {
    connection.pragma_query_value(None, "encoding", |row| Ok(column_text(row, 0)? != "UTF-8"))
}

pub(super) struct InstalledTrigger {
    pub(super) name: String,
    pub(super) table: String,
    pub(super) sql: String,
}

impl InstalledTrigger {
    pub(super) fn is_on(&self, table: &Table) -> bool {
        self.table.eq_ignore_ascii_case(&table.name)
    }
}

/// The triggers of the application and of change events, oldest first. SQLite runs the newest first.
pub(super) fn read_triggers(connection: &Connection) -> rusqlite::Result<Vec<InstalledTrigger>> {
    let sql = "SELECT name, tbl_name, sql FROM main.sqlite_master WHERE type = 'trigger' \
        AND (name NOT GLOB 'litepost_*' OR name GLOB 'litepost_change_*') ORDER BY rowid";
    query_rows(connection, sql, (), |row| {
        Ok(InstalledTrigger { name: column_text(row, 0)?, table: column_text(row, 1)?, sql: column_text(row, 2)? })
    })
}

/// A hash of what decides whether every change of `table` is captured whole and in order.
pub(super) fn fingerprint(table: &Table, triggers: &[InstalledTrigger]) -> String {
    let columns: Vec<&str> = table.columns.iter().map(|column| column.name.as_str()).collect();
    let triggers: Vec<&str> =
        triggers.iter().filter(|trigger| trigger.is_on(table)).map(|trigger| trigger.sql.as_str()).collect();
    let hash = Sha256::digest(serde_json::json!([columns, table.key, triggers]).to_string());
    hex::encode(&hash[..16])
}
