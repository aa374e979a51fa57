//! The state of a lane's circuit breaker. JSON and `litepost_cursor.state` hold its name.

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
