//! Stop signals for commands that have no async runtime.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;

use crate::platform::StopSignals;

/// A flag that is set when a signal arrives. Once this returns, those signals no longer end the process.
pub(crate) fn flag(listen: fn() -> std::io::Result<StopSignals>) -> Arc<AtomicBool> {
    let stop = Arc::new(AtomicBool::new(false));
    let (told, (ready, listens)) = (Arc::clone(&stop), channel());
    std::thread::spawn(move || {
        let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return };
        runtime.block_on(async {
            let Ok(mut signals) = listen() else { return };
            drop(ready);
            signals.recv().await;
            told.store(true, Ordering::Relaxed);
        });
    });
    // Nothing is ever sent: the sender is gone when the handlers stand, or cannot be had.
    let _: Result<(), _> = listens.recv();
    stop
}

/// A flag that the handler of SIGTERM and SIGINT sets itself, so it is set before any effect of the signal can be seen.
pub(crate) fn immediate_flag() -> Arc<AtomicBool> {
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [signal_hook::consts::SIGTERM, signal_hook::consts::SIGINT] {
        // Without a handler the signal ends the process, which is also safe.
        let _ = signal_hook::flag::register(signal, Arc::clone(&stop));
    }
    stop
}
