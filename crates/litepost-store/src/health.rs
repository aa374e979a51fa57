//! The one assessment of a destination's health, which every command, route, metric and page renders.
//!
//! Invariant: a destination's [`DestinationCondition`] is the worst that its [`HealthProblem`]s imply. Scheduled events cause no problem.

mod assess;
mod blocked;
mod finding;
mod full;

use serde::Serialize;

pub use self::assess::ProcessLivenessCache;
pub(crate) use self::assess::{HealthAssessor, HealthEvidence, find_problems};
pub use self::blocked::BlockedCounts;
pub use self::finding::HealthFinding;
pub use self::full::ReachedLimit;
use crate::LaneError;
use crate::operations::PauseRecord;
use crate::status::DestinationCondition;

/// How long an event may be pending, unless the configuration says otherwise.
pub const DEFAULT_FRESHNESS_MS: i64 = 300_000;

/// The disk counts as full with fewer free bytes, because a commit of a few pages may fail.
pub const DISK_FULL_BELOW: u64 = 256 << 10;

/// How urgent a problem is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Needs no action.
    Notice,
    /// Needs attention.
    Warning,
    /// The relay is not ready.
    Error,
}

/// Something that holds up delivery to a destination.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HealthProblem {
    /// The outbox is a copy of the one that was delivered from.
    Copied,
    /// The log has a gap, or the destination's records contradict the outbox.
    Stopped {
        /// The relay's message.
        error: LaneError,
    },
    /// The outbox's disk is full, so the application cannot write.
    DiskFull,
    /// The lease has expired, although its holder runs.
    SilentRelay {
        /// The holder's process.
        pid: u32,
    },
    /// An operator has paused the destination, topics or keys.
    Paused(Vec<PauseRecord>),
    /// No live relay has the destination.
    NoRelay {
        /// Whether an event is waiting for one.
        is_needed: bool,
    },
    /// The destination cannot be used.
    Unavailable {
        /// Its error.
        error: LaneError,
    },
    /// Keys wait for an operator after a dead letter.
    Held {
        /// How many.
        keys: i64,
    },
    /// Keys wait for the retry of a rejected event.
    Rejected {
        /// How many.
        keys: i64,
        /// The error of the oldest.
        error: String,
        /// Whether some have another error.
        errors_differ: bool,
    },
    /// Dead letters were neither replayed nor discarded.
    DeadLetters {
        /// How many.
        count: i64,
    },
    /// An event has been due for longer than `freshness`.
    Overdue {
        /// For how long.
        age_ms: i64,
        /// The limit.
        limit_ms: i64,
    },
    /// Keys have a backlog that is being delivered.
    CatchingUp {
        /// How many.
        keys: i64,
    },
    /// The relay has disconnected from the idle outbox, because of `sleep`.
    Asleep {
        /// The time until it returns.
        left_ms: i64,
    },
    /// Nothing is sent to an unavailable destination until its backoff, or the pause that it has asked for, is over.
    Waiting {
        /// When it is tried next.
        until: litepost_core::Millis,
        /// The time until then.
        left_ms: i64,
    },
    /// The destination's backlog has reached a limit, so the application cannot write events.
    OutboxFull(ReachedLimit),
    /// A lane was requested, and starts no calls until its running ones have ended.
    Handover {
        /// The process that has requested it, in words.
        requester: String,
    },
    /// A relay runs, but a lane has no owner although an event has been due for longer than its lease.
    AwaitingTurn {
        /// For how long.
        age_ms: i64,
    },
    /// The destination was unavailable when the outbox was closed, and nothing has been due since.
    PastOutage {
        /// Its error at that time.
        error: LaneError,
    },
    /// Blocked events postpone the configured `ordering` or `priority`.
    OrderPostponed,
    /// A relay holds lanes under other `lanes`, `ordering` or `priority` than the configured ones.
    LanesUnchanged,
    /// A relay serves the destination's other files, and has not opened this one yet.
    NotOpened,
}

