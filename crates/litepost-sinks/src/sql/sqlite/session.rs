//! One connection to the target file: applies batches, each in one transaction with its ledger.
//!
//! Called by the sink on a thread that may block. Invariants: what is answered `Delivered` is committed, or was by an
//! earlier attempt as the ledger proves; when the transaction fails, nothing of the batch is; a rejected event ends a
//! batch in order, since the ledger's watermark must not pass it before the outbox file has recorded it.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::slice::from_ref;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use litepost::connection::open_to_read;
use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{AppliedEvents, EventRef, OrderingGroup, Outcome, Rejection, Unavailable, UnavailableKind};
use litepost_engine::recovery::{Ledger, LedgerChange, LedgerMark};
use litepost_sql::SqlFault;
use litepost_sql::dialect::Dialect;
use litepost_sql::ledger::records::LedgerGauge;
use litepost_sql::ledger::{self, LedgerClaim, LedgerState};
use litepost_sql::sqlite::{OpenedFiles, errors};
use litepost_store::failpoint::{self, Failpoint};
use rusqlite::{Connection, InterruptHandle, OpenFlags};

use super::checks::StatementChecks;
use super::executor::BatchExecutor;
use super::guard::StatementAuthorizer;
use super::numbers::{BlockingConnection, finish};
use super::{TargetSettings, ledger as statements, numbers};
use crate::sink::{LedgerSelector, SinkContext};
use crate::sql::shared::{
    self, EventsTable, OutboxSeqNumbering, PrefixSearch, SqlSinkOptions, StatementPlanner, statement_of, timeouts,
};

pub(super) struct SqliteSession {
    db: Connection,
    files: OpenedFiles,
    guard: StatementAuthorizer,
    context: SinkContext,
    options: SqlSinkOptions,
    planner: StatementPlanner,
    numbers: OutboxSeqNumbering,
    rows: Option<EventsTable>,
    checks: StatementChecks,
    /// The ledger as it was claimed, until it is compared with the outbox.
    claimed: Option<LedgerClaim>,
    /// The ledger as this session last wrote it, so that another writer is noticed. `None` without a ledger.
    ledger: Option<LedgerState>,
    /// Whether each event has a savepoint of its own. They cost every event a part of its time, so only a batch in which
    /// one was refused is run with them, and those behind it until none is.
    careful: bool,
    /// How long a statement of the current batch may run.
    pub(super) limit: Option<Duration>,
}

enum BatchRunOutcome {
    Done(Vec<Outcome>),
    /// The event at this index ended the whole transaction (`ON CONFLICT ROLLBACK`): run again without it.
    Poisoned(usize, Rejection),
    /// The commit was refused, by a deferred constraint; all is undone.
    Refused(Rejection),
    /// An event was refused and no savepoint kept it apart: run again with them.
    Careless,
}

/// See [`crate::sink::LedgerAccess::read`].
pub(super) fn read_ledger(path: &Path, owner: &LedgerSelector, with_events: bool) -> Result<Ledger, Unavailable> {
    let read = || {
        let db = open_to_read(path, wait_for_lock).map_err(|e| errors::unavailable(&e))?;
        finish(shared::read_ledger(&mut BlockingConnection(&db), owner, with_events))?
    };
    read().map_err(|why| Unavailable { message: format!("{}: {}", path.display(), why.message), ..why })
}

impl Drop for SqliteSession {
    fn drop(&mut self) {
        // Prevents the checkpoint on closing if the files have moved.
        let _ = self.files.check(&self.db);
    }
}

impl SqliteSession {
    /// Opens the file, prepares the ledger, claims it with our token.
    pub(super) fn open(settings: &TargetSettings, context: SinkContext) -> Result<Self, Unavailable> {
        let opened = Self::connect(settings, context);
        opened.map_err(|unavailable| Unavailable {
            message: format!("{}: {}", settings.database.path.display(), unavailable.message),
            ..unavailable
        })
    }

