//! Asks a destination whether it has lost events that it had confirmed, which an idle relay may not have noticed yet.
//!
//! Invariant: nothing is changed, in the outbox or at the destination.

use litepost_core::Unavailable;
use litepost_relay::config::{Destination, OutboxFile, Purpose};
use litepost_relay::remote::{self, Loss};
use litepost_relay::stores::Location;
use litepost_store::ledger::LaneHistory;

use crate::args::Where;
use crate::failure::Failure;
use crate::output::harmless;
use crate::{hands, store};

/// What a destination has answered.
pub(super) enum Answer {
    /// No loss was found.
    Intact,
    /// It cannot be asked from here.
    Unknown,
    /// It has lost events.
    Lost(Failure),
}

/// Whether the destination keeps a ledger for this outbox.
pub(super) fn has_ledger(location: &Location, destination: &str) -> Result<bool, Failure> {
    let lanes = store::read(location, |snapshot| snapshot.cursors())?;
    Ok(lanes.iter().any(|lane| lane.destination == destination && lane.ledger))
}

/// Asks `destination` about the events of the outbox at `location`.
pub(super) fn ask(place: &Where, location: &Location, destination: &str) -> Result<Answer, Failure> {
    let Ok(loaded) = place.load(Purpose::Deliver) else { return Ok(Answer::Unknown) };
    let (outboxes, name) = (loaded.outboxes(), harmless(destination));
    let Some(outbox) = outboxes.iter().find(|outbox| outbox.path == location.name()) else {
        return Ok(Answer::Unknown);
    };
    let Some((route, _)) = outbox.routes.iter().find(|(route, _)| *route.name == *destination) else {
        return Ok(Answer::Unknown);
    };
    Ok(match hands::asking(remote::lost(outbox, route))?? {
        Loss::NoLedger => recheck(outbox, route)?,
        Loss::Unreachable(_) => Answer::Unknown,
        Loss::Of(lost) if lost.lanes.is_empty() => Answer::Intact,
        Loss::Of(_) | Loss::TooOld => Answer::Lost(Failure::user(
            format!("{name} has lost events that it had confirmed; it may have been restored from a backup"),
            format!("restore its data, or run `litepost rewind {name} --lost` or `litepost skip {name} --lost`"),
        )),
    })
}

/// Asks a destination that is not a SQL database, as each of its idle lanes would.
fn recheck(outbox: &OutboxFile, route: &Destination) -> Result<Answer, Failure> {
    let mut lanes = store::read(&outbox.location(), |snapshot| LaneHistory::read(snapshot, &route.name))?.confirmed();
    if lanes.is_empty() {
        lanes.push(Default::default());
    }
    let mut context = super::check::context(route, std::slice::from_ref(outbox));
    // The outbox could not be read just now, so the context names another one.
    if context.epoch == 0 {
        return Ok(Answer::Unknown);
    }
    hands::asking(async {
        for (lane, generation, confirmed) in lanes {
            (context.lane.index, context.generation, context.confirmed) = (lane, generation, confirmed.0);
            match route.factory.recheck(&context).await {
                Ok(None) => {}
                Ok(Some(loss)) => {
                    let Some((cause, remedy)) = Unavailable::split_stop(&loss.message) else { return Answer::Unknown };
                    return Answer::Lost(Failure::user(
                        harmless(&format!("{}: {cause}", route.name)),
                        harmless(remedy),
                    ));
                }
                Err(_) => return Answer::Unknown,
            }
        }
        Answer::Intact
    })
}
