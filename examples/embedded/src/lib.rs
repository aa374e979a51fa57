//! A destination that appends each event to a Redis list, as its id, key and payload.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost_core::{Outcome, Unavailable, UnavailableKind};
use litepost_relay::sink::{Batch, Sink, SinkConfigError, SinkContext, SinkFactory, SinkType};
use redis::aio::MultiplexedConnection;

/// The type, for the conformance suite and for litepost's registry.
pub const TYPE: SinkType = SinkType {
    name: "redis_list",
    summary: "appends events to a Redis list",
    acknowledged: "Redis has answered RPUSH",
    duplicates: "events are resent after a lost answer or a crash. Deduplicate by id",
    statements: false,
    connection_schema: || schemars::json_schema!({ "properties": { "url": { "type": "string" } } }),
    build: |settings| {
        let url = settings.connection.get("url").and_then(|url| url.as_str());
        factory(url.ok_or_else(|| SinkConfigError::new("connection", "requires url"))?)
    },
};

/// Checks the URL, without connecting.
pub fn factory(url: &str) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    // The message does not repeat the URL, which may contain a password.
    let client = redis::Client::open(url).map_err(|_| SinkConfigError::new("connection.url", "is not a Redis URL"))?;
    Ok(Arc::new(Factory(client)))
}

struct Factory(redis::Client);

impl SinkFactory for Factory {
    fn connect<'a>(&'a self, _: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async {
            // The relay sets the deadlines.
            let config = redis::AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
            let connection = self.0.get_multiplexed_async_connection_with_config(&config).await;
            Ok(Box::new(List(connection.map_err(|error| outage(&error))?)) as Box<dyn Sink>)
        })
    }
}

struct List(MultiplexedConnection);

impl Sink for List {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async {
            // One command stores the whole batch or nothing, so no event can overtake another.
            let mut push = redis::cmd("RPUSH");
            push.arg("events");
            for event in &batch.events {
                push.arg(&*event.id).arg(event.key.as_deref().unwrap_or_default()).arg(&event.payload.bytes()[..]);
            }
            let outcome = match push.exec_async(&mut self.0).await {
                Ok(()) => Outcome::Delivered,
                Err(error) => Outcome::Unavailable(outage(&error)),
            };
            vec![outcome; batch.events.len()]
        })
    }
}

fn outage(error: &redis::RedisError) -> Unavailable {
    Unavailable::new(UnavailableKind::Server, error.to_string())
}
