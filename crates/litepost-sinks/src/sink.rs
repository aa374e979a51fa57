//! What a destination implements ([`Sink`], [`SinkFactory`]), and how its type describes itself ([`SinkType`]).

use std::sync::Arc;

pub use litepost_connect::settings::{SinkConfigError, SinkSettings};
pub use litepost_engine::sink::{
    Batch, LedgerAccess, LedgerRow, LedgerSelector, LogPeek, Sink, SinkCapabilities, SinkContext, SinkFactory,
    ledger_rows,
};
#[doc(hidden)]
pub use litepost_engine::sink::{DeliveryPreview, HandlerConnection};

/// What a sink type tells about itself: one entry in the registry, from which configuration, `litepost sinks`, docs
/// and the conformance tests follow.
pub struct SinkType {
    /// The word after `type =`.
    pub name: &'static str,
    /// One line: what it is.
    pub summary: &'static str,
    /// What "acknowledged" means there.
    pub acknowledged: &'static str,
    /// Where duplicates can come from, and how a consumer removes them.
    pub duplicates: &'static str,
    /// Whether it executes statement events (`[app.N.db.D]`) or delivers events (`[app.N.sink.S]`).
    pub statements: bool,
    /// JSON Schema of its `connection` table.
    pub connection_schema: fn() -> schemars::Schema,
    /// Checks the `connection` table and makes a factory; touches neither network nor disk.
    pub build: fn(&SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError>,
}
