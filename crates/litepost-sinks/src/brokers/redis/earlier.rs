//! Finds that the server lacks what it confirmed before the outbox was adopted.
//!
//! Invariant: a lane has no state in a later epoch before it has passed this check.

use litepost_core::Unavailable;
use redis::aio::ConnectionLike;

use super::Settings;
use super::connection::{lost, position, state_of};
use crate::sink::SinkContext;

/// The last position that was confirmed, and a description of the loss. Writes nothing.
///
/// A copy of the outbox may deliver to a new server, so an empty one is no loss for it, unless the destination was stopped already.
pub(super) async fn loss(
    settings: &Settings,
    context: &SinkContext,
    connection: &mut (impl ConnectionLike + Send),
) -> Result<Option<(i64, String)>, Unavailable> {
    let lineage = context.lineage();
    let Some(earlier) = lineage.carried_over.as_ref().filter(|_| context.confirmed == 0) else { return Ok(None) };
    let state = |epoch, generation, lane| state_of(&SinkContext { epoch, ..context.clone() }, generation, lane);
    for epoch in earlier.epoch + 1..=context.epoch {
        if position(settings, connection, &state(epoch, context.generation, context.lane.index)).await?.is_some() {
            return Ok(None);
        }
    }
    let (mut cause, mut last, mut is_empty) = (None, 0, true);
    for (lane, generation, confirmed) in earlier.confirmed() {
        let state = state(earlier.epoch, generation, lane);
        let reached = position(settings, connection, &state).await?;
        if reached.unwrap_or(0) < confirmed.0 {
            cause = Some(lost(settings, &state, confirmed.0, reached));
        }
        (last, is_empty) = (last.max(confirmed.0), is_empty && reached.is_none());
    }
    let may_be_new = is_empty && !earlier.was_stopped && lineage.is_copy_since(earlier.epoch);
    Ok(cause.filter(|_| !may_be_new).map(|cause| (last, cause)))
}
