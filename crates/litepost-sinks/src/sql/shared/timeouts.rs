//! Tells a statement that always times out from a database that is slow.
//!
//! One per destination, kept by its factory, because a timeout ends the connection. The events of a transaction that timed out
//! are sent one by one, unless that is too slow. One that times out alone is a suspect, and its next attempt is a trial: the statement is stopped shortly
//! before the relay would give up, and lock waits fail early with an error of their own. Invariant: an event is rejected only
//! when its trial cannot commit, so the ledger never holds a rejected event.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use litepost_core::{EventRef, Ordering, Rejection, RetryHint, Seq, line_hash as group_hash};
use parking_lot::{Mutex, MutexGuard};

use crate::sink::SinkContext;

/// The error code of a statement that was stopped in its trial.
const TRIAL_TIMEOUT_CODE: &str = "statement_timeout";
/// Events remembered before all are forgotten.
const TRACKED_EVENTS_MAX: usize = 16_384;
/// Trials that cost no attempt unless another event is applied. They give the other keys a turn.
const FREE_TRIALS: u32 = 2;

/// How long a statement may run in a trial. The rest of `deadline` is for the rollback and for checking the server.
pub(crate) fn trial_limit(deadline: Duration) -> Duration {
    deadline * 4 / 5
}

/// What a session answers for a statement that it stopped or abandoned at `limit`, and that cannot commit.
pub(crate) fn stopped(limit: Duration, cause: &str) -> Rejection {
    Rejection::hold(TRIAL_TIMEOUT_CODE, format!("the statement was stopped after {} ms: {cause}", limit.as_millis()))
}

/// Whether [`stopped`] made the rejection.
pub(crate) fn was_stopped(rejection: &Rejection) -> bool {
    rejection.code == TRIAL_TIMEOUT_CODE
}

/// The timeouts of one destination.
#[derive(Clone, Debug, Default)]
pub(crate) struct TimeoutTracker(Arc<Mutex<TimeoutState>>);

#[derive(Debug, Default)]
struct TimeoutState {
    /// Events that timed out, by outbox file and position.
    timed_out_events: HashMap<(Arc<str>, Seq), EventTimeouts>,
    /// Transactions that applied events.
    total_commits: u64,
    /// Trials that ended at the limit.
    total_trials: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct EventTimeouts {
    group: u64,
    /// Whether it timed out alone.
    is_suspect: bool,
    /// [`TimeoutState::total_commits`] when it timed out.
    commits_at_timeout: u64,
    trials: u32,
    /// [`TimeoutState::total_trials`] at its last trial.
    last_trial: u64,
    /// Whether a trial has cost it an attempt.
    is_charged: bool,
}

impl TimeoutTracker {
    /// The view of one lane.
    pub(crate) fn of(&self, context: &SinkContext) -> LaneTimeouts {
        LaneTimeouts { tracker: self.clone(), origin: Arc::clone(&context.origin), ordering: context.ordering }
    }
}

/// The timeouts of a destination, for the events of one outbox file.
#[derive(Clone, Debug)]
pub(crate) struct LaneTimeouts {
    tracker: TimeoutTracker,
    origin: Arc<str>,
    ordering: Ordering,
}

impl LaneTimeouts {
    fn lock_state(&self) -> MutexGuard<'_, TimeoutState> {
        let TimeoutTracker(state) = &self.tracker;
        state.lock()
    }

    fn event_key(&self, event: &EventRef) -> (Arc<str>, Seq) {
        (Arc::clone(&self.origin), event.seq)
    }

    fn history_of(&self, event: &EventRef) -> Option<EventTimeouts> {
        self.lock_state().timed_out_events.get(&self.event_key(event)).copied()
    }

    /// Whether the event was in a transaction that timed out.
    pub(crate) fn goes_alone(&self, event: &EventRef) -> bool {
        self.history_of(event).is_some()
    }

    /// Whether the event's next attempt is a trial.
    pub(crate) fn is_suspect(&self, event: &EventRef) -> bool {
        self.history_of(event).is_some_and(|history| history.is_suspect)
    }

    /// The index of the only event to send from an out-of-order batch, if any of its events has timed out.
    pub(crate) fn pick_single_event(&self, events: &[EventRef]) -> Option<usize> {
        if !events.iter().any(|event| self.goes_alone(event)) {
            return None;
        }

        // Among the first events of the ordering groups, prefer one that has not timed out (`None` sorts first), and
        // then the one that was least recently tried alone.
        let mut seen_groups = HashSet::new();
        let group_heads =
            events.iter().enumerate().filter(|(_, event)| seen_groups.insert(group_hash(event, self.ordering)));
        group_heads
            .min_by_key(|(_, event)| self.history_of(event).map(|history| history.last_trial))
            .map(|(index, _)| index)
    }

