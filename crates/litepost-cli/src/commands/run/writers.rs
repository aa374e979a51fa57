//! Starts every `writer_class` before the relay, and refuses one that cannot be loaded, as sqloutbox's daemon does.
//!
//! Invariant: a class is constructed once. Its process stays with the destination's factory, which the relay then uses.

use std::time::Duration;

use litepost_core::UnavailableKind;
use litepost_relay::config::{Config, Destination};
use tokio::task::JoinSet;

use crate::commands::check::context;
use crate::failure::CommandError;
use crate::output::harmless;

/// How long a writer that waits for its database may delay the other destinations.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// The destinations that have a `writer_class`.
pub(super) fn writer_destinations(config: &Config) -> Vec<Destination> {
    let destinations = config.apps.iter().flat_map(|app| &app.destinations);
    destinations.filter(|destination| destination.kind.name == "python").cloned().collect()
}

/// Starts the writers, unless `stop` completes first. Returns a future that completes once `stop` has.
pub(super) async fn start_unless_stopped(
    writers: Vec<Destination>,
    stop: impl Future<Output = ()>,
) -> Result<impl Future<Output = ()>, CommandError> {
    let mut stop = Box::pin(stop);
    let has_stopped = tokio::select! {
        biased;
        result = start_all(writers) => result.map(|()| false)?,
        () = &mut stop => true,
    };

    // A future that has completed must not be polled again.
    Ok(async move {
        if !has_stopped {
            stop.await;
        }
    })
}

/// Starts the writers concurrently. Fails with the first configuration error.
async fn start_all(writers: Vec<Destination>) -> Result<(), CommandError> {
    let mut tasks: JoinSet<_> = writers.into_iter().map(start_writer).collect();
    while let Some(join_result) = tasks.join_next().await {
        let report_bug_hint = CommandError::OURS;
        let start_result = join_result.map_err(|error| CommandError::unexpected(error.to_string(), report_bug_hint))?;
        start_result.map_err(|message| {
            CommandError::user(
                harmless(&message),
                "check writer_class and its connection table; LITEPOST_PYTHON names the interpreter that imports it",
            )
        })?;
    }
    Ok(())
}

/// Connects to a destination that has a Python `writer_class`, which starts its process. Fails only for a configuration
/// error; an outage is logged.
async fn start_writer(writer: Destination) -> Result<(), String> {
    let destination = &writer.name;
    let no_outboxes = &[];
    let sink_context = context(&writer, no_outboxes);

    match tokio::time::timeout(START_TIMEOUT, writer.factory.connect(&sink_context)).await {
        Ok(Ok(_)) => {}
        Ok(Err(outage)) if outage.kind == UnavailableKind::Server => {
            tracing::warn!(%destination, error = %outage.message, "the writer is unavailable and will be retried");
        }
        // The Python process did not run at all, or has found the class to be invalid.
        Ok(Err(failure)) => return Err(format!("{destination}: {}", failure.message)),
        Err(_) => tracing::warn!(%destination, "the writer is slow to start; continuing without waiting for it"),
    }
    Ok(())
}
