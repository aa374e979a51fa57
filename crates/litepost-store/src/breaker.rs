//! The state of a lane's circuit breaker. Released structs, JSON and `litepost_cursor.state` hold its name.

use litepost_core::Millis;

/// Precedes the end of a pause in a lane's stored error. The cursor has no column for it.
const NEXT_ATTEMPT: &str = " (next attempt at Unix ms ";

/// The error to store for a lane whose breaker is open until `at`.
pub fn with_next_attempt(error: &str, at: Millis) -> String {
    format!("{error}{NEXT_ATTEMPT}{})", at.0)
}

/// The message of a lane's stored error, and the time that [`with_next_attempt`] has added.
pub fn split_next_attempt(stored: &str) -> (&str, Option<Millis>) {
    let split = stored.rsplit_once(NEXT_ATTEMPT);
    let found = split.and_then(|(error, at)| Some((error, Some(Millis(at.strip_suffix(')')?.parse().ok()?)))));
    found.unwrap_or((stored, None))
}

/// A lane's stored error without that time.
pub fn message(stored: Option<&str>) -> Option<String> {
    stored.map(|stored| split_next_attempt(stored).0.to_owned())
}

/// From best to worst.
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

    /// Reads a name. An unknown one counts as the worst.
    pub fn of(name: &str) -> Self {
        Self::STORED.into_iter().chain([Self::New]).find(|state| state.name() == name).unwrap_or(Self::Stalled)
    }

    /// Its name.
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
