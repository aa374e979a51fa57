//! The bridge from sqloutbox: its rows move into the log of the same file, and are delivered from there.
//!
//! Called repeatedly by the relay's writer thread while old producers push, and by `litepost import`. Invariant: a step
//! is one transaction. Whenever the process is killed, a row is in exactly one of sqloutbox's queue and the log, so a
//! step can be interrupted and repeated safely.
//!
//! What becomes of sqloutbox's tables: pending rows of the queue are moved; rows that were delivered but not deleted yet (`synced = 1`)
//! get their receipt and are deleted, as sqloutbox itself would do; dead letters move to `litepost_dead`; high-water marks are noted in
//! `litepost_meta`; entries of the sync log become receipts (`litepost_receipt_imported`). An entry stays while a pending row needs it
//! to prove that no earlier row is missing. For the same purpose, a moved row gets a temporary entry in the sync log.

mod backlog;
mod chain;
mod layout;
mod lock;
mod numbers;
mod operations;
mod payload;
mod receipts;
pub(crate) mod retention;
mod rows;
pub(crate) mod sequence;
mod stuck;
mod survey;
mod unconfirmed;

use std::collections::HashMap;
use std::path::Path;
use std::time::{Duration, Instant};

use rusqlite::Connection;

use crate::clock;
use crate::connection::{self, AccessMode};
use crate::error::{ErrorContext as _, StoreError};
use crate::failpoint::{self, Failpoint};
use crate::schema::{self, SchemaState};

#[doc(hidden)]
pub use backlog::{TableBacklog, TableBacklogReader};
pub use chain::{ChainBreak, ChainBreakKind};
use layout::SqloutboxTables;
pub use lock::{DrainLock, LOCK_FILE};
pub use numbers::{
    REASON_HEADER, SEQ_HEADER, SqloutboxDeadLetter, SqloutboxRowStatus, dead_log, dead_log_with, position_of, sightings,
};
pub use operations::{OperationContext, replay_dead, skip_waiting};
pub use receipts::ImportedReceipt;
pub(crate) use receipts::check as check_receipts;
use rows::RowMover;
#[doc(hidden)]
pub use stuck::{StuckReason, StuckSqloutboxRow, stuck};
pub use survey::{NamespaceSurvey, SqloutboxSurvey, newest_waiting, survey, waiting, waiting_up_to};
use unconfirmed::UnconfirmedRows;
pub use unconfirmed::{UNCONFIRMED_HEADER, column_key};

const DOING: &str = "importing sqloutbox rows";
/// A namespace that waits for an operator is looked at again after this time: the file may have been put right by hand.
const LOOK_AGAIN: Duration = Duration::from_secs(30);

/// Returns the route for the rows of a namespace; `None` leaves them where they are.
pub type NamespaceRouter = dyn Fn(&str) -> Option<NamespaceRoute> + Send;

/// What happens to the rows of a namespace. A row whose payload is a JSON array becomes a statement event, with its tag
/// as the SQL. Any other row becomes an event with its tag as the type.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamespaceRoute {
    /// The destinations that get the dead letters; without one they stay where they are.
    pub dead_to: Vec<String>,
    /// Whether any destination executes statements. If so, every row becomes a statement event whatever its payload,
    /// and one that cannot be executed is dead-lettered there.
    pub statements: bool,
}

/// What one step did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BridgeStepReport {
    /// Rows moved into the log.
    pub moved: u64,
    /// Rows that had been delivered before and were deleted.
    pub leftovers: u64,
    /// Dead letters moved.
    pub dead: u64,
    /// Lines of the sync log that became receipts.
    pub receipts: u64,
    /// What is wrong with the chain, found in this step.
    pub findings: Vec<ChainBreak>,
    /// There is more to move.
    pub more: bool,
    /// The log is at its `max_pending`: nothing was moved, try again later.
    pub full: bool,
}

/// Moves the rows of one file.
pub struct SqloutboxBridge {
    route: Box<NamespaceRouter>,
    accept_missing: bool,
    held: HashMap<String, Instant>,
    unconfirmed: HashMap<String, UnconfirmedRows>,
}

impl std::fmt::Debug for SqloutboxBridge {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SqloutboxBridge").field("held", &self.held).finish_non_exhaustive()
    }
}

