//! The ways in which an outbox and a ledger can contradict each other, and what an operator is told about each.

use litepost_core::{Hint, Seq, StopReason, Unavailable, UnavailableKind, hint};
use litepost_store::operations::{DestinationLoss, LostLane};
use litepost_store::verify::LedgerProblem;
use litepost_store::{StoreError, StoredState};

use crate::sink::{LedgerSelector, SinkContext};

fn lost_progress_remedy() -> Hint {
    hint!("Bring back the newer outbox, or run `litepost adopt` to continue with this one")
}

const LOST_RETRIES_CAUSE: &str = "the destination has lost data: its ledger lacks transactions that were out of log order, such as \
    retries and scheduled events";
const FOREIGN_ROWS_CAUSE: &str = "the destination may have lost data: it was restored from a backup older than its rename to a name \
    that was in use before";

/// A reason not to deliver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum LedgerConflict {
    /// The rows are those of an earlier destination with the same name.
    ForeignRows,
    /// A watermark is behind the position that was `confirmed`.
    LostWatermark { lane: LostLane, confirmed: Seq },
    /// A lane's stamp is behind the outbox's.
    LostRetries { lane: u32 },
    /// An adoption that the outbox does not know may have applied events that `lane` has not settled. The last one began `epoch`.
    UnknownAdoption { lane: u32, epoch: i64, reason: StopReason },
    /// The present lane assignment has this number of lanes in the ledger.
    OtherLanes { lanes: u32 },
    /// The ledger has a later lane assignment.
    NewerLanes { generation: i64 },
    /// The ledger has seen a later lease than the outbox.
    NewerToken { lane: u32, remote: i64, here: i64 },
    /// The log ends at `head`, before an event that was `applied`.
    LogBehind { lane: u32, applied: i64, head: i64 },
    /// The event that was applied at `seq` is not the log's.
    AnotherEvent { lane: u32, seq: i64 },
    /// The watermark is beyond the outbox's, and the ledger cannot show which of the events between them it applied.
    UnknownProgress { watermark: i64 },
    /// The ledger has forgotten an event at `seq`, which the outbox has never settled.
    Forgotten { seq: i64 },
    /// The watermark has passed a pending event without applying it, and the outbox no longer knows why.
    Passed { seq: i64 },
}

impl LedgerConflict {
    /// Whether the destination lacks something, as opposed to the outbox.
    #[must_use]
    pub const fn is_loss(&self) -> bool {
        matches!(self, Self::ForeignRows | Self::LostWatermark { .. } | Self::LostRetries { .. })
    }

    /// Describes what the destination lacks, if it [lacks something](Self::is_loss).
    pub(super) fn describe_loss(&self) -> Option<String> {
        let cause = match *self {
            Self::ForeignRows => return Some(FOREIGN_ROWS_CAUSE.to_owned()),
            Self::LostWatermark { lane, confirmed } => {
                let ledger_position = lane.remembered.map_or("no position".into(), |seq| format!("position {seq}"));
                format!(
                    "the destination has lost data: it acknowledged events up to position {confirmed}, but its ledger records {ledger_position}"
                )
            }
            Self::LostRetries { .. } => LOST_RETRIES_CAUSE.to_owned(),
            _ => return None,
        };

        Some(format!("{cause}. It may have been restored, replaced, or failed over to a lagging replica"))
    }

    /// The epoch in which the ledger has progress that the outbox lacks; `None` for other conflicts. An epoch is a
    /// period of the outbox's history. Adopting a restored or copied outbox begins a new one, which must be later than
    /// this.
    pub(super) const fn disputed_epoch(&self, outbox_epoch: i64) -> Option<i64> {
        match self {
            Self::UnknownAdoption { epoch, .. } => Some(*epoch),
            Self::LogBehind { .. }
            | Self::AnotherEvent { .. }
            | Self::UnknownProgress { .. }
            | Self::Forgotten { .. }
            | Self::Passed { .. } => Some(outbox_epoch),
            _ => None,
        }
    }

