//! The one implementation of [`ReplicaTarget`], over any session.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use litepost_sql::dialect::MYSQL;

use super::batch::{StatementTemplate, encode_row, key_batches, key_literals, key_text};
use super::dialect::ServerProfile;
use super::failure::{OperationFailure, blamed_columns, misuse};
use super::held::{HeldRows, held_id};
use super::layout::{self, ColumnChange, LayoutOptions, ReplicaLayout, TableLayout};
use super::ledger::{ReplicaLedgerRow, ReplicaLedgerSql, TableRecord, fenced};
use super::session::{StepFault, TargetSession, TransactionStep, integer};
use super::shared::{self, SharedTableAccess};
use super::writer::{TargetWriter, WriteFailure};
use super::{
    CompatibilityProblem, CutoverReport, MigrationHistory, NextRows, ReplicaOwner, ReplicaPosition, ReplicaSchema,
    ReplicaTarget, RowDifference, TargetPlan,
};
use super::{constraints, cutover, ddl, leftovers, notes, plan, refused, round_trip, scan, verify};
use crate::table::{RowKey, SourceRow};
use crate::{Error, TimeZones};

/// Fewer rows than this are not worth the round trips of `COPY`.
const COPY_ROWS_MIN: usize = 50;

pub(super) struct SqlReplica {
    engine: ServerProfile,
    owner: ReplicaOwner,
    writer: TargetWriter,
    ledger: ReplicaLedgerSql,
    /// `None` until the replica has been claimed or joined.
    mark: Option<ReplicaLedgerRow>,
    schema: ReplicaSchema,
    allowed: LayoutOptions,
    layouts: ReplicaLayout,
    transaction: Option<ReplicaTransaction>,
}

struct ReplicaTransaction {
    /// The mark before the transaction, and the one that its first step sets.
    from: ReplicaLedgerRow,
    locked: ReplicaLedgerRow,
    /// The tables that it resets.
    resets: BTreeMap<String, ddl::TableResetSql>,
    /// The newest statement for loading rows, so that consecutive calls share a `COPY`.
    loading: Option<Arc<StatementTemplate>>,
    held: Option<HeldRows>,
    /// The tables whose foreign keys and triggers it has suspended.
    suspended: BTreeSet<String>,
    /// The tables whose records it has locked.
    owned: BTreeSet<String>,
}

impl SqlReplica {
    pub(super) fn new(
        session: Box<dyn TargetSession>,
        owner: ReplicaOwner,
        sharing: Option<SharedTableAccess>,
    ) -> Self {
        let engine = session.engine().clone();
        Self {
            ledger: ReplicaLedgerSql::new(&engine, &owner),
            engine,
            owner,
            writer: TargetWriter::new(session),
            mark: None,
            schema: ReplicaSchema::default(),
            allowed: LayoutOptions { sharing, ..LayoutOptions::default() },
            layouts: ReplicaLayout::default(),
            transaction: None,
        }
    }

    fn take_mark(&mut self, token: Option<i64>) -> Result<Option<ReplicaPosition>, Error> {
        if let Some(sharing) = &self.allowed.sharing {
            shared::names::bind(self.writer.session()?, &sharing.tag.name, &self.owner)?;
        }
        let mark = self.ledger.claim(self.writer.session()?, token)?;
        self.allowed.has_position = mark.position.is_some();
        Ok(self.mark.insert(mark).position.clone())
    }

    fn read_layouts(&mut self) -> Result<(), Error> {
        self.layouts = layout::read(self.writer.session()?, &self.owner, &self.schema, &self.allowed)?.accepted()?;
        Ok(())
    }

