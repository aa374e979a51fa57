//! Compares a source with its target, one key range at a time.
//!
//! Invariant: a row is reported only if no change to it was logged after the position that the target had before the row
//! was read on either side. Such a row must be equal, whatever the application and the relay do meanwhile.

use std::ops::ControlFlow;

use litepost_store::meta;
use rusqlite::Connection;
use serde::Serialize;

use super::capture::CapturedSchema;
use super::log::{FollowOutcome, LogPosition};
use super::rows::{ReadBudget, TableReader};
use super::shape::SourceShape;
use super::state::ReplicaState;
use super::{Replication, capture, key, lease, log, settings};
use crate::Error;
use crate::catalog::SkippedTable;
use crate::destination::{NOT_COMPARED, ReplicaTarget, RowDifference, UNCOPIED_HINT, UNCOPIED_REASON};
use crate::table::{RowIdentity, RowKey};

const PAGE_ROWS: usize = 5_000;
const EXAMPLES_MAX: usize = 10;
/// The most rows of a table that are compared in memory, after the cutover has taken its key from the target.
const KEYLESS_ROWS_MAX: usize = 1_000_000;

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

    fn add(&mut self, key: &RowKey, difference: Option<&RowDifference>) {
        let (count, what) = match difference {
            Some(RowDifference::Missing) => (&mut self.missing, "missing".to_owned()),
            Some(RowDifference::Columns(names)) => (&mut self.changed, format!("differs in {}", names.join(", "))),
            None => (&mut self.extra, "only in the target".to_owned()),
        };
        *count += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(format!("key {}: {what}", key::describe(key)));
        }
    }
}

struct ComparisonPage {
    /// The keys that differ. No difference stands for a row that only the target has.
    suspects: Vec<(RowKey, Option<RowDifference>)>,
    source_rows: usize,
    /// The key after which the next page starts, if there is one.
    next: Option<RowKey>,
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
    logged: Connection,
    /// How far the log has been read into `logged`.
    place: LogPosition,
}

/// Compares both sides, and waits until a working relay has applied the changes that are pending before and meanwhile.
pub(super) fn compare(replication: &Replication, source: &Connection) -> Result<ReplicaComparison, Error> {
    // It may have tables to copy after a schema change.
    lease::arrives(replication, source, replication.connect(source)?.as_mut())?;
    let (mut comparison, mut verifier) = ReplicaVerifier::run(replication, source, ComparisonScope::All)?;
    if comparison.tables.iter().any(|table| table.pending > 0) {
        comparison.is_stalled = !lease::arrives(replication, source, verifier.target.as_mut())?;
    }
    Ok(comparison)
}

/// Fails unless the tables that a cutover is about to hand over are equal. The source is fenced, and the target has caught up.
pub(super) fn require_equal(replication: &Replication, source: &Connection) -> Result<(), Error> {
    let tables = ReplicaVerifier::run(replication, source, ComparisonScope::NotCutOver)?.0.tables;
    let differing = tables.iter().filter(|table| !table.is_equal() || table.pending > 0);
    let names: Vec<&str> = differing.map(|table| table.name.as_str()).collect();
    if names.is_empty() {
        return Ok(());
    }
    Err(Error::Refused {
        message: format!("the target differs from the source in these tables: {}", names.join(", ")),
        hint: "see the rows with --verify, replace them with the source's with --repair, and run the cutover again"
            .to_owned(),
    })
}

/// Compares both sides, and logs the keys that differ, so that catching up writes those rows. Returns the differences.
pub(super) fn schedule_repair(replication: &Replication, source: &Connection) -> Result<ReplicaComparison, Error> {
    let (comparison, verifier) = ReplicaVerifier::run(replication, source, ComparisonScope::All)?;
    if !comparison.is_repairable() {
        return Err(Error::Refused {
            message: "the application owns the target's tables since the cutover, and a repair would undo its writes"
                .to_owned(),
            hint: "correct the rows in the target by hand".to_owned(),
        });
    }
    let mut statement = verifier.logged.prepare("SELECT name, key FROM differing")?;
    let mut keys = statement.query_map([], |row| Ok((row.get::<_, String>(0)?, row.get::<_, String>(1)?)))?.peekable();
    while keys.peek().is_some() {
        let tx = litepost::write_lock::begin(source)?;
        for found in keys.by_ref().take(PAGE_ROWS) {
            let (table, key) = found?;
            log::append_key(&tx, &table, &key)?;
        }
        tx.commit()?;
    }
    let again = comparison.tables.iter().filter(|table| table.needs_copy).map(|table| table.name.clone());
    capture::copy_again(source, &again.collect())?;
    Ok(comparison)
}

