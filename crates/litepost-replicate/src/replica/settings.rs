//! What replication keeps in the source, as JSON in `litepost_meta`. A table of its own would show up in schema tools.

use litepost_store::meta;
use rusqlite::{Connection, OptionalExtension as _};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Error, ReplicationOptions};

pub(super) fn has_table(connection: &Connection, name: &str) -> Result<bool, Error> {
    let sql = "SELECT 1 FROM main.sqlite_schema WHERE type = 'table' AND name = ?1";
    Ok(connection.prepare_cached(sql)?.exists([name])?)
}

/// Every replica's destination and options; none in a database without an outbox.
pub(super) fn list_replicas(connection: &Connection) -> Result<Vec<(String, ReplicationOptions)>, Error> {
    if !has_table(connection, "litepost_meta")? {
        return Ok(Vec::new());
    }

    let mut statement = connection.prepare_cached(litepost::statements::LIST_SETTINGS)?;
    let rows = statement.query_map([meta::replica("")], |row| Ok((row.get(0)?, row.get::<_, String>(1)?)))?;
    rows.map(|row| row.map_err(Error::from).and_then(|(destination, json)| Ok((destination, parse_json(&json)?))))
        .collect()
}

/// The options with which a replica was last started.
pub(super) fn replica_options(connection: &Connection, destination: &str) -> Result<Option<ReplicationOptions>, Error> {
    Ok(list_replicas(connection)?.into_iter().find(|(name, _)| name == destination).map(|(_, options)| options))
}

pub(super) fn get_text(connection: &Connection, name: &str) -> Result<Option<String>, Error> {
    let mut statement = connection.prepare_cached(litepost::statements::READ_SETTING)?;
    Ok(statement.query_row([name], |row| row.get(0)).optional()?)
}

pub(super) fn get<T: DeserializeOwned>(connection: &Connection, name: &str) -> Result<Option<T>, Error> {
    get_text(connection, name)?.as_deref().map(parse_json).transpose()
}

/// As [`get`], in a database that may lack litepost's tables.
pub(super) fn get_if_installed<T: DeserializeOwned>(connection: &Connection, name: &str) -> Result<Option<T>, Error> {
    if has_table(connection, "litepost_meta")? { get(connection, name) } else { Ok(None) }
}

/// Stores or deletes a setting in a transaction of its own. Takes no lock if it has this value already.
pub(super) fn commit_if_changed<T: Serialize + DeserializeOwned + PartialEq>(
    connection: &Connection,
    name: &str,
    value: Option<&T>,
) -> Result<(), Error> {
    if get(connection, name)?.as_ref() == value {
        return Ok(());
    }

    let tx = litepost::write_lock::begin(connection)?;
    match value {
        Some(value) => set(&tx, name, value)?,
        None => _ = delete(&tx, name)?,
    }
    Ok(tx.commit()?)
}

pub(super) fn parse_json<T: DeserializeOwned>(text: &str) -> Result<T, Error> {
    serde_json::from_str(text).map_err(|_| damaged_setting_error())
}

pub(super) fn set(connection: &Connection, name: &str, value: &impl Serialize) -> Result<(), Error> {
    let text = serde_json::to_string(value).map_err(|_| damaged_setting_error())?;
    connection.prepare_cached(litepost::statements::SAVE_SETTING)?.execute([name, &text])?;
    Ok(())
}

/// Returns whether the setting existed.
pub(super) fn delete(connection: &Connection, name: &str) -> Result<bool, Error> {
    Ok(has_table(connection, "litepost_meta")? && connection.execute(litepost::statements::DELETE_SETTING, [name])? > 0)
}

/// The error for a required setting. A framework's schema dump has litepost's tables without their rows.
pub(super) fn missing_setting_error(name: &str) -> Error {
    litepost_store::StoreError::SchemaDamaged { missing: format!("litepost_meta.{name}") }.into()
}

pub(super) fn damaged_setting_error() -> Error {
    litepost_store::StoreError::BadState { table: "litepost_meta", column: "value" }.into()
}
