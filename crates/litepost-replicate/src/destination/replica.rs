//! The one implementation of [`ReplicaTarget`], over any session.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use litepost_sql::dialect::MYSQL;

use super::batch::{StatementTemplate, display_row_key, encode_row, key_batches, key_literals};
use super::dialect::ServerProfile;
use super::failure::{OperationFailure, blamed_columns, misuse_error};
use super::held::{HeldRows, held_row_id};
use super::layout::{self, ColumnChange, LayoutOptions, ReplicaLayout, TableLayout};
use super::ledger::{ReplicaLedgerRow, ReplicaLedgerSql, TableRecord, fenced_error};
use super::session::{StepFault, TargetSession, TransactionStep, integer_at};
use super::shared::{self, SharedTableAccess};
use super::time_check::{self, TimeExample, TimeNotes};
use super::writer::{TargetWriter, WriteFailure};
use super::{
    CompatibilityProblem, CopiedColumns, CutoverPolicy, CutoverReport, MigrationHistory, NextRows, Obstacle,
    ReplicaOwner, ReplicaPosition, ReplicaSchema, ReplicaTarget, RowDifference, TargetPlan,
};
use super::{
    constraints, cutover, ddl, leftovers, notes, obstacles, other_schema, plan, refused, round_trip, scan, verify,
};
use crate::table::{RowKey, SourceRow};
use crate::{Error, TimeZones};

/// Fewer rows than this are not worth the round trips of `COPY`.
const MIN_ROWS_FOR_COPY: usize = 50;

pub(super) struct SqlReplica {
    server: ServerProfile,
    owner: ReplicaOwner,
    writer: TargetWriter,
    ledger: ReplicaLedgerSql,
    /// `None` until the replica has been claimed or joined.
    ledger_row: Option<ReplicaLedgerRow>,
    schema: ReplicaSchema,
    options: LayoutOptions,
    layouts: ReplicaLayout,
    transaction: Option<ReplicaTransaction>,
    /// From the last scan.
    time_examples: Vec<TimeExample>,
}

struct ReplicaTransaction {
    /// The ledger's row before the transaction, and as its first step leaves it.
    initial_row: ReplicaLedgerRow,
    locked_row: ReplicaLedgerRow,
    /// The tables that it resets.
    resets: BTreeMap<String, ddl::TableResetSql>,
    /// The newest statement for loading rows, so that consecutive calls share a `COPY`.
    bulk_template: Option<Arc<StatementTemplate>>,
    held_rows: Option<HeldRows>,
    /// The tables whose foreign keys and triggers it has suspended.
    suspended_tables: BTreeSet<String>,
    /// The tables whose records it has locked.
    locked_tables: BTreeSet<String>,
}

impl SqlReplica {
    pub(super) fn new(
        session: Box<dyn TargetSession>,
        owner: ReplicaOwner,
        sharing: Option<SharedTableAccess>,
    ) -> Self {
        let server = session.server().clone();
        Self {
            ledger: ReplicaLedgerSql::new(&server, &owner),
            server,
            owner,
            writer: TargetWriter::new(session),
            ledger_row: None,
            schema: ReplicaSchema::default(),
            options: LayoutOptions { sharing, ..LayoutOptions::default() },
            layouts: ReplicaLayout::default(),
            transaction: None,
            time_examples: Vec::new(),
        }
    }

    /// Reads or creates the ledger's row, and returns its position. A `token` fences earlier connections.
    fn claim_ledger_row(&mut self, token: Option<i64>) -> Result<Option<ReplicaPosition>, Error> {
        if let Some(sharing) = &self.options.sharing {
            shared::names::bind_name(self.writer.session()?, &sharing.tag.name, &self.owner)?;
        }

        let ledger_row = self.ledger.claim(self.writer.session()?, token)?;
        self.options.has_position = ledger_row.position.is_some();
        Ok(self.ledger_row.insert(ledger_row).position.clone())
    }

    fn read_layouts(&mut self) -> Result<(), Error> {
        self.layouts = layout::read_layouts(self.writer.session()?, &self.owner, &self.schema, &self.options)?
            .require_no_refusals()?;
        Ok(())
    }

