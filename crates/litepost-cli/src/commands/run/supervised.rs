//! The relay's side of `litepost run -- COMMAND`. Its standard input is a socket to the supervisor.
//!
//! Invariant: the relay stops when that socket is closed, so also when the supervisor is killed, and never on a stop signal.
//! Ctrl-C reaches every process of the group, and delivery must continue while the application shuts down.

use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use litepost_relay::relay::RelayConfig;
use signal_hook::consts;

use crate::failure::CommandError;

/// Asks the supervisor not to start the application before the relay is ready, however long that takes.
pub(super) const WAIT_REQUEST: u8 = b'w';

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
pub(super) fn report_ready() {
    send_to_supervisor(b'\n');
}

/// Makes the copies with `on_copy = "new"` independent. That skips all pending events, so the application must not write any before.
pub(super) fn detach_copies(relay: &RelayConfig) -> Result<(), CommandError> {
    for source in &relay.sources {
        let delay_application = || send_to_supervisor(WAIT_REQUEST);
        source
            .detach_copy(delay_application)
            .map_err(|error| CommandError::from(error).about(&source.outbox.location))?;
    }
    Ok(())
}

/// Writes `byte` to standard input, which is a socket to the supervisor.
#[cfg_attr(not(unix), allow(unused_variables, reason = "only Unix has a supervisor"))]
fn send_to_supervisor(byte: u8) {
    // If the supervisor is gone, `stopped` completes.
    #[cfg(unix)]
    let _ = rustix::io::write(std::io::stdin(), &[byte]);
}

/// Completes when the supervisor has closed the socket that is this process's standard input, or after `timeout`.
pub(super) async fn stopped(timeout: Option<Duration>) {
    let (sender, socket_closed) = tokio::sync::oneshot::channel::<()>();
    // Not a blocking task, which would delay the runtime's shutdown.
    std::thread::spawn(move || {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        drop(sender);
    });

    match timeout {
        Some(timeout) => drop(tokio::time::timeout(timeout, socket_closed).await),
        None => drop(socket_closed.await),
    }
}
