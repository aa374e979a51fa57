//! The size limits of the outboxes, so that oversized input is refused before it is parsed. The triggers have the last word.

use std::collections::BTreeMap;

use litepost::StoreError;
use litepost::connection::{self, AccessMode};
use litepost::limits::{BYTES_MIN, DEFAULT_MAX_HEADER_BYTES, DEFAULT_MAX_PAYLOAD_BYTES};
use litepost_relay::stores::OutboxLocation;

use crate::events::EventSizes;

/// What to do about a refusal of [`SizeLimitCache::check`].
pub(super) const HINT: &str =
    "send a reference to the data, or raise the limit in the configuration and run `litepost migrate`";

/// `max_payload_bytes` and `max_header_bytes` of the outboxes that have been read.
#[derive(Default)]
pub(super) struct SizeLimitCache(BTreeMap<OutboxLocation, [i64; 2]>);

impl SizeLimitCache {
    /// Whether any limit could refuse an event of these sizes.
    pub(super) fn may_refuse(sizes: EventSizes) -> bool {
        is_above(sizes.payload.max(sizes.headers), BYTES_MIN)
    }

    /// Reads the limits of `outbox`. If that fails, the earlier ones stay, and writing the event reports the failure.
    pub(super) fn read(&mut self, outbox: &OutboxLocation) -> [i64; 2] {
        let known = self.0.entry(outbox.to_owned()).or_insert([i64::MAX; 2]);
        if !outbox.exists() {
            *known = [DEFAULT_MAX_PAYLOAD_BYTES, DEFAULT_MAX_HEADER_BYTES];
        } else if crate::outdated::is_format_1(outbox) {
            *known = [i64::MAX; 2];
        } else if let Ok(limits) = stored(outbox) {
            *known = limits;
        }
        *known
    }

    /// The limits are read again before a refusal, because they may have been raised while a pipe was open.
    pub(super) fn check(&mut self, outbox: &OutboxLocation, sizes: EventSizes) -> Result<(), String> {
        let fits = |[payload, headers]: [i64; 2]| {
            if is_above(sizes.payload, payload) {
                Err(format!("the payload is larger than max_payload_bytes ({payload} bytes)"))
            } else if is_above(sizes.headers, headers) {
                Err(format!("the headers are larger than max_header_bytes ({headers} bytes)"))
            } else {
                Ok(())
            }
        };
        if self.0.get(outbox).is_some_and(|known| fits(*known).is_ok()) { Ok(()) } else { fits(self.read(outbox)) }
    }
}

fn is_above(bytes: usize, limit: i64) -> bool {
    i64::try_from(bytes).unwrap_or(i64::MAX) > limit
}

/// `max_payload_bytes` and `max_header_bytes`.
pub(super) fn stored(outbox: &OutboxLocation) -> Result<[i64; 2], StoreError> {
    let connection = match outbox {
        OutboxLocation::File(path) => connection::open(path, AccessMode::ReadOnly)?,
        #[cfg(feature = "postgres")]
        OutboxLocation::Postgres(outbox) => {
            use litepost_postgres::EnqueueLimit;
            let store = outbox.store();
            let limits = [store.limit(EnqueueLimit::Payload)?, store.limit(EnqueueLimit::Headers)?];
            return Ok(limits.map(|limit| limit.unwrap_or(i64::MAX)));
        }
    };
    Ok([litepost::limits::max_payload_bytes(&connection)?, litepost::limits::max_header_bytes(&connection)?])
}
