//! The database that receives a replica.
//!
//! Invariants: rows and the ledger position change in one transaction; a value is written exactly or not at all,
//! unless rounding is allowed; a table that litepost did not create is changed only on request.

mod address;
mod batch;
mod conditions;
mod constraints;
mod cutover;
mod ddl;
mod dialect;
mod existing;
mod failure;
mod held;
mod history;
mod layout;
mod ledger;
mod leftovers;
mod notes;
mod obstacles;
mod other_schema;
mod ownership;
mod plan;
mod replica;
mod round_trip;
mod scan;
mod schema;
mod session;
mod shared;
mod time_check;
mod tokens;
mod type_map;
mod value;
mod verify;
mod writer;

use std::collections::{BTreeMap, BTreeSet};

pub use self::address::TargetAddress;
pub use self::history::MigrationHistory;
pub use self::obstacles::Obstacle;
pub(crate) use self::ownership::{UNCOPIED_HINT, UNCOPIED_REASON};
pub use self::schema::ReplicaSchema;
pub use self::shared::SourceTag;
pub use self::shared::names::KnownSource;
pub use self::time_check::{TimeExample, TimeNotes};
pub(crate) use self::value::NumberUnit;
use litepost_core::Hint;

use crate::table::{RowKey, SourceRow};
use crate::{Error, TimeZones};

/// Whose replica a target holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaOwner {
    /// The identity of the source's outbox. Tables belong to an origin.
    pub origin: String,
    /// The epoch of its log. Each epoch has its own [`ReplicaPosition`].
    pub epoch: i64,
    /// The destination's name.
    pub destination: String,
}

/// How far a replica is, as recorded in the target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaPosition {
    /// The newest log position that has been applied.
    pub seq: i64,
    /// The hash of the event at `seq`, at most 64 characters; may be empty.
    pub hash: String,
    /// The replicator's own state, such as copy positions. It is written only when it changes.
    pub state: String,
}

/// What a target needs in order to hold a [`ReplicaSchema`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TargetPlan {
    /// The tables that are missing or have another shape. Each must be passed to [`ReplicaTarget::begin`] and copied again.
    pub copy: Vec<String>,
    /// The statements that create and alter them, and that drop removed tables.
    pub statements: Vec<String>,
    /// What the user should know, such as columns that are kept.
    pub notes: Vec<String>,
    /// Those of the notes that name a column which a comparison leaves out.
    pub uncompared_column_notes: Vec<String>,
    /// The tables that a cutover has handed to the application, and that cannot be written.
    pub cut_over: Vec<String>,
    /// The tables in which the target has its own migration history. Writes to them are ignored, and no row differs.
    pub histories: Vec<String>,
    /// The tables and columns that the target stores as instants, so that a time without an offset needs a time zone.
    pub instants: Vec<(String, String)>,
}

/// Something in the source that the target would not accept.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct CompatibilityProblem {
    /// The table; empty if the problem is not about rows.
    pub table: String,
    /// The column, or several with commas between them.
    pub column: String,
    /// The number of rows that have the problem.
    pub rows: u64,
    /// What is wrong.
    pub reason: String,
    /// The key and the value of one such row.
    pub example: Option<String>,
    /// Whether replication would stop here. Rows without a parent do not stop it, nor do values that may be altered.
    pub stops_replication: bool,
}

/// Returns some of the rows of a source table that follow a key; none at the end of the table.
pub type NextRows<'a> = &'a mut dyn FnMut(&str, Option<&RowKey>) -> Result<Vec<SourceRow>, Error>;

/// By table, the source's columns that its last copy has filled; `None` if the replica excluded nothing then.
pub type CopiedColumns = BTreeMap<String, Option<Vec<String>>>;

/// What `overwrite` may do to rows that the application may have written since a cutover.
#[derive(Clone, Copy, Debug, Default)]
pub struct CutoverPolicy {
    /// It takes back every table that was cut over.
    pub allows_discarding: bool,
    /// It takes back none, not even for a new column or type, because the cutover was not this replica's.
    pub keeps_tables: bool,
    /// It refuses rows that this source is not recorded to have written, because the source has a fence.
    pub protects_rows: bool,
}

