//! Snapshots: appends a table's existing rows to the log as `r` events.
//!
//! Invariant: a chunk reads its rows, appends them and stores its position in one write transaction. An `r` event is
//! therefore the row's current state at its place in the log, and a crash neither repeats nor skips one.

use litepost::statements::{LIST_SETTINGS, READ_SETTING};
use litepost_store::meta;
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Connection, OptionalExtension as _, params_from_iter};
use serde::{Deserialize, Serialize};

use super::triggers::{CaptureTriggerBuilder, ChangeStream};
use super::{CaptureDeclaration, DeclaredTable, state};
use crate::Error;
use crate::audit::schema_version;
use crate::catalog::{self, column_text, query_rows, quote};
use crate::table::Table;

/// The most that one transaction appends, which bounds the time for which it holds the write lock.
const MAX_CHUNK_ROWS: i64 = 500;
const MAX_CHUNK_BYTES: i64 = 1 << 20;

/// The result of one attempt to continue the snapshots of a database.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SnapshotStepOutcome {
    /// No snapshot is unfinished.
    Idle,
    /// Events were appended, and the table has more rows.
    Appended,
    /// The snapshot of this table is complete.
    Completed(String),
    /// The snapshot of this table cannot continue yet: the outbox is half full, or the triggers need repair.
    Waiting(String),
}

/// An unfinished snapshot, stored in `litepost_meta` as `snapshot:TABLE`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct SnapshotPosition {
    /// The end of the log when the snapshot was scheduled; `None` if no consumer can have rows yet.
    since: Option<i64>,
    /// The table's fingerprint when `after` was read. After a migration, the snapshot starts again.
    fingerprint: String,
    /// The key of the last row that was appended; empty at the start. A key with NULL is not unique, so the rowid follows it.
    after: Vec<KeyValue>,
    /// The `schema_version` when `after` was read. In another, rowids may have been renumbered.
    #[serde(default)]
    version: i64,
    /// The highest key when the snapshot was scheduled; empty if there was no row. Later rows have had events of their own.
    until: Option<Vec<KeyValue>>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum KeyValue {
    Null,
    Integer(i64),
    RealBits(u64),
    Text(Vec<u8>),
    Blob(Vec<u8>),
}

impl KeyValue {
    fn from_sql_value(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Null => Self::Null,
            ValueRef::Integer(number) => Self::Integer(number),
            ValueRef::Real(number) => Self::RealBits(number.to_bits()),
            ValueRef::Text(bytes) => Self::Text(bytes.to_vec()),
            ValueRef::Blob(bytes) => Self::Blob(bytes.to_vec()),
        }
    }

    fn to_parameter(&self) -> ToSqlOutput<'_> {
        ToSqlOutput::Borrowed(match self {
            Self::Null => ValueRef::Null,
            Self::Integer(number) => ValueRef::Integer(*number),
            Self::RealBits(bits) => ValueRef::Real(f64::from_bits(*bits)),
            Self::Text(bytes) => ValueRef::Text(bytes),
            Self::Blob(bytes) => ValueRef::Blob(bytes),
        })
    }
}

/// Requests a snapshot of the captured table `name`, which a relay then writes. One that is unfinished starts again.
pub fn request(connection: &mut Connection, name: &str) -> Result<(), Error> {
    let catalog = catalog::read(connection)?;
    let transaction = litepost::write_lock::begin(connection)?;
    let table_id = name.to_ascii_lowercase();
    // An outbox that has moved takes no more events.
    litepost::export::require_open(&transaction)?;

    // A table's record has a fingerprint only while its changes are captured.
    let fingerprint = state::read_records(&transaction)?.remove(&table_id).and_then(|record| record.fingerprint);
    let (Some(fingerprint), Some(table)) = (fingerprint, catalog.table(&table_id)) else {
        return Err(Error::Refused {
            message: format!("cannot take a snapshot of the table {name}: its changes are not captured"),
            hint: "name a table that exists and is listed in `changes`".into(),
        });
    };

    let head_seq = litepost::log::newest(&transaction)?.0;
    schedule_snapshot(&transaction, table, fingerprint, Some(head_seq))?;
    Ok(transaction.commit()?)
}

/// The tables whose snapshot is not yet in the log, in lower case.
pub fn unfinished(connection: &Connection) -> Result<Vec<String>, Error> {
    Ok(query_rows(connection, LIST_SETTINGS, [meta::snapshot("")], |row| column_text(row, 0))?)
}

