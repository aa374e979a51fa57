//! Asks a destination whether it has lost events that it had confirmed, which an idle relay may not have noticed yet.
//!
//! Invariant: nothing is changed, in the outbox or at the destination.

use litepost::{LedgerProblem, VerifyProblem};
use litepost_core::{DeliveryStop, Seq};
use litepost_relay::config::{Destination, LoadPurpose, OutboxFile};
use litepost_relay::remote::{self, RemoteLoss};
use litepost_relay::stores::OutboxLocation;
use litepost_store::ledger::LaneHistory;
use litepost_store::lineage::{self, OutboxLineage};
use litepost_store::routing::undelivered;

use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::output::harmless;
use crate::{operation_args, report, store};

pub(super) enum LossCheckOutcome {
    /// No loss was found.
    Intact,
    /// It cannot be asked from here.
    Unknown,
    /// It has lost events.
    Lost(CommandError),
    /// It has lost events, and its configuration lets delivery continue.
    Accepted(String),
}

/// Whether the destination keeps a ledger for this outbox.
pub(super) fn has_ledger(location: &OutboxLocation, destination: &str) -> Result<bool, CommandError> {
    let lanes = store::read(location, |snapshot| snapshot.cursors())?;
    Ok(lanes.iter().any(|lane| lane.destination == destination && lane.ledger))
}

/// Whether a configured outbox is the one at `location`, however their paths are spelled.
pub(super) fn is_at(outbox: &OutboxFile, location: &OutboxLocation) -> bool {
    let path = location.name();
    let is_same_file =
        || outbox.path.canonicalize().is_ok_and(|own| path.canonicalize().is_ok_and(|other| own == other));
    outbox.path == path || (outbox.path.file_name() == path.file_name() && is_same_file())
}

/// Asks `destination` about the events of the outbox at `location`.
pub(super) fn ask(
    place: &OutboxArgs,
    location: &OutboxLocation,
    destination: &str,
) -> Result<LossCheckOutcome, CommandError> {
    let Ok(loaded) = place.load(LoadPurpose::Deliver) else { return Ok(LossCheckOutcome::Unknown) };
    let (outboxes, name) = (loaded.outboxes(), harmless(destination));
    let Some(outbox) = outboxes.iter().find(|outbox| is_at(outbox, location)) else {
        return Ok(LossCheckOutcome::Unknown);
    };
    let Some((route, _)) = outbox.routes.iter().find(|(route, _)| *route.name == *destination) else {
        return Ok(LossCheckOutcome::Unknown);
    };
    Ok(match operation_args::asking(remote::lost(outbox, route))?? {
        RemoteLoss::NoLedger => match recheck(outbox, route)? {
            RecheckOutcome::Intact => LossCheckOutcome::Intact,
            RecheckOutcome::Unknown | RecheckOutcome::Failed(..) => LossCheckOutcome::Unknown,
            RecheckOutcome::Lost(_, loss) => match DeliveryStop::read(&loss) {
                Some(DeliveryStop { cause, remedy, .. }) => {
                    LossCheckOutcome::Lost(CommandError::user(harmless(&format!("{name}: {cause}")), harmless(remedy)))
                }
                None => LossCheckOutcome::Accepted(harmless(&format!("{name}: {loss}"))),
            },
        },
        RemoteLoss::Unreachable(_) => LossCheckOutcome::Unknown,
        RemoteLoss::Of(lost) if lost.is_empty() => LossCheckOutcome::Intact,
        RemoteLoss::Of(_) | RemoteLoss::TooOld => LossCheckOutcome::Lost(CommandError::user(
            format!("{name} has lost events that it had confirmed; it may have been restored from a backup"),
            format!("restore its data, or run `litepost rewind {name} --lost` or `litepost skip {name} --lost`"),
        )),
    })
}

/// Warns if the outbox records that `destination` has continued without some events.
pub(super) fn warn_of_earlier_loss(location: &OutboxLocation, destination: &str) -> Result<(), CommandError> {
    let last = location.store().stored_state().and_then(|state| undelivered::last_possibly_lost(&*state, destination));
    if let Some(last) = last.map_err(|error| CommandError::from(error).about(location))? {
        let name = harmless(destination);
        report::say(&format!(
            "warning: {location}: {name} lost data earlier, so events up to {last} may be missing there"
        ));
    }
    Ok(())
}

/// The finding for a destination that has stopped because the outbox lacks data. Only its relay can compare all of that.
pub(super) fn disputed(location: &OutboxLocation, destination: &str) -> Result<Option<VerifyProblem>, CommandError> {
    let lanes = store::read(location, |snapshot| snapshot.cursors())?;
    Ok(lanes.iter().filter(|cursor| cursor.destination == destination).find_map(|cursor| {
        let DeliveryStop { cause, remedy, .. } = lineage::dispute_of(cursor)?;
        let found = LedgerProblem::DataLost { cause: cause.to_owned(), remedy: remedy.to_owned() };
        Some(VerifyProblem::Ledger { destination: destination.to_owned(), lane: cursor.lane, found })
    }))
}

/// The result for a destination that is not a SQL database.
pub(super) enum RecheckOutcome {
    Intact,
    /// It was not asked.
    Unknown,
    /// The lane, and why the destination has not answered.
    Failed(u32, String),
    /// The lane, and the error that describes its loss.
    Lost(u32, String),
}

impl RecheckOutcome {
    /// The finding for `verify`.
    pub(super) fn problem(self, destination: &str) -> Option<VerifyProblem> {
        let (lane, found) = match self {
            Self::Intact | Self::Unknown => return None,
            Self::Failed(lane, error) => (lane, LedgerProblem::Unreachable { error }),
            Self::Lost(lane, loss) => {
                let rewind =
                    format!("run `litepost rewind {destination} --to SEQ --reapply` with the first missing event");
                let (cause, remedy) =
                    DeliveryStop::read(&loss).map_or((&*loss, &*rewind), |stop| (stop.cause, stop.remedy));
                (lane, LedgerProblem::DataLost { cause: cause.to_owned(), remedy: remedy.to_owned() })
            }
        };
        Some(VerifyProblem::Ledger { destination: destination.to_owned(), lane, found })
    }
}

/// Asks a destination that is not a SQL database, as each of its idle lanes would.
pub(super) fn recheck(outbox: &OutboxFile, route: &Destination) -> Result<RecheckOutcome, CommandError> {
    let mut lanes = store::read(&outbox.location(), |snapshot| LaneHistory::read(snapshot, &route.name))?.confirmed();
    let mut context = super::check::context(route, std::slice::from_ref(outbox));
    // The outbox could not be read just now, so the context names another one.
    if context.epoch == 0 {
        return Ok(RecheckOutcome::Unknown);
    }
    if lanes.is_empty() {
        lanes.push((0, context.generation, Seq::ZERO));
    }
    let location = outbox.location();
    let lineage = location.store().stored_state().and_then(|state| OutboxLineage::read(&*state, &route.name));
    context.set_lineage(lineage.map_err(|error| CommandError::from(error).about(&location))?);
    operation_args::asking(async {
        for (lane, generation, confirmed) in lanes {
            (context.lane.index, context.generation, context.confirmed) = (lane, generation, confirmed.0);
            match route.factory.recheck(&context).await {
                Ok(None) => {}
                Ok(Some(loss)) if route.factory.remembers() || DeliveryStop::read(&loss.message).is_some() => {
                    return RecheckOutcome::Lost(lane, loss.message);
                }
                Ok(Some(error)) | Err(error) => return RecheckOutcome::Failed(lane, error.message),
            }
        }
        RecheckOutcome::Intact
    })
}
