//! A limit on the backlog that makes an outbox refuse new events.

/// A limit that the pending events have reached.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReachedLimit {
    /// `max_pending` or `max_pending_bytes`.
    pub setting: &'static str,
    /// The value of that setting.
    pub limit: i64,
    /// The destinations with the largest backlog, which is the one that counts. Empty if none is registered.
    pub slowest: Vec<String>,
}

impl ReachedLimit {
    /// The backlog of the `slowest` destinations has reached `setting`.
    pub const fn new(setting: &'static str, limit: i64, slowest: Vec<String>) -> Self {
        Self { setting, limit, slowest }
    }

    /// Whether `destination` has the largest backlog. True for any destination while none is registered.
    pub(super) fn is_caused_by(&self, destination: &str) -> bool {
        self.slowest.is_empty() || self.slowest.iter().any(|name| name == destination)
    }
}