impl<'a> ReplicaVerifier<'a> {
    fn run(
        replication: &Replication,
        source: &'a Connection,
        scope: ComparisonScope,
    ) -> Result<(ReplicaComparison, Self), Error> {
        let snapshot = source.unchecked_transaction()?;
        let captured: CapturedSchema = settings::get(&snapshot, meta::REPLICA_CAPTURE)?.unwrap_or_default();
        let (shape, version) =
            (SourceShape::read(&snapshot, &captured, replication)?, capture::schema_version(&snapshot)?);
        let is_renumbered = captured.may_be_vacuumed(&snapshot)?;
        drop(snapshot);
        let mut target = replication.connect(source)?;
        let plan = target.plan(&shape.schema)?;
        // A cutover has these among its own notes.
        for note in plan.notes.iter().filter(|note| scope == ComparisonScope::All && note.ends_with(NOT_COMPARED)) {
            replication.note(note);
        }
        let mut state = ReplicaState::from_ledger(target.position()?.as_ref());
        state.keep_cut_over(&shape, &plan);
        state.place.require_same_log(source)?;
        let logged = Connection::open("")?;
        logged.execute_batch(
            "CREATE TABLE logged (name, key, seq, PRIMARY KEY (name, key)) WITHOUT ROWID; CREATE TABLE differing (name, key)",
        )?;
        let mut verifier = Self { source, target, logged, place: LogPosition::default() };
        let mut comparison = ReplicaComparison { skipped: shape.skipped.clone(), ..ReplicaComparison::default() };
        for name in verifier.target.uncopied_tables() {
            let reason = format!("{UNCOPIED_REASON}; {UNCOPIED_HINT}");
            comparison.skipped.push(SkippedTable { name: name.clone(), reason });
        }
        for table in shape.tables.iter().filter(|table| !plan.histories.iter().any(|name| name == table.name())) {
            let mut found = TableComparison { name: table.name().to_owned(), ..TableComparison::default() };
            found.needs_copy = !state.has_copy(table) || plan.copy.contains(&found.name);
            found.needs_copy |= is_renumbered && matches!(table.reader.table.identity, RowIdentity::Rowid(_));
            found.is_cut_over = plan.cut_over.contains(&found.name);
            if found.is_cut_over && scope == ComparisonScope::NotCutOver {
                continue;
            }
            if found.is_cut_over && !table.reader.table.has_primary_key() {
                found.needs_copy = false;
                comparison.skipped.extend(verifier.by_content(&table.reader, &mut found)?);
            } else if !found.needs_copy {
                match verifier.each_page(&table.reader, &mut found, Self::source_page) {
                    // A NULL in the unique index that serves as the key.
                    Err(Error::Unfit { .. }) if !table.reader.table.has_primary_key() => found.needs_copy = true,
                    read => read.and_then(|()| verifier.each_page(&table.reader, &mut found, Self::target_page))?,
                }
            }
            comparison.tables.push(found);
        }
        if !comparison.is_equal() && capture::schema_version(source)? != version {
            return Err(Error::Refused {
                message: "the source's schema changed during the comparison".to_owned(),
                hint: "compare again".to_owned(),
            });
        }
        Ok((comparison, verifier))
    }

    /// Compares a table whose key the cutover has removed from the target. Returns the table if it is too large for that.
    fn by_content(&mut self, reader: &TableReader, found: &mut TableComparison) -> Result<Option<SkippedTable>, Error> {
        let mut rows = Vec::new();
        while rows.len() <= KEYLESS_ROWS_MAX {
            let (mut budget, after) =
                (ReadBudget::new(PAGE_ROWS), rows.last().map(|row: &Vec<_>| reader.table.key_of(row)));
            rows.extend(reader.range(self.source, after.as_deref(), &mut budget)?);
            if !budget.is_spent() {
                found.rows = rows.len() as u64;
                (found.missing, found.extra) = self.target.compare_all(&found.name, &rows)?;
                return Ok(None);
            }
        }
        let reason = "it has no key since the cutover, and is too large to compare without one".to_owned();
        Ok(Some(SkippedTable { name: found.name.clone(), reason }))
    }