/// How a source row differs from the target's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowDifference {
    /// The target has no row with its key.
    Missing,
    /// These columns have other values.
    Columns(Vec<String>),
}

/// What a cutover does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CutoverReport {
    /// The statements, in order.
    pub statements: Vec<String>,
    /// Everything in the source's schema that the target does not get, each with the reason.
    pub untranslated: Vec<String>,
    /// What to check before the application starts on the target.
    pub notes: Vec<String>,
    /// The sequences for which the user must choose a value. Only a dry run succeeds while there are any.
    pub unset_sequences: Vec<String>,
    /// The inbox tables that are not replicated, because their names start with `litepost_`.
    pub inboxes: Vec<String>,
    /// Whether `overwrite` was set before, and so cannot undo this cutover.
    pub is_final: bool,
    /// Why the cutover would fail. Only a dry run succeeds while there are any.
    pub obstacles: Vec<Obstacle>,
}

impl CutoverReport {
    /// Fails if the application could repeat the numbers of a sequence.
    pub fn require_sequences(&self) -> Result<(), Error> {
        if self.unset_sequences.is_empty() {
            return Ok(());
        }
        Err(refused(
            format!("the cutover needs a value for sequences that no column uses: {}", self.unset_sequences.join(", ")),
            "add --sequence NAME=TABLE.COLUMN to continue after a column's values, NAME=NUMBER to continue after a number, or \
             NAME=keep if the application does not need it; '*' as NAME stands for all others",
        ))
    }
}

/// A connection to a target. Every call blocks, so it must not be made on a thread that runs asynchronous tasks.
///
/// Tables are named as in the last [`ReplicaSchema`] given to [`ReplicaTarget::plan`]. After any error, drop the target and connect
/// again; an open transaction is rolled back. Only an error of [`ReplicaTarget::commit`] leaves its outcome unknown.
pub trait ReplicaTarget: Send {
    /// The recorded position. Changes nothing.
    fn position(&mut self) -> Result<Option<ReplicaPosition>, Error>;

    /// Creates the ledger if necessary, waits for any transaction of an earlier connection, and makes all later ones
    /// fail. Fails with `UnavailableKind::Fenced` if a higher token has been recorded.
    fn claim(&mut self, token: i64) -> Result<Option<ReplicaPosition>, Error>;

    /// Like [`ReplicaTarget::claim`], but keeps the recorded token and disturbs no other connection. Of two connections that
    /// start from the same position, only the first can commit; the other fails with `UnavailableKind::Busy`.
    fn join(&mut self) -> Result<Option<ReplicaPosition>, Error>;

    /// Compares `schema` with the target and uses it from now on. Changes nothing. Not allowed inside a transaction.
    fn plan(&mut self, schema: &ReplicaSchema) -> Result<TargetPlan, Error>;

    /// Describes the values that were copied before their table or column was left out. Needs a plan, and may read whole tables.
    fn leftovers(&mut self) -> Result<Vec<String>, Error>;

    /// A note if another schema seems to have the application's tables, after the first copy. Needs a plan.
    #[doc(hidden)]
    fn other_schema_note(&mut self) -> Result<Option<String>, Error> {
        Ok(None)
    }

    /// Fails if a table belongs to the application since a cutover. Needs a plan.
    fn require_no_cut_over_tables(&self) -> Result<(), Error>;

    /// Why the first copy must not begin; none once it has. Needs [`ReplicaTarget::check_times`].
    fn first_copy_obstacles(&mut self) -> Result<Vec<Obstacle>, Error>;

    /// Why the remaining tables must not be handed over. Needs [`ReplicaTarget::check_times`].
    fn cutover_obstacles(&mut self) -> Result<Vec<Obstacle>, Error>;

    /// From the next plan until the next commit, a reset removes the values of those of these columns that are excluded.
    fn set_copied_columns(&mut self, columns: CopiedColumns);

    /// Checks the units of the numbers that become times, against samples from `source`. Later errors name the unit
    /// that a sample suggests. Needs a plan.
    #[doc(hidden)]
    fn check_times(&mut self, _source: &rusqlite::Connection, _copied: &BTreeSet<String>) -> Result<TimeNotes, Error> {
        Ok(TimeNotes::default())
    }

