//! Tells litepost's schema changes from the application's, which can interrupt change capture and replication.

use litepost_store::meta;
use rusqlite::Connection;

/// Sets [`meta::SCHEMA_UNSEEN_PRUNED`] if capture has not examined `version`. Needs the transaction that prunes.
pub(crate) fn record_pruning(tx: &Connection, version: i64) -> rusqlite::Result<()> {
    let sql = "INSERT OR IGNORE INTO main.litepost_meta (name, value) \
        SELECT ?1, '' FROM main.litepost_meta WHERE name = ?2 AND CAST(value AS INTEGER) <> ?3";
    tx.prepare_cached(sql)?.execute((meta::SCHEMA_UNSEEN_PRUNED, meta::SCHEMA_SEEN, version)).map(drop)
}

/// Runs statements that change only litepost's objects. Needs a write transaction.
///
/// [`meta::SCHEMA_SEEN`] is the schema version up to which change capture has examined the application's migrations. It
/// advances by these changes, so that they do not look like such a migration.
pub(crate) fn change_own(tx: &Connection, sql: &str) -> rusqlite::Result<()> {
    let read_schema_version = || tx.pragma_query_value(Some("main"), "schema_version", |row| row.get::<_, i64>(0));
    let version_before = read_schema_version()?;
    tx.execute_batch(sql)?;

    if tx.table_exists(Some("main"), "litepost_meta")? {
        let advance_sql = "UPDATE main.litepost_meta SET value = value + ?2 WHERE name = ?1";
        let own_changes = read_schema_version()? - version_before;
        tx.execute(advance_sql, (meta::SCHEMA_SEEN, own_changes))?;
    }
    Ok(())
}
