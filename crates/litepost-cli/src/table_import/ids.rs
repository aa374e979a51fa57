//! Makes integer ids unique. SQLite reuses them and tables share them, so a destination would drop events as duplicates.
//!
//! Invariant: an outbox keeps the integer ids of one table only, and only those of the rows at its first import. These rows are
//! listed beside the table until they are copied, so an interrupted import keeps the same ids.

use litepost::statements::READ_SETTING;
use litepost_store::meta;
use rusqlite::Connection;

use super::locator::RowLocator;
use super::mapping::TableMapping;
use super::sql::{identifier, is_integer};
use super::triggers;

fn list(mapping: &TableMapping) -> String {
    triggers::name(mapping, "ids")
}

/// Lists the rows that keep their ids, if nothing was imported into the outbox yet. An insert that reuses one unlists it.
pub(super) fn list_rows(tx: &Connection, outbox: &Connection, mapping: &TableMapping) -> rusqlite::Result<()> {
    if outbox.prepare(READ_SETTING)?.exists([meta::IMPORT_FIRST])? {
        return Ok(());
    }
    drop_list(tx, mapping)?;
    let [list, table, locator] = [&list(mapping), &mapping.table, &mapping.locator].map(|name| identifier(name));
    tx.execute_batch(&format!(
        "CREATE TABLE {list} (locator PRIMARY KEY); \
         INSERT OR IGNORE INTO {list} SELECT {locator} FROM {table} WHERE {} IS NOT 'published' AND {}",
        mapping.state(""),
        is_integer(mapping, "")
    ))?;
    let body = format!("BEGIN DELETE FROM {list} WHERE locator = +NEW.{locator}; END");
    triggers::replace(tx, mapping, "reuse", "AFTER INSERT", &body)
}

/// Records `table` as the outbox's first one. False if another table came before it.
pub(super) fn claim(outbox: &Connection, table: &str) -> rusqlite::Result<bool> {
    let tx = litepost::write_lock::begin(outbox)?;
    tx.execute("INSERT OR IGNORE INTO main.litepost_meta (name, value) VALUES (?1, ?2)", [meta::IMPORT_FIRST, table])?;
    let first: String = tx.query_row(READ_SETTING, [meta::IMPORT_FIRST], |row| row.get(0))?;
    tx.commit()?;
    Ok(first == table)
}

pub(super) fn is_listed(tx: &Connection, mapping: &TableMapping, row: &RowLocator) -> rusqlite::Result<bool> {
    let list = list(mapping);
    Ok(tx.prepare_cached("SELECT 1 FROM main.sqlite_schema WHERE name = ?1 AND type = 'table'")?.exists([&list])?
        && tx.prepare_cached(&format!("SELECT 1 FROM {} WHERE locator = ?1", identifier(&list)))?.exists([row])?)
}

pub(super) fn drop_list(tx: &Connection, mapping: &TableMapping) -> rusqlite::Result<()> {
    let (trigger, list) = (identifier(&triggers::name(mapping, "reuse")), identifier(&list(mapping)));
    tx.execute_batch(&format!("DROP TRIGGER IF EXISTS {trigger}; DROP TABLE IF EXISTS {list}"))
}
