//! Starts every `writer_class` before the relay, and refuses one that cannot be loaded, as sqloutbox's daemon does.
//!
//! Invariant: a class is constructed once. Its process stays with the destination's factory, which the relay then uses.

use std::time::Duration;

use litepost_relay::config::{Config, Destination};
use tokio::task::JoinSet;

use crate::commands::check::context;
use crate::failure::CommandError;
use crate::output::harmless;

/// How long a writer that waits for its database may delay the other destinations.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The destinations that have a `writer_class`.
pub(super) fn of(config: &Config) -> Vec<Destination> {
    let all = config.apps.iter().flat_map(|app| &app.destinations);
    all.filter(|destination| destination.kind.name == "python").cloned().collect()
}

/// Starts the writers, unless `stop` completes first. Returns a future that completes once `stop` has.
pub(super) async fn start(
    writers: Vec<Destination>,
    stop: impl Future<Output = ()>,
) -> Result<impl Future<Output = ()>, CommandError> {
    let mut stop = Box::pin(stop);
    let has_stopped = tokio::select! {
        biased;
        started = start_all(writers) => started.map(|()| false)?,
        () = &mut stop => true,
    };
    Ok(async move {
        if !has_stopped {
            stop.await;
        }
    })
}

/// Fails with the first mistake that is found.
async fn start_all(writers: Vec<Destination>) -> Result<(), CommandError> {
    let mut starting: JoinSet<_> = writers.into_iter().map(start_one).collect();
    while let Some(started) = starting.join_next().await {
        started.map_err(|error| CommandError::unexpected(error.to_string(), CommandError::OURS))?.map_err(|message| {
            CommandError::user(
                harmless(&message),
                "check writer_class and its connection table; LITEPOST_PYTHON names the interpreter that imports it",
            )
        })?;
    }
    Ok(())
}

async fn start_one(writer: Destination) -> Result<(), String> {
    let (destination, context) = (&writer.name, context(&writer, &[]));
    match tokio::time::timeout(TIMEOUT, writer.factory.connect(&context)).await {
        Ok(Ok(_)) => {}
        Ok(Err(why)) if is_mistake(&why.message) => return Err(format!("{destination}: {}", why.message)),
        Ok(Err(why)) => {
            tracing::warn!(%destination, error = %why.message, "the writer is unavailable and will be retried");
        }
        Err(_) => tracing::warn!(%destination, "the writer is slow to start; continuing without waiting for it"),
    }
    Ok(())
}

/// Whether the host did not run at all, or has judged the class to be invalid.
fn is_mistake(message: &str) -> bool {
    message.split_once(" cannot start: ").is_none_or(|(_, reason)| reason.starts_with("invalid writer_class "))
}