    fn each_page(
        &mut self,
        reader: &TableReader,
        found: &mut TableComparison,
        read: fn(&mut Self, &TableReader, Option<&RowKey>) -> Result<ComparisonPage, Error>,
    ) -> Result<(), Error> {
        let mut after = None;
        loop {
            let applied = self.applied_position()?;
            let page = read(self, reader, after.as_ref())?;
            // Pruning may have passed `applied` since. If the target has not moved either, it has really lost changes.
            if !page.suspects.is_empty() && !self.read_log(&applied)? && self.applied_position()? != applied {
                continue;
            }
            let tx = self.logged.unchecked_transaction()?;
            for (key, difference) in &page.suspects {
                let sql = "SELECT 1 FROM logged WHERE name = ?1 AND key = ?2 AND seq > ?3";
                // No change reaches a table after its cutover.
                if !found.is_cut_over && tx.prepare_cached(sql)?.exists((&found.name, key::encode(key), applied.seq))? {
                    found.pending += 1;
                } else {
                    found.add(key, difference.as_ref());
                    tx.prepare_cached("INSERT INTO differing VALUES (?1, ?2)")?
                        .execute((&found.name, key::encode(key)))?;
                }
            }
            tx.commit()?;
            found.rows += page.source_rows as u64;
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    fn applied_position(&mut self) -> Result<LogPosition, Error> {
        Ok(ReplicaState::from_ledger(self.target.position()?.as_ref()).place)
    }

    /// Finds the missing and changed rows among the source's next ones.
    fn source_page(&mut self, reader: &TableReader, after: Option<&RowKey>) -> Result<ComparisonPage, Error> {
        let mut budget = ReadBudget::new(PAGE_ROWS);
        let rows = reader.range(self.source, after.map(Vec::as_slice), &mut budget)?;
        let differences = if rows.is_empty() { Vec::new() } else { self.target.compare(&reader.table.name, &rows)? };
        Ok(ComparisonPage {
            suspects: differences.into_iter().map(|(at, how)| (reader.table.key_of(&rows[at]), Some(how))).collect(),
            source_rows: rows.len(),
            next: rows.last().filter(|_| budget.is_spent()).map(|row| reader.table.key_of(row)),
        })
    }

    /// Finds the extra rows among the target's next ones.
    fn target_page(&mut self, reader: &TableReader, after: Option<&RowKey>) -> Result<ComparisonPage, Error> {
        let keys = self.target.keys(&reader.table.name, after, PAGE_ROWS)?;
        let next = keys.last().filter(|_| keys.len() == PAGE_ROWS).cloned();
        let (snapshot, mut suspects) = (self.source.unchecked_transaction()?, Vec::new());
        for key in keys {
            if reader.find(&snapshot, &key, None)?.is_none_or(|row| reader.table.key_of(&row) != key) {
                suspects.push((key, None));
            }
        }
        Ok(ComparisonPage { suspects, source_rows: 0, next })
    }

    /// Records the keys that were logged after `applied`. Returns false if some are no longer in the log.
    fn read_log(&mut self, applied: &LogPosition) -> Result<bool, Error> {
        if self.place.seq < applied.seq {
            self.place = applied.clone();
        }
        let (tx, mut is_complete) = (self.logged.unchecked_transaction()?, true);
        loop {
            let followed = self.place.follow(&*self.source.unchecked_transaction()?, |seq, table, text| {
                let key = key::decode(text).map(|key| key::encode(&key)).unwrap_or_default();
                tx.prepare_cached("INSERT OR REPLACE INTO logged VALUES (?1, ?2, ?3)")?.execute((table, key, seq))?;
                Ok(ControlFlow::Continue(()))
            })?;
            is_complete &= followed != FollowOutcome::Gap;
            if followed == FollowOutcome::End {
                tx.commit()?;
                return Ok(is_complete);
            }
        }
    }
}
