//! Stop signals for commands that have no async runtime.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;

use crate::failure::CommandError;
use crate::platform::{self, StopSignals};
use crate::{clock, report};

/// Stop signals within this time are one request. Launchers such as npm and `uv run` forward a signal that their child
/// also gets directly.
pub(crate) const REPEAT_WINDOW: Duration = Duration::from_secs(1);

/// A flag that is set when a signal arrives. Once this returns, those signals no longer end the process.
pub(crate) fn flag_on_signal(listen: fn() -> std::io::Result<StopSignals>) -> Arc<AtomicBool> {
    watch_signals(listen, async |_| {})
}

/// A flag that the first request to stop sets, for work that must not end at just any point. That request prints
/// `notice`. A later one ends the process with an error that has `hint`.
pub(crate) fn defer_first_request(notice: &'static str, hint: &'static str) -> Arc<AtomicBool> {
    let listen = if platform::ignores_hangup() { StopSignals::listen } else { StopSignals::listen_with_hangup };
    watch_signals(listen, async move |mut signals| {
        let requested_at = clock::start();
        report::say(notice);

        signals.recv().await;
        while requested_at.elapsed() < REPEAT_WINDOW {
            signals.recv().await;
        }
        report::error("the command was stopped halfway", hint);
        std::process::exit(i32::from(CommandError::USER));
    })
}

/// Sets the returned flag at the first signal, and then runs `after_first` on another thread.
fn watch_signals(
    listen: fn() -> std::io::Result<StopSignals>,
    after_first: impl AsyncFnOnce(StopSignals) + Send + 'static,
) -> Arc<AtomicBool> {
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
            after_first(signals).await;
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
