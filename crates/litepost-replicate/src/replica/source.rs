//! Reads what a replica needs next, in short transactions that never wait for the target.
//!
//! Invariants: every read advances an unfinished copy, and otherwise reaches the end of the log, however fast that grows.
//! Once a read has reached the end of the log and no copy is unfinished, applying all reads in order gives
//! exactly the state of the source at that read. Any row that changed after an earlier read was logged, and so read again.

use std::collections::{BTreeMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use litepost::connection::{self, AccessMode};
use litepost_store::meta;
use rusqlite::Connection;
use tokio_util::sync::CancellationToken;

use super::capture::{self, CapturedSchema};
use super::log::FollowOutcome;
use super::rows::{BYTES_MAX, ReadBudget};
use super::shape::SourceShape;
use super::spool::RowSpool;
use super::state::{CopyProgress, ReplicaState};
use super::{Replication, key, log, quiet, settings};
use crate::Error;
use crate::catalog::quote;
use crate::destination::ReplicaTarget;
use crate::table::{RowIdentity, RowKey, SourceRow, SourceValue};

/// The spooled rows that are passed to the target at once.
const SPOOLED_ROWS: usize = 20_000;

/// The reads that may fail to gain on the writers before one transaction reads all the rest. One large commit is no reason.
const SETBACKS_MAX: u32 = 3;

pub(super) struct SourceDatabase {
    pub(super) connection: Connection,
    /// The most bytes that one read takes of unfinished copies.
    pub(super) copy_bytes: usize,
    replication: Replication,
    known: Option<CachedShape>,
    /// Present in a relay, which lets a migration finish before it writes. Cancelling it ends that wait.
    patience: Option<CancellationToken>,
}

/// A shape, and the stored text and schema version that it was read with.
struct CachedShape {
    text: String,
    version: i64,
    shape: Arc<SourceShape>,
}

/// The result of one read transaction.
pub(super) enum ReadOutcome {
    Batch(ChangeBatch),
    /// The tables are no longer those of the state, whose place was not changed.
    Reshaped,
    /// Events are missing. The state's place is after them.
    Gap,
    /// A change of this table cannot be traced to its row, so the table must be copied again.
    Untraceable(String),
}

/// Why a read ended without a batch.
enum ReadInterruption {
    Error(Error),
    Reshaped,
    Gap,
    Untraceable { table: String, has_null: bool },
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
    copies: Vec<(usize, Vec<SourceRow>)>,
    /// In the last batch, the source's number of rows for each table of [`ReplicaState::to_count`].
    pub(super) counts: Vec<(String, i64)>,
    /// Whether the target equals the source after this batch.
    pub(super) is_last: bool,
}

impl ChangeBatch {
    pub(super) fn is_empty(&self) -> bool {
        self.spool.is_none() && self.changes.is_empty() && self.copies.is_empty()
    }

    pub(super) fn apply(&self, target: &mut dyn ReplicaTarget) -> Result<(), Error> {
        if let Some(spool) = &self.spool {
            spool.each(SPOOLED_ROWS, |table, is_row, values| {
                let name = self.shape.tables[table].name();
                if is_row { target.upsert(name, values) } else { target.delete(name, values) }
            })?;
        }
        for (table, (absent, present)) in &self.changes {
            let name = self.shape.tables[*table].name();
            if !absent.is_empty() {
                target.delete(name, absent)?;
            }
            if !present.is_empty() {
                target.upsert(name, present)?;
            }
        }
        self.copies.iter().try_for_each(|(table, rows)| target.append(self.shape.tables[*table].name(), rows))
    }

    /// Moves `changes` to the spool.
    fn spill(&mut self) -> Result<(), Error> {
        let spool = self.spool.take().map_or_else(RowSpool::new, Ok)?;
        for (at, (absent, present)) in std::mem::take(&mut self.changes) {
            let table = &self.shape.tables[at].reader.table;
            absent.iter().try_for_each(|key| spool.put(at, key, None))?;
            present.iter().try_for_each(|row| spool.put(at, &table.key_of(row), Some(row)))?;
        }
        self.spool = Some(spool);
        Ok(())
    }

    /// Reads the current rows of the next logged keys.
    fn read_changes(
        &mut self,
        snapshot: &Connection,
        state: &mut ReplicaState,
        mut budget: ReadBudget,
    ) -> Result<FollowOutcome, ReadInterruption> {
        let (mut logged, mut written) = (HashSet::new(), HashSet::new());
        let (ReplicaState { place, tables, to_count, version, .. }, mut halt) = (state, None);
        let followed = place.follow(snapshot, |_, name, text| {
            let (Some(at), Some(table)) = (self.shape.find(name), tables.get(name)) else {
                return Ok(ControlFlow::Continue(()));
            };
            let reader = &self.shape.tables[at].reader;
            // A key of another length belongs to an earlier table of this name.
            let is_due = table.copy != CopyProgress::Nothing && text.split(',').count() == reader.table.key.len();
            if !is_due || !logged.insert((at, text.to_owned())) {
                return Ok(ControlFlow::Continue(()));
            }
            let key = match key::decode(text) {
                Some(key) if reader.table.identity != RowIdentity::UniqueIndex || !key.contains(&SourceValue::Null) => {
                    key
                }
                key => {
                    halt = Some(ReadInterruption::Untraceable { table: name.to_owned(), has_null: key.is_some() });
                    return Ok(ControlFlow::Break(()));
                }
            };
            let row = reader.find(snapshot, &key, copy_position(&table.copy)?.as_deref())?;
            budget.spend(row.as_ref().unwrap_or(&key));
            let found = row.as_ref().map(|row| reader.table.key_of(row));
            let (absent, present) = self.changes.entry(at).or_default();
            present.extend(row.filter(|_| written.insert((at, found.as_deref().map(key::encode)))));
            if found.as_ref() != Some(&key) {
                absent.push(key);
            }
            Ok(if budget.is_spent() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        if *version != self.shape.version {
            to_count.extend(self.changes.keys().map(|at| self.shape.tables[*at].name().to_owned()));
        }
        halt.map_or(Ok(followed), Err)
    }

    /// Reads the next rows of the unfinished copies.
    fn read_copies(
        &mut self,
        snapshot: &Connection,
        state: &mut ReplicaState,
        mut budget: ReadBudget,
    ) -> Result<(), ReadInterruption> {
        for (at, table) in self.shape.tables.iter().enumerate() {
            let Some(known) = state.tables.get_mut(table.name()).filter(|known| known.copy != CopyProgress::All) else {
                continue;
            };
            let rows = match table.reader.range(snapshot, copy_position(&known.copy)?.as_deref(), &mut budget) {
                Err(Error::Unfit { .. }) if table.reader.table.identity == RowIdentity::UniqueIndex => {
                    return Err(ReadInterruption::Untraceable { table: table.name().to_owned(), has_null: true });
                }
                rows => rows?,
            };
            known.copy = match rows.last().filter(|_| budget.is_spent()) {
                Some(last) => CopyProgress::UpTo(key::encode(&table.reader.table.key_of(last))),
                None => CopyProgress::All,
            };
            known.rows += rows.len() as u64;
            state.rows_copied += rows.len() as u64;
            if !rows.is_empty() {
                self.copies.push((at, rows));
            }
            if budget.is_spent() {
                break;
            }
        }
        Ok(())
    }
}

fn copy_position(copied: &CopyProgress) -> Result<Option<RowKey>, Error> {
    let CopyProgress::UpTo(text) = copied else { return Ok(None) };
    key::decode(text).map(Some).ok_or_else(|| Error::Refused {
        message: "the copy position in the target's ledger is damaged".to_owned(),
        hint: "run `litepost replicate` with --repair".to_owned(),
    })
}

impl SourceDatabase {
    pub(super) fn open(replication: &Replication, patience: Option<CancellationToken>) -> Result<Self, Error> {
        let connection = connection::open(&replication.database, AccessMode::ReadWrite)?;
        connection.set_prepared_statement_cache_capacity(128);
        Ok(Self { connection, copy_bytes: BYTES_MAX, replication: replication.clone(), known: None, patience })
    }

    /// The replica's tables now. The same `Arc` is returned as long as the schema stays the same.
    pub(super) fn shape(&mut self) -> Result<Arc<SourceShape>, Error> {
        self.in_snapshot(|_, shape| Ok(shape))
    }

    /// Reads changed rows and up to `rows` rows of unfinished copies, and advances `state` past them. Changes are read to the
    /// end of the log, except during a copy without `to_end`: they then share the time with the copy.
    pub(super) fn read(&mut self, state: &mut ReplicaState, rows: usize, to_end: bool) -> Result<ReadOutcome, Error> {
        let start = state.place.clone();
        match self.read_batch(state, rows, to_end || !state.is_copying()) {
            Ok(batch) => Ok(ReadOutcome::Batch(batch)),
            Err(ReadInterruption::Error(error)) => Err(error),
            Err(ReadInterruption::Gap) => Ok(ReadOutcome::Gap),
            Err(ReadInterruption::Reshaped) => {
                state.place = start;
                Ok(ReadOutcome::Reshaped)
            }
            Err(ReadInterruption::Untraceable { table, has_null }) => {
                if has_null {
                    capture::avoid_null_keys(&self.connection, &table)?;
                }
                state.place = start;
                Ok(ReadOutcome::Untraceable(table))
            }
        }
    }

    /// Uses a transaction for every `rows` changes as long as that gains on the writers, and then one for all the rest.
    fn read_batch(
        &mut self,
        state: &mut ReplicaState,
        rows: usize,
        to_end: bool,
    ) -> Result<ChangeBatch, ReadInterruption> {
        let (mut spool, mut setbacks, mut last_head) = (None, 0, None);
        let (stop, copy_bytes) = (self.patience.clone().unwrap_or_default(), self.copy_bytes);
        loop {
            let (mut batch, is_done) = self.in_snapshot(|snapshot, shape| {
                if !state.fits(&shape) || stop.is_cancelled() {
                    return Err(ReadInterruption::Reshaped);
                }
                let (changes, copies, counts) = (BTreeMap::new(), Vec::new(), Vec::new());
                let mut batch = ChangeBatch { shape, spool: spool.take(), changes, copies, counts, is_last: false };
                let (start, head) = (state.place.seq, log::head(snapshot)?);
                let mut followed = batch.read_changes(snapshot, state, ReadBudget::new(rows))?;
                setbacks +=
                    u32::from(last_head.replace(head).is_some_and(|last| 2 * (head - last) > state.place.seq - start));
                while followed == FollowOutcome::Partly && setbacks >= SETBACKS_MAX && !stop.is_cancelled() {
                    batch.spill()?;
                    followed = batch.read_changes(snapshot, state, ReadBudget::new(rows))?;
                }
                match followed {
                    FollowOutcome::Gap => return Err(ReadInterruption::Gap),
                    FollowOutcome::Partly if to_end => return Ok((batch, false)),
                    _ => batch.read_copies(snapshot, state, ReadBudget::new(rows).with_bytes(copy_bytes))?,
                }
                if followed == FollowOutcome::End {
                    (batch.is_last, state.version) = (!state.is_copying(), batch.shape.version);
                }
                for table in state.to_count.iter().filter(|_| batch.is_last) {
                    // SQLite would count the entries of an index, even if it lacks that index's collation.
                    let sql = format!("SELECT count(*) FROM main.{}", quote(table));
                    let sql = if snapshot.prepare(&sql).is_ok() { sql } else { sql + " NOT INDEXED" };
                    batch.counts.push((table.clone(), snapshot.query_row(&sql, [], |row| row.get(0))?));
                }
                Ok((batch, true))
            })?;
            if !is_done || batch.spool.is_some() {
                batch.spill()?;
            }
            if is_done {
                return Ok(batch);
            }
            spool = batch.spool;
        }
    }

    /// Runs `read` in a transaction whose schema the triggers were checked against.
    fn in_snapshot<T, E: From<Error> + From<rusqlite::Error>>(
        &mut self,
        read: impl FnOnce(&Connection, Arc<SourceShape>) -> Result<T, E>,
    ) -> Result<T, E> {
        loop {
            let snapshot = self.connection.unchecked_transaction()?;
            let version = capture::schema_version(&snapshot)?;
            if let Some(known) = self.known.as_ref().filter(|known| known.version == version)
                && settings::text(&snapshot, meta::REPLICA_CAPTURE)?.as_ref() == Some(&known.text)
            {
                return read(&snapshot, Arc::clone(&known.shape));
            }
            drop(snapshot);
            if let Some(stop) = &self.patience
                && self.known.as_ref().is_some_and(|known| known.version != version)
            {
                quiet::wait(&self.connection, stop)?;
            }
            capture::refresh(&self.connection)?;
            self.known = self.load()?;
        }
    }

    /// `None` if the schema has changed again since the triggers were checked.
    fn load(&self) -> Result<Option<CachedShape>, Error> {
        let snapshot = self.connection.unchecked_transaction()?;
        litepost::schema::require_known(&snapshot)?;
        let is_stored = self.replication.is_stored(&snapshot)?;
        let Some(text) = settings::text(&snapshot, meta::REPLICA_CAPTURE)?.filter(|_| is_stored) else {
            return Err(Error::Refused {
                message: format!(
                    "the replica {} was removed, or started elsewhere with other options",
                    self.replication.destination
                ),
                hint: "stop this process, or start it again".to_owned(),
            });
        };
        let captured: CapturedSchema = settings::parse(&text)?;
        if captured.version != capture::schema_version(&snapshot)? {
            return Ok(None);
        }
        let shape = Arc::new(SourceShape::read(&snapshot, &captured, &self.replication)?);
        Ok(Some(CachedShape { text, version: captured.version, shape }))
    }
}
