//! Reads what a replica needs next, in short transactions that never wait for the target.
//!
//! Invariant: once a read has reached the end of the log and no copy is unfinished, applying all reads in order gives
//! exactly the state of the source at that read. Any row that changed after an earlier read was logged, and so read again.

use std::collections::{BTreeMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use litepost::connection::{self, Access};
use rusqlite::Connection;
use tokio_util::sync::CancellationToken;

use super::capture::{self, Captured};
use super::log::Followed;
use super::rows::Budget;
use super::shape::Shape;
use super::state::{Copied, State};
use super::{Replication, key, quiet, settings};
use crate::catalog::quote;
use crate::destination::Target;
use crate::table::{Key, Row};
use crate::{Error, Options};

/// The source database of one replica.
pub(super) struct Source {
    pub(super) connection: Connection,
    destination: String,
    options: Options,
    known: Option<Known>,
    /// Present in a relay, which lets a migration finish before it writes. Cancelling it ends that wait.
    patience: Option<CancellationToken>,
}

/// A shape, and the stored text and schema version that it was read with.
struct Known {
    text: String,
    version: i64,
    shape: Arc<Shape>,
}

/// The result of one read transaction.
pub(super) enum Read {
    Batch(Batch),
    /// The tables are no longer those of the state, which was not changed.
    Reshaped,
    /// Events are missing. The state's place is after them.
    Gap,
}

/// Writes for the target.
pub(super) struct Batch {
    shape: Arc<Shape>,
    /// By index into the shape's tables: the keys without a row, and the current rows.
    changes: BTreeMap<usize, (Vec<Key>, Vec<Row>)>,
    copies: Vec<(usize, Vec<Row>)>,
    /// In the last batch, the source's number of rows for each table of [`State::to_count`].
    pub(super) counts: Vec<(String, i64)>,
    /// Whether the target equals the source after this batch.
    pub(super) is_last: bool,
}

impl Batch {
    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.copies.is_empty()
    }

    pub(super) fn apply(&self, target: &mut dyn Target) -> Result<(), Error> {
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

    /// Reads the current rows of the next logged keys.
    fn read_changes(
        &mut self,
        snapshot: &Connection,
        state: &mut State,
        mut budget: Budget,
    ) -> Result<Followed, Error> {
        let (mut logged, mut written) = (HashSet::new(), HashSet::new());
        let State { place, tables, .. } = state;
        place.follow(snapshot, |_, name, text| {
            let (Some(at), Some(table)) = (self.shape.find(name), tables.get(name)) else {
                return Ok(ControlFlow::Continue(()));
            };
            let reader = &self.shape.tables[at].reader;
            // A key of another length belongs to an earlier table of this name.
            let key =
                key::decode(text).filter(|key| key.len() == reader.table.key.len() && table.copy != Copied::Nothing);
            let Some(key) = key.filter(|_| logged.insert((at, text.to_owned()))) else {
                return Ok(ControlFlow::Continue(()));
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
        })
    }

    /// Reads the next rows of the unfinished copies.
    fn read_copies(&mut self, snapshot: &Connection, state: &mut State, mut budget: Budget) -> Result<(), Error> {
        for (at, table) in self.shape.tables.iter().enumerate() {
            let Some(known) = state.tables.get_mut(table.name()).filter(|known| known.copy != Copied::All) else {
                continue;
            };
            let rows = table.reader.range(snapshot, copy_position(&known.copy)?.as_deref(), &mut budget)?;
            known.copy = match rows.last().filter(|_| budget.is_spent()) {
                Some(last) => Copied::UpTo(key::encode(&table.reader.table.key_of(last))),
                None => Copied::All,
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

fn copy_position(copied: &Copied) -> Result<Option<Key>, Error> {
    let Copied::UpTo(text) = copied else { return Ok(None) };
    key::decode(text).map(Some).ok_or_else(|| Error::Refused {
        message: "the copy position in the target's ledger is damaged".to_owned(),
        hint: "run `litepost replicate` with --repair".to_owned(),
    })
}

impl Source {
    pub(super) fn open(replication: &Replication, patience: Option<CancellationToken>) -> Result<Self, Error> {
        let connection = connection::open(&replication.database, Access::ReadWrite)?;
        connection.set_prepared_statement_cache_capacity(128);
        let (destination, options) = (replication.destination.clone(), replication.options.clone());
        Ok(Self { connection, destination, options, known: None, patience })
    }

    /// The replica's tables now. The same `Arc` is returned as long as the schema stays the same.
    pub(super) fn shape(&mut self) -> Result<Arc<Shape>, Error> {
        self.in_snapshot(|_, shape| Ok(shape))
    }

    /// Reads up to `rows` changed rows and as many rows of unfinished copies, and advances `state` past them.
    pub(super) fn read(&mut self, state: &mut State, rows: usize) -> Result<Read, Error> {
        self.in_snapshot(|snapshot, shape| {
            if !state.fits(&shape) {
                return Ok(Read::Reshaped);
            }
            let mut batch =
                Batch { shape, changes: BTreeMap::new(), copies: Vec::new(), counts: Vec::new(), is_last: false };
            let followed = batch.read_changes(snapshot, state, Budget::new(rows))?;
            if state.version != batch.shape.version {
                state.to_count.extend(batch.changes.keys().map(|at| batch.shape.tables[*at].name().to_owned()));
            }
            match followed {
                Followed::Gap => return Ok(Read::Gap),
                Followed::Partly => {}
                Followed::End => {
                    batch.read_copies(snapshot, state, Budget::new(rows))?;
                    (batch.is_last, state.version) = (!state.is_copying(), batch.shape.version);
                }
            }
            for table in state.to_count.iter().filter(|_| batch.is_last) {
                let sql = format!("SELECT count(*) FROM main.{}", quote(table));
                batch.counts.push((table.clone(), snapshot.query_row(&sql, [], |row| row.get(0))?));
            }
            Ok(Read::Batch(batch))
        })
    }

    /// Runs `read` in a transaction whose schema the triggers were checked against.
    fn in_snapshot<T>(&mut self, read: impl FnOnce(&Connection, Arc<Shape>) -> Result<T, Error>) -> Result<T, Error> {
        loop {
            let snapshot = self.connection.unchecked_transaction()?;
            let version = capture::schema_version(&snapshot)?;
            if let Some(known) = self.known.as_ref().filter(|known| known.version == version)
                && settings::text(&snapshot, settings::CAPTURE)?.as_ref() == Some(&known.text)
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
    fn load(&self) -> Result<Option<Known>, Error> {
        let snapshot = self.connection.unchecked_transaction()?;
        litepost::schema::require_known(&snapshot)?;
        let is_stored =
            settings::options(&snapshot, &self.destination)?.is_some_and(|stored| stored.selects_like(&self.options));
        let Some(text) = settings::text(&snapshot, settings::CAPTURE)?.filter(|_| is_stored) else {
            return Err(Error::Refused {
                message: format!(
                    "the replica {} was removed, or started elsewhere with other options",
                    self.destination
                ),
                hint: "stop this process, or start it again".to_owned(),
            });
        };
        let captured: Captured = settings::parse(&text)?;
        if captured.version != capture::schema_version(&snapshot)? {
            return Ok(None);
        }
        let shape = Arc::new(Shape::read(&snapshot, &captured, &self.options)?);
        Ok(Some(Known { text, version: captured.version, shape }))
    }
}