    /// Ends the connection if `work` fails, so that a transaction with a gap cannot be committed.
    fn disconnect_on_error<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, OperationFailure>,
    ) -> Result<T, Error> {
        work(self).map_err(|failure| {
            let error = match failure {
                OperationFailure::Error(error) => error,
                OperationFailure::Write(write_failure) => self.explain_failure(write_failure),
            };

            self.transaction = None;
            self.writer.close();
            shared::layout::with_shared_table_hint(error, &self.server, &self.layouts)
        })
    }

    /// Converts a failed write into an error that names its cause: a row, a statement or another writer.
    fn explain_failure(&mut self, WriteFailure { fault, row }: WriteFailure) -> Error {
        let row = row.map(|table_and_key| *table_and_key);
        match (fault, row) {
            (StepFault::Rejected { code, message, context }, Some((table, key))) => {
                let column =
                    self.layouts.tables.get(&table).map_or_default(|layout| blamed_columns(layout, &code, &context));
                Error::Unfit { table, key, column, reason: format!("the target refused the row: {message} ({code})") }
            }
            (fault @ StepFault::Rejected { .. }, None) => refused(
                Error::from(fault).to_string(),
                "check the role's privileges and the statements of --dry-run; --tables, --exclude and --type change them",
            ),
            (StepFault::GuardFailed, _) => {
                // Either another relay has a higher fencing token, or another source may have taken a table.
                let latest_row = self.writer.session().and_then(|session| self.ledger.read(session)).ok().flatten();
                let is_fenced = latest_row
                    .zip(self.ledger_row.as_ref())
                    .is_some_and(|(latest_row, own_row)| latest_row.token > own_row.token);
                // Reading the layouts checks who owns each table, and refuses if it is another source.
                match self.read_layouts() {
                    _ if is_fenced => fenced_error(),
                    Err(refusal @ Error::Refused { .. }) => refusal,
                    _ => StepFault::GuardFailed.into(),
                }
            }
            (fault, _) => fault.into(),
        }
    }

    fn with_notes(&self, mut report: CutoverReport) -> CutoverReport {
        report.notes.extend(notes::lasting_notes(&self.layouts, &self.server, &self.schema));
        report
    }

    fn claimed_ledger_row(&self) -> Result<ReplicaLedgerRow, Error> {
        self.ledger_row.clone().ok_or_else(|| misuse_error("the replica has not been claimed"))
    }

    /// Commits `steps` in a transaction of their own that leaves the position unchanged. Its first step is a guard,
    /// which fails if another connection has changed the ledger's row.
    fn commit_separately(&mut self, steps: impl IntoIterator<Item = TransactionStep>) -> Result<(), OperationFailure> {
        let initial_row = self.claimed_ledger_row()?;
        let final_row = initial_row.next_revision(SAME_POSITION);
        let steps: Vec<TransactionStep> =
            [self.ledger.advance_step(&initial_row, &final_row)].into_iter().chain(steps).collect();

        let session = self.writer.session()?;
        if let Err(fault) = session.run_and_commit(&steps) {
            // `explain_failure` needs the session to find out who the other writer is.
            if matches!(fault, StepFault::GuardFailed) {
                session.rollback()?;
            }
            return Err(fault.into());
        }

        self.ledger_row = Some(final_row);
        Ok(())
    }

    /// Starts a transaction, and queues the statements that create or alter `tables_to_reset` and empty them. A reset
    /// that has a shadow table writes its rows there, and swaps the tables at the end.
    fn begin_transaction(&mut self, tables_to_reset: &[String]) -> Result<(), OperationFailure> {
        // Fails if the connection is lost or already in a transaction.
        self.writer.session()?;

        // After an earlier reset, a layout no longer describes the target's table.
        if tables_to_reset.iter().any(|name| self.layouts.tables.get(name).is_some_and(|layout| layout.was_reset)) {
            self.read_layouts()?;
        }
        // Shared tables are altered first, in short transactions of their own.
        if let Some(SharedTableAccess { tag, ddl_gate }) = &self.options.sharing
            && self.layouts.tables.values().any(TableLayout::needs_column_changes)
        {
            let read_layouts = |session: &mut dyn TargetSession| {
                layout::read_layouts(session, &self.owner, &self.schema, &self.options)?.require_no_refusals()
            };
            self.layouts = ddl_gate.alter_tables(self.writer.session()?, tag, read_layouts)?;
        }

        // MySQL commits DDL at once, so it runs before the transaction.
        let mut resets = BTreeMap::new();
        let is_replicated = |name: &&String| !self.layouts.migration_tables.contains_key(*name);
        let sorted_names: BTreeSet<_> = tables_to_reset.iter().filter(is_replicated).collect();
        for name in sorted_names {
            let layout = self.layouts.writable_table(name)?;
            let reset = ddl::plan_reset(&self.server, layout);
            if !reset.before_transaction.is_empty() {
                // If the transaction does not follow, the record says that the table must still be copied.
                let claim_steps = (layout.may_delete_rows || layout.existing_table.is_none())
                    .then(|| layout.claim_steps(&self.server));
                let steps = claim_steps
                    .into_iter()
                    .flatten()
                    .chain(reset.before_transaction.iter().cloned().map(TransactionStep::SlowSql));
                self.commit_separately(steps).map_err(|failure| failure.with_table_name(name))?;
            }
            resets.insert(name.clone(), reset);
        }

        // The first step locks the ledger's row, and fails if another connection has changed it.
        let initial_row = self.claimed_ledger_row()?;
        let locked_row = initial_row.next_revision(SAME_POSITION);
        self.writer.push(self.ledger.advance_step(&initial_row, &locked_row));
        if let Some(sharing) = &self.options.sharing {
            self.writer.push(shared::names::lock_name_step(&self.server, &sharing.tag.name, &self.owner));
        }
        self.transaction = Some(ReplicaTransaction {
            initial_row,
            locked_row,
            resets: BTreeMap::new(),
            bulk_template: None,
            held_rows: None,
            suspended_tables: BTreeSet::new(),
            locked_tables: resets.keys().cloned().collect(),
        });

        for (name, mut reset) in resets {
            if let Some(layout) = self.layouts.tables.get_mut(&name) {
                layout.claim_steps(&self.server).into_iter().for_each(|step| self.writer.push(step));
                layout.needs_copy = false;
                layout.was_reset = true;
                layout.quoted_table =
                    reset.shadow_table.clone().unwrap_or_else(|| self.server.qualified_table(&layout.name));
                layout.target_columns.iter_mut().for_each(|target_column| target_column.change = ColumnChange::None);
            }
            self.prepare_to_write(&name)?;
            reset.before_rows.drain(..).for_each(|sql| self.writer.push_setup(sql));
            require_transaction(&mut self.transaction)?.resets.insert(name, reset);
        }
        Ok(())
    }

    /// Before the transaction's first write to `table`, locks its record and suspends its foreign keys and triggers.
    fn prepare_to_write(&mut self, table: &str) -> Result<(), Error> {
        if self.layouts.writable_table(table)?.needs_copy {
            return Err(misuse_error(&format!("the target's table {table} has to be copied again")));
        }

        let is_first_write = require_transaction(&mut self.transaction)?.locked_tables.insert(table.to_owned());
        if is_first_write {
            for step in self.layouts.planned_table(table)?.lock_steps(&self.server) {
                self.writer.push(step);
            }
        }
        for drop_sql in self.layouts.take_foreign_key_drops(table) {
            self.writer.push_setup(drop_sql);
        }

        let layout = self.layouts.planned_table(table)?;
        let transaction = require_transaction(&mut self.transaction)?;
        if layout.has_side_effects() && transaction.suspended_tables.insert(table.to_owned()) {
            self.writer.push_setup(constraints::suspend_sql(&self.server, &layout.quoted_table));
        }
        Ok(())
    }

    /// Queues `rows` in the open transaction. The target's own migration tables are never written.
    fn write_rows(&mut self, table: &str, rows: &[SourceRow], replaces_existing: bool) -> Result<(), OperationFailure> {
        if rows.is_empty() || self.layouts.migration_tables.contains_key(table) {
            return Ok(());
        }

        self.prepare_to_write(table)?;
        let server = &self.server;
        let layout = self.layouts.writable_table(table)?;
        let transaction = require_transaction(&mut self.transaction)?;

        // Where an upsert could fail, the old rows are deleted now, and the new ones are inserted at the commit.
        let holds_rows_back = layout.replaces_by_deleting(server);
        // A bulk load (COPY in PostgreSQL) cannot replace rows, and pays off only for many.
        let template = match &transaction.bulk_template {
            _ if !holds_rows_back && (replaces_existing || rows.len() < MIN_ROWS_FOR_COPY) => {
                StatementTemplate::insert(server, layout, replaces_existing)
            }
            Some(bulk_template) if bulk_template.table == table => Arc::clone(bulk_template),
            _ => Arc::clone(transaction.bulk_template.insert(StatementTemplate::bulk_load(server, layout))),
        };
        if holds_rows_back && transaction.held_rows.is_none() {
            transaction.held_rows = Some(HeldRows::new()?);
        }

        let keys = rows.iter().map(|row| layout.source.key.iter().map(move |column_index| &row[*column_index]));
        let mut encoded_row = String::new();
        for (row, key) in rows.iter().zip(keys.clone()) {
            encode_row(server, layout, &template, row, &mut encoded_row)?;
            match transaction.held_rows.as_ref().filter(|_| holds_rows_back) {
                Some(held_rows) => {
                    let row_id = held_row_id(key_literals(server, layout, key));
                    held_rows.put(table, &row_id, &encoded_row, &display_row_key(layout, row))?;
                }
                None => self.writer.push_row(&template, &encoded_row, display_row_key(layout, row))?,
            }
        }
        // Queue checks that fail the transaction if the server would alter one of these values.
        round_trip::require_exact(&mut self.writer, server, layout, rows)?;

        if holds_rows_back && replaces_existing {
            for batch in key_batches(server, layout, &StatementTemplate::by_key(server, layout, "DELETE"), keys) {
                self.writer.push(TransactionStep::Rows(batch));
            }
        }
        Ok(self.writer.send_if_full()?)
    }

    /// Queues the deletion of `keys` in the open transaction. The target's own migration tables are never written.
    fn delete_rows(&mut self, table: &str, keys: &[RowKey]) -> Result<(), OperationFailure> {
        if keys.is_empty() || self.layouts.migration_tables.contains_key(table) {
            return Ok(());
        }

        self.prepare_to_write(table)?;
        let server = &self.server;
        let layout = self.layouts.writable_table(table)?;

        // A row that is held back for the commit must not be inserted after its deletion.
        if let Some(held_rows) = &require_transaction(&mut self.transaction)?.held_rows {
            keys.iter()
                .try_for_each(|key| held_rows.remove(table, &held_row_id(key_literals(server, layout, key.iter()))))?;
        }

        let template = StatementTemplate::by_key(server, layout, "DELETE");
        for batch in key_batches(server, layout, &template, keys.iter().map(|key| key.iter())) {
            self.writer.push(TransactionStep::Rows(batch));
            self.writer.send_if_full()?;
        }
        Ok(())
    }

    /// Queues the rows that were held back until the commit. Rows of one table share a template, so that they are
    /// batched.
    fn insert_held_rows(&mut self, held_rows: &HeldRows) -> Result<(), OperationFailure> {
        let mut template: Option<Arc<StatementTemplate>> = None;
        held_rows.for_each_row(|table, encoded_row, display_key| {
            let table_template = match template.take().filter(|template| template.table == table) {
                Some(template) => template,
                None => StatementTemplate::bulk_load(&self.server, self.layouts.writable_table(&table)?),
            };
            Ok(self.writer.push_row(template.insert(table_template), &encoded_row, display_key)?)
        })
    }

    /// Completes the resets, restores suspended constraints, drops removed tables, and commits together with
    /// `position`.
    fn commit_transaction(&mut self, position: &ReplicaPosition) -> Result<(), OperationFailure> {
        let ReplicaTransaction { initial_row, locked_row, resets, held_rows, suspended_tables, .. } =
            self.transaction.take().ok_or_else(|| misuse_error(NO_TRANSACTION))?;
        if let Some(held_rows) = held_rows {
            self.insert_held_rows(&held_rows)?;
        }

        // MySQL commits DDL at once, so its renames and drops wait until the rows are committed.
        let mut after_commit_steps = Vec::new();
        for (name, reset) in resets {
            let Some(layout) = self.layouts.tables.get_mut(&name) else { continue };
            layout.quoted_table = self.server.qualified_table(&layout.name);
            reset.after_rows.into_iter().for_each(|sql| self.writer.push(TransactionStep::SlowSql(sql)));
            let save_record = layout.save_record_step(&self.server);
            if reset.after_commit.is_empty() {
                self.writer.push(save_record);
            } else {
                after_commit_steps
                    .extend(reset.after_commit.into_iter().map(TransactionStep::SlowSql).chain([save_record]));
            }
        }
        if !suspended_tables.is_empty() {
            self.writer.push(TransactionStep::Sql(constraints::RESTORE_SQL.into()));
        }

        self.layouts.cleanup_statements.drain(..).for_each(|sql| self.writer.push(TransactionStep::SlowSql(sql)));
        for (name, record) in std::mem::take(&mut self.layouts.tables_to_drop) {
            self.writer.push(record.lock_step(&self.server, &name));
            let steps = [
                TransactionStep::SlowSql(ddl::drop_table_sql(&self.server, &name)),
                TableRecord::delete_step(&self.server, &name),
            ];
            if self.server.dialect == MYSQL {
                after_commit_steps.extend(steps);
            } else {
                for step in steps {
                    self.writer.push(step);
                }
            }
        }

        if initial_row.position.as_ref().is_none_or(|previous| previous.state != position.state) {
            self.writer.push(self.ledger.save_state(&position.state));
        }
        let final_row = locked_row.next_revision(Some(position));
        // The transaction's first step moves the ledger's row from `initial_row` to `locked_row`. If that step is still
        // queued, the writer replaces it, so that the row is updated only once.
        let guard_if_unsent = self.ledger.advance_step(&initial_row, &final_row);
        let guard_if_sent = self.ledger.advance_step(&locked_row, &final_row);
        self.writer.commit(guard_if_unsent, guard_if_sent)?;
        self.ledger_row = Some(final_row);
        self.options.copied_columns.clear();

        if after_commit_steps.is_empty() { Ok(()) } else { self.commit_separately(after_commit_steps) }
    }
}