    fn connect(settings: &TargetSettings, context: SinkContext) -> Result<Self, Unavailable> {
        let fail = |e: rusqlite::Error| errors::unavailable(&e);
        let mut flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        if settings.database.create {
            flags |= OpenFlags::SQLITE_OPEN_CREATE;
        } else if !settings.database.path.exists() {
            return Err(Unavailable::new(
                UnavailableKind::Connect,
                "the file does not exist; create it with its tables, or set connection.create = true",
            ));
        }
        let files = OpenedFiles::new(&settings.database.path);
        let mut db = litepost::ownership::open(&settings.database.path, flags).map_err(fail)?;
        db.busy_handler(Some(wait_for_lock)).map_err(fail)?;
        // Of this connection only, nothing that stays in the file. Confirmed means on disk.
        db.pragma_update(None, "synchronous", "FULL").map_err(fail)?;
        litepost::platform::use_full_sync(&db).map_err(fail)?;
        db.pragma_update(None, "foreign_keys", settings.database.foreign_keys.unwrap_or(false)).map_err(fail)?;
        db.set_prepared_statement_cache_capacity(128);
        let guard = StatementAuthorizer::install(&mut db).map_err(fail)?;
        let mut target = Self {
            db,
            files,
            guard,
            numbers: OutboxSeqNumbering::new(&context),
            rows: settings.options.rows(Dialect::Sqlite, &context)?,
            checks: StatementChecks::new(&settings.database, &context),
            context,
            options: settings.options.clone(),
            planner: StatementPlanner::new(Dialect::Sqlite),
            claimed: None,
            ledger: None,
            careful: false,
            limit: None,
        };
        if settings.options.keeps_ledger() {
            target.prepare_ledger(settings.options.may_create_ledger())?;
        }
        numbers::prepare_events_table(&target.db, target.rows.as_ref())?;
        target.files.check(&target.db)?;
        Ok(target)
    }

    fn prepare_ledger(&mut self, auto_schema: bool) -> Result<(), Unavailable> {
        let fail = |e: rusqlite::Error| errors::unavailable(&e);
        let there = self.db.table_exists(Some("main"), "litepost_ledger").map_err(fail)?
            && self.db.table_exists(Some("main"), "litepost_ledger_event").map_err(fail)?;
        if !there && !auto_schema {
            let schema = ledger::schema(Dialect::Sqlite).split_whitespace().collect::<Vec<_>>().join(" ");
            let message = format!("the ledger tables are missing; set auto_schema = true, or run: {schema}");
            return Err(Unavailable::new(UnavailableKind::Denied, message));
        }
        self.begin().map_err(fail)?;
        let claimed = finish(shared::claim(&mut BlockingConnection(&self.db), &self.context, &self.options))
            .and_then(|claimed| claimed);
        let prepared = claimed.and_then(|claim| match self.commit() {
            Ok(()) => Ok(claim),
            Err(SqlFault::Unavailable(unavailable)) => Err(unavailable),
            Err(SqlFault::Rejected(r)) => Err(Unavailable::new(UnavailableKind::Server, r.message)),
        });
        self.undo();
        self.claimed = Some(prepared?);
        Ok(())
    }

    /// A ledger must name events that stand in the log, unchanged: otherwise what the log brings next would be taken
    /// for applied and vanish. (`&mut`, since a connection is shared with no other thread.)
    pub(super) async fn check_against_log(&mut self) -> Result<(), Unavailable> {
        if let Some(claim) = self.claimed.take() {
            self.ledger = Some(LedgerState::admit(&self.context, &claim, Dialect::Sqlite).await?);
        }
        Ok(())
    }

    /// Deletes old rows of the ledger, and stamps it if necessary. True if it was stamped.
    pub(super) fn begin_delivery(&mut self) -> Result<bool, Unavailable> {
        let Some(state) = &mut self.ledger else { return Ok(false) };
        let (cleanup, needs_stamp) = (state.take_cleanup(), state.needs_stamp());
        finish(shared::clean_up(&mut BlockingConnection(&self.db), &self.context, &cleanup))??;
        if needs_stamp {
            self.apply(DeliveryOrder::OutOfOrder, &[])?;
        }
        Ok(needs_stamp)
    }

