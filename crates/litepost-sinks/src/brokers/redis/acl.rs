//! Finds the streams that the user's ACL forbids.
//!
//! The server refuses a whole script if one of its keys is forbidden. The script is then repeated without those keys, and rejects
//! only their events. Invariant: no answer outlives its batch, so a changed ACL applies to the next attempt.

use std::collections::HashSet;

use futures_util::future::join_all;
use litepost_core::{Unavailable, UnavailableKind};
use redis::aio::ConnectionLike;
use redis::{RedisError, cmd};

use super::deliver::StreamEntry;

/// The keys of streams that a script may not declare.
pub(super) type ForbiddenStreams<'a> = HashSet<&'a str>;

/// The streams of `entries` that explain why a script over them and `state_key` has failed. Returns `outage` if none does.
pub(super) async fn find_forbidden_streams<'a>(
    connection: &(impl ConnectionLike + Clone + Send + Sync),
    state_key: &str,
    entries: &'a [StreamEntry<'_>],
    outage: Unavailable,
) -> Result<ForbiddenStreams<'a>, Unavailable> {
    if outage.kind != UnavailableKind::Denied {
        return Err(outage);
    }

    // A script needs other rights to a key than XADD does, so only a script shows them.
    let streams: HashSet<&str> = entries.iter().map(|entry| &*entry.stream).collect();
    let mut probes = Vec::new();
    for stream in streams {
        let mut connection = connection.clone();
        let mut command = cmd("EVAL");
        let key_count = 2;
        command.arg("return 1").arg(key_count).arg(state_key).arg(stream);
        probes.push(async move {
            let reply = command.exec_async(&mut connection).await;
            reply.is_err_and(|error| is_key_denial(&error)).then_some(stream)
        });
    }

    let forbidden_streams: ForbiddenStreams<'a> = join_all(probes).await.into_iter().flatten().collect();
    if forbidden_streams.is_empty() { Err(outage) } else { Ok(forbidden_streams) }
}

/// A forbidden command has the same code as a forbidden key.
fn is_key_denial(error: &RedisError) -> bool {
    error.code() == Some("NOPERM") && error.detail().is_some_and(|detail| detail.contains("permissions to access"))
}
