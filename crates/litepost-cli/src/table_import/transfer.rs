//! Copies rows into the outbox and marks them as published, in short transactions.
//!
//! Invariant: a row is marked exactly when it is in the outbox. In one file that is one transaction. With two files the outbox
//! commits first, together with a journal of the batch, from which the next batch completes the marks. The source's write lock
//! is held throughout, so imports exclude each other.

use std::collections::HashMap;
use std::path::PathBuf;

use litepost::statements::{DELETE_SETTING, READ_SETTING, SAVE_SETTING};
use litepost::{EnqueueError, write_lock};
use litepost_core::hint;
use rusqlite::types::ToSqlOutput;
use rusqlite::{Connection, OptionalExtension as _, Row, Transaction, TransactionBehavior, params, params_from_iter};
use serde::{Deserialize, Serialize};

use super::locator::RowLocator;
use super::mapping::{ColumnRole, TableMapping};
use super::plan::{AggregateKey, invalid_rows_error, read_text};
use super::sql::{EVENT_COLUMNS, EVENT_FIELDS, UNQUALIFIED, free_version_sql, identifier};
use super::{ImportDestinations, REPEAT_HINT, ids, markable, triggers, unimported};
use crate::clock;
use crate::failure::CommandError;

/// The most rows, and about the most bytes of payload, in one transaction.
const BATCH_ROWS_MAX: usize = 250;
const BATCH_BYTES_MAX: usize = 1 << 20;

/// The columns of [`RowTransfer::select_unpublished_sql`]. The first nine are [`EVENT_FIELDS`], and the next three
/// complete a dead letter.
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
    pub(crate) journal_setting: String,
    /// The file that has the table.
    pub(crate) source: PathBuf,
}

impl SeparateOutbox {
    /// The rows of the last batch that this outbox committed. They may not be marked in their table yet.
    pub(crate) fn read_journal(&self) -> Result<Vec<CopiedRow>, CommandError> {
        let journal_json: Option<String> =
            self.connection.query_row(READ_SETTING, [&self.journal_setting], |row| row.get(0)).optional()?;
        let report_bug_hint = CommandError::OURS;
        journal_json.map_or(Ok(Vec::new()), |journal_json| serde_json::from_str(&journal_json)).map_err(|error| {
            CommandError::unexpected(
                format!("the journal of an earlier import is unreadable: {error}"),
                report_bug_hint,
            )
        })
    }
}

pub(crate) struct RowTransfer<'a> {
    source: &'a Connection,
    separate_outbox: Option<&'a SeparateOutbox>,
    mapping: &'a TableMapping,
    destinations: &'a ImportDestinations,
    /// Reads the row with the locator `?1`, unless it is published. `?2` says whether it keeps an integer id.
    select_unpublished_sql: String,
    mark_published_sql: String,
    pub(crate) event_count: u64,
    pub(crate) dead_letter_count: u64,
}

impl<'a> RowTransfer<'a> {
    /// Builds the two statements that run for each row, whose locator is `?1`: one reads it, and one marks it.
    pub(crate) fn new(
        source: &'a Connection,
        separate_outbox: Option<&'a SeparateOutbox>,
        mapping: &'a TableMapping,
        destinations: &'a ImportDestinations,
    ) -> Self {
        let roles = EVENT_FIELDS.into_iter().chain([ColumnRole::Attempts, ColumnRole::Error, ColumnRole::FailedAt]);
        // If this parameter is false, an integer id gets a random suffix, to make it unique.
        let keeps_id_parameter = "?2";
        let values: Vec<String> =
            roles.map(|role| super::sql::event_value_sql(mapping, UNQUALIFIED, role, keeps_id_parameter)).collect();
        // The fingerprint tells a row from a later one that reuses its locator.
        let fingerprint = [ColumnRole::Id, ColumnRole::Key, ColumnRole::Version, ColumnRole::CreatedAt]
            .map(|role| format!("quote({})", mapping.column_sql(UNQUALIFIED, role)));
        let select_unpublished_sql = format!(
            "SELECT {}, {state}, {}, {} FROM main.{} WHERE {} = ?1 AND {state} IS NOT 'published'",
            values.join(", "),
            mapping.import_defect_sql(),
            fingerprint.join(" || ' ' || "),
            identifier(&mapping.table),
            identifier(&mapping.locator),
            state = mapping.state_sql(UNQUALIFIED),
        );

        let mark_published_sql = mapping.update_row_sql("UPDATE", &mapping.mark_published_assignments(), "?1");
        Self {
            source,
            separate_outbox,
            mapping,
            destinations,
            select_unpublished_sql,
            mark_published_sql,
            event_count: 0,
            dead_letter_count: 0,
        }
    }