/// Schedules a snapshot of a table, in the transaction that creates its triggers.
pub(super) fn start(connection: &Connection, table: &Table, fingerprint: String) -> Result<(), Error> {
    // The table may have been captured before, unless the outbox is new.
    let since_seq = Some(litepost::log::newest(connection)?.0).filter(|head| *head > 0);
    schedule_snapshot(connection, table, fingerprint, since_seq)
}

/// Stores the starting position of a snapshot. It ends at the table's present highest key, because later rows have
/// events of their own. `since_seq` is the end of the log, or `None` if no consumer can have rows yet.
fn schedule_snapshot(
    connection: &Connection,
    table: &Table,
    fingerprint: String,
    since_seq: Option<i64>,
) -> Result<(), Error> {
    let key_columns = &sort_columns(table)[..table.key.len()];
    let key_list = join_columns(key_columns, |name, _| name.to_owned());
    let descending_order = order_by_sql(key_columns, "DESC");
    let sql = format!("SELECT {key_list} FROM main.{} AS NEW ORDER BY {descending_order} LIMIT 1", quote(&table.name));
    let highest_key = connection
        .query_row(&sql, [], |row| read_key_values(row, 0, key_columns.len()))
        .optional()?
        .unwrap_or_default();

    let position =
        SnapshotPosition { since: since_seq, fingerprint, until: Some(highest_key), ..SnapshotPosition::default() };
    Ok(store_position(connection, &table.name.to_ascii_lowercase(), Some(&position))?)
}

fn read_key_values(row: &rusqlite::Row<'_>, first_column: usize, count: usize) -> rusqlite::Result<Vec<KeyValue>> {
    (first_column..first_column + count).map(|column| row.get_ref(column).map(KeyValue::from_sql_value)).collect()
}

pub(super) fn cancel(connection: &Connection, table_id: &str) -> rusqlite::Result<()> {
    store_position(connection, table_id, None)
}

/// Appends the next chunk of one of the declared tables.
pub(super) fn append_next_chunk(
    connection: &mut Connection,
    declaration: &CaptureDeclaration,
) -> Result<SnapshotStepOutcome, Error> {
    let unfinished_tables = unfinished(connection)?;
    let mut outcome = SnapshotStepOutcome::Idle;
    for declared_table in
        declaration.tables.iter().filter(|table| unfinished_tables.contains(&table.name.to_ascii_lowercase()))
    {
        match append_table_chunk(connection, declaration, declared_table)? {
            SnapshotStepOutcome::Idle => {}
            waiting @ SnapshotStepOutcome::Waiting(_) => outcome = waiting,
            progress => return Ok(progress),
        }
    }
    Ok(outcome)
}

