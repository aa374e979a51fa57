//! A view that presents the outbox as a status-column outbox, so that monitoring queries for that pattern work.
//!
//! Created only on request, by `litepost migrate --views`. Invariants: the view stores no data and costs producers
//! nothing; an object of the same name that litepost did not create is left alone.

use rusqlite::{Connection, OptionalExtension as _, TransactionBehavior};

use crate::error::{ErrorContext as _, StoreError};
use crate::schema;

const DOING: &str = "creating the views";

/// The view's name: the table's name in the pattern.
pub const NAME: &str = "OutboxEvents";

/// The SQL that creates the view.
pub const DDL: &str = include_str!("../sql/views.sql");

/// Creates or updates the view. Fails if an object that litepost did not create has its name.
pub fn create(connection: &mut Connection) -> Result<(), StoreError> {
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).doing(DOING)?;
    schema::require_known(&tx)?;
    let found: Option<(String, String)> = tx
        .query_row(
            "SELECT type, coalesce(sql, '') FROM main.sqlite_schema WHERE lower(name) = lower(?1)",
            [NAME],
            |row| Ok((row.get(0)?, row.get(1)?)),
        )
        .optional()
        .doing(DOING)?;
    match found {
        Some((kind, sql)) if kind != "view" || !sql.contains("litepost_outbox") => {
            return Err(StoreError::ForeignObject { object: NAME.into() });
        }
        Some(_) => tx.execute_batch(&format!("DROP VIEW main.{NAME}")).doing(DOING)?,
        None => {}
    }
    // Events that are set aside are still pending. A view may not name the database.
    let events = crate::aside::ALL_EVENTS.replace("main.", "");
    let read = concat!(
        "SELECT seq, id, topic, nullif(key, '') AS key, version, type, payload, ",
        crate::stored::millis!("created_at"),
        " AS created_at, nullif(max(",
        crate::stored::millis!("deliver_after"),
        ", 0), 0) AS deliver_after"
    );
    // A cancelled event has none of the pattern's states.
    let cancelled_seqs = crate::cancelled::CANCELLED_SEQS.replace("main.", "");
    let source = format!("FROM ({read} FROM {events} WHERE seq NOT IN {cancelled_seqs}) o");
    tx.execute_batch(&DDL.replace("FROM litepost_outbox o", &source)).doing(DOING)?;
    tx.commit().doing(DOING)
}

/// Whether the file has the view that [`create`] makes.
pub fn exists(connection: &Connection) -> Result<bool, StoreError> {
    connection
        .prepare("SELECT 1 FROM main.sqlite_schema WHERE type = 'view' AND name = ?1 AND instr(sql, 'litepost_outbox')")
        .and_then(|mut s| s.exists([NAME]))
        .doing(DOING)
}