impl ReplicaTarget for SqlReplica {
    fn position(&mut self) -> Result<Option<ReplicaPosition>, Error> {
        let position = self.ledger.read(self.writer.session()?)?.and_then(|ledger_row| ledger_row.position);
        self.options.has_position = position.is_some();
        Ok(position)
    }

    fn claim(&mut self, token: i64) -> Result<Option<ReplicaPosition>, Error> {
        self.claim_ledger_row(Some(token))
    }

    fn join(&mut self) -> Result<Option<ReplicaPosition>, Error> {
        let fencing_token = None;
        self.claim_ledger_row(fencing_token)
    }

    fn plan(&mut self, schema: &ReplicaSchema) -> Result<TargetPlan, Error> {
        self.schema = schema.clone();
        self.read_layouts()?;
        Ok(plan::build_target_plan(&self.layouts, &self.server, schema))
    }

    fn leftovers(&mut self) -> Result<Vec<String>, Error> {
        if self.options.sharing.is_some() {
            return Ok(shared::layout::unapplied_type_notes(&self.server, &self.layouts));
        }
        leftovers::find_leftovers(self.writer.session()?, &self.owner, &self.schema, &self.layouts)
    }

    fn other_schema_note(&mut self) -> Result<Option<String>, Error> {
        let obstacle = other_schema::find(self.writer.session()?, &self.layouts)?;
        Ok(obstacle.filter(|_| !self.layouts.is_first_copy()).map(|obstacle| obstacle.to_string()))
    }

