//! Records in the outbox that a destination has lost events that it had confirmed.

use litepost_core::{Seq, StopReason, Unavailable, UnavailableKind};
use litepost_store::loss::LossReport;

use crate::sink::SinkContext;

/// Does not wait. The next attempt to connect repeats a report that could not be written.
pub(crate) fn report(context: &SinkContext, report: LossReport) {
    if let (Some(writer), Some(lease)) = (&context.log.context.writer, &context.log.context.lease) {
        drop(writer.report_loss(lease.clone(), context.generation, report));
    }
}

/// Permanently records that the events up to `last` may be lost. Delivery must not continue without them unless this succeeds.
#[doc(hidden)]
pub async fn record(context: &SinkContext, last: Seq) -> Result<(), Unavailable> {
    write(context, LossReport::Lost(last)).await
}

/// As [`record`], for every event that the outbox has settled.
#[doc(hidden)]
pub async fn record_settled(context: &SinkContext) -> Result<(), Unavailable> {
    write(context, LossReport::LostSettled).await
}

pub(crate) async fn write(context: &SinkContext, report: LossReport) -> Result<(), Unavailable> {
    let (Some(writer), Some(lease)) = (&context.log.context.writer, &context.log.context.lease) else { return Ok(()) };
    let written = writer.report_loss(lease.clone(), context.generation, report).await;
    written.unwrap_or_else(|gone| Err(gone.to_string())).map_err(|error| {
        Unavailable::new(UnavailableKind::Busy, format!("the destination's loss of data cannot be recorded: {error}"))
    })
}

/// Records that the lane stops for lost data, and returns the error to stop with.
#[doc(hidden)]
#[must_use]
pub fn stopped(context: &SinkContext, reason: StopReason, cause: &str, remedy: &str) -> Unavailable {
    report(context, LossReport::Stopped);
    Unavailable::stopped(reason, cause, remedy)
}
