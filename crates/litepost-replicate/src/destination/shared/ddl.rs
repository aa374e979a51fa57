//! Creates shared tables and adds their columns.
//!
//! Invariants: each table is changed in a short transaction of its own, never together with rows. An `ALTER TABLE` that waits
//! blocks every source, so it soon gives up, and a process tries it again only after a pause.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use litepost_core::{Millis, Unavailable, UnavailableKind};
use litepost_store::clock;
use parking_lot::Mutex;

use super::{CREATION_LOCK_SQL, SourceTag, copies};
use crate::Error;
use crate::destination::ddl::create_table_sql;
use crate::destination::dialect::ServerProfile;
use crate::destination::existing::POSTGRES_TYPE;
use crate::destination::failure::OperationFailure;
use crate::destination::layout::{ColumnChange, ColumnLayout, ReplicaLayout, TableLayout};
use crate::destination::ledger::TableRecord;
use crate::destination::session::{SessionPool, StepFault, TargetSession, TransactionStep};

/// Between two attempts to alter a table that is in use.
const RETRY_DELAY_MS: i64 = 2_000;
/// How long the first attempt waits for this process's own copies.
const COPIES_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the tables are read again because other processes have changed them meanwhile.
const MAX_ROUNDS: usize = 10;
/// The table or column exists already.
const ALREADY_EXISTS_CODES: [&str; 2] = ["42P07", "42701"];

/// The statements that give a table the source's columns; none if it has them.
pub(in crate::destination) fn create_or_alter_sql(server: &ServerProfile, layout: &TableLayout) -> Vec<String> {
    if layout.existing_table.is_none() {
        return create_table_sql(server, layout);
    }

    let to_clause = |ColumnLayout { name, sql_type, change, .. }: &ColumnLayout| match change {
        ColumnChange::None => None,
        ColumnChange::Add => Some(format!("ADD COLUMN {} {sql_type}", server.quote(name))),
        // Only a column without values is retyped, so `USING NULL` loses nothing.
        ColumnChange::Retype => Some(format!("ALTER {} TYPE {sql_type} USING NULL", server.quote(name))),
    };
    let clauses: Vec<String> = layout.target_columns.iter().filter_map(to_clause).collect();
    Vec::from_iter((!clauses.is_empty()).then(|| format!("ALTER TABLE {} {}", layout.quoted_table, clauses.join(", "))))
}

/// The condition that no source has a value in a column.
pub(super) fn all_null_condition(server: &ServerProfile, layout: &TableLayout, column: &str) -> String {
    format!("NOT EXISTS (SELECT FROM {} WHERE {} IS NOT NULL)", layout.quoted_table, server.quote(column))
}

/// Keeps a table's definition until the transaction ends. Fails with [`StepFault::GuardFailed`] unless it has the
/// planned types, because the server would silently convert the values.
pub(in crate::destination) fn lock_definition_steps(
    server: &ServerProfile,
    layout: &TableLayout,
) -> [TransactionStep; 2] {
    let name_and_type = |target_column: &ColumnLayout| {
        format!("({}, {})", server.text_literal(&target_column.name), server.text_literal(&target_column.sql_type))
    };
    let expected_columns: Vec<String> = layout.target_columns.iter().map(name_and_type).collect();
    let table = &layout.quoted_table;
    let has_types = format!(
        "(SELECT count(*) FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid WHERE a.attrelid = {}::regclass \
         AND (a.attname::text, {POSTGRES_TYPE}) IN (VALUES {})) = {}",
        server.text_literal(table),
        expected_columns.join(", "),
        expected_columns.len()
    );

    [TransactionStep::Sql(format!("LOCK TABLE {table} IN ROW EXCLUSIVE MODE")), TransactionStep::require(&has_types)]
}

