//! Asks a destination whether it has lost events that it had confirmed, which an idle relay may not have noticed yet.
//!
//! Invariant: nothing is changed, in the outbox or at the destination.

use std::sync::Arc;

use litepost_core::{Hint, HintScope, Seq, hint};
use litepost_relay::config::{Destination, OutboxFile};
use litepost_relay::remote::{self, RemoteLoss};
use litepost_relay::stores::OutboxLocation;
use litepost_store::LaneError;
use litepost_store::ledger::LaneHistory;
use litepost_store::lineage::{self, OutboxLineage};
use litepost_store::routing::undelivered;
use litepost_store::verify::{LedgerProblem, VerifyProblem};

use crate::failure::CommandError;
use crate::output::harmless;
use crate::places::{OutboxSelection, SelectedOutbox};
use crate::{operation_args, report, store};

pub(super) enum LossCheckOutcome {
    /// No loss was found.
    Intact,
    /// It cannot be asked from here.
    Unknown,
    /// It has lost events.
    Lost(CommandError),
    /// It has lost events, and its configuration lets delivery continue.
    Accepted(Hint),
}

/// Whether the destination keeps a ledger for this outbox.
pub(super) fn has_ledger(location: &OutboxLocation, destination: &str) -> Result<bool, CommandError> {
    let lanes = store::read(location, |snapshot| snapshot.cursors())?;
    Ok(lanes.iter().any(|lane| lane.destination == destination && lane.ledger))
}

/// Connects to the destination, and asks whether it has lost confirmed events of an outbox.
pub(super) fn check_for_loss(
    selection: &OutboxSelection,
    selected: &SelectedOutbox,
    destination_name: &str,
) -> Result<LossCheckOutcome, CommandError> {
    // A configuration that has failed to load would only be loaded again, for an error that is not shown here.
    let route = selection.settings().and_then(|_| selection.connect_route(selected, destination_name).ok().flatten());
    let Some((outbox, destination)) = route else { return Ok(LossCheckOutcome::Unknown) };
    let name = harmless(destination_name);

    // `asking` blocks on the future. The outer error is the runtime's, and the inner one the store's.
    let ledger_loss = operation_args::asking(remote::lost(outbox, destination))??;
    Ok(match ledger_loss {
        RemoteLoss::NoLedger => match recheck_destination(outbox, destination)? {
            RecheckOutcome::Intact => LossCheckOutcome::Intact,
            RecheckOutcome::Unknown | RecheckOutcome::Failed(..) => LossCheckOutcome::Unknown,
            RecheckOutcome::Lost(_, LaneError { cause, stop: Some(stop), .. }) => {
                let message = hint!("{name}: {cause}").render(&selection.scope);
                LossCheckOutcome::Lost(CommandError::user(harmless(&message), stop.remedy))
            }
            // The configuration lets delivery continue.
            RecheckOutcome::Lost(_, loss) => LossCheckOutcome::Accepted(hint!("{name}: {}", loss.cause)),
        },
        RemoteLoss::Unreachable(_) => LossCheckOutcome::Unknown,
        // `Of` has the events that the ledger lacks. A `TooOld` ledger predates all that the outbox knows of its lanes.
        RemoteLoss::Of(loss) if loss.is_empty() => LossCheckOutcome::Intact,
        RemoteLoss::Of(loss) => describe_loss(&name, remote::pruned_loss_remedy(outbox, destination_name, &loss)?),
        RemoteLoss::TooOld => describe_loss(&name, None),
    })
}

fn describe_loss(name: &str, pruned_remedy: Option<Hint>) -> LossCheckOutcome {
    let remedy = pruned_remedy.unwrap_or_else(|| {
        hint!("restore its data, or run `litepost rewind {name} --lost` or `litepost skip {name} --lost`")
    });
    LossCheckOutcome::Lost(CommandError::user(
        format!("{name} has lost events that it had confirmed; it may have been restored from a backup"),
        remedy,
    ))
}

/// The destination that `problem` is about, if it is one of lost data.
pub(super) fn destination_of_loss(problem: &VerifyProblem) -> Option<&str> {
    match problem {
        VerifyProblem::Ledger {
            destination,
            found: LedgerProblem::TargetBehind { .. } | LedgerProblem::DataLost { .. },
            ..
        } => Some(destination),
        _ => None,
    }
}

/// Asks a destination what it has lost, and returns the remedy if some of those events are pruned.
pub(super) fn find_pruned_remedy(outbox: &OutboxFile, destination: &Destination) -> Result<Option<Hint>, CommandError> {
    let RemoteLoss::Of(loss) = operation_args::asking(remote::lost(outbox, destination))?? else { return Ok(None) };
    Ok(remote::pruned_loss_remedy(outbox, &destination.name, &loss)?)
}

