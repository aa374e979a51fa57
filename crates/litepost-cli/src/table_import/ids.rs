//! Makes integer ids unique. SQLite reuses them and tables share them, so a destination would drop events as duplicates.
//!
//! Invariant: an outbox keeps the integer ids of one table only, and only those of the rows at its first import. These rows are
//! listed beside the table until they are copied, so an interrupted import keeps the same ids.

use litepost::statements::READ_SETTING;
use litepost_store::meta;
use rusqlite::Connection;

use super::locator::RowLocator;
use super::mapping::TableMapping;
use super::sql::{UNQUALIFIED, has_integer_id_sql, identifier};
use super::triggers;

/// The name of the table that lists the rows which keep their integer ids.
fn kept_ids_table(mapping: &TableMapping) -> String {
    triggers::object_name(mapping, "ids")
}

/// At an outbox's first import, lists the unpublished rows whose integer ids become event ids without a random suffix.
/// A row is listed by its locator, usually its primary key. A trigger unlists it if a new row reuses that value.
pub(super) fn list_kept_ids(tx: &Connection, outbox: &Connection, mapping: &TableMapping) -> rusqlite::Result<()> {
    let has_earlier_import = outbox.prepare(READ_SETTING)?.exists([meta::IMPORT_FIRST])?;
    if has_earlier_import {
        return Ok(());
    }

    drop_kept_ids(tx, mapping)?;
    let list_table = identifier(&kept_ids_table(mapping));
    let table = identifier(&mapping.table);
    let locator_column = identifier(&mapping.locator);
    tx.execute_batch(&format!(
        "CREATE TABLE {list_table} (locator PRIMARY KEY); \
         INSERT OR IGNORE INTO {list_table} SELECT {locator_column} FROM {table} WHERE {} IS NOT 'published' AND {}",
        mapping.state_sql(UNQUALIFIED),
        has_integer_id_sql(mapping, UNQUALIFIED)
    ))?;

    // The unary `+` leaves the value without a type affinity, like the list's column.
    let body = format!("BEGIN DELETE FROM {list_table} WHERE locator = +NEW.{locator_column}; END");
    triggers::replace_trigger(tx, mapping, "reuse", "AFTER INSERT", &body)
}

/// Records `table` as the outbox's first one. False if another table came before it.
pub(super) fn claim_first_import(outbox: &Connection, table: &str) -> rusqlite::Result<bool> {
    let tx = litepost::write_lock::begin(outbox)?;
    tx.execute("INSERT OR IGNORE INTO main.litepost_meta (name, value) VALUES (?1, ?2)", [meta::IMPORT_FIRST, table])?;
    let first_table: String = tx.query_row(READ_SETTING, [meta::IMPORT_FIRST], |row| row.get(0))?;
    tx.commit()?;
    Ok(first_table == table)
}

/// Whether the row is listed as keeping its integer id. False if there is no list.
pub(super) fn keeps_id(tx: &Connection, mapping: &TableMapping, locator: &RowLocator) -> rusqlite::Result<bool> {
    let list_table = kept_ids_table(mapping);
    let list_exists = tx
        .prepare_cached("SELECT 1 FROM main.sqlite_schema WHERE name = ?1 AND type = 'table'")?
        .exists([&list_table])?;
    if !list_exists {
        return Ok(false);
    }

    tx.prepare_cached(&format!("SELECT 1 FROM {} WHERE locator = ?1", identifier(&list_table)))?.exists([locator])
}

/// Drops the list of the rows that keep their ids, and the trigger that maintains it.
pub(super) fn drop_kept_ids(tx: &Connection, mapping: &TableMapping) -> rusqlite::Result<()> {
    let trigger = identifier(&triggers::object_name(mapping, "reuse"));
    let list_table = identifier(&kept_ids_table(mapping));
    tx.execute_batch(&format!("DROP TRIGGER IF EXISTS {trigger}; DROP TABLE IF EXISTS {list_table}"))
}