impl HealthProblem {
    /// The condition that it implies.
    pub fn condition(&self) -> DestinationCondition {
        match self {
            Self::Copied | Self::Stopped { .. } => DestinationCondition::Stopped,
            Self::Paused(pauses) if pauses.iter().any(|pause| pause.kind == "destination") => {
                DestinationCondition::Paused
            }
            Self::NoRelay { .. } => DestinationCondition::NoRelayRunning,
            Self::DiskFull | Self::SilentRelay { .. } | Self::Unavailable { .. } => DestinationCondition::Unavailable,
            Self::Rejected { .. } => DestinationCondition::Retrying,
            Self::Paused(_) => DestinationCondition::PartlyPaused,
            Self::Held { .. }
            | Self::DeadLetters { .. }
            | Self::Overdue { .. }
            | Self::CatchingUp { .. }
            | Self::Waiting { .. }
            | Self::OutboxFull(_)
            | Self::Handover { .. }
            | Self::AwaitingTurn { .. }
            | Self::PastOutage { .. }
            | Self::OrderPostponed
            | Self::LanesUnchanged
            | Self::NotOpened
            | Self::Asleep { .. } => DestinationCondition::Delivering,
        }
    }

    /// How urgent it is. A problem that may pass by itself becomes an error through [`HealthProblem::Overdue`].
    pub const fn severity(&self) -> Severity {
        match self {
            Self::Copied | Self::Stopped { .. } | Self::DiskFull | Self::Overdue { .. } => Severity::Error,
            Self::NoRelay { is_needed: false }
            | Self::CatchingUp { .. }
            | Self::Asleep { .. }
            | Self::Handover { .. }
            | Self::AwaitingTurn { .. }
            | Self::PastOutage { .. }
            | Self::OrderPostponed
            | Self::LanesUnchanged
            | Self::NotOpened
            | Self::Waiting { .. } => Severity::Notice,
            _ => Severity::Warning,
        }
    }

    /// Adds a problem of the same destination in another outbox to `problems`, which keep one of each kind.
    pub fn merge_into(self, problems: &mut Vec<Self>) {
        let Some(existing_problem) = problems.iter_mut().find(|problem| problem.kind() == self.kind()) else {
            return problems.push(self);
        };

        match (existing_problem, self) {
            (
                Self::Rejected { keys, error, errors_differ },
                Self::Rejected { keys: other_keys, error: other_error, errors_differ: other_errors_differ },
            ) => {
                *keys += other_keys;
                *errors_differ = *errors_differ || other_errors_differ || *error != other_error;
            }
            (Self::Held { keys: count }, Self::Held { keys: other_count })
            | (Self::CatchingUp { keys: count }, Self::CatchingUp { keys: other_count })
            | (Self::DeadLetters { count }, Self::DeadLetters { count: other_count }) => *count += other_count,
            (Self::NoRelay { is_needed }, Self::NoRelay { is_needed: other_is_needed }) => {
                *is_needed |= other_is_needed;
            }
            (Self::Overdue { age_ms, .. }, Self::Overdue { age_ms: other_age_ms, .. })
            | (Self::AwaitingTurn { age_ms }, Self::AwaitingTurn { age_ms: other_age_ms }) => {
                *age_ms = other_age_ms.max(*age_ms);
            }
            (Self::Paused(pauses), Self::Paused(other_pauses)) => {
                for other_pause in other_pauses {
                    let is_new =
                        pauses.iter().all(|pause| (&pause.kind, &pause.name) != (&other_pause.kind, &other_pause.name));
                    if is_new {
                        pauses.push(other_pause);
                    }
                }
            }
            _ => {}
        }
    }

    /// Its name in JSON and metrics.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Copied => "copied",
            Self::Stopped { .. } => "stopped",
            Self::DiskFull => "disk_full",
            Self::SilentRelay { .. } => "silent_relay",
            Self::Paused(_) => "paused",
            Self::NoRelay { .. } => "no_relay",
            Self::Unavailable { .. } => "unavailable",
            Self::Held { .. } => "held",
            Self::Rejected { .. } => "rejected",
            Self::DeadLetters { .. } => "dead_letters",
            Self::Overdue { .. } => "overdue",
            Self::CatchingUp { .. } => "catching_up",
            Self::Asleep { .. } => "asleep",
            Self::Waiting { .. } => "waiting",
            Self::OutboxFull(_) => "outbox_full",
            Self::Handover { .. } => "handover",
            Self::AwaitingTurn { .. } => "awaiting_turn",
            Self::PastOutage { .. } => "past_outage",
            Self::OrderPostponed => "order_postponed",
            Self::LanesUnchanged => "lanes_unchanged",
            Self::NotOpened => "not_opened",
        }
    }
}
