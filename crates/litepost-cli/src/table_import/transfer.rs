//! Copies rows into the outbox and marks them as published, in short transactions.
//!
//! Invariant: a row is marked exactly when it is in the outbox. In one file that is one transaction. With two files the outbox
//! commits first, together with a journal of the batch, from which the next batch completes the marks. The source's write lock
//! is held throughout, so imports exclude each other.

use std::collections::HashMap;
use std::path::PathBuf;

use litepost::statements::{DELETE_SETTING, READ_SETTING, SAVE_SETTING};
use litepost::{EnqueueError, write_lock};
use rusqlite::types::ToSqlOutput;
use rusqlite::{Connection, OptionalExtension as _, Row, Transaction, TransactionBehavior, params, params_from_iter};
use serde::{Deserialize, Serialize};

use super::locator::RowLocator;
use super::mapping::{ColumnRole, TableMapping};
use super::plan::{AggregateKey, lossy, refusal};
use super::sql::{EVENT_COLUMNS, EVENT_FIELDS, free_version, identifier};
use super::{ImportDestinations, REPEAT, ids, markable, triggers, unimported};
use crate::clock;
use crate::failure::CommandError;

/// The most rows, and about the most bytes of payload, in one transaction.
const ROWS_MAX: usize = 250;
const BYTES_MAX: usize = 1 << 20;

/// The columns of [`RowTransfer::select`]. The first nine are [`EVENT_FIELDS`], and the next three complete a dead letter.
mod column {
    pub(crate) const ID: usize = 0;
    pub(crate) const TOPIC: usize = 1;
    pub(crate) const KEY: usize = 2;
    pub(crate) const PAYLOAD: usize = 4;
    pub(crate) const HEADERS: usize = 5;
    pub(crate) const VERSION: usize = 6;
    pub(crate) const STATE: usize = 12;
    pub(crate) const DEFECT: usize = 13;
    pub(crate) const FINGERPRINT: usize = 14;
}

/// A row in the journal. The fingerprint tells it from a later row that reuses its rowid.
#[derive(Serialize, Deserialize)]
pub(crate) struct CopiedRow {
    pub(crate) locator: RowLocator,
    fingerprint: String,
}

/// An outbox in another file than the table.
pub(crate) struct SeparateOutbox {
    pub(crate) connection: Connection,
    /// The name of the journal in `litepost_meta`.
    pub(crate) journal: String,
    /// The file that has the table.
    pub(crate) source: PathBuf,
}

impl SeparateOutbox {
    pub(crate) fn read_journal(&self) -> Result<Vec<CopiedRow>, CommandError> {
        let text: Option<String> =
            self.connection.query_row(READ_SETTING, [&self.journal], |row| row.get(0)).optional()?;
        text.map_or(Ok(Vec::new()), |text| serde_json::from_str(&text)).map_err(|error| {
            CommandError::unexpected(
                format!("the journal of an earlier import is unreadable: {error}"),
                CommandError::OURS,
            )
        })
    }
}

pub(crate) struct RowTransfer<'a> {
    source: &'a Connection,
    other: Option<&'a SeparateOutbox>,
    mapping: &'a TableMapping,
    destinations: &'a ImportDestinations,
    /// Reads the row with the locator `?1`, unless it is published. `?2` says whether it keeps an integer id.
    select: String,
    mark: String,
    pub(crate) events: u64,
    pub(crate) dead: u64,
}

impl<'a> RowTransfer<'a> {
    pub(crate) fn new(
        source: &'a Connection,
        other: Option<&'a SeparateOutbox>,
        mapping: &'a TableMapping,
        destinations: &'a ImportDestinations,
    ) -> Self {
        let fields = EVENT_FIELDS.into_iter().chain([ColumnRole::Attempts, ColumnRole::Error, ColumnRole::FailedAt]);
        let values: Vec<String> = fields.map(|field| super::sql::event_value(mapping, "", field, "?2")).collect();
        let fingerprint = [ColumnRole::Id, ColumnRole::Key, ColumnRole::Version, ColumnRole::CreatedAt]
            .map(|field| format!("quote({})", mapping.stored("", field)));
        let select = format!(
            "SELECT {}, {state}, {}, {} FROM main.{} WHERE {} = ?1 AND {state} IS NOT 'published'",
            values.join(", "),
            mapping.defect_on_import(),
            fingerprint.join(" || ' ' || "),
            identifier(&mapping.table),
            identifier(&mapping.locator),
            state = mapping.state(""),
        );
        let mark = mapping.update("UPDATE", &mapping.marks(), "?1");
        Self { source, other, mapping, destinations, select, mark, events: 0, dead: 0 }
    }

