//! Stop signals for commands that have no async runtime.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;

use crate::platform::StopSignals;

/// A flag that is set when a signal arrives. Once this returns, those signals no longer end the process.
pub(crate) fn flag_on_signal(listen: fn() -> std::io::Result<StopSignals>) -> Arc<AtomicBool> {
    let stop_requested = Arc::new(AtomicBool::new(false));
    let thread_flag = Arc::clone(&stop_requested);
    let (ready_sender, ready_receiver) = channel();

    std::thread::spawn(move || {
        let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return };
        runtime.block_on(async {
            let Ok(mut signals) = listen() else { return };
            drop(ready_sender);
            signals.recv().await;
            thread_flag.store(true, Ordering::Relaxed);
        });
    });

    // Nothing is ever sent. The sender is dropped when the handlers are installed, or when that has failed.
    let _: Result<(), _> = ready_receiver.recv();
    stop_requested
}

/// A flag that the handler of SIGTERM and SIGINT sets itself, so it is set before any effect of the signal can be seen.
pub(crate) fn immediate_flag() -> Arc<AtomicBool> {
    let stop_requested = Arc::new(AtomicBool::new(false));
    for signal in [signal_hook::consts::SIGTERM, signal_hook::consts::SIGINT] {
        // Without a handler the signal ends the process, which is also safe.
        let _ = signal_hook::flag::register(signal, Arc::clone(&stop_requested));
    }
    stop_requested
}