    /// Watches a transaction. It has timed out unless the watch is told otherwise: the relay drops a delivery at its deadline.
    pub(crate) fn watch<'a>(&self, events: &'a [&'a EventRef]) -> TransactionWatch<'a> {
        TransactionWatch { timeouts: self.clone(), events }
    }

    /// After a transaction times out, its events are sent one by one, and one of them has now taken `elapsed`. If the
    /// rest would take longer than `deadline`, as on a slow link, forgets their timeouts so that they share
    /// transactions again. The pipeline makes those smaller.
    pub(crate) fn regroup_if_slow(&self, elapsed: Duration, deadline: Duration) {
        let timed_out_events = &mut self.lock_state().timed_out_events;
        // Suspects, which timed out alone, and the events of other outboxes are not regrouped.
        let stays_alone =
            |(origin, _): &(Arc<str>, Seq), history: &EventTimeouts| history.is_suspect || *origin != self.origin;

        let regroupable_count = timed_out_events.iter().filter(|(key, history)| !stays_alone(key, history)).count();
        let time_one_by_one = elapsed.saturating_mul(u32::try_from(regroupable_count).unwrap_or(u32::MAX));
        if time_one_by_one > deadline {
            timed_out_events.retain(|key, history| stays_alone(key, history));
        }
    }

    /// A trial met a lock. The next attempt may wait for it as long as usual.
    pub(crate) fn clear_suspicion(&self, event: &EventRef) {
        if let Some(history) = self.lock_state().timed_out_events.get_mut(&self.event_key(event)) {
            history.is_suspect = false;
        }
    }

    /// Decides whether a trial that timed out is charged, that is, costs the event an attempt: not while other keys
    /// time out too. A trial runs, under a shorter time limit, an event that has already timed out alone.
    pub(crate) fn charge_if_at_fault(&self, event: &EventRef, mut rejection: Rejection) -> Rejection {
        let state = &mut *self.lock_state();
        state.total_trials += 1;
        let history = state.timed_out_events.get(&self.event_key(event)).copied().unwrap_or_default();

        // A commit since the timeout shows that the database works. Another group's timeout since the last commit
        // suggests that it does not, unless it has worked and that event was itself found to be at fault.
        let has_commit_since_timeout = history.commits_at_timeout < state.total_commits;
        let others_time_out = state.timed_out_events.values().any(|other| {
            other.group != history.group
                && other.commits_at_timeout == state.total_commits
                && !(has_commit_since_timeout && other.is_charged)
        });
        let is_charged = !others_time_out && (has_commit_since_timeout || history.trials >= FREE_TRIALS);

        if let Some(entry) = state.timed_out_events.get_mut(&self.event_key(event)) {
            *entry = EventTimeouts {
                trials: history.trials.saturating_add(1),
                last_trial: state.total_trials,
                is_charged,
                ..history
            };
        }

        // The rejection is a hold, which uses no attempt, until it is handed to the retry policy.
        if is_charged {
            rejection.retry = RetryHint::Policy;
        } else {
            rejection.message.push_str("; not counted, since the database may be overloaded");
        }
        rejection
    }
}

/// A transaction in flight.
pub(crate) struct TransactionWatch<'a> {
    timeouts: LaneTimeouts,
    events: &'a [&'a EventRef],
}

impl TransactionWatch<'_> {
    /// The events are applied.
    pub(crate) fn record_commit(self) {
        self.timeouts.lock_state().total_commits += 1;
        self.record_answer();
    }

    /// The database has answered in time. An event that was sent alone no longer counts as timed out.
    pub(crate) fn record_answer(self) {
        if let [event] = self.events {
            self.timeouts.lock_state().timed_out_events.remove(&self.timeouts.event_key(event));
        }
        self.cancel();
    }

    /// Ends the watch without recording a timeout: the transaction says nothing about its events.
    pub(crate) fn cancel(mut self) {
        self.events = &[];
    }
}

impl Drop for TransactionWatch<'_> {
    /// Records a timeout for the transaction's events. Cancelling the watch prevents that by emptying `events`.
    fn drop(&mut self) {
        if self.events.is_empty() {
            return;
        }

        let state = &mut *self.timeouts.lock_state();
        if state.timed_out_events.len() >= TRACKED_EVENTS_MAX {
            state.timed_out_events.clear();
        }

        for event in self.events {
            let history = state.timed_out_events.entry(self.timeouts.event_key(event)).or_default();
            // An event that times out alone becomes a suspect, and keeps its history from then on.
            if !history.is_suspect {
                let group = group_hash(event, self.timeouts.ordering);
                let is_suspect = self.events.len() == 1;
                *history = EventTimeouts {
                    group,
                    is_suspect,
                    commits_at_timeout: state.total_commits,
                    ..EventTimeouts::default()
                };
            }
        }
    }
}