    /// Stops the old publisher, and starts to keep track of new rows.
    pub(crate) fn prepare(&self) -> Result<(), CommandError> {
        let outbox = self.other.map_or(self.source, |other| &other.connection);
        let tx = self.lock_source()?;
        triggers::drop_renamed(&tx, self.mapping)?;
        markable::require(&tx, self.mapping)?;
        triggers::fence(&tx, self.mapping)?;
        ids::list_rows(&tx, outbox, self.mapping)?;
        if let Some(other) = self.other {
            unimported::remember_file(outbox, &other.source, self.mapping)?;
        } else {
            unimported::remember(&tx, self.mapping)?;
            if !triggers::is_forwarding(&tx, self.mapping)? || triggers::was_full(&tx, self.mapping)? {
                triggers::start_queue(&tx, self.mapping)?;
            }
        }
        tx.commit()?;
        if ids::claim(outbox, self.other.map_or(&self.mapping.table, |other| &other.journal))? {
            return Ok(());
        }
        self.stop_keeping_ids()
    }

    /// Gives every later integer id a suffix.
    pub(crate) fn stop_keeping_ids(&self) -> Result<(), CommandError> {
        let tx = self.lock_source()?;
        ids::drop_list(&tx, self.mapping)?;
        Ok(tx.commit()?)
    }

    /// Completes an interrupted batch, and imports the rows in order.
    pub(crate) fn copy(&mut self, mut rows: &[RowLocator]) -> Result<(), CommandError> {
        // The last batch is empty, and deletes the journal.
        yielding(|| {
            let tx = self.lock_source()?;
            if self.complete_marks()? {
                tx.commit()?;
                return Ok(true);
            }
            let done = self.batch(rows)?;
            tx.commit()?;
            rows = &rows[done..];
            Ok(done > 0)
        })
    }

    /// Makes each aggregate's next version follow the table's highest. Pending rows may have lower ones, so they come first.
    pub(crate) fn raise_versions(&self, versions: HashMap<AggregateKey, i64>) -> Result<(), CommandError> {
        let outbox = self.other.map_or(self.source, |other| &other.connection);
        let mut versions: Vec<_> = versions.into_iter().collect();
        versions.sort_unstable();
        let mut chunks = versions.chunks(4 * ROWS_MAX);
        yielding(|| {
            let Some(chunk) = chunks.next() else { return Ok(false) };
            let tx = write_lock::begin(outbox)?;
            for ((topic, key), version) in chunk {
                raise_version(&tx, topic, key, *version)?;
            }
            tx.commit()?;
            Ok(true)
        })
    }

    /// Imports the rows that were inserted meanwhile. The transaction that takes the last one starts the forwarding.
    pub(crate) fn catch_up(&mut self) -> Result<(), CommandError> {
        let queue = triggers::queue(self.mapping);
        yielding(|| {
            let (tx, mut more) = (self.lock_source()?, false);
            if !triggers::is_forwarding(&tx, self.mapping)? {
                let first = |rows: usize| format!("FROM {queue} ORDER BY rowid LIMIT {rows}");
                let rows: Vec<RowLocator> = tx
                    .prepare(&format!("SELECT locator {}", first(ROWS_MAX + 1)))?
                    .query_map([], |row| row.get(0))?
                    .collect::<Result<_, _>>()?;
                let done = self.batch(&rows)?;
                tx.execute(&format!("DELETE FROM {queue} WHERE rowid IN (SELECT rowid {})", first(done)), [])?;
                more = done < rows.len();
            }
            if !more {
                triggers::start_forwarding(&tx, self.mapping)?;
            }
            tx.commit()?;
            Ok(more)
        })
    }

