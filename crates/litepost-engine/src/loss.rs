//! Finds that a destination lacks what it has confirmed, and tells the outbox.
//!
//! Invariants: ledgers are only read, or given their destination's present name. No lane writes a ledger row in a new epoch before the earlier epoch has passed this check, so any
//! such row shows that it has.

use std::collections::BTreeSet;

use litepost_core::{Seq, StopReason, Unavailable, UnavailableKind};
use litepost_store::ledger::CarriedOver;
use litepost_store::lineage::{FormerName, Lineage, Takeover, Watermark};
use litepost_store::loss::LossReport;
use litepost_store::operations::LostLane;
use litepost_store::out_of_order::Stamp;

use crate::sink::{LedgerOf, LedgerRow, SinkContext, SinkFactory};

/// Does not wait. The next attempt to connect repeats a report that could not be written.
pub(crate) fn report(context: &SinkContext, report: LossReport) {
    if let (Some(writer), Some(lease)) = (&context.log.writer, &context.log.lease) {
        drop(writer.report_loss(lease.clone(), context.generation, report));
    }
}

/// Records for good that the events up to `last` may be lost. Delivery must not continue without them unless this succeeds.
#[doc(hidden)]
pub async fn record(context: &SinkContext, last: Seq) -> Result<(), Unavailable> {
    write(context, LossReport::Lost(last)).await
}

/// As [`record`], for every event that the outbox has settled.
#[doc(hidden)]
pub async fn record_settled(context: &SinkContext) -> Result<(), Unavailable> {
    write(context, LossReport::LostSettled).await
}

async fn write(context: &SinkContext, report: LossReport) -> Result<(), Unavailable> {
    let (Some(writer), Some(lease)) = (&context.log.writer, &context.log.lease) else { return Ok(()) };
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

/// The ledger of a destination that lacks what it confirmed in an earlier epoch.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct EarlierLoss {
    /// What it confirmed, by lane and generation.
    pub confirmed: Vec<(u32, i64, Seq)>,
    /// Its rows of that epoch, then those of the earlier ones.
    pub rows: Vec<LedgerRow>,
    /// Whether it has no row of the outbox, and the destination was not stopped. It is then taken for a new database, to which a copy
    /// may deliver.
    pub is_new: bool,
}

/// The lanes of which a ledger holds less than was confirmed, and what was.
pub fn behind(confirmed: &[(u32, i64, Seq)], rows: &[LedgerRow]) -> impl Iterator<Item = (LostLane, Seq)> {
    confirmed.iter().filter_map(|&(lane, generation, confirmed)| {
        let row = rows.iter().find(|row| (row.lane, row.generation) == (lane, generation));
        let remembered = row.map(|row| Seq(row.seq));
        (remembered.unwrap_or_default() < confirmed).then_some((LostLane { generation, lane, remembered }, confirmed))
    })
}

/// Compares the ledger with what was carried over.
pub async fn in_earlier_epoch(
    factory: &dyn SinkFactory,
    who: &LedgerOf,
    earlier: Option<&CarriedOver>,
    lineage: &Lineage,
) -> Result<Option<EarlierLoss>, Unavailable> {
    let Some(earlier) = earlier else { return Ok(None) };
    let Some(mut rows) = factory.ledger(&LedgerOf { epoch: earlier.epoch, ..who.clone() }).await? else {
        return Ok(None);
    };
    let confirmed = earlier.confirmed();
    if behind(&confirmed, &rows).next().is_none() {
        return Ok(None);
    }
    let own = factory.stamps(who).await?.unwrap_or_default();
    let epochs: BTreeSet<i64> = own.iter().map(|row| row.epoch).collect();
    // A lane's first row among these is its newest one. Positions after the end of an epoch were used again.
    for &epoch in epochs.range(..earlier.epoch).rev() {
        let found = factory.ledger(&LedgerOf { epoch, ..who.clone() }).await?.unwrap_or_default();
        rows.extend(found.into_iter().filter(|row| lineage.end_of(epoch).is_some_and(|end| row.seq <= end.head)));
    }
    let has_connected = epochs.iter().any(|epoch| (earlier.epoch + 1..=who.epoch).contains(epoch));
    if has_connected || behind(&confirmed, &rows).next().is_none() {
        return Ok(None);
    }
    let is_old = |row: &Stamp| row.epoch <= earlier.epoch;
    let mut is_known = earlier.was_stopped || own.iter().any(is_old);
    for former in &lineage.former_names {
        let rows = factory.stamps(&LedgerOf { destination: former.name.clone(), ..who.clone() }).await?;
        is_known |= rows.iter().flatten().any(is_old);
    }
    Ok(Some(EarlierLoss { confirmed, rows, is_new: !is_known }))
}

/// The earlier name under which the ledger has its rows, if it has none under the present one: it was restored from a backup that
/// is older than a rename.
pub async fn restored_name<'a>(
    factory: &dyn SinkFactory,
    who: &LedgerOf,
    former: &'a [FormerName],
) -> Result<Option<&'a FormerName>, Unavailable> {
    if former.is_empty() || factory.stamps(who).await?.is_none_or(|rows| !rows.is_empty()) {
        return Ok(None);
    }
    for former in former {
        let old = LedgerOf { destination: former.name.clone(), ..who.clone() };
        if factory.stamps(&old).await?.is_some_and(|rows| !rows.is_empty()) {
            return Ok(Some(former));
        }
    }
    Ok(None)
}