    /// Ends the connection if `work` fails, so that a transaction with a gap cannot be committed.
    fn disconnect_on_error<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, OperationFailure>,
    ) -> Result<T, Error> {
        work(self).map_err(|stop| {
            let error = match stop {
                OperationFailure::Error(error) => error,
                OperationFailure::Failed(failed) => self.explain(failed),
            };
            self.transaction = None;
            self.writer.close();
            shared::layout::with_remedy(error, &self.engine, &self.layouts)
        })
    }

    fn explain(&mut self, WriteFailure { fault, row }: WriteFailure) -> Error {
        match (fault, row) {
            (StepFault::Rejected { code, message, context }, Some((table, key))) => {
                let column = self
                    .layouts
                    .tables
                    .get(&table)
                    .map(|layout| blamed_columns(layout, &code, &context))
                    .unwrap_or_default();
                Error::Unfit { table, key, column, reason: format!("the target refused the row: {message} ({code})") }
            }
            (fault @ StepFault::Rejected { .. }, None) => refused(
                Error::from(fault).to_string(),
                "check the role's privileges and the statements of --dry-run; --tables, --exclude and --type change them",
            ),
            (StepFault::Moved, _) => {
                let now = self.writer.session().and_then(|session| self.ledger.read(session)).ok().flatten();
                let is_taken = now.zip(self.mark.as_ref()).is_some_and(|(now, own)| now.token > own.token);
                match self.read_layouts() {
                    _ if is_taken => fenced(),
                    Err(refusal @ Error::Refused { .. }) => refusal,
                    _ => StepFault::Moved.into(),
                }
            }
            (fault, _) => fault.into(),
        }
    }

    fn with_notes(&self, mut cutover: CutoverReport) -> CutoverReport {
        cutover.notes.extend(notes::lasting(&self.layouts, &self.engine, &self.schema));
        cutover
    }

    fn current_mark(&self) -> Result<ReplicaLedgerRow, Error> {
        self.mark.clone().ok_or_else(|| misuse("the replica has not been claimed"))
    }

    /// Commits `steps` in a transaction of their own that leaves the position unchanged.
    fn run_alone(&mut self, steps: impl IntoIterator<Item = TransactionStep>) -> Result<(), OperationFailure> {
        let from = self.current_mark()?;
        let to = from.next(None);
        let steps: Vec<TransactionStep> = [self.ledger.advance(&from, &to)].into_iter().chain(steps).collect();
        let session = self.writer.session()?;
        if let Err(fault) = session.run(&steps, true) {
            if matches!(fault, StepFault::Moved) {
                session.rollback()?;
            }
            return Err(fault.into());
        }
        self.mark = Some(to);
        Ok(())
    }

    fn start(&mut self, reset: &[String]) -> Result<(), OperationFailure> {
        self.writer.session()?;
        if reset.iter().any(|name| self.layouts.tables.get(name).is_some_and(|layout| layout.was_reset)) {
            self.read_layouts()?;
        }
        if let Some(SharedTableAccess { tag, ddl }) = &self.allowed.sharing
            && self.layouts.tables.values().any(TableLayout::needs_columns)
        {
            let read = |session: &mut dyn TargetSession| {
                layout::read(session, &self.owner, &self.schema, &self.allowed)?.accepted()
            };
            self.layouts = ddl.apply(self.writer.session()?, tag, read)?;
        }
        let mut resets = BTreeMap::new();
        for name in reset.iter().filter(|name| !self.layouts.histories.contains_key(*name)).collect::<BTreeSet<_>>() {
            let layout = self.layouts.usable(name)?;
            let reset = ddl::reset(&self.engine, layout);
            if !reset.before.is_empty() {
                // If the transaction does not follow, the record says that the table must still be copied.
                let first = (layout.may_clear || layout.existing.is_none()).then(|| layout.claim(&self.engine));
                let steps = first.into_iter().flatten().chain(reset.before.iter().cloned().map(TransactionStep::Slow));
                self.run_alone(steps).map_err(|stop| stop.about(name))?;
            }
            resets.insert(name.clone(), reset);
        }
        let from = self.current_mark()?;
        let locked = from.next(None);
        self.writer.push(self.ledger.advance(&from, &locked));
        if let Some(sharing) = &self.allowed.sharing {
            self.writer.push(shared::names::hold(&self.engine, &sharing.tag.name, &self.owner));
        }
        self.transaction = Some(ReplicaTransaction {
            from,
            locked,
            resets: BTreeMap::new(),
            loading: None,
            held: None,
            suspended: BTreeSet::new(),
            owned: resets.keys().cloned().collect(),
        });
        for (name, mut reset) in resets {
            if let Some(layout) = self.layouts.tables.get_mut(&name) {
                layout.claim(&self.engine).into_iter().for_each(|step| self.writer.push(step));
                (layout.is_stale, layout.was_reset) = (false, true);
                layout.written = reset.shadow.clone().unwrap_or_else(|| self.engine.table(&layout.name));
                layout.fields.iter_mut().for_each(|field| field.change = ColumnChange::None);
            }
            self.prepare_to_write(&name)?;
            reset.setup.drain(..).for_each(|sql| self.writer.push_setup(sql));
            open(&mut self.transaction)?.resets.insert(name, reset);
        }
        Ok(())
    }

    fn prepare_to_write(&mut self, table: &str) -> Result<(), Error> {
        if self.layouts.usable(table)?.is_stale {
            return Err(misuse(&format!("the target's table {table} has to be copied again")));
        }
        if open(&mut self.transaction)?.owned.insert(table.to_owned()) {
            self.layouts.planned(table)?.hold(&self.engine).into_iter().for_each(|step| self.writer.push(step));
        }
        for drop in self.layouts.take_added_keys(table) {
            self.writer.push_setup(drop);
        }
        let (layout, transaction) = (self.layouts.planned(table)?, open(&mut self.transaction)?);
        if layout.has_side_effects() && transaction.suspended.insert(table.to_owned()) {
            self.writer.push_setup(constraints::suspend(&self.engine, &layout.written));
        }
        Ok(())
    }

    fn write(&mut self, table: &str, rows: &[SourceRow], replace: bool) -> Result<(), OperationFailure> {
        if rows.is_empty() || self.layouts.histories.contains_key(table) {
            return Ok(());
        }
        self.prepare_to_write(table)?;
        let (engine, layout, transaction) = (&self.engine, self.layouts.usable(table)?, open(&mut self.transaction)?);
        let holds = layout.replaces_by_deleting(engine);
        let template = match &transaction.loading {
            _ if !holds && (replace || rows.len() < COPY_ROWS_MIN) => {
                StatementTemplate::insert(engine, layout, replace)
            }
            Some(loading) if loading.table == table => Arc::clone(loading),
            _ => Arc::clone(transaction.loading.insert(StatementTemplate::load(engine, layout))),
        };
        if holds && transaction.held.is_none() {
            transaction.held = Some(HeldRows::new()?);
        }
        let keys = rows.iter().map(|row| layout.source.key.iter().map(move |at| &row[*at]));
        let mut encoded = String::new();
        for (row, key) in rows.iter().zip(keys.clone()) {
            encode_row(engine, layout, &template, row, &mut encoded)?;
            match transaction.held.as_ref().filter(|_| holds) {
                Some(held) => {
                    held.put(table, &held_id(key_literals(engine, layout, key)), &encoded, &key_text(layout, row))?;
                }
                None => self.writer.push_row(&template, &encoded, key_text(layout, row))?,
            }
        }
        round_trip::require_exact(&mut self.writer, engine, layout, rows)?;
        if holds && replace {
            for batch in key_batches(engine, layout, &StatementTemplate::by_key(engine, layout, "DELETE"), keys) {
                self.writer.push(TransactionStep::Rows(batch));
            }
        }
        Ok(self.writer.send_if_full()?)
    }

    fn remove(&mut self, table: &str, keys: &[RowKey]) -> Result<(), OperationFailure> {
        if keys.is_empty() || self.layouts.histories.contains_key(table) {
            return Ok(());
        }
        self.prepare_to_write(table)?;
        let (engine, layout) = (&self.engine, self.layouts.usable(table)?);
        if let Some(held) = &open(&mut self.transaction)?.held {
            keys.iter().try_for_each(|key| held.remove(table, &held_id(key_literals(engine, layout, key.iter()))))?;
        }
        for batch in key_batches(
            engine,
            layout,
            &StatementTemplate::by_key(engine, layout, "DELETE"),
            keys.iter().map(|key| key.iter()),
        ) {
            self.writer.push(TransactionStep::Rows(batch));
            self.writer.send_if_full()?;
        }
        Ok(())
    }

    fn release(&mut self, held: &HeldRows) -> Result<(), OperationFailure> {
        let mut template: Option<Arc<StatementTemplate>> = None;
        held.each(|table, encoded, key| {
            let current = match template.take().filter(|template| template.table == table) {
                Some(template) => template,
                None => StatementTemplate::load(&self.engine, self.layouts.usable(&table)?),
            };
            Ok(self.writer.push_row(template.insert(current), &encoded, key)?)
        })
    }

    fn finish(&mut self, position: &ReplicaPosition) -> Result<(), OperationFailure> {
        let ReplicaTransaction { from, locked, resets, held, suspended, .. } =
            self.transaction.take().ok_or_else(|| misuse(NO_TRANSACTION))?;
        if let Some(held) = held {
            self.release(&held)?;
        }
        let mut after = Vec::new();
        for (name, reset) in resets {
            let Some(layout) = self.layouts.tables.get_mut(&name) else { continue };
            layout.written = self.engine.table(&layout.name);
            reset.finish.into_iter().for_each(|sql| self.writer.push(TransactionStep::Slow(sql)));
            let record = layout.save(&self.engine);
            if reset.after.is_empty() {
                self.writer.push(record);
            } else {
                after.extend(reset.after.into_iter().map(TransactionStep::Slow).chain([record]));
            }
        }
        if !suspended.is_empty() {
            self.writer.push(TransactionStep::Sql(constraints::RESTORE.into()));
        }
        self.layouts.cleanup.drain(..).for_each(|sql| self.writer.push(TransactionStep::Slow(sql)));
        for (name, record) in std::mem::take(&mut self.layouts.removed) {
            self.writer.push(record.hold(&self.engine, &name));
            let steps =
                [TransactionStep::Slow(ddl::drop_table(&self.engine, &name)), TableRecord::forget(&self.engine, &name)];
            if self.engine.dialect == MYSQL {
                after.extend(steps);
            } else {
                for step in steps {
                    self.writer.push(step);
                }
            }
        }
        if from.position.as_ref().is_none_or(|before| before.state != position.state) {
            self.writer.push(self.ledger.save_state(&position.state));
        }
        let to = locked.next(Some(position));
        self.writer.commit(self.ledger.advance(&from, &to), self.ledger.advance(&locked, &to))?;
        self.mark = Some(to);
        if after.is_empty() { Ok(()) } else { self.run_alone(after) }
    }
}

