//! Compares a source with its target, one key range at a time.
//!
//! Invariant: a row is reported only if no change to it was logged after the position that the target had before the row
//! was read on either side. Such a row must be equal, whatever the application and the relay do meanwhile.

use std::ops::ControlFlow;

use litepost_core::hint;
use litepost_store::meta;
use rusqlite::Connection;
use serde::Serialize;

use super::capture::CapturedSchema;
use super::log::{LogPosition, LogReadOutcome};
use super::rows::{ReadBudget, TableReader};
use super::shape::SourceShape;
use super::state::ReplicaState;
use super::{Replication, capture, fence, key, key_index, lease, log, settings};
use crate::Error;
use crate::catalog::SkippedTable;
use crate::destination::{ReplicaTarget, RowDifference, UNCOPIED_HINT, UNCOPIED_REASON};
use crate::table::{RowIdentity, RowKey};

/// What to do about differences behind the fence of an earlier cutover, which may be the application's writes.
pub const FENCED_DIFFERENCE_HINT: &str = "if the application has run on the target since the interrupted cutover, keep its \
    writes with --cutover --keep-target; otherwise run --repair, which deletes or undoes everything written to the target, \
    and cut over again";

const PAGE_ROWS: usize = 5_000;
const MAX_EXAMPLES: usize = 10;
/// The most rows of a table that are compared in memory, after the cutover has taken its key from the target.
const MAX_KEYLESS_ROWS: usize = 1_000_000;

/// The differences between a source and its target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ReplicaComparison {
    /// The replicated tables.
    pub tables: Vec<TableComparison>,
    /// The selected tables that were not compared, because they cannot be followed, were not copied or have no key any more.
    pub skipped: Vec<SkippedTable>,
    /// Whether rows are pending, and no relay has applied them: it is not running, is paused or has failed.
    pub is_stalled: bool,
}

/// The differences in one table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TableComparison {
    /// The table.
    pub name: String,
    /// Its rows in the source.
    pub rows: u64,
    /// Rows that the target lacks.
    pub missing: u64,
    /// Rows that have other values in the target.
    pub changed: u64,
    /// Rows that only the target has.
    pub extra: u64,
    /// Rows that differ because a logged change has not been applied yet, which is not a fault.
    pub pending: u64,
    /// Whether the table was not compared, because the target has no complete copy of it in its current form.
    pub needs_copy: bool,
    /// Whether a cutover has handed the target's table to the application.
    pub is_cut_over: bool,
    /// The first few differences.
    pub examples: Vec<String>,
}

impl ReplicaComparison {
    /// Whether nothing differs, apart from pending changes.
    #[must_use]
    pub fn is_equal(&self) -> bool {
        self.tables.iter().all(TableComparison::is_equal)
    }

    /// Whether every row was compared and is equal, or has arrived since.
    #[must_use]
    pub fn is_verified(&self) -> bool {
        self.is_equal() && self.skipped.is_empty() && !self.is_stalled
    }

    /// Whether litepost may write every table that differs.
    #[must_use]
    pub fn is_repairable(&self) -> bool {
        self.tables.iter().all(|table| table.is_equal() || !table.is_cut_over)
    }
}

impl TableComparison {
    /// Whether nothing differs, apart from pending changes.
    #[must_use]
    pub fn is_equal(&self) -> bool {
        !self.needs_copy && self.missing + self.changed + self.extra == 0
    }

    /// Counts a row that differs. `difference` is `None` for a row that only the target has.
    fn record_difference(&mut self, key: &RowKey, difference: Option<&RowDifference>) {
        let (counter, description) = match difference {
            Some(RowDifference::Missing) => (&mut self.missing, "missing".to_owned()),
            Some(RowDifference::Columns(column_names)) => {
                (&mut self.changed, format!("differs in {}", column_names.join(", ")))
            }
            None => (&mut self.extra, "only in the target".to_owned()),
        };
        *counter += 1;

        if self.examples.len() < MAX_EXAMPLES {
            self.examples.push(format!("key {}: {description}", key::describe(key)));
        }
    }
}

struct ComparisonPage {
    /// The keys that differ. No difference stands for a row that only the target has.
    differing_keys: Vec<(RowKey, Option<RowDifference>)>,
    source_rows: usize,
    /// The key after which the next page starts, if there is one.
    resume_after: Option<RowKey>,
}

/// The tables to compare.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ComparisonScope {
    All,
    /// Those that no cutover has handed to the application.
    NotCutOver,
}