/// Appends the next chunk of a table's snapshot, and stores the new position in the same transaction. Returns `Waiting`
/// if the outbox has no room, or the table has changed since its triggers were installed.
fn append_table_chunk(
    connection: &mut Connection,
    declaration: &CaptureDeclaration,
    declared_table: &DeclaredTable,
) -> Result<SnapshotStepOutcome, Error> {
    let table_id = declared_table.name.to_ascii_lowercase();
    let waiting = SnapshotStepOutcome::Waiting(declared_table.name.clone());

    // The catalog is read without the write lock, because a large one takes long.
    let read_transaction = connection.transaction()?;
    if chunk_budget(&read_transaction)?.is_none() {
        return Ok(waiting);
    }
    let catalog_version = schema_version(&read_transaction)?;
    let catalog = catalog::read(&read_transaction)?;
    let triggers = state::read_triggers(&read_transaction)?;
    let record = state::read_records(&read_transaction)?.remove(&table_id).unwrap_or_default();
    let is_utf16 = state::is_utf16(&read_transaction)?;
    drop(read_transaction);

    let Some(table) = catalog.table(&table_id) else { return Ok(waiting) };
    let fingerprint = state::fingerprint(table, &triggers);
    if record.fingerprint.as_ref() != Some(&fingerprint) {
        return Ok(waiting);
    }

    let transaction = litepost::write_lock::begin(connection)?;
    let Some(mut position) = load_position(&transaction, &table_id)? else { return Ok(SnapshotStepOutcome::Idle) };
    let is_catalog_current = schema_version(&transaction)? == catalog_version;
    let Some(budget) = chunk_budget(&transaction)?.filter(|_| is_catalog_current) else { return Ok(waiting) };

    // The snapshot starts again if the table's columns, key or triggers have changed since the last chunk.
    if position.fingerprint != fingerprint {
        position = SnapshotPosition { since: position.since, fingerprint, ..SnapshotPosition::default() };
    }
    // `after` is the last key that was sent, followed by the rowid if the key has a NULL. In another schema version,
    // rowids may have been renumbered.
    if let Some(rowid) = position.after.get_mut(table.key.len()).filter(|_| position.version != catalog_version) {
        // The rows that share the last key are sent again.
        *rowid = KeyValue::Null;
    }

    let columns: Vec<&str> = record.columns.iter().map(String::as_str).collect();
    let stream = ChangeStream { declaration, declared_table };
    let sql_builder = CaptureTriggerBuilder { stream, table, columns: &columns, is_utf16 };
    let resume_after = append_rows(&transaction, &sql_builder, &position, budget)?;

    let outcome = if let Some(last_key) = resume_after {
        store_position(
            &transaction,
            &table_id,
            Some(&SnapshotPosition { after: last_key, version: catalog_version, ..position }),
        )?;
        SnapshotStepOutcome::Appended
    } else {
        // `since` is the end of the log when the snapshot was scheduled, unless no consumer could have rows then.
        if let Some(since_seq) = position.since {
            transaction.execute_batch(&stream.snapshot_completed_sql(since_seq))?;
        }
        // Deleting the position marks the snapshot as finished.
        store_position(&transaction, &table_id, None)?;
        // An interruption of capture restarts the snapshot, so this one covers all changes that were missed.
        if let Some(record) =
            state::read_records(&transaction)?.remove(&table_id).filter(|record| record.needs_snapshot)
        {
            state::store_record(
                &transaction,
                &table_id,
                Some(&state::CaptureRecord { needs_snapshot: false, ..record }),
            )?;
        }
        SnapshotStepOutcome::Completed(declared_table.name.clone())
    };
    transaction.commit()?;
    Ok(outcome)
}

/// The rows and bytes of the next chunk. Half of each limit is left to the application, whose writes a full outbox fails.
fn chunk_budget(connection: &Connection) -> Result<Option<(i64, i64)>, Error> {
    let (free_events, free_bytes) = litepost::limits::room_below_half(connection)?;
    Ok((free_events > 0 && free_bytes > 0)
        .then_some((free_events.min(MAX_CHUNK_ROWS), free_bytes.min(MAX_CHUNK_BYTES))))
}

/// Appends the rows after `position` as events, until the budget of events or bytes is spent. Returns the last row's
/// key, or `None` at the end of the table.
fn append_rows(
    connection: &Connection,
    sql_builder: &CaptureTriggerBuilder<'_>,
    position: &SnapshotPosition,
    (mut remaining_events, mut remaining_bytes): (i64, i64),
) -> Result<Option<Vec<KeyValue>>, Error> {
    /// Each selected row has the event's key and body, and then the sort columns.
    const FIRST_SORT_COLUMN: usize = 2;

    let table = sql_builder.table;
    let last_key = &position.after;
    let sort_columns = sort_columns(table);
    let key_len = table.key.len();
    let column_list = |columns: &[SortColumn]| join_columns(columns, |name, _| name.to_owned());

    // `until` is the highest key when the snapshot was scheduled, and is empty if the table was.
    let upper_bound = match position.until.as_deref() {
        None => "1".to_owned(),
        Some([]) => "0".to_owned(),
        Some(_) => {
            let placeholders = join_columns(&sort_columns[..key_len], |_, collation| format!("? COLLATE {collation}"));
            format!("(({}) > ({placeholders})) IS NOT 1", column_list(&sort_columns[..key_len]))
        }
    };
    let select_sql = format!(
        "SELECT {}, {} FROM main.{} AS NEW",
        sql_builder.snapshot_row_sql(),
        column_list(&sort_columns),
        quote(&table.name)
    );
    let mut insert = connection.prepare(&sql_builder.stream.append_snapshot_row_sql())?;

    // Comparing whole keys would not work with NULL. Each of these queries reads one range of the key's index: the rows
    // that share `prefix_len` values with the last key, and have a higher one next.
    for prefix_len in (0..last_key.len().max(1)).rev() {
        let lower_bound = range_conditions_sql(&sort_columns, last_key, prefix_len);
        let order_by = order_by_sql(&sort_columns[prefix_len..], "ASC");
        let mut select =
            connection.prepare(&format!("{select_sql} WHERE {lower_bound}{upper_bound} ORDER BY {order_by}"))?;
        // A NULL is tested in the SQL itself, and has no parameter.
        let bounds = last_key.iter().take(prefix_len + 1).filter(|value| **value != KeyValue::Null);
        let bounds = bounds.chain(position.until.iter().flatten());

        let mut rows = select.query(params_from_iter(bounds.map(KeyValue::to_parameter)))?;
        while let Some(row) = rows.next()? {
            let event_key = row.get_ref(0)?;
            let body = row.get_ref(1)?;
            insert.execute([event_key, body].map(ToSqlOutput::Borrowed))?;

            remaining_events -= 1;
            remaining_bytes -= body.as_blob().map_or(0, |body| body.len().try_into().unwrap_or(MAX_CHUNK_BYTES));
            if remaining_events <= 0 || remaining_bytes <= 0 {
                // A key with a NULL is not unique, so the chunk can end there only if a rowid follows it.
                let key = read_key_values(row, FIRST_SORT_COLUMN, key_len)?;
                if !key.contains(&KeyValue::Null) {
                    return Ok(Some(key));
                } else if sort_columns.len() > key_len {
                    return Ok(Some(read_key_values(row, FIRST_SORT_COLUMN, sort_columns.len())?));
                }
            }
        }
    }
    Ok(None)
}

