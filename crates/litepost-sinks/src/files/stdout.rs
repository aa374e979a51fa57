//! `stdout`: one JSON object a line on standard output, for pipes and for looking.
//!
//! Invariant: lines are never mixed (one lock per batch) and nothing is confirmed before the pipe has taken it. A
//! reader that goes away is an unavailable destination: no event is lost, none is at fault.

use std::io::{self, Write as _};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost_connect::settings;
use litepost_core::{EventRef, Outcome, Rejection, Unavailable, UnavailableKind};
use serde::Deserialize;

use crate::shared::encode::{self, Format};
use crate::sink::{Batch, DeliveryPreview, Sink, SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType};

pub(crate) const TYPE: SinkType = SinkType {
    name: "stdout",
    summary: "writes JSON lines to standard output",
    acknowledged: "the line was written to the pipe, terminal or file",
    duplicates: "a crash resends the events sent since the cursor was last saved. Deduplicate by `id`",
    statements: false,
    connection_schema: || schemars::schema_for!(Connection),
    build,
};

/// `[app.N.sink.S.connection]` of a stdout destination.
#[derive(Debug, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Connection {
    /// Line format: `json` (the event's columns) or `cloudevents` (CloudEvents 1.0).
    #[serde(default)]
    #[schemars(extend("default" = "json"))]
    format: Format,
}

struct Factory {
    format: Format,
}

fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let Connection { format } = settings::connection(settings)?;
    Ok(Arc::new(Factory { format }))
}

impl SinkFactory for Factory {
    fn preview(&self, event: &EventRef, origin: &Arc<str>) -> Result<DeliveryPreview, Rejection> {
        Ok(encode::preview(event, self.format, origin))
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        let sink = StdoutSink { format: self.format, origin: Arc::clone(&context.origin) };
        Box::pin(async { Ok(Box::new(sink) as Box<dyn Sink>) })
    }
}

struct StdoutSink {
    format: Format,
    origin: Arc<str>,
}

impl Sink for StdoutSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            let mut lines = Vec::with_capacity(batch.events.len() * 256);
            for event in &batch.events {
                encode::push_line(&mut lines, event, self.format, &self.origin);
            }
            // A slow reader blocks the write, so it must not block the lanes of other destinations.
            let written = tokio::task::spawn_blocking(move || write_out(&lines)).await;
            let outcome = match written {
                Ok(Ok(())) => Outcome::Delivered,
                Ok(Err(e)) => Outcome::Unavailable(unavailable(&e)),
                Err(e) => {
                    Outcome::Unavailable(Unavailable::new(UnavailableKind::Server, format!("standard output: {e}")))
                }
            };
            vec![outcome; batch.events.len()]
        })
    }
}

fn write_out(lines: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    if io::IsTerminal::is_terminal(&out) {
        out.write_all(crate::terminal::escape(&String::from_utf8_lossy(lines)).as_bytes())?;
    } else {
        out.write_all(lines)?;
    }
    out.flush()
}

fn unavailable(e: &io::Error) -> Unavailable {
    let message = match e.kind() {
        io::ErrorKind::BrokenPipe => "standard output: the pipe was closed by its reader".to_owned(),
        _ => format!("standard output: {e}"),
    };
    Unavailable::new(UnavailableKind::Connect, message)
}