struct ReplicaVerifier<'a> {
    source: &'a Connection,
    target: Box<dyn ReplicaTarget>,
    /// A temporary database with the newest position of each logged key, since there may be any number of them.
    /// It also collects the keys that differ.
    scratch_db: Connection,
    /// How far the log has been read into `scratch_db`.
    log_position: LogPosition,
}

/// Compares both sides, and waits until a working relay has applied the changes that are pending before and meanwhile.
pub(super) fn compare(replication: &Replication, source: &Connection) -> Result<ReplicaComparison, Error> {
    // The relay may have tables to copy after a schema change.
    lease::wait_for_relay(replication, source, replication.connect_target(source)?.as_mut())?;

    key_index::require_intact(replication, source, fence::is_source_read_only(source, &replication.destination)?)?;
    let (mut comparison, mut verifier) = ReplicaVerifier::compare_tables(replication, source, ComparisonScope::All)?;
    if comparison.tables.iter().any(|table| table.pending > 0) {
        let has_caught_up = lease::wait_for_relay(replication, source, verifier.target.as_mut())?;
        comparison.is_stalled = !has_caught_up;
    }
    Ok(comparison)
}

/// Fails unless the tables that a cutover is about to hand over are equal. The source is fenced, and the target has caught up.
/// `is_repeat` says that an earlier cutover has left the fence.
pub(super) fn require_equal(replication: &Replication, source: &Connection, is_repeat: bool) -> Result<(), Error> {
    let (ReplicaComparison { tables, .. }, _) =
        ReplicaVerifier::compare_tables(replication, source, ComparisonScope::NotCutOver)?;
    let differing_tables = tables.iter().filter(|table| !table.is_equal() || table.pending > 0);
    let names: Vec<&str> = differing_tables.map(|table| table.name.as_str()).collect();
    if names.is_empty() {
        return Ok(());
    }

    let remedy = if is_repeat {
        FENCED_DIFFERENCE_HINT
    } else {
        "--repair replaces them with the source's, and deletes those that only the target has; then run the cutover again"
    };
    Err(Error::Refused {
        message: format!("the target differs from the source in these tables: {}", names.join(", ")),
        hint: hint!("see the rows with --verify; {remedy}"),
    })
}

/// Compares both sides, and logs the keys that differ, so that catching up writes those rows. Returns the differences.
pub(super) fn schedule_repair(replication: &Replication, source: &Connection) -> Result<ReplicaComparison, Error> {
    key_index::require_intact(replication, source, fence::is_source_read_only(source, &replication.destination)?)?;
    let (comparison, verifier) = ReplicaVerifier::compare_tables(replication, source, ComparisonScope::All)?;
    if !comparison.is_repairable() {
        return Err(Error::Refused {
            message: "the application owns the target's tables since the cutover, and a repair would undo its writes"
                .to_owned(),
            hint: "correct the rows in the target by hand".into(),
        });
    }

    // A page of keys in each transaction, because it holds the application's write lock.
    let mut statement = verifier.scratch_db.prepare("SELECT name, key FROM differing")?;
    let mut differing_keys =
        statement.query_map([], |row| Ok((row.get::<_, String>(0)?, row.get::<_, String>(1)?)))?.peekable();
    while differing_keys.peek().is_some() {
        let tx = litepost::write_lock::begin(source)?;
        for entry in differing_keys.by_ref().take(PAGE_ROWS) {
            let (table, key) = entry?;
            log::append_key(&tx, &table, &key)?;
        }
        tx.commit()?;
    }

    let tables_to_recopy = comparison.tables.iter().filter(|table| table.needs_copy).map(|table| table.name.clone());
    capture::request_recopy(source, &tables_to_recopy.collect())?;
    Ok(comparison)
}