    /// One example from the last scan for each column whose numbers become times.
    #[doc(hidden)]
    fn time_examples(&self) -> &[TimeExample] {
        &[]
    }

    /// From the next plan on, reads times without an offset in these zones.
    fn set_time_zones(&mut self, time_zones: TimeZones);

    /// From the next plan on, rounds the values that the server would round if the application wrote them.
    fn allow_rounding(&mut self);

    /// From the next plan on, `overwrite` takes no table from another source.
    fn yield_tables(&mut self);

    /// From the next plan on, `overwrite` follows this policy.
    fn set_cutover_policy(&mut self, policy: CutoverPolicy);

    /// Those of the last plan's [`TargetPlan::histories`] that hold the application's data, so that the copy is incomplete.
    fn uncopied_tables(&self) -> &[String] {
        &[]
    }

    /// Checks every row of `schema`'s tables against the target. Changes nothing. Not allowed inside a transaction.
    fn scan(&mut self, schema: &ReplicaSchema, next_rows: NextRows<'_>) -> Result<Vec<CompatibilityProblem>, Error>;

    /// Starts a transaction in which the tables in `tables_to_reset` are created or altered as planned, and are empty.
    fn begin(&mut self, tables_to_reset: &[String]) -> Result<(), Error>;

    /// Multiplies the time that the target has for each statement of a transaction. Not allowed inside one.
    fn set_timeout_factor(&mut self, factor: u32) -> Result<(), Error>;

    /// Adds rows whose keys are not in the table. This is the fast path for copies.
    fn append(&mut self, table: &str, rows: &[SourceRow]) -> Result<(), Error>;

    /// Adds or replaces rows. No key may occur twice in one call.
    fn upsert(&mut self, table: &str, rows: &[SourceRow]) -> Result<(), Error>;

    /// Deletes the rows with these keys, if they exist.
    fn delete(&mut self, table: &str, keys: &[RowKey]) -> Result<(), Error>;

    /// Records `position` and commits, unless another connection has claimed the replica.
    fn commit(&mut self, position: &ReplicaPosition) -> Result<(), Error>;

    /// Compares source rows with the target's. Returns those that differ, by index into `rows`.
    fn compare(&mut self, table: &str, rows: &[SourceRow]) -> Result<Vec<(usize, RowDifference)>, Error>;

    /// Compares all of a table's rows with the target's by their values, for a table whose key the cutover has removed.
    /// Returns how many the target lacks, and how many only it has.
    fn compare_all(&mut self, table: &str, rows: &[SourceRow]) -> Result<(u64, u64), Error>;

    /// The target's own rows in one of [`TargetPlan::histories`]. Not allowed inside a transaction.
    fn history(&mut self, table: &str) -> Result<MigrationHistory, Error>;

    /// The number of rows in a table. Not allowed inside a transaction.
    fn count(&mut self, table: &str) -> Result<i64, Error>;

    /// Up to `limit` keys that follow `after` in the target's own order, as the source would store them.
    fn keys(&mut self, table: &str, after: Option<&RowKey>, limit: usize) -> Result<Vec<RowKey>, Error>;

    /// Fails if [`ReplicaTarget::cutover`] could not set every sequence. Changes nothing.
    fn require_sequences(&mut self, sequences: &BTreeMap<String, i64>) -> Result<(), Error>;

    /// Adds indexes, constraints, defaults and sequences, and hands the tables over to the application: later attempts to
    /// write them are refused unless `overwrite` is set. Can be repeated. `sequences` comes from [`ReplicaSchema::sequences`].
    /// Needs [`ReplicaTarget::claim`] or [`ReplicaTarget::join`] unless `dry_run` is set.
    fn cutover(&mut self, sequences: &BTreeMap<String, i64>, dry_run: bool) -> Result<CutoverReport, Error>;
}

fn refused(message: impl Into<String>, hint: impl Into<Hint>) -> Error {
    Error::Refused { message: message.into(), hint: hint.into() }
}
