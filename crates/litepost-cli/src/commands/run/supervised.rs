//! The relay's side of `litepost run -- COMMAND`. Its standard input is a socket to the supervisor.
//!
//! Invariant: the relay stops when that socket is closed, so also when the supervisor is killed, and never on a stop signal.
//! Ctrl-C reaches every process of the group, and delivery must continue while the application shuts down.

use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use signal_hook::consts;

/// Keeps the stop signals from ending this process. Child processes do not inherit that.
pub(super) fn ignore_stop_signals() {
    // Without a handler the signal ends the relay, which the supervisor reports.
    let ignore = |signal| drop(signal_hook::flag::register(signal, Arc::default()));
    ignore(consts::SIGTERM);
    ignore(consts::SIGINT);
    #[cfg(unix)]
    ignore(consts::SIGQUIT);
}

/// Reports that the application can start.
pub(super) fn ready() {
    // If the supervisor is gone, `stopped` completes.
    #[cfg(unix)]
    let _ = rustix::io::write(std::io::stdin(), b"\n");
}

/// Completes when the supervisor has closed the socket, or after `timeout`.
pub(super) async fn stopped(timeout: Option<Duration>) {
    let (sender, closed) = tokio::sync::oneshot::channel::<()>();
    // Not a blocking task, which would delay the runtime's shutdown.
    std::thread::spawn(move || {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        drop(sender);
    });
    match timeout {
        Some(timeout) => drop(tokio::time::timeout(timeout, closed).await),
        None => drop(closed.await),
    }
}
