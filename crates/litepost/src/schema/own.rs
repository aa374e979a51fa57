//! Tells litepost's schema changes from the application's, which can interrupt change capture and replication.

use rusqlite::Connection;

/// The setting with the `schema_version` up to which capture has examined the application's schema changes.
pub const SEEN_VERSION: &str = "schema_seen";

/// Runs statements that change only litepost's objects, and moves [`SEEN_VERSION`] past them. Needs a write transaction.
pub(crate) fn change_own(tx: &Connection, sql: &str) -> rusqlite::Result<()> {
    let version = || tx.pragma_query_value(Some("main"), "schema_version", |row| row.get::<_, i64>(0));
    let before = version()?;
    tx.execute_batch(sql)?;
    if tx.table_exists(Some("main"), "litepost_meta")? {
        let advance = "UPDATE main.litepost_meta SET value = value + ?2 WHERE name = ?1";
        tx.execute(advance, (SEEN_VERSION, version()? - before))?;
    }
    Ok(())
}
