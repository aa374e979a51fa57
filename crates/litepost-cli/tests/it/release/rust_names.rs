//! The Rust names that the released manual shows still compile.
//!
//! This covers its prose. Its programs are in `examples/`, and `tests/release/published.sha256` keeps them unchanged.

#![expect(unused_imports, unused_variables, dead_code, reason = "the test is that this compiles")]

use litepost::schema::{migrate, repair};
use litepost::{Cancellation, EnqueueError, GroupWriter, NewEvent, cancel, enqueue, enqueue_many};
use litepost_core::{Event, OrderingGroup, Outcome, Rejection, Unavailable, UnavailableKind};
use litepost_inbox::{Inbox, InboxError};
#[cfg(feature = "postgres")]
use litepost_postgres::{
    Cancellation as _, EnqueueError as _, NewEvent as _, cancel as _, enqueue as _, enqueue_many as _,
};
use litepost_relay::config::{
    AdminLimitOptions, AdminOptions, AppBuilder, AppOptions, ChangeFormatOptions, ChangeOptions, Config, ConfigBuilder,
    ConversionOptions, CopyOptions, DeliveryOptions, EventsTableOptions, ExpressionOptions, HeartbeatOptions,
    LedgerOptions, LimitOptions, LoadPurpose, ReplicaOptions, RetryOptions, ServerOptions, SinkOptions, SourceOptions,
    TableOrderOptions, TargetBuilder, UnroutedOptions,
};
use litepost_relay::relay::{Relay, RunReport};
use litepost_relay::sink::{Batch, SinkContext, SinkFactory};

async fn embed_the_relay(path: &std::path::Path) -> RunReport {
    let load = || Config::load(path, LoadPurpose::Deliver).unwrap().relay();
    let mut relay = Relay::new(load());
    let _ = Config::relay_with_defaults;
    relay.reloader().reload(load()).await;
    relay.when_ready(|| {}).run(async {}).await
}

fn write_a_destination(batch: &Batch, context: &SinkContext, event: &Event) -> [Outcome; 4] {
    let Event { seq, id, topic, key, kind, payload, headers, version, source, .. } = event;
    let Event { created_at, deliver_after, expires_at, .. } = event;
    let _ = (batch.is_late(), OrderingGroup::of(event, context.ordering), <dyn SinkFactory>::inspect);
    let _ = [UnavailableKind::Timeout, UnavailableKind::Connect];

    let [new, never, hold] = [Rejection::new, Rejection::never, Rejection::hold].map(|reject| reject("code", "text"));
    [Outcome::Rejected(new), Outcome::Rejected(never), Outcome::Rejected(hold), Outcome::Deferred]
}

fn handle_errors_and_run_the_inbox_statements() {
    let _ = (Inbox::sql, InboxError::is_retryable, EnqueueError::StaleSnapshot);
}
