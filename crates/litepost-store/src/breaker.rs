//! The state of a lane's circuit breaker. JSON and `litepost_cursor.state` hold its name.

use litepost_core::Millis;

/// Precedes the end of a pause in a lane's stored error. The cursor has no column for it.
const NEXT_ATTEMPT_MARKER: &str = " (next attempt at Unix ms ";

/// The error to store for a lane whose breaker is open until `next_attempt`.
pub fn with_next_attempt(error: &str, next_attempt: Millis) -> String {
    format!("{error}{NEXT_ATTEMPT_MARKER}{})", next_attempt.0)
}

/// The message of a lane's stored error, and the time that [`with_next_attempt`] has added.
pub fn split_next_attempt(stored_error: &str) -> (&str, Option<Millis>) {
    let message_and_time = stored_error.rsplit_once(NEXT_ATTEMPT_MARKER).and_then(|(message, suffix)| {
        let next_attempt = Millis(suffix.strip_suffix(')')?.parse().ok()?);
        Some((message, Some(next_attempt)))
    });
    message_and_time.unwrap_or((stored_error, None))
}

/// A lane's stored error without the time of its next attempt.
pub fn message(stored_error: Option<&str>) -> Option<String> {
    let (message, _next_attempt) = split_next_attempt(stored_error?);
    Some(message.to_owned())
}

/// The state of a lane's circuit breaker, ordered from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum BreakerState {
    /// No relay has registered the destination. This is reported, and never stored.
    New,
    /// Delivering.
    #[default]
    Closed,
    /// Probing an unavailable destination.
    HalfOpen,
    /// The destination is unavailable.
    Open,
    /// Stopped until an operator acts.
    Stalled,
}

impl BreakerState {
    /// The states that are stored, in order.
    pub const STORED: [Self; 4] = [Self::Closed, Self::HalfOpen, Self::Open, Self::Stalled];

    /// Parses a state's name. An unknown name counts as the worst state.
    pub fn of(name: &str) -> Self {
        Self::STORED.into_iter().chain([Self::New]).find(|state| state.name() == name).unwrap_or(Self::Stalled)
    }

    /// The state's name, as it is stored and reported.
    pub const fn name(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Closed => "closed",
            Self::HalfOpen => "half_open",
            Self::Open => "open",
            Self::Stalled => "stalled",
        }
    }
}