impl<'a> ReplicaVerifier<'a> {
    /// Compares each table in `scope`. Also returns the verifier, whose temporary database lists the keys that differ.
    fn compare_tables(
        replication: &Replication,
        source: &'a Connection,
        scope: ComparisonScope,
    ) -> Result<(ReplicaComparison, Self), Error> {
        let snapshot = source.unchecked_transaction()?;
        let captured_schema: CapturedSchema = settings::get(&snapshot, meta::REPLICA_CAPTURE)?.unwrap_or_default();
        let shape = SourceShape::read(&snapshot, &captured_schema, replication)?;
        let initial_schema_version = capture::schema_version(&snapshot)?;
        let may_be_vacuumed = captured_schema.may_be_vacuumed(&snapshot)?;
        drop(snapshot);

        let mut target = replication.connect_target(source)?;
        let plan = target.plan(&shape.schema)?;
        // The samples decide whether a number with two readings is accepted.
        target.check_times(source, &std::collections::BTreeSet::new())?;
        // Report what is not compared. A cutover, which has the narrower scope, has that among its own notes.
        for note in plan.uncompared_column_notes.iter().filter(|_| scope == ComparisonScope::All) {
            replication.note(note);
        }
        let mut state = ReplicaState::from_ledger(target.position()?.as_ref());
        // A table that was cut over needs no new copy, unless its definition or triggers have changed.
        state.keep_cut_over_copies(&shape, &plan);
        let applied_position = &state.place;
        applied_position.require_same_log(source)?;

        // A temporary database for the keys with changes in the log, and for the keys whose rows differ.
        let scratch_db = Connection::open("")?;
        scratch_db.execute_batch(
            "CREATE TABLE logged (name, key, seq, PRIMARY KEY (name, key)) WITHOUT ROWID; CREATE TABLE differing (name, key)",
        )?;
        let mut verifier = Self { source, target, scratch_db, log_position: LogPosition::default() };
        let mut comparison = ReplicaComparison { skipped: shape.skipped.clone(), ..ReplicaComparison::default() };
        // These hold the application's data, but were left alone because they are named like a migration history.
        for name in verifier.target.uncopied_tables() {
            let reason = format!("{UNCOPIED_REASON}; {UNCOPIED_HINT}");
            comparison.skipped.push(SkippedTable { name: name.clone(), reason });
        }

        let is_migration_history = |table: &str| plan.histories.iter().any(|name| name == table);
        for table in shape.tables.iter().filter(|table| !is_migration_history(table.name())) {
            let mut table_result = TableComparison { name: table.name().to_owned(), ..TableComparison::default() };
            table_result.needs_copy = !state.has_complete_copy(table) || plan.copy.contains(&table_result.name);
            // VACUUM can renumber rowids.
            table_result.needs_copy |= may_be_vacuumed && matches!(table.reader.table.identity, RowIdentity::Rowid(_));
            table_result.is_cut_over = plan.cut_over.contains(&table_result.name);
            if table_result.is_cut_over && scope == ComparisonScope::NotCutOver {
                continue;
            }

            if table_result.is_cut_over && !table.reader.table.has_primary_key() {
                // The cutover has removed the substitute key from the target.
                table_result.needs_copy = false;
                let too_large_table = verifier.compare_by_content(&table.reader, &mut table_result)?;
                comparison.skipped.extend(too_large_table);
            } else if !table_result.needs_copy {
                // The source's pages show missing and changed rows, and the target's show extra ones.
                match verifier.compare_pages(&table.reader, &mut table_result, Self::compare_source_page) {
                    // A NULL in the unique index that serves as the key.
                    Err(Error::Unfit { .. }) if !table.reader.table.has_primary_key() => table_result.needs_copy = true,
                    Err(error) => return Err(error),
                    Ok(()) => verifier.compare_pages(&table.reader, &mut table_result, Self::compare_target_page)?,
                }
            }
            comparison.tables.push(table_result);
        }

        if !comparison.is_equal() && capture::schema_version(source)? != initial_schema_version {
            return Err(Error::Refused {
                message: "the source's schema changed during the comparison".to_owned(),
                hint: "compare again".into(),
            });
        }
        Ok((comparison, verifier))
    }

    /// Compares a table whose key the cutover has removed from the target. Returns the table if it is too large for that.
    fn compare_by_content(
        &mut self,
        reader: &TableReader,
        table_result: &mut TableComparison,
    ) -> Result<Option<SkippedTable>, Error> {
        let mut rows = Vec::new();
        while rows.len() <= MAX_KEYLESS_ROWS {
            let mut budget = ReadBudget::new(PAGE_ROWS);
            let after_key = rows.last().map(|row: &Vec<_>| reader.table.key_of(row));
            rows.extend(reader.read_rows_after(self.source, after_key.as_deref(), &mut budget)?);

            let has_all_rows = !budget.is_spent();
            if has_all_rows {
                table_result.rows = rows.len() as u64;
                (table_result.missing, table_result.extra) = self.target.compare_all(&table_result.name, &rows)?;
                return Ok(None);
            }
        }

        let reason = "it has no key since the cutover, and is too large to compare without one".to_owned();
        Ok(Some(SkippedTable { name: table_result.name.clone(), reason }))
    }

