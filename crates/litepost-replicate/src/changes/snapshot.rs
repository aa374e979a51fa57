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
use crate::catalog::{self, quote, rows, text};
use crate::table::Table;

// Names from earlier releases.
#[doc(no_inline)]
pub use self::SnapshotStepOutcome as Step;

/// The most that one transaction appends, which bounds the time for which it holds the write lock.
const CHUNK_ROWS: i64 = 500;
const CHUNK_BYTES: i64 = 1 << 20;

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
    fn of(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Null => Self::Null,
            ValueRef::Integer(number) => Self::Integer(number),
            ValueRef::Real(number) => Self::RealBits(number.to_bits()),
            ValueRef::Text(bytes) => Self::Text(bytes.to_vec()),
            ValueRef::Blob(bytes) => Self::Blob(bytes.to_vec()),
        }
    }

    fn parameter(&self) -> ToSqlOutput<'_> {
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
    let (transaction, id) = (litepost::write_lock::begin(connection)?, name.to_ascii_lowercase());
    litepost::export::require_open(&transaction)?;
    let fingerprint = state::records(&transaction)?.remove(&id).and_then(|record| record.fingerprint);
    let (Some(fingerprint), Some(table)) = (fingerprint, catalog.table(&id)) else {
        return Err(Error::Refused {
            message: format!("cannot take a snapshot of the table {name}: its changes are not captured"),
            hint: "name a table that exists and is listed in `changes`".to_owned(),
        });
    };
    schedule(&transaction, table, fingerprint, Some(litepost::operate::head(&transaction)?.0))?;
    Ok(transaction.commit()?)
}

/// The tables whose snapshot is not yet in the log, in lower case.
pub fn unfinished(connection: &Connection) -> Result<Vec<String>, Error> {
    Ok(rows(connection, LIST_SETTINGS, [meta::snapshot("")], |row| text(row, 0))?)
}

/// Schedules a snapshot of a table, in the transaction that creates its triggers.
pub(super) fn start(connection: &Connection, table: &Table, fingerprint: String) -> Result<(), Error> {
    // The table may have been captured before, unless the outbox is new.
    let since = Some(litepost::operate::head(connection)?.0).filter(|head| *head > 0);
    schedule(connection, table, fingerprint, since)
}

fn schedule(connection: &Connection, table: &Table, fingerprint: String, since: Option<i64>) -> Result<(), Error> {
    let key = &sort_columns(table)[..table.key.len()];
    let (keys, order) = (list(key, |name, _| name.to_owned()), order(key, "DESC"));
    let sql = format!("SELECT {keys} FROM main.{} AS NEW ORDER BY {order} LIMIT 1", quote(&table.name));
    let until = connection.query_row(&sql, [], |row| values_at(row, 0, key.len())).optional()?.unwrap_or_default();
    let position = SnapshotPosition { since, fingerprint, until: Some(until), ..SnapshotPosition::default() };
    Ok(store(connection, &table.name.to_ascii_lowercase(), Some(&position))?)
}

fn values_at(row: &rusqlite::Row<'_>, first: usize, count: usize) -> rusqlite::Result<Vec<KeyValue>> {
    (first..first + count).map(|at| row.get_ref(at).map(KeyValue::of)).collect()
}

pub(super) fn cancel(connection: &Connection, id: &str) -> rusqlite::Result<()> {
    store(connection, id, None)
}

/// Appends the next chunk of one of the declared tables.
pub(super) fn step(
    connection: &mut Connection,
    declaration: &CaptureDeclaration,
) -> Result<SnapshotStepOutcome, Error> {
    let unfinished = unfinished(connection)?;
    let mut step = SnapshotStepOutcome::Idle;
    for captured in declaration.tables.iter().filter(|table| unfinished.contains(&table.name.to_ascii_lowercase())) {
        match step_table(connection, declaration, captured)? {
            SnapshotStepOutcome::Idle => {}
            waiting @ SnapshotStepOutcome::Waiting(_) => step = waiting,
            progress => return Ok(progress),
        }
    }
    Ok(step)
}

