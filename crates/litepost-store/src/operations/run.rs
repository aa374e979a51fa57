//! Runs an [`Operation`]: the one entry point of the command line and the HTTP API.

use super::replay::missing;
use super::{
    DeadLetters, EditReport, NewBody, Operation, OperationError, OperationOutcome, Operator, RewindReport, RewindTo,
};
use crate::StoreError;
use crate::browse::DeadSelection;
use crate::dead::{self, DeadFilter};

impl Operator {
    /// Validates and runs `operation`. `each` receives its outcome, or one for each chunk as soon as that is committed; after a
    /// success it has been called at least once.
    pub fn run(&mut self, operation: &Operation, each: impl FnMut(OperationOutcome)) -> Result<(), OperationError> {
        self.run_selected(operation, &DeadFilter::default(), each).map(drop)
    }

    /// As [`Operator::run`]. A replay or an edit in order takes only the dead letters with the ids, topic, type, reason, error code
    /// and times of `selection`, and returns how many stay open in the groups that it releases. Other operations return 0.
    pub fn run_selected(
        &mut self,
        operation: &Operation,
        selection: &DeadFilter,
        mut each: impl FnMut(OperationOutcome),
    ) -> Result<usize, OperationError> {
        operation.validate()?;

        let mut left_open = 0;
        let outcome = match operation {
            Operation::Replay { letters, interval } => match self.select(letters)? {
                Some(filter) => {
                    self.replay_each(&filter, *interval, |chunk| each(OperationOutcome::Replayed(chunk)))?;
                    return Ok(0);
                }
                None => OperationOutcome::Replayed(Vec::new()),
            },
            Operation::ReplayInOrder { destination, scope } => {
                let replay = self.replay_scope_in_order(destination, scope, selection)?;
                left_open = replay.left_open;
                OperationOutcome::ReplayedInOrder(replay.report)
            }
            Operation::Edit { dead_id, body, in_order } => {
                let (report, left_by_edit) = self.edit(*dead_id, body, in_order.then_some(selection))?;
                left_open = left_by_edit;
                OperationOutcome::Edited(Box::new(report))
            }
            Operation::Discard { letters } => match self.select(letters)? {
                Some(filter) => {
                    self.discard_each(&filter, |chunk| each(OperationOutcome::Discarded(chunk)))?;
                    return Ok(0);
                }
                None => OperationOutcome::Discarded(Vec::new()),
            },
            Operation::Purge { filter, older_than_ms } => OperationOutcome::Purged(self.purge(filter, *older_than_ms)?),
            Operation::Pause { destination, scope } => OperationOutcome::Paused(self.pause(destination, scope)?),
            Operation::Resume { destination, scope } => OperationOutcome::Resumed(self.resume(destination, scope)?),
            Operation::Retry { destination, key, seq } => {
                OperationOutcome::Retried(self.retry_only(destination, key.as_deref(), *seq)?)
            }
            Operation::Skip { destination, seqs, scope, up_to, .. } if seqs.is_empty() => {
                self.skip_each(destination, scope, *up_to, |chunk| each(OperationOutcome::Skipped(chunk)))?;
                return Ok(0);
            }
            Operation::Skip { destination, seqs, .. } => OperationOutcome::Skipped(self.skip(destination, seqs)?),
            Operation::Cancel { cancellation } => OperationOutcome::Cancelled(self.cancel(cancellation)?),
            Operation::RunRecurring { occurrence } => {
                OperationOutcome::Enqueued(Box::new(occurrence.clone()), self.run_recurring(occurrence)?)
            }
            Operation::AcceptHoles { destination } => OperationOutcome::HolesAccepted(self.accept_holes(destination)?),
            Operation::AcceptLoss { destination } => OperationOutcome::LossAccepted(self.accept_loss(destination)?),
            Operation::Rewind { destination, to, reapply } => {
                OperationOutcome::Rewound(self.rewind_with(destination, *to, *reapply)?)
            }
            Operation::ReapplyLost { destination, lost, from } => {
                OperationOutcome::Rewound(self.reapply_lost(destination, lost, *from)?)
            }
            Operation::Forget { destination } => OperationOutcome::Forgotten(self.forget(destination)?),
            Operation::Adopt { in_place } => self.adopt_once(*in_place)?,
            Operation::FastForward { destination, to, in_place } => {
                // Once a relay has resumed, the log ends with events that were committed after the failover.
                self.require_copy(*in_place, to.is_some())?;
                OperationOutcome::Adopted(self.fast_forward(destination.as_deref(), *to)?)
            }
        };
        each(outcome);
        Ok(left_open)
    }

