//! Why a request to an outbox's reader or writer has failed.

use std::sync::Arc;

use litepost_core::{Hint, HintScope, Unavailable, UnavailableKind, hint};
use litepost_store::{LaneError, StoreError};

/// A failure of the outbox, or of the thread that serves it.
#[derive(Clone, Debug)]
pub enum OutboxError {
    /// The store has failed.
    Store(Arc<StoreError>),
    /// The log was restored or has moved to another server since the lane was loaded.
    LogReplaced,
    /// The database was deleted or replaced.
    Replaced,
    /// The thread with this name no longer answers.
    ThreadEnded(&'static str),
    /// Work on the outbox has panicked, or failed outside the store.
    Other(Arc<dyn std::error::Error + Send + Sync>),
}

impl OutboxError {
    /// An [`OutboxError::Other`].
    pub fn other(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::Other(Arc::new(error))
    }

    /// The message with its hint.
    pub fn explain(&self) -> Hint {
        match self {
            Self::Store(error) => error.explain(),
            Self::LogReplaced => "the outbox was restored, or its server has changed; reading it again".into(),
            Self::Replaced => "the outbox was replaced".into(),
            Self::ThreadEnded(name) => format!("the {name} has stopped").into(),
            Self::Other(error) => error.into(),
        }
    }

    /// The outage of a destination that needed the outbox. `problem` says for what.
    pub fn to_outage(&self, kind: UnavailableKind, problem: &str) -> Unavailable {
        match self {
            Self::Store(error) => {
                Unavailable::new(kind, format!("{problem}: {error}")).with_hint(hint!(" ({})", error.hint()))
            }
            _ => Unavailable::new(kind, format!("{problem}: {}", self.render(&HintScope::default()))),
        }
    }

    /// The message with its hint as text, for the log.
    pub fn render(&self, scope: &HintScope) -> String {
        self.explain().render(scope)
    }
}

impl From<StoreError> for OutboxError {
    fn from(error: StoreError) -> Self {
        Self::Store(Arc::new(error))
    }
}

impl From<tokio::task::JoinError> for OutboxError {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::other(error)
    }
}

impl From<OutboxError> for LaneError {
    fn from(error: OutboxError) -> Self {
        Self::new(error.explain())
    }
}