fn step_table(
    connection: &mut Connection,
    declaration: &CaptureDeclaration,
    captured: &DeclaredTable,
) -> Result<SnapshotStepOutcome, Error> {
    let (id, waiting) = (captured.name.to_ascii_lowercase(), SnapshotStepOutcome::Waiting(captured.name.clone()));
    // The catalog is read without the write lock, because a large one takes long.
    let reading = connection.transaction()?;
    if room(&reading)?.is_none() {
        return Ok(waiting);
    }
    let (version, catalog) = (schema_version(&reading)?, catalog::read(&reading)?);
    let (triggers, record) = (state::triggers(&reading)?, state::records(&reading)?.remove(&id).unwrap_or_default());
    let is_utf16 = state::is_utf16(&reading)?;
    drop(reading);
    let Some(table) = catalog.table(&id) else { return Ok(waiting) };
    let fingerprint = state::fingerprint(table, &triggers);
    if record.fingerprint.as_ref() != Some(&fingerprint) {
        return Ok(waiting);
    }

    let transaction = litepost::write_lock::begin(connection)?;
    let Some(mut position) = load(&transaction, &id)? else { return Ok(SnapshotStepOutcome::Idle) };
    let is_current = schema_version(&transaction)? == version;
    let Some(room) = room(&transaction)?.filter(|_| is_current) else { return Ok(waiting) };
    if position.fingerprint != fingerprint {
        position = SnapshotPosition { since: position.since, fingerprint, ..SnapshotPosition::default() };
    }
    if let Some(rowid) = position.after.get_mut(table.key.len()).filter(|_| position.version != version) {
        // The rows that share the last key are sent again.
        *rowid = KeyValue::Null;
    }
    let columns: Vec<&str> = record.columns.iter().map(String::as_str).collect();
    let stream = ChangeStream { declaration, captured };
    let last =
        append(&transaction, &CaptureTriggerBuilder { stream, table, columns: &columns, is_utf16 }, &position, room)?;
    let step = if let Some(after) = last {
        store(&transaction, &id, Some(&SnapshotPosition { after, version, ..position }))?;
        SnapshotStepOutcome::Appended
    } else {
        if let Some(since) = position.since {
            transaction.execute_batch(&stream.snapshot_completed(since))?;
        }
        cancel(&transaction, &id)?;
        // An interruption starts the snapshot again, so this one began after the last of them.
        if let Some(record) = state::records(&transaction)?.remove(&id).filter(|record| record.needs_snapshot) {
            state::store(&transaction, &id, Some(&state::CaptureRecord { needs_snapshot: false, ..record }))?;
        }
        SnapshotStepOutcome::Completed(captured.name.clone())
    };
    transaction.commit()?;
    Ok(step)
}

/// The rows and bytes of the next chunk. Half of each limit is left to the application, whose writes a full outbox fails.
fn room(connection: &Connection) -> Result<Option<(i64, i64)>, Error> {
    let (events, bytes) = litepost::limits::room_below_half(connection)?;
    Ok((events > 0 && bytes > 0).then_some((events.min(CHUNK_ROWS), bytes.min(CHUNK_BYTES))))
}

