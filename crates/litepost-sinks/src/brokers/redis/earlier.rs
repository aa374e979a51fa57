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

/// Checks that the server still has the watermarks that it confirmed in an earlier epoch. If not, returns the last
/// confirmed position and a description of the loss. Writes nothing.
pub(super) async fn find_loss(
    settings: &Settings,
    context: &SinkContext,
    connection: &mut (impl ConnectionLike + Send),
) -> Result<Option<(i64, String)>, Unavailable> {
    // The lineage is the outbox's history of epochs. Its carryover is what the server confirmed in an earlier one.
    let lineage = &*context.lineage;
    // The check applies only until the server has confirmed something in this epoch.
    let Some(carryover) = lineage.carried_over.as_ref().filter(|_| context.confirmed == 0) else { return Ok(None) };

    // Read the watermarks of that epoch's confirmed lanes, and those of this lane in every later epoch.
    let state_key_of = |epoch, generation, lane| state_of(&SinkContext { epoch, ..context.clone() }, generation, lane);
    let confirmed_watermarks = carryover.confirmed();
    let mut lanes: Vec<_> =
        confirmed_watermarks.iter().map(|&(lane, generation, _)| (carryover.epoch, generation, lane)).collect();
    lanes.extend((carryover.epoch + 1..=context.epoch).map(|epoch| (epoch, context.generation, context.lane.index)));
    let mut ledger_rows = Vec::new();
    for (epoch, generation, lane) in lanes {
        let watermark = position(settings, connection, &state_key_of(epoch, generation, lane)).await?;
        ledger_rows.extend(
            watermark
                .map(|seq| LaneLedgerRow::new(epoch, generation, lane, LedgerMark { seq, ..LedgerMark::default() })),
        );
    }

    // Let the recovery rules compare them with the outbox. The ledger is partial, because other epochs were not read.
    // `is_known` says that this must be the same server: only a copy of the outbox may deliver to a new one.
    let ledger =
        Ledger { is_partial: true, is_known: !lineage.is_copy_since(carryover.epoch), ..Ledger::new(ledger_rows) };
    let outbox =
        OutboxEvidence { carried_over: Some(carryover), confirmed: Vec::new(), ..OutboxEvidence::of_lane(context) };
    let log_evidence = None;
    let RecoveryVerdict::Stop(LedgerConflict::LostWatermark { lane, confirmed: expected_seq }, _) =
        decide(&outbox, &ledger, log_evidence)
    else {
        return Ok(None);
    };

    let state_key = state_key_of(carryover.epoch, lane.generation, lane.lane);
    let last_confirmed_seq = confirmed_watermarks.iter().map(|(.., seq)| seq.0).max().unwrap_or(0);
    let stored_seq = lane.remembered.map(|seq| seq.0);
    let description = lost(settings, &state_key, expected_seq.0, stored_seq);
    Ok(Some((last_confirmed_seq, description)))
}
