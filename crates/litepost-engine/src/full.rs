//! Logs that an outbox is full.
//!
//! Invariant: an outbox is named at most once in five minutes, however often it fills up or is opened.

use std::collections::BTreeMap;

use litepost_core::{HintScope, Millis, hint};
use litepost_store::StoredState;
use parking_lot::Mutex;

use crate::clock;

const WARN_EVERY_MS: i64 = 300_000;

/// When each outbox was last reported.
static WARNING_TIMES: Mutex<BTreeMap<String, Millis>> = Mutex::new(BTreeMap::new());

/// Warns if the outbox named `database` refuses new events. Blocks.
pub fn warn_if_full(database: &str, state: &dyn StoredState, scope: &HintScope) {
    let reached_limit = match state.reached_limit() {
        Ok(Some(reached_limit)) => reached_limit,
        Ok(None) => return,
        Err(error) => return tracing::debug!(database, %error, "cannot check the backlog's limits"),
    };

    let now = clock::mono();
    let mut warning_times = WARNING_TIMES.lock();
    let has_warned_recently = warning_times.get(database).is_some_and(|time| now.since(*time) < WARN_EVERY_MS);
    if has_warned_recently {
        return;
    }
    warning_times.insert(database.to_owned(), now);
    drop(warning_times);

    tracing::warn!(
        database,
        setting = reached_limit.setting,
        limit = reached_limit.limit,
        "{}",
        hint!("the outbox is full, so the application's INSERT fails; see `litepost status`").render(scope)
    );
}
