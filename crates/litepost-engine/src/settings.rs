//! The settings that the configuration gives a destination or an outbox, whatever the destination's type.

use std::fmt::Debug;
use std::sync::Arc;

use litepost_core::Millis;
use litepost_core::pipeline::NamedTables;
use litepost_store::StoreError;

use crate::table_gate::TableOrder;
use crate::transform::EventTransform;

/// What a relay does with an outbox that was moved, restored or copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnCopy {
    /// It waits for an operator.
    #[default]
    Stop,
    /// It adopts the outbox, which has taken the original's place.
    Continue,
    /// It makes the copy an independent outbox, and skips the pending events.
    New,
}

/// The other files of a pattern or a `db_dir`, as one of them sees them.
pub trait SiblingFiles: Debug + Send + Sync {
    /// Copies the pauses that were set for all of the destination's files into this one. Blocks.
    fn inherit_pauses(&self, destination: &str) -> Result<(), StoreError>;
}

/// The settings of a destination that its pipeline does not hold.
#[derive(Clone, Debug, Default)]
pub struct DestinationSettings {
    /// The name of the outbox file, if a `database` pattern has matched it.
    pub tenant: Option<Arc<str>>,
    /// Whether the outbox is a table's file in a `db_dir`.
    pub is_table: bool,
    /// `ordering = "keyed"`: events without a key are not ordered.
    pub is_keyed: bool,
    /// For a sink without a ledger, a stable hash of its type, `start` and address.
    pub receiver: Option<String>,
    /// Whether that sink has `start = "continue"`, the default.
    pub continues: bool,
    /// The time that `start` names, if it names one.
    pub start_time: Option<Millis>,
    /// Set if the outbox is a file of a pattern or a `db_dir`.
    pub siblings: Option<Arc<dyn SiblingFiles>>,
    /// A sink's `where` and `body`.
    pub transform: Option<Arc<dyn EventTransform>>,
    /// Set if the tables of a `db_dir` wait for each other.
    pub table_order: Option<TableOrder>,
    /// Set if the destination executes the statements of several tables of one outbox.
    pub named_tables: Option<Arc<dyn NamedTables>>,
}
