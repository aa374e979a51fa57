//! Reads what a replica needs next, in short transactions that never wait for the target.
//!
//! Invariants: every read advances an unfinished copy, and otherwise reaches the end of the log, however fast that grows.
//! Once a read has reached the end of the log and no copy is unfinished, applying all reads in order gives
//! exactly the state of the source at that read. Any row that changed after an earlier read was logged, and so read again.

use std::collections::{BTreeMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use litepost::connection::{self, AccessMode};
use litepost_core::hint;
use litepost_store::meta;
use rusqlite::Connection;
use tokio_util::sync::CancellationToken;

use super::capture::{self, CapturedSchema};
use super::log::LogReadOutcome;
use super::rows::{MAX_READ_BYTES, ReadBudget};
use super::shape::SourceShape;
use super::spool::RowSpool;
use super::state::{CopyProgress, ReplicaState};
use super::{Replication, key, log, quiet, settings};
use crate::Error;
use crate::catalog::quote;
use crate::destination::ReplicaTarget;
use crate::table::{RowIdentity, RowKey, SourceRow, SourceValue};

/// The spooled rows that are passed to the target at once.
const SPOOLED_ROWS_PER_WRITE: usize = 20_000;

/// The reads that may fail to gain on the writers before one transaction reads all the rest. One large commit is no reason.
const MAX_SETBACKS: u32 = 3;

pub(super) struct SourceDatabase {
    pub(super) connection: Connection,
    /// The most bytes that one read takes of unfinished copies.
    pub(super) max_copy_bytes: usize,
    replication: Replication,
    cached_shape: Option<CachedShape>,
    /// Present in a relay, which lets a migration finish before it writes. Cancelling it ends that wait.
    relay_stop: Option<CancellationToken>,
}

/// A shape, and the stored text and schema version that it was read with.
struct CachedShape {
    capture_json: String,
    version: i64,
    shape: Arc<SourceShape>,
}

/// The result of one read transaction.
pub(super) enum ReadOutcome {
    Batch(ChangeBatch),
    /// The tables are no longer those of the state, whose log position was not changed.
    SchemaChanged,
    /// Events are missing. The state's log position is after them.
    Gap,
    /// A change of this table cannot be traced to its row, so the table must be copied again.
    UntraceableChange(String),
}

/// Why a read ended without a batch.
enum ReadInterruption {
    Error(Error),
    SchemaChanged,
    Gap,
    UntraceableChange { table: String, has_null: bool },
}

impl From<Error> for ReadInterruption {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

impl From<rusqlite::Error> for ReadInterruption {
    fn from(error: rusqlite::Error) -> Self {
        Self::Error(error.into())
    }
}

/// Writes for the target.
pub(super) struct ChangeBatch {
    shape: Arc<SourceShape>,
    /// Takes the place of `changes` if there are too many for one read.
    spool: Option<RowSpool>,
    /// By index into the shape's tables: the keys without a row, and the current rows.
    changes: BTreeMap<usize, (Vec<RowKey>, Vec<SourceRow>)>,
    copied_rows: Vec<(usize, Vec<SourceRow>)>,
    /// In the last batch, the source's number of rows for each table of [`ReplicaState::to_count`].
    pub(super) row_counts: Vec<(String, i64)>,
    /// Whether the target equals the source after this batch.
    pub(super) is_caught_up: bool,
}

impl ChangeBatch {
    pub(super) fn is_empty(&self) -> bool {
        self.spool.is_none() && self.changes.is_empty() && self.copied_rows.is_empty()
    }

    /// Writes the changes, which a large batch has spooled to disk, and then the rows of the unfinished copies.
    pub(super) fn apply(&self, target: &mut dyn ReplicaTarget) -> Result<(), Error> {
        if let Some(spool) = &self.spool {
            spool.for_each_chunk(SPOOLED_ROWS_PER_WRITE, |table_index, is_upsert, rows_or_keys| {
                let table_name = self.shape.tables[table_index].name();
                if is_upsert {
                    target.upsert(table_name, rows_or_keys)
                } else {
                    target.delete(table_name, rows_or_keys)
                }
            })?;
        }

        for (table_index, (deleted_keys, current_rows)) in &self.changes {
            let table_name = self.shape.tables[*table_index].name();
            if !deleted_keys.is_empty() {
                target.delete(table_name, deleted_keys)?;
            }
            if !current_rows.is_empty() {
                target.upsert(table_name, current_rows)?;
            }
        }

        self.copied_rows
            .iter()
            .try_for_each(|(table_index, rows)| target.append(self.shape.tables[*table_index].name(), rows))
    }

    /// Moves `changes` from memory to the spool, a temporary database.
    fn spill_to_disk(&mut self) -> Result<(), Error> {
        let spool = self.spool.take().map_or_else(RowSpool::new, Ok)?;
        for (table_index, (deleted_keys, current_rows)) in std::mem::take(&mut self.changes) {
            let table = &self.shape.tables[table_index].reader.table;
            deleted_keys.iter().try_for_each(|key| spool.put(table_index, key, None))?;
            current_rows.iter().try_for_each(|row| spool.put(table_index, &table.key_of(row), Some(row)))?;
        }
        self.spool = Some(spool);
        Ok(())
    }

    /// Reads the next changed keys from the log, and adds each key's current row or its deletion to the batch.
    fn read_changes(
        &mut self,
        snapshot: &Connection,
        state: &mut ReplicaState,
        mut budget: ReadBudget,
    ) -> Result<LogReadOutcome, ReadInterruption> {
        let ReplicaState { place: log_position, tables, to_count, version: last_read_schema_version, .. } = state;
        let mut visited_keys = HashSet::new();
        let mut added_row_keys = HashSet::new();
        let mut interruption = None;

        let log_outcome = log_position.read_changed_keys(snapshot, |_, table_name, encoded_key| {
            let (Some(table_index), Some(table_state)) = (self.shape.table_index(table_name), tables.get(table_name))
            else {
                return Ok(ControlFlow::Continue(()));
            };
            let reader = &self.shape.tables[table_index].reader;
            // A key of another length belongs to an earlier table of this name.
            let has_key_length = || encoded_key.split(',').count() == reader.table.key.len();
            let has_copy_started = table_state.copy != CopyProgress::Nothing;
            let affects_target = has_copy_started && has_key_length();
            if !affects_target || !visited_keys.insert((table_index, encoded_key.to_owned())) {
                return Ok(ControlFlow::Continue(()));
            }

            // A key identifies no row if it cannot be decoded, or has a NULL in a unique index.
            let key = match key::decode(encoded_key) {
                Some(key) if reader.table.identity != RowIdentity::UniqueIndex || !key.contains(&SourceValue::Null) => {
                    key
                }
                key => {
                    interruption = Some(ReadInterruption::UntraceableChange {
                        table: table_name.to_owned(),
                        has_null: key.is_some(),
                    });
                    return Ok(ControlFlow::Break(()));
                }
            };

            // Rows beyond an unfinished copy are left to that copy.
            let row = reader.find_row(snapshot, &key, last_copied_key(&table_state.copy)?.as_deref())?;
            budget.spend(row.as_ref().unwrap_or(&key));

            // The row's key can be spelled differently from the logged one, as under NOCASE. The logged one is then
            // deleted.
            let stored_key = row.as_ref().map(|row| reader.table.key_of(row));
            let (deleted_keys, current_rows) = self.changes.entry(table_index).or_default();
            if let Some(row) = row
                && added_row_keys.insert((table_index, stored_key.as_deref().map(key::encode)))
            {
                current_rows.push(row);
            }
            if stored_key.as_ref() != Some(&key) {
                deleted_keys.push(key);
            }
            Ok(if budget.is_spent() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;

        // Around a schema change, REPLACE may have deleted rows without logging them. So the rows of the changed tables
        // are counted on both sides later.
        if *last_read_schema_version != self.shape.version {
            to_count.extend(self.changes.keys().map(|table_index| self.shape.tables[*table_index].name().to_owned()));
        }
        interruption.map_or(Ok(log_outcome), Err)
    }

    /// Reads the next rows of the unfinished copies.
    fn continue_copies(
        &mut self,
        snapshot: &Connection,
        state: &mut ReplicaState,
        mut budget: ReadBudget,
    ) -> Result<(), ReadInterruption> {
        for (table_index, table) in self.shape.tables.iter().enumerate() {
            let Some(table_state) =
                state.tables.get_mut(table.name()).filter(|table_state| table_state.copy != CopyProgress::All)
            else {
                continue;
            };

            let rows = match table.reader.read_rows_after(
                snapshot,
                last_copied_key(&table_state.copy)?.as_deref(),
                &mut budget,
            ) {
                // A NULL in the unique index that serves as the key.
                Err(Error::Unfit { .. }) if table.reader.table.identity == RowIdentity::UniqueIndex => {
                    return Err(ReadInterruption::UntraceableChange { table: table.name().to_owned(), has_null: true });
                }
                rows => rows?,
            };

            // A read that leaves some of the budget has reached the end of the table.
            table_state.copy = match rows.last().filter(|_| budget.is_spent()) {
                Some(last_row) => CopyProgress::UpTo(key::encode(&table.reader.table.key_of(last_row))),
                None => CopyProgress::All,
            };
            table_state.rows += rows.len() as u64;
            state.rows_copied += rows.len() as u64;

            if !rows.is_empty() {
                self.copied_rows.push((table_index, rows));
            }
            if budget.is_spent() {
                break;
            }
        }
        Ok(())
    }
}

/// The key up to which a table is copied; `None` unless its copy is partial.
fn last_copied_key(progress: &CopyProgress) -> Result<Option<RowKey>, Error> {
    let CopyProgress::UpTo(encoded_key) = progress else { return Ok(None) };
    key::decode(encoded_key).map(Some).ok_or_else(|| Error::Refused {
        message: "the copy position in the target's ledger is damaged".to_owned(),
        hint: hint!("run `litepost replicate` with --repair"),
    })
}

fn count_rows(snapshot: &Connection, table: &str) -> rusqlite::Result<i64> {
    // SQLite would count the entries of an index, even if it lacks that index's collation.
    let sql = format!("SELECT count(*) FROM main.{}", quote(table));
    let sql = if snapshot.prepare(&sql).is_ok() { sql } else { sql + " NOT INDEXED" };
    snapshot.query_row(&sql, [], |row| row.get(0))
}

impl SourceDatabase {
    /// `relay_stop` is given in a relay, which waits for a migration to finish. Cancelling it ends that wait.
    pub(super) fn open(replication: &Replication, relay_stop: Option<CancellationToken>) -> Result<Self, Error> {
        let connection = connection::open(&replication.database, AccessMode::ReadWrite)?;
        connection.set_prepared_statement_cache_capacity(128);
        Ok(Self {
            connection,
            max_copy_bytes: MAX_READ_BYTES,
            replication: replication.clone(),
            cached_shape: None,
            relay_stop,
        })
    }

    /// The replica's tables now. The same `Arc` is returned as long as the schema stays the same.
    pub(super) fn current_shape(&mut self) -> Result<Arc<SourceShape>, Error> {
        self.with_checked_snapshot(|_, shape| Ok(shape))
    }

    /// Reads changed rows and up to `max_rows` rows of unfinished copies, and advances `state` past them. Changes are
    /// read to the end of the log, except during a copy without `read_to_log_end`: at most `max_rows` of them are read
    /// then, so that the copy advances too.
    pub(super) fn read_next(
        &mut self,
        state: &mut ReplicaState,
        max_rows: usize,
        read_to_log_end: bool,
    ) -> Result<ReadOutcome, Error> {
        // `place` is the position in the log. It is put back if the changes that were read are discarded.
        let start_position = state.place.clone();
        match self.read_batch(state, max_rows, read_to_log_end || !state.is_copying()) {
            Ok(batch) => Ok(ReadOutcome::Batch(batch)),
            Err(ReadInterruption::Error(error)) => Err(error),
            Err(ReadInterruption::Gap) => Ok(ReadOutcome::Gap),
            Err(ReadInterruption::SchemaChanged) => {
                state.place = start_position;
                Ok(ReadOutcome::SchemaChanged)
            }
            Err(ReadInterruption::UntraceableChange { table, has_null }) => {
                // The unique index that serves as the key has a NULL, so the table needs another key.
                if has_null {
                    capture::avoid_null_keys(&self.connection, &table)?;
                }
                state.place = start_position;
                Ok(ReadOutcome::UntraceableChange(table))
            }
        }
    }

    /// Reads changes, and then the next rows of unfinished copies. Uses a transaction for every `max_rows` changes as
    /// long as that gains on the writers, and then one for all the rest. Changes from several reads are spooled to
    /// disk.
    fn read_batch(
        &mut self,
        state: &mut ReplicaState,
        max_rows: usize,
        read_to_log_end: bool,
    ) -> Result<ChangeBatch, ReadInterruption> {
        let mut spool = None;
        let mut setbacks = 0;
        let mut previous_head = None;
        let stop = self.relay_stop.clone().unwrap_or_default();
        let max_copy_bytes = self.max_copy_bytes;

        loop {
            let (mut batch, is_done) = self.with_checked_snapshot(|snapshot, shape| {
                // A cancelled read is reported like a schema change, for which the caller discards it without an error.
                if !state.matches_shape(&shape) || stop.is_cancelled() {
                    return Err(ReadInterruption::SchemaChanged);
                }

                let mut batch = ChangeBatch {
                    shape,
                    spool: spool.take(),
                    changes: BTreeMap::new(),
                    copied_rows: Vec::new(),
                    row_counts: Vec::new(),
                    is_caught_up: false,
                };
                let start_seq = state.place.seq;
                let head = log::head(snapshot)?;
                let mut log_outcome = batch.read_changes(snapshot, state, ReadBudget::new(max_rows))?;

                // It is a setback if the writers have appended more than half as many events as this read has passed.
                let events_read = state.place.seq - start_seq;
                let is_setback = previous_head.is_some_and(|previous_head| 2 * (head - previous_head) > events_read);
                previous_head = Some(head);
                setbacks += u32::from(is_setback);
                while log_outcome == LogReadOutcome::MoreRemaining && setbacks >= MAX_SETBACKS && !stop.is_cancelled() {
                    batch.spill_to_disk()?;
                    log_outcome = batch.read_changes(snapshot, state, ReadBudget::new(max_rows))?;
                }

                match log_outcome {
                    LogReadOutcome::Gap => return Err(ReadInterruption::Gap),
                    // The batch is not done, and continues in the next transaction.
                    LogReadOutcome::MoreRemaining if read_to_log_end => return Ok((batch, false)),
                    _ => {
                        batch.continue_copies(snapshot, state, ReadBudget::new(max_rows).with_bytes(max_copy_bytes))?;
                    }
                }
                if log_outcome == LogReadOutcome::End {
                    batch.is_caught_up = !state.is_copying();
                    state.version = batch.shape.version;
                }

                // The tables that were written around a schema change are counted, for comparison with the target.
                if batch.is_caught_up {
                    for table in &state.to_count {
                        batch.row_counts.push((table.clone(), count_rows(snapshot, table)?));
                    }
                }
                Ok((batch, true))
            })?;

            if !is_done || batch.spool.is_some() {
                batch.spill_to_disk()?;
            }
            if is_done {
                return Ok(batch);
            }
            spool = batch.spool;
        }
    }

    /// Runs `read` in a transaction whose schema the triggers were checked against.
    fn with_checked_snapshot<T, E: From<Error> + From<rusqlite::Error>>(
        &mut self,
        read: impl FnOnce(&Connection, Arc<SourceShape>) -> Result<T, E>,
    ) -> Result<T, E> {
        loop {
            let snapshot = self.connection.unchecked_transaction()?;
            let version = capture::schema_version(&snapshot)?;
            if let Some(cached) = self.cached_shape.as_ref().filter(|cached| cached.version == version)
                && settings::get_text(&snapshot, meta::REPLICA_CAPTURE)?.as_ref() == Some(&cached.capture_json)
            {
                return read(&snapshot, Arc::clone(&cached.shape));
            }
            drop(snapshot);

            // A relay lets a migration finish first, because its write could fail the migration's next transaction.
            if let Some(stop) = &self.relay_stop
                && self.cached_shape.as_ref().is_some_and(|cached| cached.version != version)
            {
                quiet::wait_for_migration_end(&self.connection, stop)?;
            }
            capture::refresh_triggers(&self.connection)?;
            self.cached_shape = self.load_shape()?;
        }
    }

    /// Reads the replica's tables. `None` if the schema has changed again since the triggers were checked.
    fn load_shape(&self) -> Result<Option<CachedShape>, Error> {
        let snapshot = self.connection.unchecked_transaction()?;
        litepost::schema::require_known(&snapshot)?;
        let is_registered = self.replication.is_registered_in(&snapshot)?;
        // This setting lists the tables that have replication's triggers, and the schema version they were checked at.
        let Some(capture_json) = settings::get_text(&snapshot, meta::REPLICA_CAPTURE)?.filter(|_| is_registered) else {
            return Err(Error::Refused {
                message: format!(
                    "the replica {} was removed, or started elsewhere with other options",
                    self.replication.destination
                ),
                hint: "stop this process, or start it again".into(),
            });
        };

        let captured_schema: CapturedSchema = settings::parse_json(&capture_json)?;
        if captured_schema.version != capture::schema_version(&snapshot)? {
            return Ok(None);
        }

        let shape = Arc::new(SourceShape::read(&snapshot, &captured_schema, &self.replication)?);
        Ok(Some(CachedShape { capture_json, version: captured_schema.version, shape }))
    }
}
