//! Decides what follows a rejection: a retry after a delay, or a dead letter, which may hold its key.

use super::Pipeline;
use super::types::{BlockedGroup, BlockedState, DeadLetter, OnDead, OperatorDecisions};
use crate::{ClockReading, DeadReason, Event, OrderingGroup, OrderingGroupKind, Rejection, RetryHint, Seq};

/// The error code of a handler that has chosen its own delay, which then replaces the backoff.
const RETRY_REQUESTED: &str = "retry_requested";

/// How long after an event's first failure a handler's failure to connect costs no attempt.
const FREE_OUTAGE_MS: i64 = 3 * 86_400_000;

enum RejectionAction {
    Dead(DeadReason),
    Again { delay_ms: i64, hold: bool },
}

impl Pipeline {
    /// Whether a dead letter for this rejection would hold the later events of its key.
    fn holds_key(&self, line: &OrderingGroup, event: &Event, rejection: &Rejection) -> bool {
        let holds = match self.config.on_dead {
            OnDead::Hold => true,
            // The hold waits for the key's last event in doubt.
            _ if rejection.code == OperatorDecisions::MAY_BE_APPLIED => rejection.retry_after_ms != Some(0),
            OnDead::HoldKeyed => event.key.is_some(),
            OnDead::Continue => false,
        };
        holds && line.kind != OrderingGroupKind::Event && rejection.code != OperatorDecisions::SUPERSEDED
    }

    /// Handles the first rejection of an event whose line was not blocked.
    pub(super) fn reject_first(
        &mut self,
        line: &OrderingGroup,
        event: &Event,
        rejection: Rejection,
        now: ClockReading,
        chance: &mut dyn FnMut() -> f64,
    ) {
        let seq = event.seq;
        let rejection = self.answered_job.apply_to(rejection);
        let verdict = self.rejection_action(&rejection, 0, 0, 0, chance);
        let (longest, holds_key) = (self.longest_ms(&rejection), self.holds_key(line, event, &rejection));
        let Rejection { retry, retry_after_ms, .. } = rejection;
        let (error_code, error) = rejection.into_stored();
        let mut row = BlockedGroup {
            first: seq,
            waiting: 1,
            state: BlockedState::Backoff,
            attempts: u32::from(retry != RetryHint::Hold),
            error_code,
            error,
            blocked_at: now.wall,
            next_attempt: now.wall,
        };
        let waiting = match verdict {
            RejectionAction::Again { delay_ms, .. } => {
                row.next_attempt = now.wall.plus(delay_ms);
                Some(seq)
            }
            RejectionAction::Dead(reason) => {
                self.add_dead_letter(event, new_dead_letter(seq, reason, 1, &row), now);
                if !holds_key {
                    return;
                }
                row.state = BlockedState::Held;
                row.first = seq.next();
                row.waiting = 0;
                None
            }
        };
        let hold = matches!(verdict, RejectionAction::Again { hold: true, .. });
        self.blocked.add(line, row, waiting, now, longest);
        self.note_blocked_event(line, event);
        if hold {
            self.blocked.update(line, now, longest, |entry| {
                entry.holds = 1;
                entry.early.record_rejection(retry, retry_after_ms, now);
            });
        }
        self.save_line(line, now.mono);
        self.require_sync(line.hash(), now);
    }