    /// What the ledger remembers; `None` without a ledger.
    pub(super) fn applied(&self) -> Option<AppliedEvents> {
        self.ledger.as_ref().map(LedgerState::remembered)
    }

    /// `None` without a ledger.
    pub(super) fn gauge(&self) -> Option<Arc<LedgerGauge>> {
        self.ledger.as_ref().map(|state| Arc::clone(state.gauge()))
    }

    pub(super) fn interrupt_handle(&self) -> InterruptHandle {
        self.db.get_interrupt_handle()
    }

    /// Applies a batch. An empty one that is out of order only stamps the ledger.
    pub(super) fn apply(&mut self, order: DeliveryOrder, events: &[EventRef]) -> Result<Vec<Outcome>, Unavailable> {
        let mut outcomes = self.commit_batch(order, events)?;
        self.checks.note_outcomes(events, &mut outcomes)?;
        Ok(outcomes)
    }

    fn commit_batch(&mut self, order: DeliveryOrder, events: &[EventRef]) -> Result<Vec<Outcome>, Unavailable> {
        self.files.check(&self.db)?;
        if order == DeliveryOrder::OutOfOrder {
            // These are retries, perhaps because the table was dropped or altered.
            numbers::prepare_events_table(&self.db, self.rows.as_ref())?;
        }
        let mut poison = BTreeMap::new();
        let (mut len, mut beginnings) = (events.len(), PrefixSearch::default());
        loop {
            match self.run(order, &events[..len], &poison)? {
                BatchRunOutcome::Done(mut outcomes) => {
                    self.careful = outcomes.iter().any(|outcome| matches!(outcome, Outcome::Rejected(_)));
                    outcomes.resize(events.len(), Outcome::Deferred);
                    return Ok(outcomes);
                }
                BatchRunOutcome::Careless => self.careful = true,
                BatchRunOutcome::Poisoned(at, rejection) => {
                    poison.insert(at, rejection);
                }
                BatchRunOutcome::Refused(rejection) if events.len() == 1 => {
                    return Ok(vec![Outcome::Rejected(rejection)]);
                }
                BatchRunOutcome::Refused(_) if order == DeliveryOrder::OutOfOrder => {
                    return self.one_by_one(order, events);
                }
                BatchRunOutcome::Refused(rejection) => {
                    if let Some(other) = beginnings.after(len) {
                        len = other;
                    } else {
                        len = 1;
                        poison.insert(0, rejection);
                    }
                }
            }
        }
    }

    /// Each in a transaction of its own; a line ends with its first failure.
    fn one_by_one(&mut self, order: DeliveryOrder, events: &[EventRef]) -> Result<Vec<Outcome>, Unavailable> {
        let mut stopped: HashSet<OrderingGroup> = HashSet::new();
        let mut outcomes = Vec::with_capacity(events.len());
        for event in events {
            let line = OrderingGroup::of(event, self.context.ordering);
            if ends_batch(event, &stopped) {
                break;
            }
            if stopped.contains(&line) {
                outcomes.push(Outcome::Deferred);
                continue;
            }
            let outcome = self.commit_batch(order, from_ref(event))?.pop().unwrap_or(Outcome::Deferred);
            if outcome != Outcome::Delivered {
                stopped.insert(line);
            }
            outcomes.push(outcome);
        }
        outcomes.resize(events.len(), Outcome::Deferred);
        Ok(outcomes)
    }

