//! Replicates SQLite tables to another SQL database, and captures row changes as events.
//!
//! Programs use the `litepost replicate` command or `litepost-relay`. This crate is outside semantic versioning.
//!
//! A replica is a destination with one lane. Triggers insert the table and key of each changed row into the always empty
//! `litepost_relay_changed`, whose one trigger appends them to the log under the reserved topic `$litepost.rows`. That keeps the schema's
//! text short. A table without a primary key is keyed by a unique index or by its rowid. The events only wake the replicator, which reads
//! the log from its ledger's position, and the current rows.
//!
//! Triggers cannot see transactions, but the end of the log is always a commit boundary. So the target commits only after a read that
//! reached the end. Reads are short and bounded, and many can share one target transaction: a row that changed meanwhile was logged, and is
//! read again. A large backlog is spooled to a temporary file, so the source never waits for the network. A transaction that suspends the
//! target's foreign keys and triggers also restores them.
//!
//! Each table has a generation, valid for one `schema_version`. It changes when the table may have changed without its triggers, and the
//! replica then copies the table again. Tables that were written beside a schema change are also counted on both sides, because a unique
//! index that came and went had no probe.
//!
//! Many sources can share PostgreSQL tables (`destination/shared/`). Each keeps its own replicator and ledger row, and `TableLayout` restricts
//! every statement to its name. Columns are added in separate short transactions, and connections come from a pool.
//!
//! Beyond `max_backlog`, a relay moves the cursor of a replica that is not working. Pruning then leaves a gap, after which the replica copies
//! its tables again.
//!
//! Change capture has its own triggers, which write ordinary events. It shares one audit with the replicas (`audit.rs`), which notices
//! migrations that leave the schema as it was.

mod audit;
pub mod catalog;
pub mod changes;
pub mod destination;
mod error;
mod options;
mod replace_probes;
mod replica;
pub mod table;
mod time_zones;

pub use error::Error;
pub use options::ReplicationOptions;
pub use replica::{FENCED_DIFFERENCE_HINT, TargetRows};
pub use replica::{
    MaxBacklog, OLD_SQLITE, PlannedTable, ReplicaBacklogs, ReplicaComparison, ReplicaProgress, ReplicaSummary,
    Replication, ReplicationPlan, Replicator, SchemaWatcher, SharedTableSource, TOPIC, TableComparison, TableSelection,
    UninstallOutcome, claim_outbox, is_fenced, plan_uninstall, progress, remove, stored_max_backlog, stored_options,
    stored_rounding, stored_tables, stored_time_zones, summaries, uninstall,
};
pub use time_zones::{TimeZones, UnknownTimeZone};