impl ReplicaTarget for SqlReplica {
    fn position(&mut self) -> Result<Option<ReplicaPosition>, Error> {
        let position = self.ledger.read(self.writer.session()?)?.and_then(|mark| mark.position);
        self.allowed.has_position = position.is_some();
        Ok(position)
    }

    fn claim(&mut self, token: i64) -> Result<Option<ReplicaPosition>, Error> {
        self.take_mark(Some(token))
    }

    fn join(&mut self) -> Result<Option<ReplicaPosition>, Error> {
        self.take_mark(None)
    }

    fn plan(&mut self, schema: &ReplicaSchema) -> Result<TargetPlan, Error> {
        self.schema = schema.clone();
        self.read_layouts()?;
        Ok(plan::of(&self.layouts, &self.engine, schema))
    }

    fn leftovers(&mut self) -> Result<Vec<String>, Error> {
        if self.allowed.sharing.is_some() {
            return Ok(shared::layout::unapplied_types(&self.engine, &self.layouts));
        }
        leftovers::find(self.writer.session()?, &self.owner, &self.schema, &self.layouts)
    }

    fn set_time_zones(&mut self, time_zones: TimeZones) {
        self.allowed.time_zones = time_zones;
    }

    fn allow_rounding(&mut self) {
        self.allowed.rounding = true;
    }

