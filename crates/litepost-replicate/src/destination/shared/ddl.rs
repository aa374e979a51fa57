//! Creates shared tables and adds their columns.
//!
//! Invariants: each table is changed in a short transaction of its own, never together with rows. An `ALTER TABLE` that waits
//! blocks every source, so it soon gives up, and a process tries it again only after a pause.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use litepost_core::{Millis, Unavailable, UnavailableKind};
use litepost_store::clock;

use super::{CREATION_LOCK, SourceTag, copies};
use crate::Error;
use crate::destination::ddl::create;
use crate::destination::dialect::ServerProfile;
use crate::destination::existing::POSTGRES_TYPE;
use crate::destination::failure::OperationFailure;
use crate::destination::layout::{ColumnChange, ColumnLayout, ReplicaLayout, TableLayout};
use crate::destination::ledger::TableRecord;
use crate::destination::session::{SessionPool, StepFault, TargetSession, TransactionStep};

/// Between two attempts to alter a table that is in use.
const PAUSE_MS: i64 = 2_000;
/// How long the first attempt waits for this process's own copies.
const COPIES_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the tables are read again because other processes have changed them meanwhile.
const ROUNDS_MAX: usize = 10;
/// The table or column exists already.
const DUPLICATE: [&str; 2] = ["42P07", "42701"];

/// The statements that give a table the source's columns; none if it has them.
pub(in crate::destination) fn statements(engine: &ServerProfile, layout: &TableLayout) -> Vec<String> {
    if layout.existing.is_none() {
        return create(engine, layout);
    }
    let clause = |ColumnLayout { name, sql_type, change, .. }: &ColumnLayout| match change {
        ColumnChange::None => None,
        ColumnChange::Add => Some(format!("ADD COLUMN {} {sql_type}", engine.quote(name))),
        ColumnChange::Retype => Some(format!("ALTER {} TYPE {sql_type} USING NULL", engine.quote(name))),
    };
    let clauses: Vec<String> = layout.fields.iter().filter_map(clause).collect();
    Vec::from_iter((!clauses.is_empty()).then(|| format!("ALTER TABLE {} {}", layout.written, clauses.join(", "))))
}

/// The condition that no source has a value in a column.
pub(super) fn is_unused(engine: &ServerProfile, layout: &TableLayout, column: &str) -> String {
    format!("NOT EXISTS (SELECT FROM {} WHERE {} IS NOT NULL)", layout.written, engine.quote(column))
}

/// Keeps a table's definition until the transaction ends. Fails with [`StepFault::Moved`] unless it has the planned types, because
/// the server would silently convert the values.
pub(in crate::destination) fn hold(engine: &ServerProfile, layout: &TableLayout) -> [TransactionStep; 2] {
    let pair = |field: &ColumnLayout| format!("({}, {})", engine.text(&field.name), engine.text(&field.sql_type));
    let (pairs, table) = (layout.fields.iter().map(pair).collect::<Vec<_>>(), &layout.written);
    let has_types = format!(
        "(SELECT count(*) FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid WHERE a.attrelid = {}::regclass \
         AND (a.attname::text, {POSTGRES_TYPE}) IN (VALUES {})) = {}",
        engine.text(table),
        pairs.join(", "),
        pairs.len()
    );
    [TransactionStep::Sql(format!("LOCK TABLE {table} IN ROW EXCLUSIVE MODE")), TransactionStep::require(&has_types)]
}

fn transaction(engine: &ServerProfile, tag: &SourceTag, layout: &TableLayout) -> Vec<TransactionStep> {
    let (name, table) = (&layout.name, &layout.written);
    let statements = statements(engine, layout).into_iter().map(TransactionStep::Slow);
    if layout.existing.is_none() {
        // No file has this origin, so earlier releases leave the table alone too.
        let record = TableRecord {
            origin: "shared".into(),
            created: true,
            source_column: Some(tag.column.clone()),
            ..TableRecord::default()
        };
        let records = [record.save(engine, name), copies::invalidate(engine, name, None)];
        return [TransactionStep::Sql(CREATION_LOCK.into())].into_iter().chain(statements).chain(records).collect();
    }
    // The first lock blocks no source, and is awaited long enough for autovacuum to give way.
    let lock = format!(
        "SET LOCAL lock_timeout = '2s'; LOCK TABLE {table} IN SHARE UPDATE EXCLUSIVE MODE; \
         SET LOCAL lock_timeout = '250ms'; LOCK TABLE {table}"
    );
    let checks = layout.fields.iter().filter_map(|field| match field.change {
        ColumnChange::None => None,
        ColumnChange::Add => Some(copies::invalidate(engine, name, Some(&field.name))),
        ColumnChange::Retype => Some(TransactionStep::require(&is_unused(engine, layout, &field.name))),
    });
    [TransactionStep::Sql(lock)].into_iter().chain(checks).chain(statements).collect()
}

/// Returns false if the table is in use. If another process has changed it first, the caller finds that out by reading it again.
fn attempt(session: &mut dyn TargetSession, steps: &[TransactionStep]) -> Result<bool, StepFault> {
    let is_done = match session.run(steps, true) {
        Ok(()) => return Ok(true),
        Err(StepFault::Moved) => true,
        Err(StepFault::Rejected { code, .. }) if DUPLICATE.contains(&code.as_str()) => true,
        Err(StepFault::Unavailable(trouble)) if trouble.kind == UnavailableKind::Busy => false,
        Err(fault) => return Err(fault),
    };
    session.rollback().map(|()| is_done)
}

fn in_use(table: &str) -> Error {
    let message =
        format!("the target's table {table} must be altered, which waits for a long transaction that uses it");
    Error::Target(Unavailable { retry_after_ms: Some(PAUSE_MS), ..Unavailable::new(UnavailableKind::Busy, message) })
}

/// Lets one source of a process change tables at a time.
pub(in crate::destination) struct DdlGate {
    pool: Arc<SessionPool>,
    /// When each table was last found in use, until it has been altered.
    busy: Mutex<HashMap<String, Millis>>,
}

impl DdlGate {
    pub(in crate::destination) fn new(pool: Arc<SessionPool>) -> Self {
        Self { pool, busy: Mutex::default() }
    }

    /// Changes the tables until the layouts that `read` returns need no change, and returns those.
    pub(in crate::destination) fn apply(
        &self,
        session: &mut dyn TargetSession,
        tag: &SourceTag,
        read: impl Fn(&mut dyn TargetSession) -> Result<ReplicaLayout, Error>,
    ) -> Result<ReplicaLayout, OperationFailure> {
        let mut busy = self.busy.lock().unwrap_or_else(PoisonError::into_inner);
        for _ in 0..ROUNDS_MAX {
            let layouts = read(session)?;
            if !layouts.tables.values().any(TableLayout::needs_columns) {
                return Ok(layouts);
            }
            for layout in layouts.tables.values().filter(|layout| layout.needs_columns()) {
                let (name, steps) = (&layout.name, transaction(session.engine(), tag, layout));
                let failed_at = busy.get(name).copied();
                if failed_at.is_some_and(|at| clock::mono().since(at) < PAUSE_MS) {
                    return Err(in_use(name).into());
                }
                let mut run = || attempt(session, &steps).map_err(|fault| OperationFailure::from(fault).about(name));
                if !(run()? || (failed_at.is_none() && self.pool.between_long(COPIES_TIMEOUT, run)?)) {
                    busy.insert(name.clone(), clock::mono());
                    return Err(in_use(name).into());
                }
                busy.remove(name);
            }
        }
        Err(StepFault::Moved.into())
    }
}
