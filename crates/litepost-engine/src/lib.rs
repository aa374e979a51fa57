//! The delivery loop: reads an outbox, plans with `litepost-core`, hands batches to sinks and saves the progress.
//!
//! ```text
//! commit -> reader (one per outbox) -> lane (pipeline) -> slot -> sink
//!                                       |
//!                                       +-> writer (one per outbox): settle, renew, prune
//! ```
//!
//! It knows no database driver and no destination. Programs use `litepost-relay`, which re-exports the stable parts; the rest is
//! outside semantic versioning.

mod assignment;
mod call_gate;
pub mod clock;
mod coverage;
mod destination;
mod dispatcher;
pub mod extra;
mod heartbeat;
mod housekeeping;
pub mod inspect;
mod lane;
mod lane_usage;
mod lease;
pub mod log_scope;
pub mod loss;
mod memory;
pub mod meter;
mod orders;
pub mod out_of_order;
mod outbox;
mod pace;
mod pulse;
mod rate;
mod reader;
pub mod recovery;
mod report;
pub mod rng;
pub mod running;
#[doc(hidden)]
pub mod saved;
mod share;
pub mod sink;
mod slot;
pub mod trace;
#[doc(hidden)]
pub mod transform;
mod verdicts;
mod withdrawn;
mod writer;

pub use call_gate::CallGate;
pub use coverage::Coverage;
pub use destination::{DestinationConfig, pipeline_of};
pub use dispatcher::{Dispatcher, Settings, failed_lanes};
pub use housekeeping::{Housekeeping, Unpruned};
#[doc(hidden)]
pub use lane::filters_of;
pub use memory::{LaneId, LaneMemory};
pub use orders::{Order, Orders};
pub use outbox::{Hint, LaneConnection, OpenOutbox, Outbox, Subscription};
pub use pace::Pace;
pub use pulse::Pulse;
pub use reader::{IDLE_POLL, Reader, Recheck};
pub use report::{Drained, LaneReport, RunReport};
pub use share::{Share, Shares};
pub use slot::slow_start;
pub use withdrawn::WithdrawnSinks;
pub use writer::{Writer, WriterHandle};

/// An error and its hint, as one line.
#[must_use]
pub fn explain(error: &litepost_store::StoreError) -> String {
    match error.hint() {
        "" => error.to_string(),
        hint => format!("{error} ({hint})"),
    }
}
