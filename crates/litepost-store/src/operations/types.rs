//! The types that operations and status reports share.

use litepost_core::{Hint, Millis, Seq, hint};
use serde::Serialize;
use serde_json::Value as Json;

/// The actor of the pauses that a long operation sets while it is unfinished.
pub(super) const UNFINISHED_COMMAND: &str = "litepost (unfinished command)";

/// Who acts, and why. Both are recorded in the audit trail.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditAttribution {
    /// A person or a program.
    pub actor: String,
    /// The reason, in the operator's words.
    pub reason: Option<String>,
}

/// Which events of a destination an operation applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperationScope {
    /// All of them.
    Destination,
    /// One topic.
    Topic(String),
    /// One key.
    Key(String),
}

impl OperationScope {
    /// The word stored in the database.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Destination => "destination",
            Self::Topic(_) => "topic",
            Self::Key(_) => "key",
        }
    }

    /// The topic or key; empty for a destination.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Destination => "",
            Self::Topic(name) | Self::Key(name) => name,
        }
    }
}

/// A paused destination, topic or key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PauseRecord {
    /// The destination.
    pub destination: String,
    /// `destination`, `topic` or `key`.
    pub kind: String,
    /// The topic or key; empty for a destination.
    pub name: String,
    /// Since when, milliseconds since the Unix epoch.
    pub paused_at: Millis,
    /// Who paused it.
    pub actor: String,
    /// Why.
    pub reason: Option<String>,
}

impl PauseRecord {
    /// Whether a command set this pause and has not finished. The reason names the command.
    #[must_use]
    pub fn is_unfinished_command(&self) -> bool {
        self.actor == UNFINISHED_COMMAND
    }

    /// How to finish the command that set this pause.
    pub(crate) fn finishing_step(&self) -> Hint {
        let reason = self.reason.clone().unwrap_or_default();
        if reason != unfinished_reason("rewind") {
            return crate::stored_error::decode_hint(&reason);
        }
        // A repetition would send the events of the finished files once more.
        hint!(
            "{reason}; if it had several files, do so with --database for this one, and for each that it did not reach"
        )
    }
}

/// The stored reason of the pause that `command` keeps while it is unfinished. It also identifies that pause.
pub(super) fn unfinished_reason(command: &str) -> String {
    format!("if `{command}` was interrupted, run it again")
}

/// How close a destination is to a position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct DeliveryProgress {
    /// The position.
    pub until: Seq,
    /// All lanes have read up to here.
    pub acked: Seq,
    /// Events up to the position that wait for another attempt.
    pub retrying: i64,
    /// Events that are held or scheduled, in ordering groups that start at or before the position.
    pub waiting: i64,
}

impl DeliveryProgress {
    /// Whether every event up to `until` is settled, apart from those that are held or scheduled.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.acked >= self.until && self.retrying == 0
    }
}

/// One operation in the audit trail.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AuditEntry {
    /// The entry's ID.
    pub audit_id: i64,
    /// When, milliseconds since the Unix epoch.
    pub at: Millis,
    /// Who.
    pub actor: String,
    /// The operation.
    pub action: String,
    /// The destination, if the operation concerned one.
    pub destination: Option<String>,
    /// The reason, in the operator's words.
    pub reason: Option<String>,
    /// The operation's arguments and results.
    pub detail: Json,
}

/// One step in an event's history, past or planned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HistoryEntry {
    /// When, milliseconds since the Unix epoch.
    pub at: Millis,
    /// `delivered`, `blocked`, `next_attempt`, `cancelled`, `dead`, `replayed` or `discarded`.
    pub what: String,
    /// A description for people.
    pub detail: String,
}

/// The state and history of an event at one destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DeliveryHistory {
    /// The destination's full name.
    pub destination: String,
    /// `delivered`, `not_for_it`, `left_out`, `settled` (one of the three), `before_start`, `waiting`, `backoff`,
    /// `held`, `scheduled`, `releasing`, `behind` (another event of its ordering group comes first), `skipping`,
    /// `dead`, `replayed`, `discarded`, `purged`, `fast_forwarded`, `possibly_lost`, `cancelled` or `elsewhere` (a
    /// replay for another destination). The web server substitutes `running` while a call for the event is in flight.
    pub standing: String,
    /// In time order.
    pub moments: Vec<HistoryEntry>,
}