    /// The lane and the finding for `verify --remote`; `None` if only a relay can meet the conflict.
    #[must_use]
    pub fn problem(&self, selector: &LedgerSelector) -> Option<(u32, LedgerProblem)> {
        let data_loss_problem = |cause: &str, remedy| LedgerProblem::DataLost { cause: cause.to_owned(), remedy };

        Some(match *self {
            // This concerns the whole destination, so it is reported for the first lane.
            Self::ForeignRows => (0, data_loss_problem(FOREIGN_ROWS_CAUSE, foreign_rows_remedy(&selector.destination))),
            Self::LostWatermark { lane, confirmed } => {
                (lane.lane, LedgerProblem::TargetBehind { confirmed, remembered: lane.remembered.unwrap_or_default() })
            }
            Self::LostRetries { lane } => {
                (lane, data_loss_problem(LOST_RETRIES_CAUSE, data_loss_remedy(&selector.destination)))
            }
            // The relay moves on to a later epoch by itself.
            Self::UnknownAdoption { reason: StopReason::EpochInUse, .. } => return None,
            Self::UnknownAdoption { lane, epoch, .. } => (lane, LedgerProblem::UnknownEpoch { epoch }),
            Self::NewerToken { lane, remote, here } => (lane, LedgerProblem::NewerLease { remote, here }),
            Self::LogBehind { lane, applied, head } => {
                (lane, LedgerProblem::LogBehind { applied: Seq(applied), newest: Seq(head) })
            }
            Self::AnotherEvent { lane, seq } => (lane, LedgerProblem::AnotherEvent { seq: Seq(seq) }),
            Self::OtherLanes { .. }
            | Self::NewerLanes { .. }
            | Self::UnknownProgress { .. }
            | Self::Forgotten { .. }
            | Self::Passed { .. } => {
                return None;
            }
        })
    }

    /// The error with which a lane stops for this conflict. [`super::refuse`] also records it.
    #[must_use]
    pub fn error(&self, context: &SinkContext) -> Unavailable {
        match *self {
            Self::ForeignRows => Unavailable::stopped(
                StopReason::ForeignLedger,
                FOREIGN_ROWS_CAUSE,
                foreign_rows_remedy(&context.destination),
            ),
            Self::LostWatermark { .. } | Self::LostRetries { .. } => Unavailable::stopped(
                StopReason::DestinationBehind,
                &self.describe_loss().unwrap_or_default(),
                data_loss_remedy(&context.destination),
            ),
            Self::UnknownAdoption { epoch, reason, .. } => unknown_adoption_error(context, epoch, reason),
            Self::OtherLanes { lanes } => lane_count_error(context, lanes),
            Self::NewerLanes { generation } => newer_lanes_error(context, generation),
            Self::NewerToken { lane, remote, here } => Unavailable::new(
                UnavailableKind::Fenced,
                format!(
                    "another relay has taken over lane {lane} (its fencing token is {remote}, this relay's is {here})"
                ),
            ),
            Self::LogBehind { applied, .. } => {
                log_mismatch_error(context, applied, "the log ends before that position")
            }
            Self::AnotherEvent { seq, .. } => {
                log_mismatch_error(context, seq, "the log has a different event at that position")
            }
            Self::UnknownProgress { watermark } => {
                let cause = format!(
                    "the destination's ledger {} has reached position {watermark} without a record of which events it \
                     applied, and that progress is missing from the outbox, which was failed over or restored",
                    describe_ledger(context, context.epoch)
                );
                outbox_behind_error(
                    &cause,
                    hint!("{}; events that may have been applied then become dead letters", lost_progress_remedy()),
                )
            }
            Self::Forgotten { seq } => {
                let cause = format!(
                    "the destination's ledger {} shows that events up to {seq} were settled long ago, but some are pending in the \
                     outbox, which was failed over or restored",
                    describe_ledger(context, context.epoch)
                );
                outbox_behind_error(
                    &cause,
                    hint!("{}; events that may have been applied then become dead letters", lost_progress_remedy()),
                )
            }
            Self::Passed { seq } => {
                let cause = format!(
                    "the destination has applied later events than {seq}, which was dead-lettered, blocked or paused; that \
                     record is missing from the outbox, which was failed over or restored"
                );
                outbox_behind_error(&cause, hint!("{} and deliver the event", lost_progress_remedy()))
            }
        }
    }
}

pub(super) fn describe_ledger(context: &SinkContext, epoch: i64) -> String {
    format!("(origin {}, epoch {epoch})", context.origin)
}

fn outbox_behind_error(cause: &str, remedy: Hint) -> Unavailable {
    Unavailable::stopped(StopReason::OutboxBehind, cause, remedy)
}

fn data_loss_remedy(destination: &str) -> Hint {
    hint!(
        "Restore its data, run `litepost rewind {destination} --lost` to reapply the missing events, or run \
         `litepost skip {destination} --lost` to continue without them"
    )
}

