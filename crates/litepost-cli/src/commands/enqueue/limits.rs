//! The size limits of the outboxes, so that oversized input is refused before it is parsed. The triggers have the last word.

use std::collections::BTreeMap;

use litepost::StoreError;
use litepost::connection::{self, AccessMode};
use litepost::limits::{BYTES_MIN, DEFAULT_MAX_HEADER_BYTES, DEFAULT_MAX_PAYLOAD_BYTES};
use litepost::schema::{self, SchemaState};
use litepost_core::{Hint, hint};
use litepost_relay::stores::OutboxLocation;

use crate::events::EventSizes;

/// The part of an event that is too large, and its limit.
#[derive(Debug, thiserror::Error)]
pub(super) enum SizeError {
    #[error("the payload is larger than max_payload_bytes ({0} bytes)")]
    Payload(i64),
    #[error("the headers are larger than max_header_bytes ({0} bytes)")]
    Headers(i64),
}

/// What to do about a refusal of [`SizeLimitCache::check`].
pub(super) fn hint() -> Hint {
    hint!("send a reference to the data, or raise the limit in the configuration and run `litepost migrate`")
}

const UNLIMITED: [i64; 2] = [i64::MAX; 2];

/// `max_payload_bytes` and `max_header_bytes` of the outboxes that have been read.
#[derive(Default)]
pub(super) struct SizeLimitCache {
    limits_by_outbox: BTreeMap<OutboxLocation, [i64; 2]>,
}

impl SizeLimitCache {
    /// Whether any limit could refuse an event of these sizes.
    pub(super) fn may_refuse(sizes: EventSizes) -> bool {
        exceeds_limit(sizes.payload.max(sizes.headers), BYTES_MIN)
    }

    /// Reads, caches and returns the payload and header limits of `outbox`, in bytes. If reading fails, the earlier
    /// limits stay, and writing the event reports the failure.
    pub(super) fn refresh_limits(&mut self, outbox: &OutboxLocation) -> [i64; 2] {
        let cached_limits = self.limits_by_outbox.entry(outbox.to_owned()).or_insert(UNLIMITED);
        if !outbox.exists() {
            *cached_limits = [DEFAULT_MAX_PAYLOAD_BYTES, DEFAULT_MAX_HEADER_BYTES];
        } else if let Ok(limits) = read_stored_limits(outbox) {
            *cached_limits = limits;
        }
        *cached_limits
    }

    /// Fails if an event of these sizes is too large for `outbox`. The limits are read again before a refusal, because
    /// they may have been raised while a pipe was open.
    pub(super) fn check(&mut self, outbox: &OutboxLocation, sizes: EventSizes) -> Result<(), SizeError> {
        let check_against = |[max_payload_bytes, max_header_bytes]: [i64; 2]| {
            if exceeds_limit(sizes.payload, max_payload_bytes) {
                Err(SizeError::Payload(max_payload_bytes))
            } else if exceeds_limit(sizes.headers, max_header_bytes) {
                Err(SizeError::Headers(max_header_bytes))
            } else {
                Ok(())
            }
        };

        if self.limits_by_outbox.get(outbox).is_some_and(|cached_limits| check_against(*cached_limits).is_ok()) {
            return Ok(());
        }

        let current_limits = self.refresh_limits(outbox);
        check_against(current_limits)
    }
}

fn exceeds_limit(bytes: usize, limit: i64) -> bool {
    i64::try_from(bytes).unwrap_or(i64::MAX) > limit
}

/// `max_payload_bytes` and `max_header_bytes`.
pub(super) fn read_stored_limits(outbox: &OutboxLocation) -> Result<[i64; 2], StoreError> {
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

    // The trigger of SQLite's format 1 enforces no size limits.
    if schema::version(&connection)? == SchemaState::Older(1) {
        return Ok(UNLIMITED);
    }
    Ok([litepost::limits::max_payload_bytes(&connection)?, litepost::limits::max_header_bytes(&connection)?])
}