/// Appends the rows after `position`. Returns the last one's key, or `None` at the end of the table.
fn append(
    connection: &Connection,
    capture: &CaptureTriggerBuilder<'_>,
    position: &SnapshotPosition,
    (mut events, mut bytes): (i64, i64),
) -> Result<Option<Vec<KeyValue>>, Error> {
    let (table, after) = (capture.table, &position.after);
    let (sorted, width) = (sort_columns(table), table.key.len());
    let names = |columns: &[SortColumn]| list(columns, |name, _| name.to_owned());
    let end = match position.until.as_deref() {
        None => "1".to_owned(),
        Some([]) => "0".to_owned(),
        Some(_) => {
            let until = list(&sorted[..width], |_, collation| format!("? COLLATE {collation}"));
            format!("(({}) > ({until})) IS NOT 1", names(&sorted[..width]))
        }
    };
    let rows = format!("SELECT {}, {} FROM main.{} AS NEW", capture.read(), names(&sorted), quote(&table.name));
    let mut insert = connection.prepare(&capture.stream.append_read())?;
    // Comparing whole keys would not work with NULL. Each of these queries reads one range of the key's index.
    for equal in (0..after.len().max(1)).rev() {
        let (start, order) = (range_after(&sorted, after, equal), order(&sorted[equal..], "ASC"));
        let mut select = connection.prepare(&format!("{rows} WHERE {start}{end} ORDER BY {order}"))?;
        let bounds = after.iter().take(equal + 1).filter(|value| **value != KeyValue::Null);
        let bounds = bounds.chain(position.until.iter().flatten());
        let mut found = select.query(params_from_iter(bounds.map(KeyValue::parameter)))?;
        while let Some(row) = found.next()? {
            let (key, body) = (row.get_ref(0)?, row.get_ref(1)?);
            insert.execute([key, body].map(ToSqlOutput::Borrowed))?;
            events -= 1;
            bytes -= body.as_blob().map_or(0, |body| body.len().try_into().unwrap_or(CHUNK_BYTES));
            if events <= 0 || bytes <= 0 {
                let key = values_at(row, 2, width)?;
                if !key.contains(&KeyValue::Null) {
                    return Ok(Some(key));
                } else if sorted.len() > width {
                    return Ok(Some(values_at(row, 2, sorted.len())?));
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
    let key = table.key.iter().zip(&table.key_collations);
    // Any total order will do, although one that no index has costs a sort for each chunk.
    let usable = |name: &str| quote(if catalog::is_own_collation(name) { "BINARY" } else { name });
    let key = key.map(|(at, collation)| (format!("NEW.{}", quote(&table.columns[*at].name)), usable(collation)));
    key.chain(table.rowid_name().map(|rowid| (format!("NEW.{rowid}"), "BINARY".to_owned()))).collect()
}

fn list(columns: &[SortColumn], each: impl Fn(&str, &str) -> String) -> String {
    columns.iter().map(|(name, collation)| each(name, collation)).collect::<Vec<_>>().join(", ")
}

fn order(columns: &[SortColumn], direction: &str) -> String {
    list(columns, |name, collation| format!("{name} COLLATE {collation} {direction}"))
}

/// The conditions, each followed by AND, for rows that share `equal` values with `after` and have a higher one next.
fn range_after(columns: &[SortColumn], after: &[KeyValue], equal: usize) -> String {
    // With NULL as a parameter, SQLite would sort all rows that share a key.
    let condition = |(at, ((name, collation), value)): (usize, (&SortColumn, &KeyValue))| match (value, at < equal) {
        (KeyValue::Null, true) => format!("{name} IS NULL AND "),
        (KeyValue::Null, false) => format!("{name} IS NOT NULL AND "),
        (_, true) => format!("{name} = ? COLLATE {collation} AND "),
        (_, false) => format!("{name} > ? COLLATE {collation} AND "),
    };
    columns.iter().zip(after).take(equal + 1).enumerate().map(condition).collect()
}

/// A damaged position starts the snapshot again.
fn load(connection: &Connection, id: &str) -> rusqlite::Result<Option<SnapshotPosition>> {
    let stored = connection.query_row(READ_SETTING, [meta::snapshot(id)], |row| text(row, 0)).optional()?;
    Ok(stored.map(|json| serde_json::from_str(&json).unwrap_or_default()))
}

fn store(connection: &Connection, id: &str, position: Option<&SnapshotPosition>) -> rusqlite::Result<()> {
    state::put(connection, &meta::snapshot(id), position)
}
