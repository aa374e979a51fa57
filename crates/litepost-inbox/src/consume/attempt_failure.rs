//! How an attempt at a message failed: whose fault it is, and whether it may be tried again.
//!
//! Called by the loop. Invariant: an error that other messages would meet as well never counts against this one.

use super::failure::{ConsumeError, HandlerError};
use crate::error::InboxError;

pub(super) enum AttemptFailure {
    /// The transaction may be run again.
    Retry(InboxError),
    /// The connection is gone.
    Lost(InboxError),
    /// The same while the message was being handled, which may be the message's doing.
    LostInHand(InboxError),
    /// The handler failed, or the database refused what it wrote.
    Failed(String),
    /// The message will never be handled.
    Reject(String),
    /// No message can be.
    Fatal(ConsumeError),
}

/// An error in the loop's own statements is never the message's fault.
pub(super) fn classify_inbox_error(error: InboxError) -> AttemptFailure {
    match error {
        error if error.is_disconnected() => AttemptFailure::Lost(error),
        error if error.is_retryable() => AttemptFailure::Retry(error),
        error => AttemptFailure::Fatal(ConsumeError::Claim(error)),
    }
}

/// SQLSTATE class 22: a value that the column, or the database's encoding, cannot hold.
pub(super) fn does_not_fit(error: &InboxError) -> bool {
    error.sqlstate().is_some_and(|state| state.starts_with("22"))
}

/// A deferred constraint fails at the commit, and counts as the handler's failure.
pub(super) fn classify_commit_error(error: InboxError) -> AttemptFailure {
    match classify_inbox_error(error) {
        AttemptFailure::Fatal(error) => AttemptFailure::Failed(error.to_string()),
        AttemptFailure::Lost(error) => AttemptFailure::LostInHand(error),
        other => other,
    }
}

pub(super) fn classify_handler_error(error: HandlerError) -> AttemptFailure {
    match error {
        HandlerError::Database(error) => classify_commit_error(error),
        HandlerError::Failed(error) => AttemptFailure::Failed(error.to_string()),
        HandlerError::Reject(error) => AttemptFailure::Reject(error.to_string()),
    }
}

/// A server that is down or starting is retried. One that refuses the login needs an operator.
pub(super) fn classify_connect_error(error: InboxError) -> AttemptFailure {
    /// PostgreSQL's and MySQL's SQLSTATE classes: invalid authorization, unknown database.
    const REFUSED: [&str; 3] = ["28", "3D", "42"];
    let refused = error.sqlstate().is_some_and(|state| REFUSED.iter().any(|class| state.starts_with(class)));
    if refused { AttemptFailure::Fatal(ConsumeError::Connect(error)) } else { AttemptFailure::Lost(error) }
}
