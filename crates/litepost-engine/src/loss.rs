//! Records in the outbox that a destination has lost events that it had confirmed.

use litepost_core::{Hint, Seq, StopReason, Unavailable, UnavailableKind};
use litepost_store::loss::LossReport;

use crate::OutboxError;
use crate::sink::SinkContext;

/// Queues `report` for the outbox's writer. The next attempt to connect repeats a report that could not be written.
pub(crate) fn report_without_waiting(context: &SinkContext, report: LossReport) {
    if let (Some(writer), Some(lease)) = (&context.writer, &context.lease) {
        drop(writer.report_loss(lease.clone(), context.generation, report));
    }
}

/// Permanently records that the events up to `last_seq` may be lost. Delivery must not continue without them unless
/// this succeeds.
pub async fn record(context: &SinkContext, last_seq: Seq) -> Result<(), Unavailable> {
    write_report(context, LossReport::Lost(last_seq)).await
}

/// As [`record`], for every event that the outbox has settled.
pub async fn record_settled(context: &SinkContext) -> Result<(), Unavailable> {
    write_report(context, LossReport::LostSettled).await
}

/// Records `report` in the outbox, and waits until it is written. Does nothing without a writer and a lease.
pub(crate) async fn write_report(context: &SinkContext, report: LossReport) -> Result<(), Unavailable> {
    let (Some(writer), Some(lease)) = (&context.writer, &context.lease) else { return Ok(()) };

    let reply = writer.report_loss(lease.clone(), context.generation, report).await;
    let write_result = reply.unwrap_or_else(|_| Err(OutboxError::ThreadEnded("writer")));
    write_result
        .map_err(|error| error.to_outage(UnavailableKind::Busy, "the destination's loss of data cannot be recorded"))
}

/// Records that the lane stops for lost data, and returns the error to stop with.
#[must_use]
pub fn stopped(context: &SinkContext, reason: StopReason, cause: &str, remedy: impl Into<Hint>) -> Unavailable {
    report_without_waiting(context, LossReport::Stopped);
    Unavailable::stopped(reason, cause, remedy)
}