    fn require_no_cut_over_tables(&self) -> Result<(), Error> {
        self.layouts.tables.keys().try_for_each(|table| self.layouts.writable_table(table).map(drop))
    }

    fn first_copy_obstacles(&mut self) -> Result<Vec<Obstacle>, Error> {
        Ok(obstacles::before_first_copy(self.writer.session()?, &self.schema, &self.layouts)?)
    }

    fn cutover_obstacles(&mut self) -> Result<Vec<Obstacle>, Error> {
        Ok(obstacles::before_cutover(self.writer.session()?, &self.schema, &self.layouts)?)
    }

    fn set_copied_columns(&mut self, columns: CopiedColumns) {
        self.options.copied_columns = columns;
    }

    fn check_times(&mut self, source: &rusqlite::Connection, copied: &BTreeSet<String>) -> Result<TimeNotes, Error> {
        Ok(time_check::check_columns(source, &mut self.schema, &mut self.layouts, copied)?)
    }

    fn time_examples(&self) -> &[TimeExample] {
        &self.time_examples
    }

    fn set_time_zones(&mut self, time_zones: TimeZones) {
        self.options.time_zones = time_zones;
    }

    fn allow_rounding(&mut self) {
        self.options.allows_rounding = true;
    }

    fn yield_tables(&mut self) {
        self.options.spares_other_sources = true;
    }