/// The watermarks of the newest epoch that has any, in order.
pub async fn watermarks(factory: &dyn SinkFactory, who: &LedgerOf) -> Result<Vec<Watermark>, Unavailable> {
    let newest = factory.stamps(who).await?.unwrap_or_default().iter().map(|row| row.epoch).max();
    let rows = factory.ledger(&LedgerOf { epoch: newest.unwrap_or(who.epoch), ..who.clone() }).await?;
    let mut marks: Vec<_> =
        rows.into_iter().flatten().map(|row| (row.generation, row.lane, row.seq, row.hash)).collect();
    marks.sort_unstable();
    Ok(marks)
}

/// Whether the rows under the destination's name are older than its [`Takeover`] of that name, and so another destination's.
pub async fn has_foreign_rows(
    factory: &dyn SinkFactory,
    who: &LedgerOf,
    takeover: Option<&Takeover>,
) -> Result<bool, Unavailable> {
    let Some(takeover) = takeover else { return Ok(false) };
    let newest = factory.stamps(who).await?.unwrap_or_default().iter().map(|row| row.generation).max();
    if newest.is_none_or(|generation| generation >= takeover.generation) {
        return Ok(false);
    }
    // Another lane may have connected since.
    let marks = watermarks(factory, who).await?;
    Ok(marks.iter().all(|mark| mark.0 < takeover.generation) && marks != takeover.rows)
}

/// The cause and the remedy of a stop for [foreign rows](has_foreign_rows).
#[must_use]
pub fn foreign_rows(destination: &str) -> (String, String) {
    let remedy = format!(
        "Restore a newer backup, run `litepost rewind {destination} --to SEQ --reapply` with the event after the newest one \
         that it has, or run `litepost skip {destination} --lost` to continue as it is"
    );
    let cause = "the destination may have lost data: it was restored from a backup older than its rename to a name that was \
        in use before";
    (cause.to_owned(), remedy)
}

/// Renames a ledger with a [`restored_name`] again, before a lane connects. Rows under a name that is in use may be another destination's.
pub(crate) async fn rename_restored(factory: &dyn SinkFactory, context: &SinkContext) -> Result<(), Unavailable> {
    let who = context.ledger_of();
    if has_foreign_rows(factory, &who, context.lineage().takeover.as_ref()).await? {
        let (cause, remedy) = foreign_rows(&context.destination);
        return Err(stopped(context, StopReason::ForeignLedger, &cause, &remedy));
    }
    match restored_name(factory, &who, &context.lineage().former_names).await? {
        Some(FormerName { name, is_reused: false }) => {
            factory.rename_ledger(&LedgerOf { destination: name.clone(), ..who }, &context.destination).await
        }
        _ => Ok(()),
    }
}

/// Stops a lane that is about to connect to a destination with such a loss. For a new database, it only records the loss.
pub(crate) async fn require_none_earlier(factory: &dyn SinkFactory, context: &SinkContext) -> Result<(), Unavailable> {
    let Some(earlier) = context.lineage().carried_over.as_ref().filter(|_| context.confirmed == 0) else {
        return Ok(());
    };
    let (origin, destination) = (context.origin.to_string(), context.destination.to_string());
    let who = LedgerOf { origin, epoch: context.epoch, destination };
    let found = in_earlier_epoch(factory, &who, Some(earlier), context.lineage()).await?;
    if found.as_ref().is_some_and(|found| found.is_new) {
        return record_settled(context).await;
    }
    match found.and_then(|loss| behind(&loss.confirmed, &loss.rows).min_by_key(|(lost, _)| lost.remembered)) {
        Some((lost, confirmed)) => Err(stop(context, confirmed, lost.remembered)),
        None => Ok(()),
    }
}

/// As [`stopped`], for a ledger that is at `remembered`.
#[must_use]
pub fn stop(context: &SinkContext, confirmed: Seq, remembered: Option<Seq>) -> Unavailable {
    let remembers = remembered.map_or("no position".into(), |seq| format!("position {seq}"));
    stop_for(
        context,
        &format!(
            "the destination has lost data: it acknowledged events up to position {confirmed}, but its ledger records \
             {remembers}"
        ),
    )
}

pub(crate) fn stop_for(context: &SinkContext, loss: &str) -> Unavailable {
    let cause = format!("{loss}. It may have been restored, replaced, or failed over to a lagging replica");
    stopped(context, StopReason::DestinationBehind, &cause, &remedy(&context.destination))
}

/// What an operator can do about a SQL destination that has lost data.
#[must_use]
pub fn remedy(destination: &str) -> String {
    format!(
        "Restore its data, run `litepost rewind {destination} --lost` to reapply the missing events, or run \
         `litepost skip {destination} --lost` to continue without them"
    )
}
