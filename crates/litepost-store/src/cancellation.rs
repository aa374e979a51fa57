//! Names the scheduled event that a cancellation is for.

/// Selects a scheduled event by its id, or by its topic and `dedup_key`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cancellation {
    /// The event's id. It is given alone.
    pub id: Option<String>,
    /// The event's topic. It is given together with `dedup_key`.
    pub topic: Option<String>,
    /// The event's `dedup_key`.
    pub dedup_key: Option<String>,
}

impl Cancellation {
    /// Selects the event with this id.
    pub fn by_id(id: impl Into<String>) -> Self {
        Self { id: Some(id.into()), topic: None, dedup_key: None }
    }

    /// Selects the events of `topic` that have this `dedup_key`.
    pub fn by_dedup_key(topic: impl Into<String>, dedup_key: impl Into<String>) -> Self {
        Self { id: None, topic: Some(topic.into()), dedup_key: Some(dedup_key.into()) }
    }

    /// Takes the columns of `litepost_relay_cancel` as they were given. The database refuses any other combination.
    #[must_use]
    pub fn from_columns(id: Option<String>, topic: Option<String>, dedup_key: Option<String>) -> Self {
        Self { id, topic, dedup_key }
    }

    /// The values for the columns `id`, `topic` and `dedup_key` of `litepost_relay_cancel`.
    #[must_use]
    pub fn columns(&self) -> [Option<&str>; 3] {
        [self.id.as_deref(), self.topic.as_deref(), self.dedup_key.as_deref()]
    }
}