    /// Prepares the application's table for the import: installs a trigger that stops the program that published its
    /// rows so far, records the import, and, if the outbox is in the same file, keeps track of new rows.
    pub(crate) fn prepare(&self) -> Result<(), CommandError> {
        let outbox = self.separate_outbox.map_or(self.source, |separate_outbox| &separate_outbox.connection);
        let tx = self.lock_source()?;
        triggers::drop_stale_triggers(&tx, self.mapping)?;
        markable::require_markable(&tx, self.mapping)?;
        triggers::fence_old_publisher(&tx, self.mapping)?;
        // Integer ids can repeat, so they get a random suffix, except in the rows that this lists.
        ids::list_kept_ids(&tx, outbox, self.mapping)?;

        if let Some(separate_outbox) = self.separate_outbox {
            unimported::record_import_from_file(outbox, &separate_outbox.source, self.mapping)?;
        } else {
            unimported::record_import(&tx, self.mapping)?;
            // Unless a trigger already forwards new rows and no full outbox has stopped it, earlier rows are still to
            // be copied. New ones are then queued, so that they cannot overtake those.
            if !triggers::is_forwarding(&tx, self.mapping)? || triggers::was_outbox_full(&tx, self.mapping)? {
                triggers::start_queue(&tx, self.mapping)?;
            }
        }
        tx.commit()?;

        // Only the outbox's first table keeps its integer ids. One in another file goes by the name of its journal.
        let import_name =
            self.separate_outbox.map_or(&self.mapping.table, |separate_outbox| &separate_outbox.journal_setting);
        let is_first_table = ids::claim_first_import(outbox, import_name)?;
        if is_first_table {
            return Ok(());
        }
        self.stop_keeping_ids()
    }

    /// Gives every later integer id a suffix.
    pub(crate) fn stop_keeping_ids(&self) -> Result<(), CommandError> {
        let tx = self.lock_source()?;
        ids::drop_kept_ids(&tx, self.mapping)?;
        Ok(tx.commit()?)
    }

    /// Completes an interrupted batch, and imports the rows in order.
    pub(crate) fn copy_rows(&mut self, mut remaining_rows: &[RowLocator]) -> Result<(), CommandError> {
        // The last batch is empty, and deletes the journal.
        repeat_with_pauses(|| {
            let tx = self.lock_source()?;
            let has_completed_old_batch = self.mark_journaled_rows()?;
            if has_completed_old_batch {
                tx.commit()?;
                return Ok(NextStep::Repeat);
            }

            let processed_count = self.import_batch(remaining_rows)?;
            tx.commit()?;
            remaining_rows = &remaining_rows[processed_count..];
            Ok(if processed_count > 0 { NextStep::Repeat } else { NextStep::Stop })
        })
    }

    /// Makes the next version of each topic and key follow the table's highest. Pending rows may have lower versions,
    /// so they must be copied first.
    pub(crate) fn raise_versions(&self, versions: HashMap<AggregateKey, i64>) -> Result<(), CommandError> {
        let outbox = self.separate_outbox.map_or(self.source, |separate_outbox| &separate_outbox.connection);
        let mut versions: Vec<_> = versions.into_iter().collect();
        versions.sort_unstable();

        let versions_per_transaction = 4 * BATCH_ROWS_MAX;
        let mut chunks = versions.chunks(versions_per_transaction);
        repeat_with_pauses(|| {
            let Some(chunk) = chunks.next() else { return Ok(NextStep::Stop) };
            let tx = write_lock::begin(outbox)?;
            for ((topic, key), version) in chunk {
                raise_version(&tx, topic, key, *version)?;
            }
            tx.commit()?;
            Ok(NextStep::Repeat)
        })
    }

    /// Imports the rows that a trigger has queued during the import. The transaction that takes the last one starts the
    /// forwarding, which turns later inserts into events directly.
    pub(crate) fn catch_up(&mut self) -> Result<(), CommandError> {
        let queue = triggers::queue_table(self.mapping);
        repeat_with_pauses(|| {
            let tx = self.lock_source()?;
            let mut has_more_rows = false;
            if !triggers::is_forwarding(&tx, self.mapping)? {
                let from_oldest = |limit: usize| format!("FROM {queue} ORDER BY rowid LIMIT {limit}");
                // One row more than a batch takes shows whether any are left.
                let queued_rows: Vec<RowLocator> = tx
                    .prepare(&format!("SELECT locator {}", from_oldest(BATCH_ROWS_MAX + 1)))?
                    .query_map([], |row| row.get(0))?
                    .collect::<Result<_, _>>()?;
                let processed_count = self.import_batch(&queued_rows)?;
                tx.execute(
                    &format!("DELETE FROM {queue} WHERE rowid IN (SELECT rowid {})", from_oldest(processed_count)),
                    [],
                )?;
                has_more_rows = processed_count < queued_rows.len();
            }

            if !has_more_rows {
                triggers::start_forwarding(&tx, self.mapping)?;
            }
            tx.commit()?;
            Ok(if has_more_rows { NextStep::Repeat } else { NextStep::Stop })
        })
    }