impl SqloutboxBridge {
    /// Takes over the namespaces for which `route` has an answer; all others stay as they are, since events that no
    /// destination takes would be pruned.
    pub fn new(route: impl Fn(&str) -> Option<NamespaceRoute> + Send + 'static) -> Self {
        Self { route: Box::new(route), accept_missing: false, held: HashMap::new(), unconfirmed: HashMap::new() }
    }

    /// Whether to continue past lost rows instead of waiting for an operator.
    #[must_use]
    pub fn accept_missing(mut self, accept: bool) -> Self {
        self.accept_missing = accept;
        self
    }

    /// Moves at most `limit` rows of each kind, in one transaction; fewer if `max_pending` leaves less room. Nothing is
    /// written when there is nothing to do.
    pub fn step(&mut self, connection: &mut Connection, limit: u32) -> Result<BridgeStepReport, StoreError> {
        let mut limit = limit;
        loop {
            let step = self.step_of(connection, limit)?;
            if !step.full || limit <= 1 {
                return Ok(step);
            }
            limit = (limit / 4).max(1);
        }
    }

    fn step_of(&mut self, connection: &mut Connection, limit: u32) -> Result<BridgeStepReport, StoreError> {
        self.held.retain(|_, since| clock::mono().duration_since(*since) < LOOK_AGAIN);
        let Some(layout) = SqloutboxTables::read(connection)? else { return Ok(BridgeStepReport::default()) };
        // Asked again at every wake, most often in vain: without the write lock.
        if self.work(connection, layout)?.is_empty() {
            return Ok(BridgeStepReport::default());
        }
        let tx = crate::write_lock::begin(connection).doing(DOING)?;
        let Some(layout) = SqloutboxTables::read(&tx)? else { return Ok(BridgeStepReport::default()) };
        let work = self.work(&tx, layout)?;
        for (namespace, _) in &work {
            if !self.unconfirmed.contains_key(namespace) {
                self.unconfirmed.insert(namespace.clone(), UnconfirmedRows::read(&tx, layout, namespace)?);
            }
        }
        let mut mover = RowMover::new(&tx, layout, limit, self.accept_missing, &self.unconfirmed);
        match mover.run(&work) {
            Ok(()) => {}
            Err(StoreError::Sqlite { message, .. }) if message.contains("litepost: outbox is full") => {
                return Ok(BridgeStepReport { full: true, ..BridgeStepReport::default() });
            }
            Err(error) => return Err(error),
        }
        let (step, held) = mover.finish();
        failpoint::pass(Failpoint::BridgeBeforeCommit, DOING)?;
        tx.commit().doing(DOING)?;
        failpoint::hit(Failpoint::BridgeAfterCommit);
        self.held.extend(held.into_iter().map(|namespace| (namespace, clock::mono())));
        Ok(step)
    }

    /// The namespaces with something to move, and where it goes.
    fn work(
        &self,
        connection: &Connection,
        layout: SqloutboxTables,
    ) -> Result<Vec<(String, NamespaceRoute)>, StoreError> {
        let mut work = Vec::new();
        for namespace in survey::namespaces(connection, layout)? {
            if self.held.contains_key(&namespace) {
                continue;
            }
            let Some(route) = (self.route)(&namespace) else { continue };
            if rows::anything(connection, layout, &namespace, &route)? {
                work.push((namespace, route));
            }
        }
        Ok(work)
    }
}

/// The version of its tables that sqloutbox 0.6 writes, and the newest that is known here.
const USER_VERSION_MAX: i64 = 5;

/// Whether the file has a queue from a newer sqloutbox than litepost knows. Meaningful only for a file that belongs to
/// sqloutbox alone: in others, `user_version` is the application's.
pub fn is_newer(connection: &Connection) -> Result<bool, StoreError> {
    let version: i64 = connection.query_row("PRAGMA main.user_version", [], |row| row.get(0)).doing(DOING)?;
    Ok(version > USER_VERSION_MAX && is_present(connection)?)
}

/// Whether a file holds an outbox at all, litepost's or sqloutbox's: a folder of outboxes may have other databases in it.
pub fn is_outbox(path: impl AsRef<Path>) -> Result<bool, StoreError> {
    let connection = connection::open(path, AccessMode::ReadOnly)?;
    Ok(schema::version(&connection)? != SchemaState::Absent || is_present(&connection)?)
}

/// Whether the file has a queue of sqloutbox.
pub fn is_present(connection: &Connection) -> Result<bool, StoreError> {
    Ok(SqloutboxTables::read(connection)?.is_some())
}
