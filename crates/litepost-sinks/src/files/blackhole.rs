//! `blackhole`: confirms every event at once and keeps none.
//!
//! For measuring the relay itself (`benches/drain.rs`) and for retiring a destination without losing its cursor. It
//! is a destination like any other: what it confirms is settled and gone.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost_connect::settings;
use litepost_core::{Outcome, Unavailable};
use serde::Deserialize;

use crate::sink::{Batch, Sink, SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType};

pub(crate) const TYPE: SinkType = SinkType {
    name: "blackhole",
    summary: "discards every event, for benchmarks",
    acknowledged: "the event was discarded",
    duplicates: "none",
    statements: false,
    connection_schema: || schemars::schema_for!(Connection),
    build,
};

/// No settings.
#[derive(Debug, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Connection {}

struct BlackholeSink;

fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let Connection {} = settings::connection(settings)?;
    Ok(Arc::new(BlackholeSink))
}

impl SinkFactory for BlackholeSink {
    fn connect<'a>(&'a self, _: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async { Ok(Box::new(BlackholeSink) as Box<dyn Sink>) })
    }
}

impl Sink for BlackholeSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async { vec![Outcome::Delivered; batch.events.len()] })
    }
}