    fn run(
        &mut self,
        order: DeliveryOrder,
        events: &[EventRef],
        poison: &BTreeMap<usize, Rejection>,
    ) -> Result<BatchRunOutcome, Unavailable> {
        self.begin().map_err(|e| errors::unavailable(&e))?;
        let within = self.within(order, events, poison);
        let ended = match within {
            Ok((BatchRunOutcome::Done(outcomes), change)) => match self.commit() {
                Ok(()) => {
                    if let (Some(state), Some(change)) = (&mut self.ledger, change) {
                        state.committed(change);
                    }
                    return Ok(BatchRunOutcome::Done(outcomes));
                }
                Err(SqlFault::Rejected(rejection)) => Ok(BatchRunOutcome::Refused(rejection)),
                Err(SqlFault::Unavailable(unavailable)) => Err(unavailable),
            },
            Ok((ended, _)) => Ok(ended),
            Err(unavailable) => Err(unavailable),
        };
        self.undo();
        // What was added to a table is undone with the transaction.
        self.numbers = OutboxSeqNumbering::new(&self.context);
        ended
    }

    /// Everything between BEGIN and COMMIT.
    fn within(
        &mut self,
        order: DeliveryOrder,
        events: &[EventRef],
        poison: &BTreeMap<usize, Rejection>,
    ) -> Result<(BatchRunOutcome, Option<LedgerChange>), Unavailable> {
        self.must_be_as_left()?;
        let mut applied: Vec<&EventRef> = Vec::with_capacity(events.len());
        let run = self.execute_all(order, events, poison, &mut applied)?;
        let is_stamp = events.is_empty() && order == DeliveryOrder::OutOfOrder;
        let is_recorded = matches!(run, BatchRunOutcome::Done(_)) && (is_stamp || !applied.is_empty());
        let change = if is_recorded { self.write_ledger(order, &applied)? } else { None };
        Ok((run, change))
    }

    /// Executes what has to be; `applied` gets the events whose effects are in the open transaction now.
    fn execute_all<'e>(
        &mut self,
        order: DeliveryOrder,
        events: &'e [EventRef],
        poison: &BTreeMap<usize, Rejection>,
        applied: &mut Vec<&'e EventRef>,
    ) -> Result<BatchRunOutcome, Unavailable> {
        let mut outcomes = Vec::with_capacity(events.len());
        let mut stopped: HashSet<OrderingGroup> = HashSet::new();
        let Self { db, guard, planner, numbers, rows, checks, ledger, context, options, careful, limit, .. } = self;
        checks.begin_batch(db, options)?;
        let mut speaker = BatchExecutor::new(db, guard, options, (planner, checks), numbers, *careful);
        for (at, event) in events.iter().enumerate() {
            let in_order = order == DeliveryOrder::InOrder;
            if ends_batch(event, &stopped) {
                outcomes.resize(events.len(), Outcome::Deferred);
                break;
            }
            if !stopped.is_empty() && (in_order || stopped.contains(&OrderingGroup::of(event, context.ordering))) {
                outcomes.push(Outcome::Deferred);
                continue;
            }
            if let Some(state) = ledger
                && state.applied(event, order)?
            {
                outcomes.push(Outcome::Delivered);
                continue;
            }
            let mut execute = || match rows {
                Some(table) => speaker.execute(event, &table.insert_statement(event).map_err(SqlFault::Rejected)?),
                None => speaker.execute(event, &statement_of(event).map_err(SqlFault::Rejected)?),
            };
            let executed = match (poison.get(&at), *limit) {
                (Some(rejection), _) => Err(SqlFault::Rejected(rejection.clone())),
                (None, None) => execute(),
                (None, Some(limit)) => match within_limit(db, limit, execute) {
                    Some(executed) => executed,
                    None => {
                        return Ok(BatchRunOutcome::Poisoned(
                            at,
                            timeouts::stopped(limit, "interrupted (SQLITE_INTERRUPT)"),
                        ));
                    }
                },
            };
            match executed {
                Ok(()) => {
                    applied.push(event);
                    outcomes.push(Outcome::Delivered);
                }
                Err(SqlFault::Rejected(rejection)) if db.is_autocommit() => {
                    return Ok(BatchRunOutcome::Poisoned(at, rejection));
                }
                Err(SqlFault::Rejected(_)) if !*careful && !poison.contains_key(&at) => {
                    return Ok(BatchRunOutcome::Careless);
                }
                Err(SqlFault::Rejected(rejection)) => {
                    // What is missing may be the column or the index: the next attempt looks again.
                    speaker.forget_numbers(&event.topic);
                    outcomes.push(Outcome::Rejected(rejection));
                    stopped.insert(OrderingGroup::of(event, context.ordering));
                }
                Err(SqlFault::Unavailable(unavailable)) => return Err(unavailable),
            }
        }
        Ok(BatchRunOutcome::Done(outcomes))
    }

    /// Notes in the ledger what the transaction has applied.
    fn write_ledger(&self, order: DeliveryOrder, applied: &[&EventRef]) -> Result<Option<LedgerChange>, Unavailable> {
        let Some(state) = &self.ledger else { return Ok(None) };
        let (guards, change) = state.after(applied, order);
        for guard in &guards {
            if !statements::guard(&self.db, guard).map_err(|e| errors::unavailable(&e))? {
                return Err(ledger::changed());
            }
        }
        Ok(Some(change))
    }

    /// The ledger row must be as we left it.
    fn must_be_as_left(&self) -> Result<(), Unavailable> {
        let Some(state) = &self.ledger else { return Ok(()) };
        let read = state.read();
        let rows = statements::query(&self.db, (&read.sql, read.values)).map_err(|e| errors::unavailable(&e))?;
        let found = rows.first().map_or_default(|row| LedgerMark::read(row));
        if found == *state.mark() { Ok(()) } else { Err(state.explain(&found)) }
    }

    fn begin(&self) -> rusqlite::Result<()> {
        self.db.prepare_cached("BEGIN IMMEDIATE")?.execute([])?;
        Ok(())
    }

    /// A constraint that is deferred speaks here; anything else is the destination's.
    fn commit(&self) -> Result<(), SqlFault> {
        let failed = |point: Failpoint| SqlFault::Unavailable(Unavailable::new(UnavailableKind::Busy, point.name()));
        if failpoint::hit(Failpoint::LedgerBeforeCommit) {
            return Err(failed(Failpoint::LedgerBeforeCommit));
        }
        self.db.execute_batch("COMMIT").map_err(|e| errors::committing(&e))?;
        if failpoint::hit(Failpoint::LedgerAfterCommit) {
            return Err(failed(Failpoint::LedgerAfterCommit));
        }
        self.files.check(&self.db).map_err(SqlFault::Unavailable)
    }

    /// Rolls back what is open.
    fn undo(&self) {
        if !self.db.is_autocommit() {
            // Fails only when SQLite has rolled back by itself.
            let _ = self.db.execute_batch("ROLLBACK");
        }
    }
}