    /// A rejection of an event whose line was blocked before.
    pub(super) fn reject_again(
        &mut self,
        line: &OrderingGroup,
        event: &Event,
        mut rejection: Rejection,
        now: ClockReading,
        chance: &mut dyn FnMut() -> f64,
    ) {
        let seq = event.seq;
        let Some(entry) = self.blocked.get(line) else {
            return;
        };
        if entry.waiting.front() != Some(&seq) {
            // It should not have been tried: an earlier event of its line has just failed.
            return;
        }
        let (attempts, holds) = (entry.row.attempts, entry.holds);
        // `holds` is not stored, so after a restart only the code shows that an outage has begun.
        let fresh = attempts == 0 && holds == 0 && entry.row.error_code.as_deref() != Some(Rejection::CONNECT_FAILED);
        let blocked_at = if fresh { now.wall } else { entry.row.blocked_at };
        let is_outage = rejection.retry == RetryHint::Hold && rejection.code == Rejection::CONNECT_FAILED;
        if is_outage && now.wall.since(blocked_at) >= FREE_OUTAGE_MS {
            rejection.retry = RetryHint::Policy;
        }
        let rejection = self.answered_job.apply_to(rejection);
        let verdict = self.rejection_action(&rejection, attempts, holds, now.wall.since(blocked_at), chance);
        let longest = self.longest_ms(&rejection);
        let hold_line = self.holds_key(line, event, &rejection);
        let dead = matches!(verdict, RejectionAction::Dead(_));
        let mut row = None;
        self.blocked.update(line, now, longest, |entry| {
            entry.row.blocked_at = blocked_at;
            entry.early.record_rejection(rejection.retry, rejection.retry_after_ms, now);
            (entry.row.error_code, entry.row.error) = rejection.into_stored();
            entry.row.state = BlockedState::Backoff;
            match verdict {
                RejectionAction::Again { delay_ms, hold: true } => {
                    entry.holds = holds.saturating_add(1);
                    entry.row.next_attempt = now.wall.plus(delay_ms);
                }
                RejectionAction::Again { delay_ms, hold: false } => {
                    entry.row.attempts = attempts.saturating_add(1);
                    entry.row.next_attempt = now.wall.plus(delay_ms);
                }
                RejectionAction::Dead(_) => row = Some(entry.row.clone()),
            }
        });
        self.note_blocked_event(line, event);
        let (Some(row), RejectionAction::Dead(reason), true) = (row, verdict, dead) else {
            return;
        };
        self.add_dead_letter(event, new_dead_letter(seq, reason, attempts.saturating_add(1), &row), now);
        self.leave_line(line, seq, now);
        if hold_line {
            self.blocked.update(line, now, longest, |entry| {
                entry.row.state = BlockedState::Held;
                entry.row.first = seq.next();
                entry.row.error_code = row.error_code;
                entry.row.error = row.error;
            });
        }
    }

    /// The longest pause that may follow: the policy's, or the one that the destination has just asked for.
    fn longest_ms(&self, rejection: &Rejection) -> i64 {
        self.config.retry.longest_ms().max(rejection.retry_after_ms.unwrap_or(0))
    }

    fn rejection_action(
        &self,
        rejection: &Rejection,
        attempts: u32,
        holds: u32,
        age_ms: i64,
        chance: &mut dyn FnMut() -> f64,
    ) -> RejectionAction {
        let retry = &self.config.retry;
        match rejection.retry {
            RetryHint::Never => RejectionAction::Dead(DeadReason::Permanent),
            RetryHint::Hold => RejectionAction::Again {
                delay_ms: retry.delay_ms(attempts.max(1).saturating_add(holds), rejection.retry_after_ms, chance()),
                hold: true,
            },
            RetryHint::Policy => {
                let attempts = attempts.saturating_add(1);
                let job = self.answered_job;
                if job.max_attempts.map_or_else(|| retry.exhausted(attempts), |limit| attempts >= limit.get()) {
                    RejectionAction::Dead(DeadReason::MaxAttempts)
                } else if retry.max_age_ms.is_some_and(|max| age_ms >= max) {
                    RejectionAction::Dead(DeadReason::MaxAge)
                } else {
                    let is_exact = rejection.code == RETRY_REQUESTED || job.retry_delay_ms.is_some();
                    let requested = rejection.retry_after_ms.filter(|_| is_exact);
                    let backoff = || retry.delay_ms(attempts, rejection.retry_after_ms, chance());
                    RejectionAction::Again { delay_ms: requested.unwrap_or_else(backoff), hold: false }
                }
            }
        }
    }
}

fn new_dead_letter(seq: Seq, reason: DeadReason, attempts: u32, row: &BlockedGroup) -> DeadLetter {
    DeadLetter { seq, reason, attempts, error_code: row.error_code.clone(), error: row.error.clone() }
}