    fn lock_source(&self) -> rusqlite::Result<Transaction<'a>> {
        match self.other {
            None => write_lock::begin(self.source),
            Some(_) => Transaction::new_unchecked(self.source, TransactionBehavior::Immediate),
        }
    }

    /// Marks the rows that an interrupted batch has copied. True if there were any.
    fn complete_marks(&self) -> Result<bool, CommandError> {
        let mut marked = false;
        for copied in self.other.map_or(Ok(Vec::new()), SeparateOutbox::read_journal)? {
            let mut select = self.source.prepare_cached(&self.select)?;
            let found = select.query_row((&copied.locator, true), |row| lossy(row, column::FINGERPRINT)).optional()?;
            if found == Some(copied.fingerprint) {
                self.mark(&copied.locator)?;
                marked = true;
            }
        }
        Ok(marked)
    }

    fn mark(&self, locator: &RowLocator) -> Result<(), CommandError> {
        self.source.prepare_cached(&self.mark)?.execute([locator])?;
        if self.source.prepare_cached(&self.select)?.exists((locator, true))? {
            let message = format!("a row of {} stays unpublished after it was marked", self.mapping.table);
            return Err(CommandError::user(message, format!("check the table's triggers and constraints; {REPEAT}")));
        }
        Ok(())
    }

    /// Imports the first rows within the caller's transaction of the source, and returns how many it has passed.
    fn batch(&mut self, rows: &[RowLocator]) -> Result<usize, CommandError> {
        let other_tx = self.other.map(|other| write_lock::begin(&other.connection)).transpose()?;
        let outbox = other_tx.as_deref().unwrap_or(self.source);
        let mut select = self.source.prepare_cached(&self.select)?;
        let (mut done, mut bytes, mut journal) = (0, 0, Vec::new());
        while done < rows.len().min(ROWS_MAX) && bytes < BYTES_MAX {
            let locator = &rows[done];
            done += 1;
            let mut found = select.query((locator, ids::is_listed(self.source, self.mapping, locator)?))?;
            let Some(row) = found.next()? else { continue };
            self.write(outbox, row)?;
            bytes += row.get_ref(column::PAYLOAD)?.as_bytes().map_or(0, <[u8]>::len);
            journal.push(CopiedRow { locator: locator.clone(), fingerprint: lossy(row, column::FINGERPRINT)? });
        }
        drop(select);
        journal.iter().try_for_each(|copied| self.mark(&copied.locator))?;
        if let (Some(tx), Some(other)) = (other_tx, self.other) {
            if journal.is_empty() {
                tx.execute(DELETE_SETTING, [&other.journal])?;
            } else {
                tx.execute(SAVE_SETTING, [&other.journal, &serde_json::json!(journal).to_string()])?;
            }
            tx.commit()?;
        }
        Ok(done)
    }

    fn write(&mut self, outbox: &Connection, row: &Row<'_>) -> Result<(), CommandError> {
        let (id, defect) = (lossy(row, column::ID)?, lossy(row, column::DEFECT)?);
        if !defect.is_empty() {
            return Err(refusal(self.mapping, &[format!("row {id:?} {defect}")]));
        }
        let values = |count: usize| (0..count).map(|at| ToSqlOutput::Borrowed(row.get_ref_unwrap(at)));
        if lossy(row, column::STATE)? == "pending" {
            let version = if self.other.is_none() { free_version("?7", "?2", "?3") } else { "?7".to_owned() };
            let sql = format!(
                "INSERT INTO main.litepost_outbox ({EVENT_COLUMNS}) VALUES (?, ?, ?, ?, ?, ?, {version}, ?8, ?9)"
            );
            outbox.prepare_cached(&sql)?.execute(params_from_iter(values(EVENT_FIELDS.len()))).map_err(|error| {
                let error = EnqueueError::from(error);
                CommandError::user(format!("cannot import row {id:?}: {error}"), format!("{}; {REPEAT}", error.hint()))
            })?;
            self.events += 1;
            return Ok(());
        }
        let (topic, headers) = (lossy(row, column::TOPIC)?, row.get::<_, Option<String>>(column::HEADERS)?);
        let mut takers = self.destinations.taking(&topic, headers.as_deref()).peekable();
        if takers.peek().is_none() {
            return Err(refusal(self.mapping, &[format!("row {id:?} has failed, and no destination takes it")]));
        }
        for (destination, _) in takers {
            // Position 0: the event was never in the log.
            let sql = format!(
                "INSERT INTO main.litepost_dead ({EVENT_COLUMNS}, attempts, error, dead_at, destination, lane, reason, seq) \
                 VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, 0, 'max_attempts', 0)"
            );
            outbox
                .prepare_cached(&sql)?
                .execute(params_from_iter(values(column::STATE).chain([destination.into()])))?;
            count_dead_letter(outbox, destination, &topic)?;
        }
        if let (Some(key), Some(version)) = (row.get::<_, Option<String>>(column::KEY)?, row.get(column::VERSION)?) {
            raise_version(outbox, &topic, &key, version)?;
        }
        self.dead += 1;
        Ok(())
    }
}

/// Balances the delivery counters for a dead letter that no event of the log became.
fn count_dead_letter(tx: &Connection, destination: &str, topic: &str) -> rusqlite::Result<()> {
    let lane = "UPDATE main.litepost_cursor SET purged = purged - 1 WHERE destination = ?1 AND lane = 0";
    let by_topic = "INSERT INTO main.litepost_tally (destination, topic, purged) VALUES (?1, ?2, -1) \
        ON CONFLICT (destination, topic) DO UPDATE SET purged = purged - 1";
    tx.prepare_cached(lane)?.execute([destination])?;
    tx.prepare_cached(by_topic)?.execute([destination, topic]).map(drop)
}

fn raise_version(tx: &Connection, topic: &str, key: &str, version: i64) -> rusqlite::Result<()> {
    let sql = "INSERT INTO main.litepost_version (topic, key, version) VALUES (?1, ?2, ?3) \
        ON CONFLICT (topic, key) DO UPDATE SET version = excluded.version WHERE version < excluded.version";
    tx.prepare_cached(sql)?.execute(params![topic, key, version]).map(drop)
}

/// Repeats a transaction while it returns true, and leaves the database to the application for half of the time.
fn yielding(mut transaction: impl FnMut() -> Result<bool, CommandError>) -> Result<(), CommandError> {
    loop {
        let began = clock::start();
        if !transaction()? {
            return Ok(());
        }
        std::thread::sleep(began.elapsed());
    }
}
