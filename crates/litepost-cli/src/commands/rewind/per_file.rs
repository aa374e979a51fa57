//! Decides what a rewind does in each file, and does it there.
//!
//! Invariant: with `--to`, no table of a `db_dir` is changed if one of them would be refused.

use litepost_core::{HintScope, Seq, hint};
use litepost_relay::remote::{self, RemoteLoss};
use litepost_relay::stores::OutboxLocation;
use litepost_store::StoreError;
use litepost_store::operations::{DestinationLoss, Operation, OperationOutcome, RewindReport, RewindTo};

use super::RewindCommand;
use crate::commands::lost;
use crate::failure::CommandError;
use crate::file_loop::NotDone;
use crate::output::harmless;
use crate::places::{OutboxSelection, SelectedOutbox};
use crate::{operation_args, report, store};

/// A rewind whose files and target are known.
pub(super) struct Rewind<'a> {
    pub(super) command: &'a RewindCommand,
    pub(super) selection: &'a OutboxSelection,
    pub(super) to: Option<RewindTo>,
    pub(super) is_several: bool,
    /// Whether the configuration delivers any of the files to the destination.
    pub(super) is_routed: bool,
}

impl Rewind<'_> {
    /// Fails if a table of a `db_dir` cannot be rewound, because the others' statements would then be sent without its
    /// own. `--lost` makes no such plan: it can be repeated, and the earlier tables must be recovered first.
    pub(super) fn check_tables(&self, outboxes: &[&SelectedOutbox]) -> Result<(), CommandError> {
        let RewindCommand { destination, hands: audit, taking: handover, .. } = self.command;
        for file in self.selection.unreadable_beside(outboxes) {
            let mut routes = file.configured.iter().filter(|file| file.table.is_some()).flat_map(|file| &file.routes);
            if routes.any(|(route, _)| *route.name == **destination) {
                return Err(CommandError::user(file.error.to_string(), file.error.hint()).about(&file.path));
            }
        }

        let Some(to) = self.to.filter(|_| self.is_several && !self.command.lost) else { return Ok(()) };
        for outbox in outboxes.iter().filter(|outbox| outbox.is_table()) {
            match self.require_work(outbox) {
                Ok(()) => audit
                    .open(&outbox.location, *handover)?
                    .reapply(self.command.reapply)
                    .check_rewind(destination, to)
                    .map_err(|error| nothing_rewound_error(error, &outbox.location))?,
                Err(NotDone::Skipped(_) | NotDone::Interrupted) => {}
                Err(NotDone::Failed(failure) | NotDone::FailsEverywhere(failure)) => return Err(failure),
            }
        }
        Ok(())
    }

    /// Skips one of several files if the destination no longer takes it, or if it has no event since the time.
    fn require_work(&self, outbox: &SelectedOutbox) -> Result<(), NotDone> {
        if !self.is_several {
            return Ok(());
        }

        // A file keeps its cursors after its table has moved to another destination.
        let has_moved = self.is_routed && outbox.route(&self.command.destination).is_none();
        let is_quiet = match self.to {
            Some(RewindTo::Time(time)) if !has_moved => {
                store::read(&outbox.location, |snapshot| snapshot.first_since(time, Seq::ZERO))?.is_none()
            }
            _ => false,
        };
        if has_moved || is_quiet { Err(NotDone::Skipped(self.nothing_to_do_error())) } else { Ok(()) }
    }

    fn nothing_to_do_error(&self) -> CommandError {
        if self.to.is_some() {
            return CommandError::user("no event in the log was written at or after that time", "give an earlier time");
        }
        let message = format!("no data loss was detected at {}", harmless(&self.command.destination));
        CommandError::user(message, hint!("run `litepost status` to see why the destination is stalled"))
    }

    pub(super) fn run_in(
        &self,
        outbox: &SelectedOutbox,
        mut on_rewound: impl FnMut(RewindReport),
        scope: &HintScope,
    ) -> Result<(), NotDone> {
        let RewindCommand { destination, hands: audit, taking: handover, reapply, .. } = self.command;
        let location = &outbox.location;
        self.require_work(outbox)?;

        let operation = match self.to {
            Some(to) if !self.command.lost => {
                Operation::Rewind { destination: destination.clone(), to, reapply: *reapply }
            }
            from => {
                let loss = self.ask_for_loss(outbox, scope)?;
                if self.is_several && loss.is_empty() {
                    // The outbox can know of a loss that the ledger does not show, so the operation's preview decides.
                    let preview = audit.open(location, *handover)?.dry_run(true).reapply_lost(destination, &loss, from);
                    if let Err(refusal @ StoreError::Refused { .. }) = preview {
                        return Err(NotDone::Skipped(refusal.into()));
                    }
                }
                Operation::ReapplyLost { destination: destination.clone(), lost: loss, from }
            }
        };

        let oldest_seq = store::read(location, |snapshot| snapshot.bounds())?.map(|(oldest_seq, _)| oldest_seq);
        let result = audit.run(outbox, *handover, &operation, |outcome| {
            let OperationOutcome::Rewound(rewound) = outcome else { return };
            on_rewound(rewound);
            if matches!(self.to, Some(RewindTo::Time(_))) && Some(rewound.first) == oldest_seq && rewound.first > Seq(1)
            {
                warn_of_pruned_events(location, rewound.first);
            }
        });
        match result {
            Ok(()) if self.command.lost => Ok(lost::warn_of_earlier_loss(location, destination)?),
            // A ledger needs `--reapply` in every file.
            Err(failure)
                if !(self.command.lost || *reapply) && matches!(lost::has_ledger(location, destination), Ok(true)) =>
            {
                Err(NotDone::FailsEverywhere(failure))
            }
            Err(failure) => Err(with_remedy_for_pruning(failure, outbox, &operation).into()),
            Ok(()) => Ok(()),
        }
    }

    /// What the destination says that it has lost of the events of `outbox`.
    fn ask_for_loss(&self, outbox: &SelectedOutbox, scope: &HintScope) -> Result<DestinationLoss, NotDone> {
        let name = harmless(&self.command.destination);
        let location = &outbox.location;
        let route =
            self.selection.connect_route(outbox, &self.command.destination).map_err(NotDone::FailsEverywhere)?;
        let Some((file, route)) = route else {
            return Err(NotDone::FailsEverywhere(CommandError::user(
                format!("the connection settings of {name} are unknown"),
                "name the configuration that delivers to it, with --config FILE",
            )));
        };

        let by_number = hint!(
            "use --to SEQ --reapply with the event after the newest one that it has, or `litepost skip {name} --lost` if there is none"
        );
        let by_number = by_number.about(location);
        match operation_args::asking(remote::lost(file, route))?
            .map_err(|error| CommandError::from(error).about(location))?
        {
            RemoteLoss::Of(lost) => Ok(lost),
            RemoteLoss::NoLedger => Err(NotDone::FailsEverywhere(CommandError::user(
                format!("{name} has no ledger to compare with"),
                by_number,
            ))),
            RemoteLoss::TooOld => Err(NotDone::Failed(CommandError::user(
                format!("{name} was restored from a backup older than its current lane assignment, name or history"),
                by_number,
            ))),
            RemoteLoss::Unreachable(why) => Err(NotDone::FailsEverywhere(CommandError::user(
                format!("cannot query {name}: {}", harmless(&why.render(scope))),
                hint!("run `litepost check --connect` to test the destinations"),
            ))),
        }
    }
}

/// Replaces the hint of a refused `--lost` with the one that `status` gives, if lost events are pruned.
fn with_remedy_for_pruning(failure: CommandError, outbox: &SelectedOutbox, operation: &Operation) -> CommandError {
    let (Some(file), Operation::ReapplyLost { destination, lost, from: None }) = (&outbox.configured, operation) else {
        return failure;
    };
    match (failure, remote::pruned_loss_remedy(file, destination, lost)) {
        (CommandError::User { message, .. }, Ok(Some(remedy))) => {
            CommandError::user(message, remedy.about(&outbox.location))
        }
        (failure, _) => failure,
    }
}

fn nothing_rewound_error(error: StoreError, location: &OutboxLocation) -> CommandError {
    report::say("no table was rewound, because one of them cannot be");
    CommandError::from(error).about(location)
}

fn warn_of_pruned_events(location: &OutboxLocation, oldest_seq: Seq) {
    report::say(&format!(
        "warning: {}: the events before {oldest_seq} have been pruned, so those written since that time cannot all be \
         sent again\n  hint: raise `retain` or `retain_rows` to keep more in future",
        harmless(&location.to_string())
    ));
}
