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
const REFUSALS: usize = 3;

/// One connection's estimate of the limit, in bytes.
pub(super) struct SizeLimitEstimate {
    /// Values up to this size are taken.
    pub(super) proven: usize,
    /// Larger values are not.
    pub(super) most: usize,
}

impl SizeLimitEstimate {
    /// Reads the server's settings, if it shows them.
    pub(super) async fn ask(connection: &mut MultiplexedConnection) -> Self {
        let mut limit = Self { proven: usize::MAX, most: usize::MAX };
        for (name, margin) in [("proto-max-bulk-len", 0), ("client-query-buffer-limit", MARGIN_BYTES)] {
            let answer = cmd("CONFIG").arg("GET").arg(name).query_async::<HashMap<String, usize>>(connection).await;
            let bytes = answer.ok().and_then(|found| found.into_values().next());
            limit.proven = limit.proven.min(bytes.map_or(SAFE_BYTES, |bytes| bytes.saturating_sub(margin)));
            limit.most = limit.most.min(bytes.unwrap_or(DEFAULT_BYTES));
        }
        limit
    }

    /// The smallest of `sizes` that the server refuses. A refusal is not remembered: the limit may be raised.
    pub(super) async fn refused(
        &mut self,
        settings: &Settings,
        mut sizes: Vec<usize>,
    ) -> Result<Option<usize>, Unavailable> {
        sizes.sort_unstable();
        sizes.dedup();
        // The largest first, which is the only one to try if all fit.
        let (mut open, mut refused) = (&sizes[..], None);
        while !open.is_empty() {
            let at = if refused.is_none() { open.len() - 1 } else { open.len() / 2 };
            if takes(settings, open[at]).await? {
                (self.proven, open) = (open[at], &open[at + 1..]);
            } else {
                (refused, open) = (Some(open[at]), &open[..at]);
            }
        }
        Ok(refused)
    }

    /// The sizes among `entries` that are not known to fit.
    pub(super) fn unproven<'a, 'e: 'a>(&self, entries: impl Iterator<Item = &'a StreamEntry<'e>>) -> Vec<usize> {
        entries.map(|entry| entry.largest).filter(|bytes| *bytes > self.proven).collect()
    }
}

async fn takes(settings: &Settings, bytes: usize) -> Result<bool, Unavailable> {
    let failed = |error| unavailable(&settings.shown, &error);
    for round in 0..=REFUSALS {
        let mut connection = topology::first_reachable(settings).await?;
        send(&mut connection, SAFE_BYTES).await.map_err(failed)?;
        // The last round only shows that the server is still there.
        if round < REFUSALS {
            match send(&mut connection, bytes).await {
                Ok(()) => return Ok(true),
                Err(error) if error.is_timeout() => return Err(failed(error)),
                Err(error) if error.kind() == ErrorKind::Io || error.to_string().contains("invalid bulk length") => {}
                Err(error) => return Err(failed(error)),
            }
        }
    }
    Ok(false)
}

async fn send(connection: &mut MultiplexedConnection, bytes: usize) -> RedisResult<()> {
    let mut command = cmd("EVAL");
    command.arg("return 1").arg(0).arg(&vec![b'0'; bytes][..]);
    command.exec_async(connection).await
}
