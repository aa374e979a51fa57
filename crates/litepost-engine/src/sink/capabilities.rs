//! What a destination can do, and what it needs from the relay.

use std::path::PathBuf;
use std::sync::Arc;

use crate::warning::ConnectionWarning;

/// The properties of a destination that follow from its type and its `connection`. The default describes a destination that
/// takes batches and records nothing.
#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent properties")]
pub struct SinkCapabilities {
    /// Whether it keeps a watermark per lane, and so needs its batches one after the other (`concurrency = 1`; lanes are its
    /// parallelism).
    pub needs_watermark: bool,
    /// Whether it records the events that it has received, and so skips repeated ones. Examples are a ledger in a database, and
    /// positions stored beside a stream.
    pub remembers: bool,
    /// Whether only one process at a time can use it. Any other gets [`litepost_core::UnavailableKind::Fenced`], and leaves its
    /// lanes to that process.
    pub is_exclusive: bool,
    /// Whether a delivery may take any length of time and can be abandoned at any moment, like the copy of a table. The sink
    /// then limits its own waits: the relay sets no deadline, and waits only briefly for it when it stops.
    pub is_long_running: bool,
    /// Whether a lane may have to wait for other lanes of the destination. The sink then pauses and defers the whole delivery,
    /// which is no outage.
    pub orders_lanes: bool,
    /// Set if events are dispatched one by one.
    pub per_event: Option<PerEventSettings>,
    /// Whether a sink is used again after it has reported an outage, until it [is closed](super::Sink::is_closed).
    pub survives_outages: bool,
    /// How many batches it can be given in one delivery, because it need not wait for the answer to one to send the next.
    pub batches_at_once: usize,
    /// Whether it is a SQL database that is reached over a network.
    pub is_sql_server: bool,
    /// Set if it runs a user's program.
    pub program: Option<ProgramKind>,
    /// The directories that hold a handler's code.
    pub code: Arc<[PathBuf]>,
    /// Whether a delivery is one call of a handler, which limits its own time, and defers a batch that fails.
    pub calls_with_batches: bool,
    /// What its type has noticed about its `connection`.
    pub warnings: Arc<[ConnectionWarning]>,
}

impl Default for SinkCapabilities {
    fn default() -> Self {
        Self {
            needs_watermark: false,
            remembers: false,
            is_exclusive: false,
            is_long_running: false,
            orders_lanes: false,
            per_event: None,
            survives_outages: false,
            batches_at_once: 1,
            is_sql_server: false,
            program: None,
            code: Arc::default(),
            calls_with_batches: false,
            warnings: Arc::default(),
        }
    }
}

/// A destination that answers each event separately. It gets one event per delivery, on any connection that is free, and may
/// defer it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PerEventSettings {
    /// Connections per unit of `concurrency`.
    pub parallel: usize,
    /// Whether the sink ends a call that exceeds the deadline. The relay then sets none.
    pub limits_time: bool,
}

/// The kind of user's program that a destination runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProgramKind {
    /// Connecting starts it. A relay where that fails loses its lanes to one where it succeeds.
    Handler,
    /// All events of a batch share one timeout.
    Exec,
}
