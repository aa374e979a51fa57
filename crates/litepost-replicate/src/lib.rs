//! Replicates SQLite tables to another SQL database, and captures row changes as events.
//!
//! Programs use the `litepost replicate` command or `litepost-relay`. This crate is outside semantic versioning.

mod audit;
pub mod catalog;
pub mod changes;
pub mod destination;
mod error;
mod options;
mod replica;
pub mod table;
mod time_zones;

/// The released name of [`destination`].
#[doc(hidden)]
pub use destination as target;
pub use error::Error;
pub use options::Options;
pub use replica::{
    Backlogs, Capture, Comparison, MaxBacklog, Member, OLD_SQLITE, Plan, PlannedTable, Progress, Replication,
    Replicator, Selection, Summary, TOPIC, TableComparison, Uninstalled, claim_outbox, is_fenced, progress, remove,
    stored_max_backlog, stored_options, stored_rounding, stored_time_zones, summaries, uninstall,
};
pub use time_zones::TimeZones;