    fn rewind_with(&mut self, destination: &str, to: RewindTo, reapply: bool) -> Result<RewindReport, StoreError> {
        let before = std::mem::replace(&mut self.reapply, reapply);
        let rewound = self.rewind(destination, to);
        self.reapply = before;
        rewound
    }

    /// A failover script may run twice, or on every host.
    fn adopt_once(&mut self, in_place: bool) -> Result<OperationOutcome, OperationError> {
        let is_disputed = self.read(|state| {
            let is_failing = state.cursors()?.iter().any(|lane| lane.state_error.is_some());
            Ok(is_failing && self.admin.disputed_epoch()? >= state.identity()?.epoch)
        })?;
        match self.require_copy(in_place || is_disputed, true) {
            Ok(()) => Ok(OperationOutcome::Adopted(self.adopt()?)),
            Err(OperationError::NotACopy) if self.read(|state| state.term())? > 0 => {
                let epoch = self.read(|state| state.identity())?.epoch;
                Ok(OperationOutcome::AlreadyAdopted(super::EpochChangeReport { epoch, lanes: Vec::new() }))
            }
            Err(error) => Err(error),
        }
    }

    /// `None` for an empty group, because a filter without ids would select everything.
    fn select(&self, letters: &DeadLetters) -> Result<Option<DeadFilter>, StoreError> {
        if letters.same_error_as.is_none() {
            return Ok(Some(letters.filter.clone()));
        }
        let filter = DeadFilter { done: Some(false), ..letters.filter.clone() };
        let selection = DeadSelection { filter, same_error_as: letters.same_error_as };
        let ids = self.read(|state| selection.oldest_ids(state))?;
        Ok((!ids.is_empty()).then_some(DeadFilter { ids, ..selection.filter }))
    }

    /// With a `selection` the edit is in order, and also returns the number of dead letters that stay open.
    fn edit(
        &mut self,
        dead_id: i64,
        body: &NewBody,
        selection: Option<&DeadFilter>,
    ) -> Result<(EditReport, usize), OperationError> {
        let old = self.read(|state| dead::show(state, dead_id))?.ok_or(OperationError::UnknownDeadLetter(dead_id))?;
        let payload = body.payload.clone().filter(|new| *new != old.payload);
        if payload.is_none() && body.headers.as_ref().is_none_or(|new| *new == old.headers) {
            return Err(OperationError::Unchanged);
        }
        let body = NewBody { payload, headers: body.headers.clone() };

        let replay = selection.map(|selection| self.edit_in_order(&old.summary, &body, selection)).transpose()?;
        let left_open = replay.as_ref().map_or(0, |replay| replay.left_open);
        let in_order = replay.map(|replay| replay.report);
        let replayed = match &in_order {
            Some(all) => {
                all.replayed.iter().find(|one| one.dead_id == dead_id).ok_or_else(|| missing(dead_id))?.clone()
            }
            None => self.replay_edited(dead_id, &body)?,
        };

        let payload = Some(old.payload).zip(body.payload);
        let headers = Some(old.headers).zip(body.headers);
        Ok((EditReport { replayed, in_order, payload, headers }, left_open))
    }

    fn require_copy(&self, in_place: bool, or_failover: bool) -> Result<(), OperationError> {
        if in_place || self.read(|state| Ok(!state.is_original()? || (or_failover && state.has_failed_over()?)))? {
            return Ok(());
        }
        Err(OperationError::NotACopy)
    }
}