    /// Begins a write transaction in the file that has the table.
    fn lock_source(&self) -> rusqlite::Result<Transaction<'a>> {
        match self.separate_outbox {
            None => write_lock::begin(self.source),
            Some(_) => Transaction::new_unchecked(self.source, TransactionBehavior::Immediate),
        }
    }

    /// Marks as published the rows that an interrupted batch has copied to an outbox in another file, whose journal
    /// lists them. True if there were any.
    fn mark_journaled_rows(&self) -> Result<bool, CommandError> {
        let journal = self.separate_outbox.map_or(Ok(Vec::new()), SeparateOutbox::read_journal)?;
        // The query's second parameter affects only the event's id and headers, which are not read here.
        let keeps_id = true;

        let mut has_marked_any = false;
        for copied_row in journal {
            let mut select = self.source.prepare_cached(&self.select_unpublished_sql)?;
            let fingerprint = select
                .query_row((&copied_row.locator, keeps_id), |row| read_text(row, column::FINGERPRINT))
                .optional()?;
            // Another fingerprint means that a later row has reused the locator.
            if fingerprint == Some(copied_row.fingerprint) {
                self.mark_published(&copied_row.locator)?;
                has_marked_any = true;
            }
        }
        Ok(has_marked_any)
    }

    /// Marks a row as published, and fails if that had no effect.
    fn mark_published(&self, locator: &RowLocator) -> Result<(), CommandError> {
        self.source.prepare_cached(&self.mark_published_sql)?.execute([locator])?;

        // The query's second parameter affects only the selected values, which are not read here.
        let keeps_id = true;
        let is_still_unpublished =
            self.source.prepare_cached(&self.select_unpublished_sql)?.exists((locator, keeps_id))?;
        if is_still_unpublished {
            let message = format!("a row of {} stays unpublished after it was marked", self.mapping.table);
            return Err(CommandError::user(
                message,
                format!("check the table's triggers and constraints; {REPEAT_HINT}"),
            ));
        }
        Ok(())
    }

    /// Imports and marks the first rows, within the caller's transaction of the source. Returns how many it has
    /// processed, including those that were published or deleted meanwhile.
    fn import_batch(&mut self, rows: &[RowLocator]) -> Result<usize, CommandError> {
        let outbox_tx =
            self.separate_outbox.map(|separate_outbox| write_lock::begin(&separate_outbox.connection)).transpose()?;
        let outbox = outbox_tx.as_deref().unwrap_or(self.source);

        let mut select = self.source.prepare_cached(&self.select_unpublished_sql)?;
        let mut processed_count = 0;
        let mut payload_bytes = 0;
        let mut journal = Vec::new();
        while processed_count < rows.len().min(BATCH_ROWS_MAX) && payload_bytes < BATCH_BYTES_MAX {
            let locator = &rows[processed_count];
            processed_count += 1;
            // Unless the row keeps its id, the query adds a random suffix to an integer id, to make it unique.
            let keeps_id = ids::keeps_id(self.source, self.mapping, locator)?;
            let mut selected_rows = select.query((locator, keeps_id))?;
            let Some(row) = selected_rows.next()? else { continue };
            self.import_row(outbox, row)?;
            payload_bytes += row.get_ref(column::PAYLOAD)?.as_bytes().map_or(0, <[u8]>::len);
            journal.push(CopiedRow { locator: locator.clone(), fingerprint: read_text(row, column::FINGERPRINT)? });
        }
        drop(select);

        journal.iter().try_for_each(|copied_row| self.mark_published(&copied_row.locator))?;

        // A separate outbox commits before the source. If the marks are then lost, its journal lets them be repeated.
        if let (Some(tx), Some(separate_outbox)) = (outbox_tx, self.separate_outbox) {
            if journal.is_empty() {
                tx.execute(DELETE_SETTING, [&separate_outbox.journal_setting])?;
            } else {
                tx.execute(SAVE_SETTING, [&separate_outbox.journal_setting, &serde_json::json!(journal).to_string()])?;
            }
            tx.commit()?;
        }
        Ok(processed_count)
    }

    /// Writes an unpublished row to the outbox: a pending one as an event, and a failed one as a dead letter of each
    /// destination that takes it.
    fn import_row(&mut self, outbox: &Connection, row: &Row<'_>) -> Result<(), CommandError> {
        let id = read_text(row, column::ID)?;
        // Why the row cannot be imported; empty if it can.
        let defect = read_text(row, column::DEFECT)?;
        if !defect.is_empty() {
            return Err(invalid_rows_error(self.mapping, &[format!("row {id:?} {defect}")]));
        }

        let leading_values = |count: usize| (0..count).map(|index| ToSqlOutput::Borrowed(row.get_ref_unwrap(index)));
        if read_text(row, column::STATE)? == "pending" {
            // In the table's own file, a newer event may have taken the version (?7) of this topic (?2) and key (?3).
            let version =
                if self.separate_outbox.is_none() { free_version_sql("?7", "?2", "?3") } else { "?7".to_owned() };
            let sql = format!(
                "INSERT INTO main.litepost_outbox ({EVENT_COLUMNS}) VALUES (?, ?, ?, ?, ?, ?, {version}, ?8, ?9)"
            );
            outbox.prepare_cached(&sql)?.execute(params_from_iter(leading_values(EVENT_FIELDS.len()))).map_err(
                |error| {
                    let error = EnqueueError::from(error);
                    CommandError::user(
                        format!("cannot import row {id:?}: {error}"),
                        hint!("{}; {REPEAT_HINT}", error.hint()),
                    )
                },
            )?;
            self.event_count += 1;
            return Ok(());
        }

        let topic = read_text(row, column::TOPIC)?;
        let headers: Option<String> = row.get(column::HEADERS)?;
        let mut destinations = self.destinations.destinations_of(&topic, headers.as_deref()).peekable();
        if destinations.peek().is_none() {
            return Err(invalid_rows_error(
                self.mapping,
                &[format!("row {id:?} has failed, and no destination takes it")],
            ));
        }

        // The columns before the state are those of a dead letter.
        for (destination, _holds_key) in destinations {
            // Position 0: the event was never in the log.
            let sql = format!(
                "INSERT INTO main.litepost_dead ({EVENT_COLUMNS}, attempts, error, dead_at, destination, lane, reason, seq) \
                 VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, 0, 'max_attempts', 0)"
            );
            outbox
                .prepare_cached(&sql)?
                .execute(params_from_iter(leading_values(column::STATE).chain([destination.into()])))?;
            count_dead_letter(outbox, destination, &topic)?;
        }

        // The dead letter uses up its version, so the key's next event must get a higher one.
        if let (Some(key), Some(version)) = (row.get::<_, Option<String>>(column::KEY)?, row.get(column::VERSION)?) {
            raise_version(outbox, &topic, &key, version)?;
        }
        self.dead_letter_count += 1;
        Ok(())
    }
}