/// After a failure, a statement without a key may name the failed one's table, and the later ones may change what it reads.
fn ends_batch(event: &EventRef, stopped: &HashSet<OrderingGroup>) -> bool {
    event.key.is_none() && !stopped.is_empty()
}

/// Executes a statement; `None` if it was interrupted at `limit`. The transaction holds its lock already, so no wait is counted.
fn within_limit(
    db: &Connection,
    limit: Duration,
    execute: impl FnOnce() -> Result<(), SqlFault>,
) -> Option<Result<(), SqlFault>> {
    let (interrupt, (done, waiting)) = (db.get_interrupt_handle(), mpsc::channel::<()>());
    let timer = std::thread::spawn(move || {
        let is_late = waiting.recv_timeout(limit) == Err(RecvTimeoutError::Timeout);
        if is_late {
            interrupt.interrupt();
        }
        is_late
    });
    let executed = execute();
    drop(done);
    (!timer.join().unwrap_or(false)).then_some(executed)
}

/// Yields a few times, then sleeps shortly: SQLite's own `busy_timeout` sleeps so long that it starves. Gives up
/// after about five seconds; the destination is then busy, and no event at fault.
pub(super) fn wait_for_lock(tries: i32) -> bool {
    match tries {
        0..4 => std::thread::yield_now(),
        4..2_000 => std::thread::sleep(Duration::from_micros(100)),
        2_000..6_500 => std::thread::sleep(Duration::from_millis(1)),
        _ => return false,
    }
    true
}