    fn set_cutover_policy(&mut self, policy: CutoverPolicy) {
        self.options.cutover = policy;
    }

    fn uncopied_tables(&self) -> &[String] {
        &self.layouts.uncopied_tables
    }

    fn scan(&mut self, schema: &ReplicaSchema, next_rows: NextRows<'_>) -> Result<Vec<CompatibilityProblem>, Error> {
        let session = self.writer.session()?;
        let layouts = layout::read_layouts(session, &self.owner, schema, &self.options)?;
        let findings = scan::scan_source(session, schema, &layouts, next_rows)?;
        self.time_examples = findings.time_examples;
        Ok(findings.problems)
    }

    fn begin(&mut self, tables_to_reset: &[String]) -> Result<(), Error> {
        self.disconnect_on_error(|replica| replica.begin_transaction(tables_to_reset))
    }

    fn set_timeout_factor(&mut self, factor: u32) -> Result<(), Error> {
        self.writer.session()?.set_timeout_factor(factor);
        Ok(())
    }

    fn append(&mut self, table: &str, rows: &[SourceRow]) -> Result<(), Error> {
        let replaces_existing = false;
        self.disconnect_on_error(|replica| replica.write_rows(table, rows, replaces_existing))
    }

    fn upsert(&mut self, table: &str, rows: &[SourceRow]) -> Result<(), Error> {
        let replaces_existing = true;
        self.disconnect_on_error(|replica| replica.write_rows(table, rows, replaces_existing))
    }