/// Balances the delivery counters for an imported dead letter. No event of the log became it, so it is counted as a
/// negative purge.
fn count_dead_letter(tx: &Connection, destination: &str, topic: &str) -> rusqlite::Result<()> {
    let update_lane_sql = "UPDATE main.litepost_cursor SET purged = purged - 1 WHERE destination = ?1 AND lane = 0";
    let update_topic_sql = "INSERT INTO main.litepost_tally (destination, topic, purged) VALUES (?1, ?2, -1) \
        ON CONFLICT (destination, topic) DO UPDATE SET purged = purged - 1";
    tx.prepare_cached(update_lane_sql)?.execute([destination])?;
    tx.prepare_cached(update_topic_sql)?.execute([destination, topic]).map(drop)
}

fn raise_version(tx: &Connection, topic: &str, key: &str, version: i64) -> rusqlite::Result<()> {
    let sql = "INSERT INTO main.litepost_version (topic, key, version) VALUES (?1, ?2, ?3) \
        ON CONFLICT (topic, key) DO UPDATE SET version = excluded.version WHERE version < excluded.version";
    tx.prepare_cached(sql)?.execute(params![topic, key, version]).map(drop)
}

/// What follows a transaction of [`repeat_with_pauses`].
#[derive(PartialEq)]
enum NextStep {
    Repeat,
    Stop,
}

/// Repeats a transaction until it says to stop, and leaves the database to the application for half of the time.
fn repeat_with_pauses(mut transaction: impl FnMut() -> Result<NextStep, CommandError>) -> Result<(), CommandError> {
    loop {
        let started_at = clock::start();
        if transaction()? == NextStep::Stop {
            return Ok(());
        }
        std::thread::sleep(started_at.elapsed());
    }
}
