//! Reads a whole outbox for its move to another store, and closes the file to producers and relays.
//!
//! Invariants: nothing can be written between the first row read and [`OutboxExport::close`]; a closed file refuses events and
//! relays until its two triggers are dropped.

use litepost_core::{INTERNAL_TOPIC_PREFIX, Seq, change};
use litepost_store::StoredValue;
use litepost_store::meta;
use litepost_store::transfer::{TABLES, TransferredRow};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Row, Transaction, TransactionBehavior};

use crate::error::{ErrorContext as _, StoreError};
use crate::stored::{deliver_after, key};
use crate::value::from_sqlite;

// Names from earlier releases.
#[doc(no_inline)]
pub use self::OutboxExport as Export;

const DOING: &str = "moving the outbox";

/// Internal events pass, so that replication's triggers never fail a write. The pauses stop a relay that is still running.
const CLOSE: &str = "CREATE TRIGGER IF NOT EXISTS main.litepost_moved_events BEFORE INSERT ON litepost_outbox
    WHEN NEW.topic NOT GLOB '$litepost.*'
    BEGIN SELECT RAISE(ABORT, 'litepost: this outbox has moved to PostgreSQL; write events there'); END;
    CREATE TRIGGER IF NOT EXISTS main.litepost_moved_pauses BEFORE DELETE ON litepost_pause
    BEGIN SELECT RAISE(ABORT, 'litepost: this outbox has moved to PostgreSQL; deliver from there'); END";

/// Whether the outbox was closed by a move.
pub fn is_closed(connection: &Connection) -> Result<bool, StoreError> {
    let sql = "SELECT count(*) FROM main.sqlite_schema WHERE name = 'litepost_moved_events'";
    connection.query_row(sql, [], |row| row.get(0)).doing(DOING)
}

/// Fails if the outbox was closed by a move.
pub fn require_open(connection: &Connection) -> Result<(), StoreError> {
    if is_closed(connection)? {
        let message = "this outbox has moved to PostgreSQL".into();
        return Err(StoreError::Refused { message, way_out: "set `database` to the URL that the cutover was given" });
    }
    Ok(())
}

/// Whether an application has ever written an event to the outbox.
pub fn has_events(connection: &Connection) -> Result<bool, StoreError> {
    let sql = format!(
        "SELECT EXISTS (SELECT 1 FROM (SELECT topic FROM main.litepost_pruned UNION ALL SELECT topic FROM {}) \
         WHERE instr(topic, ?1) <> 1)",
        crate::aside::all_events(connection)?
    );
    connection.query_row(&sql, [INTERNAL_TOPIC_PREFIX], |row| row.get(0)).doing(DOING)
}

/// The position of the application's newest event in the log.
pub fn newest_event(connection: &Connection) -> Result<Option<Seq>, StoreError> {
    let sql = "SELECT (SELECT seq FROM main.litepost_outbox WHERE instr(topic, ?1) <> 1 ORDER BY seq DESC LIMIT 1)";
    Ok(connection.query_row(sql, [INTERNAL_TOPIC_PREFIX], |row| row.get::<_, Option<i64>>(0)).doing(DOING)?.map(Seq))
}

/// An outbox under its write lock. Dropping it leaves the file unchanged.
#[derive(Debug)]
pub struct OutboxExport<'a>(Transaction<'a>);

impl<'a> OutboxExport<'a> {
    /// Takes the write lock. Fails if the file cannot be moved as a whole.
    pub fn begin(connection: &'a mut Connection) -> Result<Self, StoreError> {
        connection.pragma_update(None, "synchronous", "FULL").doing(DOING)?;
        let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).doing(DOING)?;
        crate::schema::require_known(&tx)?;
        if crate::sqloutbox::newest_waiting(&tx)? > 0 {
            return Err(StoreError::Refused {
                message: "sqloutbox's queue has rows that are not imported".into(),
                way_out: "run `litepost run --until-idle` first",
            });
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
        crate::schema::change_own(&self.0, CLOSE).doing(DOING)?;
        self.0.commit().doing(DOING)
    }
}

/// Visits the rows of [`TABLES`], table by table, and the log in order. The state of the destinations in `without` is left out.
pub fn each_row(
    connection: &Connection,
    without: &[String],
    visit: &mut dyn FnMut(&'static str, TransferredRow) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let has_cancellations = crate::cancelled::is_available(connection)?;
    for table in TABLES.into_iter().filter(|table| has_cancellations || *table != "relay_cancelled") {
        let mut statement = connection.prepare(&select(table)).doing(DOING)?;
        let name = |at| statement.column_name(at).map(str::to_owned);
        let names: Vec<String> = (0..statement.column_count()).map(name).collect::<Result<_, _>>().doing(DOING)?;
        let mut rows = statement.query([]).doing(DOING)?;
        while let Some(row) = rows.next().doing(DOING)? {
            let row = read(&names, row).doing(DOING)?;
            if !without.iter().any(|destination| belongs_to(&row, destination)) {
                visit(table, row)?;
            }
        }
    }
    Ok(())
}

fn select(table: &str) -> String {
    match table {
        // `key` and `deliver_after` as relays read them; the later of two columns with one name wins.
        "outbox" | "aside" => format!(
            "SELECT *, {} AS key, {} AS deliver_after, key = '' OR deliver_after <= 0 AS is_normalized \
             FROM main.litepost_{table} ORDER BY seq",
            key!(),
            deliver_after!()
        ),
        "meta" => {
            let wanted = meta::FAMILIES.iter().filter(|family| family.on_move == meta::MetaMovePolicy::Stays);
            let wanted: Vec<_> = wanted.map(|family| format!("name NOT GLOB '{}'", family.pattern())).collect();
            format!("SELECT * FROM main.litepost_meta WHERE {}", wanted.join(" AND "))
        }
        _ => format!("SELECT * FROM main.litepost_{table}"),
    }
}

fn read(names: &[String], row: &Row<'_>) -> rusqlite::Result<TransferredRow> {
    let (mut values, mut is_normalized) = (TransferredRow::new(), false);
    for (at, name) in names.iter().enumerate() {
        let stored = row.get_ref(at)?;
        // Only this store renders captured row changes.
        let change = stored.as_blob().ok().and_then(change::render);
        is_normalized |= change.is_some() || (name == "is_normalized" && stored == ValueRef::Integer(1));
        if name == "payload" {
            let is_binary = change.is_none() && matches!(stored, ValueRef::Blob(_));
            values.insert("is_binary".into(), StoredValue::Integer(is_binary.into()));
        }
        let value = match (change, stored) {
            (Some(json), _) => StoredValue::Text(json),
            (None, ValueRef::Text(bytes)) => StoredValue::from_text(bytes.to_vec(), false),
            (None, _) => from_sqlite(row.get(at)?),
        };
        values.insert(name.clone(), value);
    }
    values.insert("is_normalized".into(), StoredValue::Integer(is_normalized.into()));
    Ok(values)
}

/// Whether the row is delivery state of the destination. The audit trail stays complete.
fn belongs_to(row: &TransferredRow, destination: &str) -> bool {
    let text = |column: &str| match row.get(column) {
        Some(StoredValue::Text(text)) => Some(text.as_str()),
        _ => None,
    };
    let route =
        text("name").and_then(|name| meta::lane_of_routes(name.strip_prefix(meta::ROUTES)?)).map(|route| route.0);
    !row.contains_key("audit_id") && text("destination").or(route) == Some(destination)
}
