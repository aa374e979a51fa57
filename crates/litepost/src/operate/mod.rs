//! The operator's hands: what a person may do to delivery, for the command line, the HTTP interface and programs.
//!
//! Called by whoever acts for an operator; synchronous. Invariants: every transaction leaves the file consistent and
//! includes its row in `litepost_audit`; long operations run in chunks; a dry run only reads; the state of a lane changes only while
//! nobody delivers from it, under a fencing token of its own.

pub(crate) mod audit;
mod bulk;
mod chunks;
mod dead;
mod forget;
mod incarnate;
mod lanes;
mod lost;
mod outlook;
mod pause;
mod recount;
mod rename;
mod retry;
mod rewind;
mod selector;
mod skip;
mod take;
mod timeline;

use std::path::Path;
use std::time::Duration;

use rusqlite::{Connection, Transaction, TransactionBehavior};
use serde_json::Value as Json;

use crate::connection::{self, Access};
use crate::error::{Doing as _, StoreError};
use crate::failpoint::{self, Point};
use crate::ids::random_identity;
use crate::lanes::HolderInfo;
use crate::schema;

pub use audit::audit_trail;
pub use dead::{InOrder, NewBody, Replayed};
pub use forget::Forgotten;
pub use incarnate::{Incarnated, Moved};
pub use lanes::LanesChanged;
pub use litepost_store::operations::{AuditEntry, Journey, Moment, Pause, Progress, Scope, Who};
pub use lost::{Lost, LostLane};
pub use outlook::{Outlook, outlook};
pub use pause::{Resumed, head, pauses, progress};
pub use rename::{Delivered, delivered_with_ledger, state_name, unfinished_renames};
pub use retry::Retried;
use rewind::forget_lines;
pub use rewind::{RewindTo, Rewound};
pub use selector::Selector;
pub use timeline::journeys;

/// How long a relay is given to hand over its lanes, unless said otherwise.
pub const DEFAULT_PATIENCE: Duration = Duration::from_secs(10);

/// A pulse is looked at now and then.
const BEYOND_LEASE: Duration = Duration::from_secs(2);

/// An operator at one outbox file.
#[derive(Debug)]
pub struct Operator {
    connection: Connection,
    who: Who,
    /// Names this operator's wishes, so that no other's is taken back.
    nonce: String,
    holder_json: String,
    patience: Duration,
    given_up: Option<GivenUp>,
    reporter: Option<chunks::Reporter>,
    force: bool,
    dry_run: bool,
    reapply: bool,
}

/// Says that nobody waits for an operator any more.
struct GivenUp(Box<dyn Fn() -> bool + Send>);

impl std::fmt::Debug for GivenUp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("GivenUp")
    }
}

impl Operator {
    /// Opens the outbox in `path`, which must be migrated.
    pub fn open(path: impl AsRef<Path>, who: Who) -> Result<Self, StoreError> {
        let connection = connection::open(path, Access::ReadWrite)?;
        schema::require_current(&connection)?;
        connection.set_prepared_statement_cache_capacity(64);
        Ok(Self {
            connection,
            who,
            nonce: random_identity(),
            holder_json: HolderInfo::current().to_json(),
            patience: DEFAULT_PATIENCE,
            given_up: None,
            reporter: None,
            force: false,
            dry_run: false,
            reapply: false,
        })
    }

    /// How long a relay is given to hand over its lanes.
    #[must_use]
    pub fn patience(mut self, patience: Duration) -> Self {
        self.patience = patience;
        self
    }

    /// Gives a destination's lanes the time that it takes to know that their holder is dead, at least.
    pub fn outlast_leases(mut self, destination: &str) -> Result<Self, StoreError> {
        let longest: Option<i64> = self
            .connection
            .query_row("SELECT max(lease_ms) FROM main.litepost_cursor WHERE destination = ?1", [destination], |row| {
                row.get(0)
            })
            .doing("reading the lanes")?;
        let lease = Duration::from_millis(u64::try_from(longest.unwrap_or(0)).unwrap_or(0));
        self.patience = self.patience.max(lease + BEYOND_LEASE);
        Ok(self)
    }