    fn yield_tables(&mut self) {
        self.allowed.yields = true;
    }

    fn allow_discarding(&mut self) {
        self.allowed.discarding = true;
    }

    fn protect_rows(&mut self) {
        self.allowed.protects_rows = true;
    }

    fn uncopied_tables(&self) -> &[String] {
        &self.layouts.uncopied
    }

    fn scan(&mut self, schema: &ReplicaSchema, next: NextRows<'_>) -> Result<Vec<CompatibilityProblem>, Error> {
        let session = self.writer.session()?;
        let layouts = layout::read(session, &self.owner, schema, &self.allowed)?;
        scan::run(session, &layouts, next)
    }

    fn begin(&mut self, reset: &[String]) -> Result<(), Error> {
        self.disconnect_on_error(|replica| replica.start(reset))
    }

    fn set_timeout_factor(&mut self, factor: u32) -> Result<(), Error> {
        self.writer.session()?.set_timeout_factor(factor);
        Ok(())
    }

    fn append(&mut self, table: &str, rows: &[SourceRow]) -> Result<(), Error> {
        self.disconnect_on_error(|replica| replica.write(table, rows, false))
    }

    fn upsert(&mut self, table: &str, rows: &[SourceRow]) -> Result<(), Error> {
        self.disconnect_on_error(|replica| replica.write(table, rows, true))
    }

