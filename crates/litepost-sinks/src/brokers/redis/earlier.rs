//! Finds that the server lacks what it confirmed before the outbox was adopted.
//!
//! Invariant: a lane has no state in a later epoch before it has passed this check.

use litepost_core::Unavailable;
use litepost_engine::recovery::{
    LaneLedgerRow, Ledger, LedgerConflict, LedgerMark, OutboxEvidence, RecoveryVerdict, decide,
};
use redis::aio::ConnectionLike;

use super::Settings;
use super::connection::{lost, position, state_of};
use crate::sink::SinkContext;

/// The last position that was confirmed, and a description of the loss. Writes nothing.
pub(super) async fn loss(
    settings: &Settings,
    context: &SinkContext,
    connection: &mut (impl ConnectionLike + Send),
) -> Result<Option<(i64, String)>, Unavailable> {
    let lineage = context.lineage();
    let Some(earlier) = lineage.carried_over.as_ref().filter(|_| context.confirmed == 0) else { return Ok(None) };
    let state = |epoch, generation, lane| state_of(&SinkContext { epoch, ..context.clone() }, generation, lane);
    let confirmed = earlier.confirmed();
    let mut lanes: Vec<_> = confirmed.iter().map(|&(lane, generation, _)| (earlier.epoch, generation, lane)).collect();
    lanes.extend((earlier.epoch + 1..=context.epoch).map(|epoch| (epoch, context.generation, context.lane.index)));
    let mut rows = Vec::new();
    for (epoch, generation, lane) in lanes {
        let reached = position(settings, connection, &state(epoch, generation, lane)).await?;
        rows.extend(
            reached.map(|seq| LaneLedgerRow::new(epoch, generation, lane, LedgerMark { seq, ..LedgerMark::default() })),
        );
    }
    // Only a copy of the outbox may deliver to a new server.
    let ledger = Ledger { is_partial: true, is_known: !lineage.is_copy_since(earlier.epoch), ..Ledger::new(rows) };
    let outbox =
        OutboxEvidence { carried_over: Some(earlier), confirmed: Vec::new(), ..OutboxEvidence::of_lane(context) };
    let RecoveryVerdict::Stop(LedgerConflict::LostWatermark { lane, confirmed: expected }, _) =
        decide(&outbox, &ledger, None)
    else {
        return Ok(None);
    };
    let state = state(earlier.epoch, lane.generation, lane.lane);
    let last = confirmed.iter().map(|(.., seq)| seq.0).max().unwrap_or(0);
    Ok(Some((last, lost(settings, &state, expected.0, lane.remembered.map(|seq| seq.0)))))
}
