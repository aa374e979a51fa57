//! Reads a whole outbox for its move to another store, and closes the file to producers and relays.
//!
//! Invariants: nothing can be written between the first row read and [`OutboxExport::close`]; a closed file refuses events and
//! relays until its two triggers are dropped.

use litepost_core::{INTERNAL_TOPIC_PREFIX, Seq, change, hint};
use litepost_store::StoredValue;
use litepost_store::meta;
use litepost_store::transfer::{JOB_TABLE, TABLES, TransferredRow};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Row, Transaction, TransactionBehavior};

use crate::aside::ALL_EVENTS;
use crate::error::{ErrorContext as _, StoreError};
use crate::stored::{deliver_after, key};
use crate::value::from_sqlite;

const DOING: &str = "moving the outbox";

/// Internal events pass, so that replication's triggers never fail a write. The pauses stop a relay that is still running.
const CREATE_CLOSING_TRIGGERS: &str =
    "CREATE TRIGGER IF NOT EXISTS main.litepost_moved_events BEFORE INSERT ON litepost_outbox
    WHEN NEW.topic NOT GLOB '$litepost.*'
    BEGIN SELECT RAISE(ABORT, 'litepost: this outbox has moved to PostgreSQL; write events there'); END;
    CREATE TRIGGER IF NOT EXISTS main.litepost_moved_pauses BEFORE DELETE ON litepost_pause
    BEGIN SELECT RAISE(ABORT, 'litepost: this outbox has moved to PostgreSQL; deliver from there'); END";

const DROP_CLOSING_TRIGGERS: &str =
    "DROP TRIGGER IF EXISTS main.litepost_moved_events; DROP TRIGGER IF EXISTS main.litepost_moved_pauses";

/// Whether the outbox was closed by a move.
pub fn is_closed(connection: &Connection) -> Result<bool, StoreError> {
    let sql = "SELECT count(*) FROM main.sqlite_schema WHERE name = 'litepost_moved_events'";
    connection.query_row(sql, [], |row| row.get(0)).doing(DOING)
}

/// Fails if the outbox was closed by a move.
pub fn require_open(connection: &Connection) -> Result<(), StoreError> {
    if !is_closed(connection)? {
        return Ok(());
    }

    // The file is closed before PostgreSQL commits its events. A finished cutover has the record `true`.
    let sql = "SELECT EXISTS (SELECT 1 FROM main.litepost_meta WHERE instr(name, ?1) = 1 AND value <> 'true')";
    let is_unfinished = connection.query_row(sql, [meta::replica_fence("")], |row| row.get(0)).doing(DOING)?;
    let (message, way_out) = if is_unfinished {
        (
            "an unfinished cutover has closed this outbox, and PostgreSQL may not have its events yet",
            "unless the cutover is still running, repeat it before you start the application or a relay on PostgreSQL",
        )
    } else {
        ("this outbox has moved to PostgreSQL", "set `database` to the URL that the cutover was given")
    };
    Err(StoreError::refused(message, way_out))
}

/// Whether an application has ever written an event to the outbox.
pub fn has_events(connection: &Connection) -> Result<bool, StoreError> {
    crate::schema::require_known(connection)?;

    let sql = format!(
        "SELECT EXISTS (SELECT 1 FROM (SELECT topic FROM main.litepost_pruned UNION ALL SELECT topic FROM {ALL_EVENTS}) \
         WHERE instr(topic, ?1) <> 1)"
    );
    connection.query_row(&sql, [INTERNAL_TOPIC_PREFIX], |row| row.get(0)).doing(DOING)
}

/// The position of the application's newest event in the log.
pub fn newest_event(connection: &Connection) -> Result<Option<Seq>, StoreError> {
    let sql = "SELECT (SELECT seq FROM main.litepost_outbox WHERE instr(topic, ?1) <> 1 ORDER BY seq DESC LIMIT 1)";
    let seq: Option<i64> = connection.query_row(sql, [INTERNAL_TOPIC_PREFIX], |row| row.get(0)).doing(DOING)?;
    Ok(seq.map(Seq))
}

/// An outbox under its write lock. Dropping it leaves the file unchanged.
#[derive(Debug)]
pub struct OutboxExport<'a>(Transaction<'a>);

impl<'a> OutboxExport<'a> {
    /// Takes the write lock, to move the outbox to another store. Fails if some events would be left behind.
    pub fn begin(connection: &'a mut Connection) -> Result<Self, StoreError> {
        // The commit that closes this file to new events must survive a power cut.
        connection.pragma_update(None, "synchronous", "FULL").doing(DOING)?;
        let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).doing(DOING)?;
        crate::schema::require_known(&tx)?;