    fn delete(&mut self, table: &str, keys: &[RowKey]) -> Result<(), Error> {
        self.disconnect_on_error(|replica| replica.remove(table, keys))
    }

    fn commit(&mut self, position: &ReplicaPosition) -> Result<(), Error> {
        self.disconnect_on_error(|replica| replica.finish(position))
    }

    fn compare(&mut self, table: &str, rows: &[SourceRow]) -> Result<Vec<(usize, RowDifference)>, Error> {
        if self.layouts.histories.contains_key(table) {
            return Ok(Vec::new());
        }
        verify::compare(self.writer.session()?, self.layouts.planned(table)?, rows)
    }

    fn compare_all(&mut self, table: &str, rows: &[SourceRow]) -> Result<(u64, u64), Error> {
        verify::compare_all(self.writer.session()?, self.layouts.planned(table)?, rows)
    }

    fn history(&mut self, table: &str) -> Result<MigrationHistory, Error> {
        let Some((name, existing)) = self.layouts.histories.get(table) else { return Ok(MigrationHistory::default()) };
        Ok(MigrationHistory::read(self.writer.session()?, name, existing)?)
    }

    fn count(&mut self, table: &str) -> Result<i64, Error> {
        let sql = format!("SELECT count(*) FROM {}", self.layouts.planned(table)?.own_rows(&self.engine, None));
        Ok(self.writer.session()?.query(&sql)?.first().map_or(0, |row| integer(row, 0)))
    }

    fn keys(&mut self, table: &str, after: Option<&RowKey>, limit: usize) -> Result<Vec<RowKey>, Error> {
        if self.layouts.histories.contains_key(table) {
            return Ok(Vec::new());
        }
        verify::keys(self.writer.session()?, self.layouts.planned(table)?, after, limit)
    }

    fn require_sequences(&mut self, sequences: &BTreeMap<String, i64>) -> Result<(), Error> {
        let work = cutover::plan(self.writer.session()?, &self.schema, &self.layouts, sequences)?;
        work.require_in_range()?;
        work.describe().require_sequences()
    }

    fn cutover(&mut self, sequences: &BTreeMap<String, i64>, dry_run: bool) -> Result<CutoverReport, Error> {
        self.disconnect_on_error(|replica| {
            replica.read_layouts()?;
            let mut work = cutover::plan(replica.writer.session()?, &replica.schema, &replica.layouts, sequences)?;
            work.require_in_range()?;
            if dry_run {
                work.try_indexes(replica.writer.session()?, &replica.layouts)?;
                return Ok(replica.with_notes(work.describe()));
            }
            if let Some(layout) = replica.layouts.tables.values().find(|layout| layout.is_stale && !layout.is_frozen) {
                let message = format!("table {} has not been copied yet", layout.source.name);
                return Err(refused(message, "let replication catch up, then repeat the cutover").into());
            }
            let records = replica.layouts.tables.values().flat_map(|layout| {
                let recorded = layout.recorded.clone().unwrap_or_default();
                let overwrote = recorded.overwrote || replica.schema.overwrite;
                let record = TableRecord { cut_over: true, overwrote, ..recorded };
                record.claim(&replica.engine, &layout.name, layout.stored.as_ref())
            });
            let records: Vec<TransactionStep> = records.collect();
            let from = replica.current_mark()?;
            let (locked, session) = (from.next(None), replica.writer.session()?);
            let to = locked.next(None);
            let last = [replica.ledger.advance(&locked, &to)].into_iter().chain(records).collect::<Vec<_>>();
            let done = work.run(session, replica.ledger.advance(&from, &locked), &last)?;
            replica.mark = Some(to);
            replica.read_layouts()?;
            let mut records = replica.layouts.tables.values().filter_map(|layout| layout.recorded.as_ref());
            let is_final = records.any(|record| record.overwrote);
            Ok(replica.with_notes(CutoverReport { is_final, ..done }))
        })
    }
}

const NO_TRANSACTION: &str = "no transaction is open in the target";

fn open(transaction: &mut Option<ReplicaTransaction>) -> Result<&mut ReplicaTransaction, Error> {
    transaction.as_mut().ok_or_else(|| misuse(NO_TRANSACTION))
}