/// The transaction that creates or alters a shared table. If it recreates a dropped table or column, the sources that
/// had filled that must copy it again. It retypes only columns without values.
fn ddl_steps(server: &ServerProfile, tag: &SourceTag, layout: &TableLayout) -> Vec<TransactionStep> {
    let name = &layout.name;
    let table = &layout.quoted_table;
    let statements = create_or_alter_sql(server, layout).into_iter().map(TransactionStep::SlowSql);

    if layout.existing_table.is_none() {
        // No file has this origin, so earlier releases leave the table alone too.
        let record = TableRecord {
            origin: "shared".into(),
            created: true,
            source_column: Some(tag.column.clone()),
            ..TableRecord::default()
        };
        let only_column = None;
        let record_steps = [record.save_step(server, name), copies::invalidate_step(server, name, only_column)];
        return [TransactionStep::Sql(CREATION_LOCK_SQL.into())]
            .into_iter()
            .chain(statements)
            .chain(record_steps)
            .collect();
    }

    // The first lock blocks no source, and is awaited long enough for autovacuum to give way.
    let lock_sql = format!(
        "SET LOCAL lock_timeout = '2s'; LOCK TABLE {table} IN SHARE UPDATE EXCLUSIVE MODE; \
         SET LOCAL lock_timeout = '250ms'; LOCK TABLE {table}"
    );
    let column_steps = layout.target_columns.iter().filter_map(|target_column| match target_column.change {
        ColumnChange::None => None,
        ColumnChange::Add => Some(copies::invalidate_step(server, name, Some(&target_column.name))),
        ColumnChange::Retype => {
            Some(TransactionStep::require(&all_null_condition(server, layout, &target_column.name)))
        }
    });
    [TransactionStep::Sql(lock_sql)].into_iter().chain(column_steps).chain(statements).collect()
}

/// Returns false if the table is in use. If another process has changed it first, the caller finds that out by reading it again.
fn try_ddl(session: &mut dyn TargetSession, steps: &[TransactionStep]) -> Result<bool, StepFault> {
    let is_done = match session.run_and_commit(steps) {
        Ok(()) => return Ok(true),
        Err(StepFault::GuardFailed) => true,
        Err(StepFault::Rejected { code, .. }) if ALREADY_EXISTS_CODES.contains(&code.as_str()) => true,
        Err(StepFault::Unavailable(outage)) if outage.kind == UnavailableKind::Busy => false,
        Err(fault) => return Err(fault),
    };
    session.rollback().map(|()| is_done)
}

fn table_in_use_error(table: &str) -> Error {
    let message =
        format!("the target's table {table} must be altered, which waits for a long transaction that uses it");
    Error::Target(Unavailable {
        retry_after_ms: Some(RETRY_DELAY_MS),
        ..Unavailable::new(UnavailableKind::Busy, message)
    })
}

/// Lets one source of a process change tables at a time.
pub(in crate::destination) struct DdlGate {
    pool: Arc<SessionPool>,
    /// When each table was last found in use, until it has been altered.
    busy_tables: Mutex<HashMap<String, Millis>>,
}

impl DdlGate {
    pub(in crate::destination) fn new(pool: Arc<SessionPool>) -> Self {
        Self { pool, busy_tables: Mutex::default() }
    }

    /// Changes the tables until the layouts that `read_layouts` returns need no change, and returns those.
    pub(in crate::destination) fn alter_tables(
        &self,
        session: &mut dyn TargetSession,
        tag: &SourceTag,
        read_layouts: impl Fn(&mut dyn TargetSession) -> Result<ReplicaLayout, Error>,
    ) -> Result<ReplicaLayout, OperationFailure> {
        // This has the time when each table was last found in use. Holding it lets one source at a time alter tables.
        let mut busy_tables = self.busy_tables.lock();
        for _ in 0..MAX_ROUNDS {
            let layouts = read_layouts(session)?;
            if !layouts.tables.values().any(TableLayout::needs_column_changes) {
                return Ok(layouts);
            }

            for layout in layouts.tables.values().filter(|layout| layout.needs_column_changes()) {
                let name = &layout.name;
                let steps = ddl_steps(session.server(), tag, layout);
                let failed_at = busy_tables.get(name).copied();
                if failed_at.is_some_and(|time| clock::mono().since(time) < RETRY_DELAY_MS) {
                    return Err(table_in_use_error(name).into());
                }

                let mut try_alter =
                    || try_ddl(session, &steps).map_err(|fault| OperationFailure::from(fault).with_table_name(name));
                // This process's own copies may be using the table, so the first failure is retried after them.
                let is_done = try_alter()?
                    || (failed_at.is_none() && self.pool.run_between_long_transactions(COPIES_TIMEOUT, try_alter)?);
                if !is_done {
                    busy_tables.insert(name.clone(), clock::mono());
                    return Err(table_in_use_error(name).into());
                }
                busy_tables.remove(name);
            }
        }

        // Other processes kept changing the tables.
        Err(StepFault::GuardFailed.into())
    }
}