    /// Has it give up before its time as soon as `given_up` says so.
    #[must_use]
    pub fn until(mut self, given_up: impl Fn() -> bool + Send + 'static) -> Self {
        self.given_up = Some(GivenUp(Box::new(given_up)));
        self
    }

    /// Whether lanes that are not handed over in time are taken all the same. What is in flight then may reach a
    /// broker twice; a target with a ledger refuses it.
    #[must_use]
    pub fn force(mut self, force: bool) -> Self {
        self.force = force;
        self
    }

    /// Whether operations only read, without the write lock, and return what they would have done.
    #[must_use]
    pub fn dry_run(mut self, dry_run: bool) -> Self {
        self.dry_run = dry_run;
        self
    }

    /// Whether a rewind may let a target with a ledger apply again what it has applied.
    #[must_use]
    pub fn reapply(mut self, reapply: bool) -> Self {
        self.reapply = reapply;
        self
    }

    /// For looking.
    #[must_use]
    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    /// One deed that concerns no lane's state. `deed` returns its answer and the detail for the audit trail.
    fn transact<T>(
        &mut self,
        action: &'static str,
        destination: Option<&str>,
        deed: impl FnOnce(&Transaction<'_>) -> Result<(T, Json), StoreError>,
    ) -> Result<T, StoreError> {
        if self.dry_run {
            return self.preview(action, deed).map(|(answer, _)| answer);
        }
        let tx = self.connection.transaction_with_behavior(TransactionBehavior::Immediate).doing(action)?;
        let (answer, mut detail) = deed(&tx)?;
        // Letters that were named by their numbers say themselves whose they are.
        let found = detail.as_object_mut().and_then(|detail| detail.remove("destination"));
        let destination = destination.or_else(|| found.as_ref()?.as_str());
        audit::write(&tx, &self.who, action, destination, &detail)?;
        finish(tx, action)?;
        Ok(answer)
    }

    /// Runs `read` in one snapshot, in which SQLite refuses every write.
    fn preview<T>(
        &self,
        action: &'static str,
        read: impl FnOnce(&Transaction<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        self.connection.pragma_update(None, "query_only", true).doing(action)?;
        let answer = self.connection.unchecked_transaction().doing(action).and_then(|snapshot| read(&snapshot));
        self.connection.pragma_update(None, "query_only", false).doing(action)?;
        answer
    }
}

/// The destinations that the file knows, by name.
pub fn destinations(connection: &Connection) -> Result<Vec<String>, StoreError> {
    let doing = "reading the destinations";
    let mut statement =
        connection.prepare("SELECT DISTINCT destination FROM main.litepost_cursor ORDER BY 1").doing(doing)?;
    let names = statement.query_map([], |row| row.get(0)).doing(doing)?;
    names.collect::<Result<_, _>>().doing(doing)
}

fn finish(tx: Transaction<'_>, action: &'static str) -> Result<(), StoreError> {
    failpoint::pass(Point::OperateBeforeCommit, action)?;
    tx.commit().doing(action)?;
    failpoint::hit(Point::OperateAfterCommit);
    Ok(())
}

/// Counts `rows`, which is a table and a WHERE clause.
fn count(tx: &Connection, rows: &str, values: impl rusqlite::Params) -> Result<usize, StoreError> {
    let found: i64 = tx
        .prepare_cached(&format!("SELECT count(*) FROM {rows}"))
        .and_then(|mut s| s.query_row(values, |row| row.get(0)))
        .doing("counting the affected rows")?;
    Ok(usize::try_from(found).unwrap_or(usize::MAX))
}

/// What cannot be done, and the way out.
fn refused(message: impl Into<String>, way_out: &'static str) -> StoreError {
    StoreError::Refused { message: message.into(), way_out }
}
