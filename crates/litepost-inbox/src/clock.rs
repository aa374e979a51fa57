//! The one clock of this crate: monotonic, for how long ago the table was looked at, and how long a batch took.
//!
//! Invariant: nothing that is stored comes from here; markers are dated by the database.

use std::sync::OnceLock;
use std::task::Poll;
use std::time::{Duration, Instant};

/// The time since this process asked first.
#[allow(clippy::disallowed_methods, reason = "this is the module that reads the clock")]
pub(crate) fn mono() -> Duration {
    static START: OnceLock<Instant> = OnceLock::new();
    START.get_or_init(Instant::now).elapsed()
}

/// Waits under any async runtime. A thread is the timer.
pub(crate) async fn sleep(time: Duration) {
    let until = mono() + time;
    std::future::poll_fn(|context| {
        let (left, waker) = (until.saturating_sub(mono()), context.waker().clone());
        let wake = move || {
            std::thread::sleep(left);
            waker.wake();
        };
        if left.is_zero() || std::thread::Builder::new().spawn(wake).is_err() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}
