//! Checks that a drained destination still has what it confirmed: from here if possible, and otherwise through its relay.
//!
//! Invariant: a ledger that nobody has read is no success.

use std::time::Duration;

use litepost_core::HintScope;
use litepost_store::StoreError;
use litepost_store::breaker::BreakerState;
use litepost_store::operations::loss_check;
use litepost_store::status::{DestinationCondition, DestinationStatus};

use super::{CONNECT_EVERY, DrainCommand, problem_of};
use crate::commands::lost::{self, LossCheckOutcome};
use crate::failure::CommandError;
use crate::output::{self, harmless};
use crate::places::{self, OutboxSelection, SelectedOutbox};
use crate::{clock, replicas, report, store};

/// The time between two attempts to connect from here.
const RECONNECT_EVERY: Duration = Duration::from_secs(2);

/// Fails if the destination has lost events of one of `outboxes`, or if nobody can tell in the remaining time.
pub(super) fn require_none(
    command: &DrainCommand,
    selection: &OutboxSelection,
    outboxes: &[&SelectedOutbox],
    remaining_time: impl Fn() -> Duration,
) -> Result<(), CommandError> {
    let check = LossCheck { command, selection };
    let unchecked = check.check_directly(outboxes, &selection.scope)?;
    if !unchecked.is_empty() {
        check.wait_for_relay(unchecked, remaining_time, &selection.scope)?;
    }
    outboxes.iter().try_for_each(|outbox| lost::warn_of_earlier_loss(&outbox.location, &command.destination))
}

struct LossCheck<'a> {
    command: &'a DrainCommand,
    selection: &'a OutboxSelection,
}

impl<'a> LossCheck<'a> {
    /// Connects to the destination. Returns the outboxes whose ledger could not be read.
    fn check_directly(
        &self,
        outboxes: &[&'a SelectedOutbox],
        scope: &HintScope,
    ) -> Result<Vec<&'a SelectedOutbox>, CommandError> {
        let destination = &self.command.destination;
        let mut unchecked = Vec::new();
        for &outbox in outboxes {
            let location = &outbox.location;
            let has_ledger = lost::has_ledger(location, destination)?;
            let is_file = outbox.route(destination).is_some_and(|route| route.kind.name == "file");
            if !has_ledger && !is_file {
                continue;
            }

            match lost::check_for_loss(self.selection, outbox, destination)? {
                LossCheckOutcome::Lost(failure) if scope.has_several_outboxes => return Err(failure.about(location)),
                LossCheckOutcome::Lost(failure) => return Err(failure),
                LossCheckOutcome::Accepted(loss) => {
                    let prefix = output::outbox_prefix(location, scope.has_several_outboxes);
                    report::say(&format!("warning: {prefix}{}", harmless(&loss.about(location).render(scope))));
                }
                LossCheckOutcome::Unknown if has_ledger => unchecked.push(outbox),
                LossCheckOutcome::Intact | LossCheckOutcome::Unknown => {}
            }
        }
        Ok(unchecked)
    }

    /// Asks the relay for the check, and waits until it or a connection from here has made it for each outbox.
    fn wait_for_relay(
        &self,
        mut unchecked: Vec<&'a SelectedOutbox>,
        remaining_time: impl Fn() -> Duration,
        scope: &HintScope,
    ) -> Result<(), CommandError> {
        let DrainCommand { destination, hands, taking, .. } = self.command;
        if hands.dry_run {
            return Err(self.unchecked_error(&unchecked, "a dry run does not ask the relay", scope)?);
        }
        if self.has_status(&unchecked, |status| status.condition == DestinationCondition::Paused)? {
            return Err(self.unchecked_error(&unchecked, "no relay connects to it while it is paused", scope)?);
        }

        report::say(&format!("waiting for a relay to check {} for lost events", harmless(destination)));
        for outbox in &unchecked {
            let mut operator = hands.open(&outbox.location, *taking)?.patience(remaining_time().max(CONNECT_EVERY));
            match operator.request_loss_check(destination) {
                Err(StoreError::LaneHeld { .. }) => {
                    return Err(self.unchecked_error(&unchecked, "its relay has not answered in time", scope)?);
                }
                result => result.map_err(|error| CommandError::from(error).about(&outbox.location))?,
            }
        }

        let mut connected_at = clock::start();
        loop {
            std::thread::sleep(CONNECT_EVERY);
            unchecked.retain(|outbox| {
                let state = outbox.location.store().stored_state();
                state.and_then(|state| loss_check::is_requested(&*state, destination)).unwrap_or(true)
            });
            if connected_at.elapsed() >= RECONNECT_EVERY {
                unchecked = self.check_directly(&unchecked, scope)?;
                connected_at = clock::start();
            }
            if unchecked.is_empty() {
                return Ok(());
            }

            // The relay records a loss first, and then the stop that says how to recover from it.
            let is_late = remaining_time().is_zero();
            if (is_late || self.has_status(&unchecked, has_recorded_stop)?)
                && let Some(stop) =
                    problem_of(&places::locations(&unchecked), destination, DestinationCondition::Stopped, scope)?
            {
                let message = harmless(&format!("{destination}: {}", stop.statement()));
                return Err(CommandError::user(message, harmless(&stop.next_step)));
            }
            if is_late {
                return Err(self.unchecked_error(&unchecked, "no relay has reached it in time", scope)?);
            }
        }
    }

    fn has_status(
        &self,
        outboxes: &[&SelectedOutbox],
        predicate: impl Fn(&DestinationStatus) -> bool,
    ) -> Result<bool, CommandError> {
        for outbox in outboxes {
            let statuses = store::status(&outbox.location)?.destinations;
            if statuses.iter().any(|status| status.destination == self.command.destination && predicate(status)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn unchecked_error(
        &self,
        unchecked: &[&SelectedOutbox],
        reason: &str,
        scope: &HintScope,
    ) -> Result<CommandError, CommandError> {
        let destination = &self.command.destination;
        let locations = places::locations(unchecked);
        self.selection.warn_of_missing_connections("the destination cannot be checked from here");
        if let Some(outage) = problem_of(&locations, destination, DestinationCondition::Unavailable, scope)? {
            report::say(&harmless(&format!("{destination}: {}", outage.statement())));
        }

        let names: Vec<String> = locations.iter().map(ToString::to_string).collect();
        let files = if scope.has_several_outboxes {
            format!(" of {}", replicas::abbreviate_list(&names))
        } else {
            String::new()
        };
        Ok(CommandError::user(
            harmless(&format!(
                "{destination} was not checked for lost events{files}: this command cannot connect to it, and {reason}"
            )),
            "run this beside a relay that delivers, or with the destination's variables; --no-loss-check omits the check",
        ))
    }
}

/// Whether a relay has stored a stop, with its remedy.
fn has_recorded_stop(status: &DestinationStatus) -> bool {
    BreakerState::of(&status.state) == BreakerState::Stalled
        || status.error.as_ref().is_some_and(|error| error.stop.is_some())
}
