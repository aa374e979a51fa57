//! Tells a statement that always times out from a database that is slow.
//!
//! One per destination, kept by its factory, because a timeout ends the connection. The events of a transaction that timed out
//! are sent one by one, unless that is too slow. One that times out alone is a suspect, and its next attempt is a trial: the statement is stopped shortly
//! before the relay would give up, and lock waits fail early with an error of their own. Invariant: an event is rejected only
//! when its trial cannot commit, so the ledger never holds a rejected event.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use litepost_core::{EventRef, Ordering, Rejection, RetryHint, Seq, line_hash};

use crate::sink::SinkContext;

/// The error code of a statement that was stopped in its trial.
const CODE: &str = "statement_timeout";
/// Events remembered before all are forgotten.
const MARKS_MAX: usize = 16_384;
/// Trials that cost no attempt unless another event is applied. They give the other keys a turn.
const FREE_TRIALS: u32 = 2;

/// How long a statement may run in a trial. The rest of `deadline` is for the rollback and for checking the server.
pub(crate) fn trial_limit(deadline: Duration) -> Duration {
    deadline * 4 / 5
}

/// What a session answers for a statement that it stopped or abandoned at `limit`, and that cannot commit.
pub(crate) fn stopped(limit: Duration, cause: &str) -> Rejection {
    Rejection::hold(CODE, format!("the statement was stopped after {} ms: {cause}", limit.as_millis()))
}

/// Whether [`stopped`] made the rejection.
pub(crate) fn was_stopped(rejection: &Rejection) -> bool {
    rejection.code == CODE
}

/// The timeouts of one destination.
#[derive(Clone, Debug, Default)]
pub(crate) struct TimeoutTracker(Arc<Mutex<TimeoutState>>);

#[derive(Debug, Default)]
struct TimeoutState {
    /// Events that timed out, by outbox file and position.
    marks: HashMap<(Arc<str>, Seq), EventTimeouts>,
    /// Transactions that applied events.
    commits: u64,
    /// Trials that ended at the limit.
    trials: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct EventTimeouts {
    line: u64,
    /// Whether it timed out alone.
    suspect: bool,
    /// [`TimeoutState::commits`] when it timed out.
    commits: u64,
    trials: u32,
    /// [`TimeoutState::trials`] at its last trial.
    last_trial: u64,
    /// Whether a trial has cost it an attempt.
    charged: bool,
}

impl TimeoutTracker {
    /// The view of one lane.
    pub(crate) fn of(&self, context: &SinkContext) -> LaneTimeouts {
        LaneTimeouts { shared: self.clone(), origin: Arc::clone(&context.origin), ordering: context.ordering }
    }
}

/// The timeouts of a destination, for the events of one outbox file.
#[derive(Clone, Debug)]
pub(crate) struct LaneTimeouts {
    shared: TimeoutTracker,
    origin: Arc<str>,
    ordering: Ordering,
}

impl LaneTimeouts {
    fn state(&self) -> MutexGuard<'_, TimeoutState> {
        self.shared.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn key(&self, event: &EventRef) -> (Arc<str>, Seq) {
        (Arc::clone(&self.origin), event.seq)
    }

    fn mark(&self, event: &EventRef) -> Option<EventTimeouts> {
        self.state().marks.get(&self.key(event)).copied()
    }

    /// Whether the event was in a transaction that timed out.
    pub(crate) fn goes_alone(&self, event: &EventRef) -> bool {
        self.mark(event).is_some()
    }

    /// Whether the event's next attempt is a trial.
    pub(crate) fn is_suspect(&self, event: &EventRef) -> bool {
        self.mark(event).is_some_and(|mark| mark.suspect)
    }

    /// The only event of an out-of-order batch to send, if any of them goes alone. Suspects come last, and take turns.
    pub(crate) fn only(&self, events: &[EventRef]) -> Option<usize> {
        if !events.iter().any(|event| self.goes_alone(event)) {
            return None;
        }
        let mut lines = HashSet::new();
        let firsts = events.iter().enumerate().filter(|(_, event)| lines.insert(line_hash(event, self.ordering)));
        firsts.min_by_key(|(_, event)| self.mark(event).map(|mark| mark.last_trial)).map(|(at, _)| at)
    }

    /// Watches a transaction. It has timed out unless the watch is told otherwise: the relay drops a delivery at its deadline.
    pub(crate) fn watch<'a>(&self, events: &'a [&'a EventRef]) -> TransactionWatch<'a> {
        TransactionWatch { timeouts: self.clone(), events }
    }

    /// A single event has taken `took`. If sending the other events of its transaction alone would take longer than `deadline`, as on a
    /// slow link, they may share transactions again. The pipeline makes those smaller.
    pub(crate) fn regroup_if_slow(&self, took: Duration, deadline: Duration) {
        let marks = &mut self.state().marks;
        let is_kept = |key: &(Arc<str>, Seq), mark: &EventTimeouts| mark.suspect || key.0 != self.origin;
        let alone = marks.iter().filter(|(key, mark)| !is_kept(key, mark)).count();
        if took.saturating_mul(u32::try_from(alone).unwrap_or(u32::MAX)) > deadline {
            marks.retain(|key, mark| is_kept(key, mark));
        }
    }

    /// A trial met a lock. The next attempt may wait for it as long as usual.
    pub(crate) fn acquit(&self, event: &EventRef) {
        if let Some(mark) = self.state().marks.get_mut(&self.key(event)) {
            mark.suspect = false;
        }
    }

    /// Decides whether a trial that was stopped costs an attempt: not while other keys time out too.
    pub(crate) fn judge(&self, event: &EventRef, mut rejection: Rejection) -> Rejection {
        let state = &mut *self.state();
        state.trials += 1;
        let own = state.marks.get(&self.key(event)).copied().unwrap_or_default();
        let was_overtaken = own.commits < state.commits;
        let others_time_out = state
            .marks
            .values()
            .any(|other| other.line != own.line && other.commits == state.commits && !(was_overtaken && other.charged));
        let charged = !others_time_out && (was_overtaken || own.trials >= FREE_TRIALS);
        if let Some(mark) = state.marks.get_mut(&self.key(event)) {
            *mark = EventTimeouts { trials: own.trials.saturating_add(1), last_trial: state.trials, charged, ..own };
        }
        if charged {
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
    pub(crate) fn committed(self) {
        self.timeouts.state().commits += 1;
        self.answered();
    }

    /// The database has answered in time.
    pub(crate) fn answered(self) {
        if let [event] = self.events {
            self.timeouts.state().marks.remove(&self.timeouts.key(event));
        }
        self.cancel();
    }

    /// The transaction says nothing about its events.
    pub(crate) fn cancel(mut self) {
        self.events = &[];
    }
}

impl Drop for TransactionWatch<'_> {
    fn drop(&mut self) {
        if self.events.is_empty() {
            return;
        }
        let state = &mut *self.timeouts.state();
        if state.marks.len() >= MARKS_MAX {
            state.marks.clear();
        }
        for event in self.events {
            let mark = state.marks.entry(self.timeouts.key(event)).or_default();
            if !mark.suspect {
                let (line, suspect) = (line_hash(event, self.timeouts.ordering), self.events.len() == 1);
                *mark = EventTimeouts { line, suspect, commits: state.commits, ..EventTimeouts::default() };
            }
        }
    }
}