/// The remedy for a `loss` that includes pruned events; `None` if the log has them all. `is_table` tells that the outbox
/// is a file of a `db_dir`. Applying only a part of one table's statements there could undo those of the later tables.
pub fn pruned_loss_remedy(
    store: &dyn StoredState,
    destination: &str,
    loss: &DestinationLoss,
    is_table: bool,
) -> Result<Option<Hint>, StoreError> {
    let Some(oldest_seq) = loss.start_after_pruning(store, destination)? else { return Ok(None) };

    let rewind_clause = if is_table {
        Hint::default()
    } else {
        hint!(" run `litepost rewind {destination} --lost --to seq:{oldest_seq}` to reapply those that remain,")
    };
    Ok(Some(hint!(
        "The missing events before {oldest_seq} are pruned. Restore its data,{rewind_clause} or run \
         `litepost skip {destination} --lost` to continue without the missing events"
    )))
}

fn foreign_rows_remedy(destination: &str) -> Hint {
    hint!(
        "Restore a newer backup, run `litepost rewind {destination} --to SEQ --reapply` with the event after the newest one \
         that it has, or run `litepost skip {destination} --lost` to continue as it is"
    )
}

fn unknown_adoption_error(context: &SinkContext, epoch: i64, reason: StopReason) -> Unavailable {
    let cause = format!(
        "the destination's ledger records an adoption {} that is missing from the outbox, which was failed over, restored or \
         copied",
        describe_ledger(context, epoch)
    );
    let remedy = hint!(
        "Bring back the database that was adopted, or run `litepost adopt` to continue with this one; events that may \
         have been applied then become dead letters"
    );
    Unavailable::stopped(reason, &cause, remedy)
}

fn lane_count_error(context: &SinkContext, lanes: u32) -> Unavailable {
    let cause = format!(
        "the destination's ledger was written with lanes = {lanes}, but the relay has lanes = {} and the outbox records no such \
         change; its cursors may have been recreated",
        context.lane.count
    );
    let remedy = format!("Set lanes = {lanes} and start the relay before changing it again");
    Unavailable::stopped(StopReason::OtherLanes, &cause, remedy)
}

fn newer_lanes_error(context: &SinkContext, generation: i64) -> Unavailable {
    let destination = &context.destination;
    let own_generation = context.generation;

    let cause = format!(
        "the ledger of {destination} has a newer lane assignment ({generation}) than this relay ({own_generation})"
    );
    let remedy = hint!(
        "If another relay changed the lanes, this relay will pick up the change. If the outbox was restored from a \
         backup, run `litepost adopt` or `litepost fast-forward`"
    );
    Unavailable::stopped(StopReason::NewerLanes, &cause, remedy)
}

/// The error for a log that lacks the event which the destination applied at `seq`. It names a failover as the cause if
/// there was one, and otherwise a restore or a copy.
fn log_mismatch_error(context: &SinkContext, seq: i64, mismatch: &str) -> Unavailable {
    lost_in_failover(context, seq).unwrap_or_else(|| {
        let cause = format!(
            "the destination's ledger records position {seq} of this outbox {} as applied, but {mismatch}: the outbox was \
             restored from a backup or copied",
            describe_ledger(context, context.epoch)
        );
        let remedy = hint!("Put the original back, run `litepost adopt` to deliver this copy's pending events (duplicates are \
            possible), or run `litepost fast-forward` to mark them delivered without sending them. Add --in-place if the \
            outbox was restored in place");
        outbox_behind_error(&cause, remedy)
    })
}

/// The error for a destination that has an event at `seq` which the log lacks, if a failover explains that.
pub fn lost_in_failover(context: &SinkContext, seq: i64) -> Option<Unavailable> {
    // A fork records where the log ended (`head`) when another server took over. Find the latest one that cut off
    // `seq`, among those since the outbox was last restored or adopted (its epoch).
    let mut forks = context.lineage.forks.iter().filter(|fork| fork.epoch == context.epoch);
    let head = forks.rfind(|fork| fork.head < seq)?.head;

    let cause = format!(
        "the destination has applied events up to position {seq}, but the log ends at {head} on the server that took over: \
         positions {} to {seq} are missing from the outbox, which was failed over or restored",
        head + 1
    );
    Some(outbox_behind_error(
        &cause,
        hint!("Bring back a server that has the missing data, or run `litepost adopt` to continue without it"),
    ))
}
