//! The largest value that a server takes.
//!
//! Called before a batch is sent. A server closes the connection at a larger value, and many hide `CONFIG`. A size that is not known
//! to fit is therefore tried first, on a connection of its own, with a script that does nothing. Invariant: a size counts as too
//! large only if it ends several connections in a row, each of which has just taken a value that every Redis takes.

use std::collections::HashMap;

use litepost_core::Unavailable;
use redis::aio::MultiplexedConnection;
use redis::{ErrorKind, RedisResult, cmd};

use super::connection::unavailable;
use super::deliver::StreamEntry;
use super::{Settings, topology};

/// The default of `proto-max-bulk-len`, bytes.
const DEFAULT_BYTES: usize = 512 << 20;
/// Room in the server's query buffer for what is read together with a value.
const MARGIN_BYTES: usize = 64 << 10;
/// Neither limit can be set below 1 MiB.
const SAFE_BYTES: usize = (1 << 20) - MARGIN_BYTES;
/// Connections that a size must end.
const REQUIRED_REFUSALS: usize = 3;

/// One connection's estimate of the limit, in bytes.
pub(super) struct SizeLimitEstimate {
    /// Values up to this size are taken.
    pub(super) proven_bytes: usize,
    /// Larger values are not.
    pub(super) max_bytes: usize,
}

impl SizeLimitEstimate {
    /// Derives from the server's settings the size up to which a value surely fits, and the size beyond which it is
    /// rejected.
    pub(super) async fn read_from_server(connection: &mut MultiplexedConnection) -> Self {
        let mut limit = Self { proven_bytes: usize::MAX, max_bytes: usize::MAX };
        // The query buffer needs a margin for what is read together with a value.
        for (name, margin_bytes) in [("proto-max-bulk-len", 0), ("client-query-buffer-limit", MARGIN_BYTES)] {
            let answer = cmd("CONFIG").arg("GET").arg(name).query_async::<HashMap<String, usize>>(connection).await;
            let bytes = answer.ok().and_then(|values| values.into_values().next());

            // For a hidden setting, only the size that every Redis accepts is proven, and the default is the maximum.
            limit.proven_bytes =
                limit.proven_bytes.min(bytes.map_or(SAFE_BYTES, |bytes| bytes.saturating_sub(margin_bytes)));
            limit.max_bytes = limit.max_bytes.min(bytes.unwrap_or(DEFAULT_BYTES));
        }
        limit
    }

    /// The smallest of `sizes` that the server refuses. A refusal is not remembered: the limit may be raised.
    pub(super) async fn find_smallest_refused(
        &mut self,
        settings: &Settings,
        mut sizes: Vec<usize>,
    ) -> Result<Option<usize>, Unavailable> {
        sizes.sort_unstable();
        sizes.dedup();

        // A binary search that tries the largest size first, which is the only one to try if all fit.
        let mut candidates = &sizes[..];
        let mut smallest_refused = None;
        while !candidates.is_empty() {
            let index = if smallest_refused.is_none() { candidates.len() - 1 } else { candidates.len() / 2 };
            let size_bytes = candidates[index];
            if server_accepts_size(settings, size_bytes).await? {
                self.proven_bytes = size_bytes;
                candidates = &candidates[index + 1..];
            } else {
                smallest_refused = Some(size_bytes);
                candidates = &candidates[..index];
            }
        }
        Ok(smallest_refused)
    }

    /// The sizes among `entries` that are not known to fit.
    pub(super) fn unproven_sizes<'a, 'e: 'a>(&self, entries: impl Iterator<Item = &'a StreamEntry<'e>>) -> Vec<usize> {
        entries.map(|entry| entry.largest).filter(|bytes| *bytes > self.proven_bytes).collect()
    }
}

/// Whether the server accepts a value of this size. It refuses one by closing the connection, which could also be an
/// outage. So a refusal must repeat on several connections, each of which has just accepted a safe size.
async fn server_accepts_size(settings: &Settings, bytes: usize) -> Result<bool, Unavailable> {
    let to_outage = |error| unavailable(&settings.shown, &error);
    for round in 0..=REQUIRED_REFUSALS {
        let mut connection = topology::connect_to_first_reachable(settings).await?;
        send_probe(&mut connection, SAFE_BYTES).await.map_err(to_outage)?;

        // The last round only shows that the server is still there.
        if round < REQUIRED_REFUSALS {
            match send_probe(&mut connection, bytes).await {
                Ok(()) => return Ok(true),
                Err(error) if error.is_timeout() => return Err(to_outage(error)),
                Err(error) if error.kind() == ErrorKind::Io || error.to_string().contains("invalid bulk length") => {}
                Err(error) => return Err(to_outage(error)),
            }
        }
    }
    Ok(false)
}

/// Sends a value of this size to a script that ignores it.
async fn send_probe(connection: &mut MultiplexedConnection, bytes: usize) -> RedisResult<()> {
    let key_count = 0;
    let mut command = cmd("EVAL");
    command.arg("return 1").arg(key_count).arg(&vec![b'0'; bytes][..]);
    command.exec_async(connection).await
}
