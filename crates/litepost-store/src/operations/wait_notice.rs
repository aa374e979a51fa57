//! Tells the user what a slow operation waits for. A thread does so, because the wait may be inside a blocking call.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

const REPORT_AFTER: Duration = Duration::from_secs(2);

/// Reports a message, unless it is dropped in time.
pub(super) struct WaitNotice {
    _cancel_on_drop: mpsc::Sender<()>,
}

impl WaitNotice {
    /// Calls `report` from another thread after [`REPORT_AFTER`], unless the notice is dropped first.
    pub(super) fn schedule(report: fn(&str), message: String) -> Self {
        let (cancel_sender, cancel_receiver) = mpsc::channel();

        // Without a thread, the operation still works.
        let _ = std::thread::Builder::new().spawn(move || {
            if cancel_receiver.recv_timeout(REPORT_AFTER) == Err(RecvTimeoutError::Timeout) {
                report(&message);
            }
        });
        Self { _cancel_on_drop: cancel_sender }
    }
}
