//! The store's clocks, and timers on them.

use litepost_core::Millis;
pub use litepost_store::clock::{instant, mono, next_tick, now, wall};

/// The timer instant at which [`mono`] reaches `deadline`.
pub fn timer(deadline: Millis) -> tokio::time::Instant {
    litepost_store::clock::instant_of(deadline).into()
}
