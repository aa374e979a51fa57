//! Loads new handler code during a reload.
//!
//! Invariant: running handler processes are replaced only after the new code of every handler has been imported once.

use litepost_relay::config::{Config, Destination};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::commands::check::context;

/// A handler whose code cannot be imported.
#[derive(Serialize)]
pub(super) struct BrokenHandler {
    destination: String,
    error: String,
}

/// Makes the handlers use new processes, unless some are broken; returns those.
pub(super) async fn reload_code(config: &Config) -> Vec<BrokenHandler> {
    let destinations = config.apps.iter().flat_map(|app| &app.destinations);
    let handlers = destinations.filter(|destination| destination.kind.name == "handler");
    let imports: JoinSet<Result<(), BrokenHandler>> = handlers.cloned().map(try_import).collect();
    let broken_handlers: Vec<BrokenHandler> = imports.join_all().await.into_iter().filter_map(Result::err).collect();

    for BrokenHandler { destination, error } in &broken_handlers {
        tracing::error!(%destination, %error, "cannot load the handler; running processes keep their code");
    }
    if broken_handlers.is_empty() {
        litepost_relay::sinks::reload_handlers();
    }
    broken_handlers
}

/// Checks that a handler's code loads. Inspecting its sink imports it in a process of its own, without calling it.
async fn try_import(destination: Destination) -> Result<(), BrokenHandler> {
    let no_outboxes = &[];
    let sink_context = context(&destination, no_outboxes);
    let timeout = sink_context.deadline;
    let error = match tokio::time::timeout(timeout, destination.factory.inspect(&sink_context)).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(unavailable)) => unavailable.message,
        Err(_elapsed) => format!("the import took longer than `timeout` ({timeout:?})"),
    };
    Err(BrokenHandler { destination: destination.name.to_string(), error })
}