    /// Calls `compare_page` until the table ends, and counts the rows that differ. A row with a logged change that the
    /// target had not applied yet counts as pending. The keys of the others are kept for a repair.
    fn compare_pages(
        &mut self,
        reader: &TableReader,
        table_result: &mut TableComparison,
        compare_page: fn(&mut Self, &TableReader, Option<&RowKey>) -> Result<ComparisonPage, Error>,
    ) -> Result<(), Error> {
        let mut after_key = None;
        loop {
            let applied_position = self.applied_position()?;
            let page = compare_page(self, reader, after_key.as_ref())?;

            // Pruning may have passed `applied_position` since, and the page is then compared again. If the target has
            // not moved either, it has really lost changes.
            if !page.differing_keys.is_empty() {
                let is_log_complete = self.record_logged_keys(&applied_position)?;
                if !is_log_complete && self.applied_position()? != applied_position {
                    continue;
                }
            }

            let tx = self.scratch_db.unchecked_transaction()?;
            for (key, difference) in &page.differing_keys {
                let sql = "SELECT 1 FROM logged WHERE name = ?1 AND key = ?2 AND seq > ?3";
                // No change reaches a table after its cutover.
                let has_pending_change = !table_result.is_cut_over
                    && tx.prepare_cached(sql)?.exists((&table_result.name, key::encode(key), applied_position.seq))?;
                if has_pending_change {
                    table_result.pending += 1;
                } else {
                    table_result.record_difference(key, difference.as_ref());
                    tx.prepare_cached("INSERT INTO differing VALUES (?1, ?2)")?
                        .execute((&table_result.name, key::encode(key)))?;
                }
            }
            tx.commit()?;

            table_result.rows += page.source_rows as u64;
            after_key = page.resume_after;
            if after_key.is_none() {
                return Ok(());
            }
        }
    }

    fn applied_position(&mut self) -> Result<LogPosition, Error> {
        Ok(ReplicaState::from_ledger(self.target.position()?.as_ref()).place)
    }

    /// Finds the missing and changed rows among the source's next ones.
    fn compare_source_page(
        &mut self,
        reader: &TableReader,
        after_key: Option<&RowKey>,
    ) -> Result<ComparisonPage, Error> {
        let mut budget = ReadBudget::new(PAGE_ROWS);
        let rows = reader.read_rows_after(self.source, after_key.map(Vec::as_slice), &mut budget)?;
        let differences = if rows.is_empty() { Vec::new() } else { self.target.compare(&reader.table.name, &rows)? };

        Ok(ComparisonPage {
            differing_keys: differences
                .into_iter()
                .map(|(row_index, difference)| (reader.table.key_of(&rows[row_index]), Some(difference)))
                .collect(),
            source_rows: rows.len(),
            // A read that leaves some of the budget has reached the end of the table.
            resume_after: rows.last().filter(|_| budget.is_spent()).map(|row| reader.table.key_of(row)),
        })
    }

    /// Finds the extra rows among the target's next ones.
    fn compare_target_page(
        &mut self,
        reader: &TableReader,
        after_key: Option<&RowKey>,
    ) -> Result<ComparisonPage, Error> {
        let target_keys = self.target.keys(&reader.table.name, after_key, PAGE_ROWS)?;
        let resume_after = target_keys.last().filter(|_| target_keys.len() == PAGE_ROWS).cloned();

        let snapshot = self.source.unchecked_transaction()?;
        let mut differing_keys = Vec::new();
        let max_key = None;
        for key in target_keys {
            // The lookup follows the key's collation, so it can find a row whose key is spelled differently.
            let source_row = reader.find_row(&snapshot, &key, max_key)?;
            let is_only_in_target = source_row.is_none_or(|row| reader.table.key_of(&row) != key);
            if is_only_in_target {
                differing_keys.push((key, None));
            }
        }
        Ok(ComparisonPage { differing_keys, source_rows: 0, resume_after })
    }

    /// Records the keys that were logged after `applied_position`. Returns false if some are no longer in the log.
    fn record_logged_keys(&mut self, applied_position: &LogPosition) -> Result<bool, Error> {
        if self.log_position.seq < applied_position.seq {
            self.log_position = applied_position.clone();
        }

        let tx = self.scratch_db.unchecked_transaction()?;
        let mut is_complete = true;
        loop {
            let outcome = self.log_position.read_changed_keys(
                &*self.source.unchecked_transaction()?,
                |seq, table, encoded_key| {
                    // Triggers have several spellings for a key. Encoding it again gives the one that lookups use.
                    let key = key::decode(encoded_key).map_or_default(|key| key::encode(&key));
                    tx.prepare_cached("INSERT OR REPLACE INTO logged VALUES (?1, ?2, ?3)")?
                        .execute((table, key, seq))?;
                    Ok(ControlFlow::Continue(()))
                },
            )?;
            is_complete &= outcome != LogReadOutcome::Gap;
            if outcome == LogReadOutcome::End {
                tx.commit()?;
                return Ok(is_complete);
            }
        }
    }
}