        let has_unimported_rows = crate::sqloutbox::newest_waiting(&tx)? > 0;
        if has_unimported_rows {
            return Err(StoreError::refused(
                "sqloutbox's queue has rows that are not imported",
                hint!("run `litepost run --until-idle` first"),
            ));
        }
        Ok(Self(tx))
    }

    /// The connection, for further reads under the lock.
    #[must_use]
    pub fn connection(&self) -> &Connection {
        &self.0
    }

    /// Closes the file, durably.
    pub fn close(self) -> Result<(), StoreError> {
        crate::schema::change_own(&self.0, CREATE_CLOSING_TRIGGERS).doing(DOING)?;
        self.0.commit().doing(DOING)
    }

    /// Opens the file again, after a move that the other store is known not to have committed.
    #[doc(hidden)]
    pub fn abandon(self) -> Result<(), StoreError> {
        if is_closed(&self.0)? {
            crate::schema::change_own(&self.0, DROP_CLOSING_TRIGGERS).doing(DOING)?;
        }
        self.0.commit().doing(DOING)
    }
}

/// Visits the rows of [`TABLES`], table by table, and the log in order. Omits the state of `excluded_destinations`.
pub fn each_row(
    connection: &Connection,
    excluded_destinations: &[String],
    visit: &mut dyn FnMut(&'static str, TransferredRow) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let has_jobs = crate::jobs::has_table(connection)?;
    for table in TABLES.into_iter().filter(|table| has_jobs || *table != JOB_TABLE) {
        let mut statement = connection.prepare(&export_query(table)).doing(DOING)?;
        let column_name = |index| statement.column_name(index).map(str::to_owned);
        let column_names: Vec<String> =
            (0..statement.column_count()).map(column_name).collect::<Result<_, _>>().doing(DOING)?;

        let mut rows = statement.query([]).doing(DOING)?;
        while let Some(row) = rows.next().doing(DOING)? {
            let row = decode_row(&column_names, row).doing(DOING)?;
            if !excluded_destinations.iter().any(|destination| belongs_to(&row, destination)) {
                visit(table, row)?;
            }
        }
    }
    Ok(())
}

/// The query for the rows of `litepost_{table}` that move to the other store.
fn export_query(table: &str) -> String {
    match table {
        // The macros read an empty `key` and a non-positive `deliver_after` as relays do, usually as NULL, and
        // `is_normalized` flags such rows. The later of two columns with one name wins.
        "outbox" | "aside" => format!(
            "SELECT *, {} AS key, {} AS deliver_after, key = '' OR deliver_after <= 0 AS is_normalized \
             FROM main.litepost_{table} ORDER BY seq",
            key!(),
            deliver_after!()
        ),
        "meta" => {
            // A family is a kind of record, with a pattern for its names. Some kinds apply only to this file.
            let staying_families = meta::FAMILIES.iter().filter(|family| family.on_move == meta::MetaMovePolicy::Stays);
            let exclusions: Vec<_> =
                staying_families.map(|family| format!("name NOT GLOB '{}'", family.pattern())).collect();
            format!("SELECT * FROM main.litepost_meta WHERE {}", exclusions.join(" AND "))
        }
        _ => format!("SELECT * FROM main.litepost_{table}"),
    }
}

/// Converts a row to values by column name, and adds two flags: `is_binary` for a BLOB payload, and `is_normalized` if
/// a value is exported in another form than it is stored.
fn decode_row(column_names: &[String], row: &Row<'_>) -> rusqlite::Result<TransferredRow> {
    let mut values = TransferredRow::new();
    let mut is_normalized = false;

    for (index, name) in column_names.iter().enumerate() {
        let stored_value = row.get_ref(index)?;
        // Only this store renders captured row changes.
        let change_json = stored_value.as_blob().ok().and_then(change::render);
        is_normalized |= change_json.is_some() || (name == "is_normalized" && stored_value == ValueRef::Integer(1));
        if name == "payload" {
            let is_binary = change_json.is_none() && matches!(stored_value, ValueRef::Blob(_));
            values.insert("is_binary".into(), StoredValue::Integer(is_binary.into()));
        }

        let value = match (change_json, stored_value) {
            (Some(json), _) => StoredValue::Text(json),
            (None, ValueRef::Text(bytes)) => {
                let is_truncated = false;
                StoredValue::from_text(bytes.to_vec(), is_truncated)
            }
            (None, _) => from_sqlite(row.get(index)?),
        };
        values.insert(name.clone(), value);
    }

    values.insert("is_normalized".into(), StoredValue::Integer(is_normalized.into()));
    Ok(values)
}

/// Whether the row is delivery state of the destination. The audit trail stays complete.
fn belongs_to(row: &TransferredRow, destination: &str) -> bool {
    let text_column = |column: &str| match row.get(column) {
        Some(StoredValue::Text(text)) => Some(text.as_str()),
        _ => None,
    };

    // A setting that holds a lane's routes has the destination in its name.
    let routes_destination = text_column("name")
        .and_then(|name| meta::lane_of_routes(name.strip_prefix(meta::ROUTES)?))
        .map(|(destination, _lane)| destination);
    let is_audit_entry = row.contains_key("audit_id");
    !is_audit_entry && text_column("destination").or(routes_destination) == Some(destination)
}
