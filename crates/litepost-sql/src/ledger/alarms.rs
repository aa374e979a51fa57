//! The errors for a ledger that knows more than the outbox.

use litepost_core::{StopReason, Unavailable};
use litepost_engine::sink::SinkContext;

const AFTER_FAILOVER: &str =
    "Bring back a server that has the missing data, or run `litepost adopt` to continue without it";
const AFTER_LOST_PROGRESS: &str = "Bring back the newer outbox, or run `litepost adopt` to continue with this one";

/// Records in the outbox that the next adoption must pass `epoch`, and returns how the stop names it.
#[must_use]
pub fn dispute(who: &SinkContext, epoch: i64) -> String {
    who.log.record_dispute(epoch);
    format!("(origin {}, epoch {epoch})", who.origin)
}

/// The position `seq` held another event when it was applied: the log is not the one the ledger knows.
pub fn alarm(who: &SinkContext, seq: i64, found: &str) -> Unavailable {
    lost_in_failover(who, seq).unwrap_or_else(|| {
        Unavailable::stopped(StopReason::OutboxBehind, 
            &format!(
                "the destination's ledger records position {seq} of this outbox {} as applied, but \
                 {found}: the outbox was restored from a backup or copied",
                dispute(who, who.epoch)
            ),
            "Put the original back, run `litepost adopt` to deliver this copy's pending events (duplicates are possible), \
             or run `litepost fast-forward` to mark them delivered without sending them. Add --in-place if the outbox was \
             restored in place",
        )
    })
}

/// The error for a destination that has an event at `seq` which the log lacks, if a failover explains that.
pub fn lost_in_failover(who: &SinkContext, seq: i64) -> Option<Unavailable> {
    let mut forks = who.lineage().forks.iter().filter(|fork| fork.epoch == who.epoch);
    let head = forks.rfind(|fork| fork.head < seq)?.head;
    let cause = format!(
        "the destination has applied events up to position {seq}, but the log ends at {head} on the server that took over: \
         positions {} to {seq} are missing from the outbox, which was failed over or restored",
        head + 1
    );
    Some(Unavailable::stopped(StopReason::OutboxBehind, &cause, AFTER_FAILOVER))
}

/// The watermark has passed the event at `seq` without applying it, and the outbox no longer knows why.
#[must_use]
pub fn passed_in_failover(seq: i64) -> Unavailable {
    let cause = format!(
        "the destination has applied later events than {seq}, which was dead-lettered, blocked or paused; that record is \
         missing from the outbox, which was failed over or restored"
    );
    Unavailable::stopped(StopReason::OutboxBehind, &cause, &format!("{AFTER_LOST_PROGRESS} and deliver the event"))
}

/// The watermark is at `seq`, beyond the outbox's cursor, and the ledger cannot show which of the events between them it applied.
pub(super) fn unknown_progress(who: &SinkContext, seq: i64) -> Unavailable {
    let cause = format!(
        "the destination's ledger {} has reached position {seq} without a record of which events it applied, and that \
         progress is missing from the outbox, which was failed over or restored",
        dispute(who, who.epoch)
    );
    let hint = format!("{AFTER_LOST_PROGRESS}; events that may have been applied then become dead letters");
    Unavailable::stopped(StopReason::OutboxBehind, &cause, &hint)
}