    fn delete(&mut self, table: &str, keys: &[RowKey]) -> Result<(), Error> {
        self.disconnect_on_error(|replica| replica.delete_rows(table, keys))
    }

    fn commit(&mut self, position: &ReplicaPosition) -> Result<(), Error> {
        self.disconnect_on_error(|replica| replica.commit_transaction(position))
    }

    fn compare(&mut self, table: &str, rows: &[SourceRow]) -> Result<Vec<(usize, RowDifference)>, Error> {
        if self.layouts.migration_tables.contains_key(table) {
            return Ok(Vec::new());
        }
        verify::compare_rows(self.writer.session()?, self.layouts.planned_table(table)?, rows)
    }

    fn compare_all(&mut self, table: &str, rows: &[SourceRow]) -> Result<(u64, u64), Error> {
        verify::compare_all(self.writer.session()?, self.layouts.planned_table(table)?, rows)
    }

    fn history(&mut self, table: &str) -> Result<MigrationHistory, Error> {
        let Some((name, existing)) = self.layouts.migration_tables.get(table) else {
            return Ok(MigrationHistory::default());
        };
        Ok(MigrationHistory::read(self.writer.session()?, name, existing)?)
    }

    fn count(&mut self, table: &str) -> Result<i64, Error> {
        let sql =
            format!("SELECT count(*) FROM {}", self.layouts.planned_table(table)?.table_and_filter(&self.server, None));
        Ok(self.writer.session()?.query(&sql)?.first().map_or(0, |row| integer_at(row, 0)))
    }