/// Warns if the outbox records that `destination` has continued without some events.
pub(super) fn warn_of_earlier_loss(location: &OutboxLocation, destination: &str) -> Result<(), CommandError> {
    let last_lost_seq =
        location.store().stored_state().and_then(|state| undelivered::last_possibly_lost(&*state, destination));
    if let Some(last_lost_seq) = last_lost_seq.map_err(|error| CommandError::from(error).about(location))? {
        let name = harmless(destination);
        report::say(&format!(
            "warning: {location}: {name} lost data earlier, so events up to {last_lost_seq} may be missing there"
        ));
    }
    Ok(())
}

/// Finds a dispute: a lane of `destination` has stopped because the outbox lacks data, and waits for `litepost adopt`.
/// Only a relay can make that comparison in full, so this reads the stop that it has stored with the lane's cursor.
pub(super) fn find_dispute(
    location: &OutboxLocation,
    destination: &str,
    scope: &HintScope,
) -> Result<Option<VerifyProblem>, CommandError> {
    let lanes = store::read(location, |snapshot| snapshot.cursors())?;
    Ok(lanes.iter().filter(|cursor| cursor.destination == destination).find_map(|cursor| {
        let LaneError { cause, stop, .. } = lineage::dispute_of(cursor)?;
        let problem = LedgerProblem::DataLost { cause: cause.render(scope), remedy: stop?.remedy };
        Some(VerifyProblem::Ledger { destination: destination.to_owned(), lane: cursor.lane, found: problem })
    }))
}

/// The result for a destination that is not a SQL database.
pub(super) enum RecheckOutcome {
    Intact,
    /// It was not asked.
    Unknown,
    /// The lane, and why the destination has not answered.
    Failed(u32, LaneError),
    /// The lane, and the error that describes its loss.
    Lost(u32, LaneError),
}

impl RecheckOutcome {
    /// Converts a destination's loss, or its failure to answer, into a problem for `litepost verify`.
    pub(super) fn into_problem(self, destination: &str, scope: &HintScope) -> Option<VerifyProblem> {
        let (lane, problem) = match self {
            Self::Intact | Self::Unknown => return None,
            Self::Failed(lane, error) => (lane, LedgerProblem::Unreachable { error: error.render(scope) }),
            Self::Lost(lane, LaneError { cause, stop, .. }) => {
                let default_remedy =
                    hint!("run `litepost rewind {destination} --to SEQ --reapply` with the first missing event");
                let remedy = stop.map_or(default_remedy, |stop| stop.remedy);
                (lane, LedgerProblem::DataLost { cause: cause.render(scope), remedy })
            }
        };
        Some(VerifyProblem::Ledger { destination: destination.to_owned(), lane, found: problem })
    }
}

/// Asks a destination that is not a SQL database whether it still has what it confirmed, as each of its idle lanes
/// would. Returns the first loss or failure.
pub(super) fn recheck_destination(
    outbox: &OutboxFile,
    destination: &Destination,
) -> Result<RecheckOutcome, CommandError> {
    let mut confirmed_positions =
        store::read(&outbox.location, |snapshot| LaneHistory::read(snapshot, &destination.name))?.confirmed();
    let mut context = super::check::context(destination, std::slice::from_ref(outbox));
    // The sink's context gets a placeholder origin and epoch if the outbox could not be read just now.
    let is_placeholder_context = context.epoch == 0;
    if is_placeholder_context {
        return Ok(RecheckOutcome::Unknown);
    }
    // Ask once even if nothing was confirmed yet.
    if confirmed_positions.is_empty() {
        let first_lane = 0;
        confirmed_positions.push((first_lane, context.generation, Seq::ZERO));
    }

    let location = outbox.location.clone();
    let lineage = location.store().stored_state().and_then(|state| OutboxLineage::read(&*state, &destination.name));
    context.lineage = Arc::new(lineage.map_err(|error| CommandError::from(error).about(&location))?);

    // `asking` blocks on the future.
    operation_args::asking(async {
        for (lane, generation, Seq(confirmed_seq)) in confirmed_positions {
            context.lane.index = lane;
            context.generation = generation;
            context.confirmed = confirmed_seq;

            match destination.factory.recheck(&context).await {
                Ok(None) => {}
                // The error is a loss if the destination records what it has received, or if it stops delivery.
                Ok(Some(loss)) if destination.factory.capabilities().remembers || loss.stop.is_some() => {
                    return RecheckOutcome::Lost(lane, loss.into());
                }
                Ok(Some(error)) | Err(error) => return RecheckOutcome::Failed(lane, error.into()),
            }
        }
        RecheckOutcome::Intact
    })
}