/// An expression for a column of the row `NEW`, and its quoted collation.
type SortColumn = (String, String);

/// The columns of the key, and then the rowid unless the table has none or its columns hide it.
fn sort_columns(table: &Table) -> Vec<SortColumn> {
    let key_columns = table.key.iter().zip(&table.key_collations);
    // BINARY replaces a collation that only the application has. Any total order will do, although one that no index
    // has costs a sort for each chunk.
    let usable_collation = |name: &str| quote(if catalog::is_application_collation(name) { "BINARY" } else { name });
    let key_columns = key_columns
        .map(|(index, collation)| (format!("NEW.{}", quote(&table.columns[*index].name)), usable_collation(collation)));
    key_columns.chain(table.visible_rowid_name().map(|rowid| (format!("NEW.{rowid}"), "BINARY".to_owned()))).collect()
}

fn join_columns(columns: &[SortColumn], format_column: impl Fn(&str, &str) -> String) -> String {
    columns.iter().map(|(name, collation)| format_column(name, collation)).collect::<Vec<_>>().join(", ")
}

fn order_by_sql(columns: &[SortColumn], direction: &str) -> String {
    join_columns(columns, |name, collation| format!("{name} COLLATE {collation} {direction}"))
}

/// The conditions, each followed by AND, for rows that share `prefix_len` values with `last_key` and have a higher one
/// next.
fn range_conditions_sql(columns: &[SortColumn], last_key: &[KeyValue], prefix_len: usize) -> String {
    // With NULL as a parameter, SQLite would sort all rows that share a key.
    let condition = |(index, ((name, collation), value)): (usize, (&SortColumn, &KeyValue))| {
        let must_be_equal = index < prefix_len;
        match (value, must_be_equal) {
            (KeyValue::Null, true) => format!("{name} IS NULL AND "),
            (KeyValue::Null, false) => format!("{name} IS NOT NULL AND "),
            (_, true) => format!("{name} = ? COLLATE {collation} AND "),
            (_, false) => format!("{name} > ? COLLATE {collation} AND "),
        }
    };
    columns.iter().zip(last_key).take(prefix_len + 1).enumerate().map(condition).collect()
}

/// The position of a table's unfinished snapshot. A damaged position starts the snapshot again.
fn load_position(connection: &Connection, table_id: &str) -> rusqlite::Result<Option<SnapshotPosition>> {
    let stored_json =
        connection.query_row(READ_SETTING, [meta::snapshot(table_id)], |row| column_text(row, 0)).optional()?;
    Ok(stored_json.map(|json| serde_json::from_str(&json).unwrap_or_default()))
}

/// Stores the position of a table's snapshot; `None` deletes it.
fn store_position(
    connection: &Connection,
    table_id: &str,
    position: Option<&SnapshotPosition>,
) -> rusqlite::Result<()> {
    state::store_json_setting(connection, &meta::snapshot(table_id), position)
}