    fn keys(&mut self, table: &str, after: Option<&RowKey>, limit: usize) -> Result<Vec<RowKey>, Error> {
        if self.layouts.migration_tables.contains_key(table) {
            return Ok(Vec::new());
        }
        verify::read_keys(self.writer.session()?, self.layouts.planned_table(table)?, after, limit)
    }

    fn require_sequences(&mut self, sequences: &BTreeMap<String, i64>) -> Result<(), Error> {
        let plan = cutover::plan_cutover(self.writer.session()?, &self.schema, &self.layouts, sequences)?;
        plan.require_sequences_in_range()?;
        plan.into_report().require_sequences()
    }

    /// Adds the source's indexes, constraints and sequence values, and hands the tables to the application. `sequences`
    /// has the highest number that the source has assigned, by table.
    fn cutover(&mut self, sequences: &BTreeMap<String, i64>, dry_run: bool) -> Result<CutoverReport, Error> {
        self.disconnect_on_error(|replica| {
            replica.read_layouts()?;
            let mut plan =
                cutover::plan_cutover(replica.writer.session()?, &replica.schema, &replica.layouts, sequences)?;
            plan.require_sequences_in_range()?;
            if dry_run {
                plan.try_indexes(replica.writer.session()?, &replica.layouts)?;
                return Ok(replica.with_notes(plan.into_report()));
            }
            if let Some(layout) =
                replica.layouts.tables.values().find(|layout| layout.needs_copy && !layout.is_handed_over)
            {
                let message = format!("table {} has not been copied yet", layout.source.name);
                return Err(refused(message, "let replication catch up, then repeat the cutover").into());
            }

            // Record that each table now belongs to the application.
            let record_steps = replica.layouts.tables.values().flat_map(|layout| {
                let current_record = layout.current_record.clone().unwrap_or_default();
                let overwrote = current_record.overwrote || replica.schema.overwrite;
                let record = TableRecord { cut_over: true, overwrote, ..current_record };
                record.claim_steps(&replica.server, &layout.name, layout.stored_record.as_ref())
            });
            let record_steps: Vec<TransactionStep> = record_steps.collect();

            // The first and the last step both check that no other connection has changed the ledger's row.
            let initial_row = replica.claimed_ledger_row()?;
            let locked_row = initial_row.next_revision(SAME_POSITION);
            let session = replica.writer.session()?;
            let final_row = locked_row.next_revision(SAME_POSITION);
            let last_steps: Vec<_> =
                [replica.ledger.advance_step(&locked_row, &final_row)].into_iter().chain(record_steps).collect();
            let first_step = replica.ledger.advance_step(&initial_row, &locked_row);
            let report = plan.run(session, first_step, &last_steps)?;
            replica.ledger_row = Some(final_row);

            // An `overwrite` that was already set before the cutover cannot undo it.
            replica.read_layouts()?;
            let mut records = replica.layouts.tables.values().filter_map(|layout| layout.current_record.as_ref());
            let is_final = records.any(|record| record.overwrote);
            Ok(replica.with_notes(CutoverReport { is_final, ..report }))
        })
    }
}

const NO_TRANSACTION: &str = "no transaction is open in the target";

/// Makes [`ReplicaLedgerRow::next_revision`] keep the position.
const SAME_POSITION: Option<&ReplicaPosition> = None;

fn require_transaction(transaction: &mut Option<ReplicaTransaction>) -> Result<&mut ReplicaTransaction, Error> {
    transaction.as_mut().ok_or_else(|| misuse_error(NO_TRANSACTION))
}
