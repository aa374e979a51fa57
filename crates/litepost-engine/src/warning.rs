//! Warnings about a destination's `connection`: settings that are accepted, but do not do what they say.
//!
//! A destination's type makes them, its factory carries them, and the configuration shows them. Invariant: their text holds no
//! value of a setting, which may be a secret.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::Unavailable;

use crate::sink::{Sink, SinkCapabilities, SinkContext, SinkFactory};

/// A setting that does not have the effect that its author expects.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionWarning {
    /// The key within `connection`.
    pub key: String,
    /// The rest of a sentence that begins with the key.
    pub predicate: String,
    /// What to write instead.
    pub hint: String,
    /// Set if the warning applies only where the destination's `timeout` is shorter than this.
    pub needed_timeout: Option<Duration>,
    /// Whether it is no mere advice.
    pub fails_strict_check: bool,
}

impl ConnectionWarning {
    /// A warning about `key`.
    pub fn new(key: impl Into<String>, predicate: impl Into<String>, hint: impl Into<String>) -> Self {
        Self {
            key: key.into(),
            predicate: predicate.into(),
            hint: hint.into(),
            needed_timeout: None,
            fails_strict_check: false,
        }
    }

    /// Makes `check --strict` fail.
    #[must_use]
    pub fn strict(self) -> Self {
        Self { fails_strict_check: true, ..self }
    }
}

/// `factory`, with `warnings` among its capabilities.
pub fn attach(factory: Arc<dyn SinkFactory>, warnings: Vec<ConnectionWarning>) -> Arc<dyn SinkFactory> {
    if warnings.is_empty() {
        return factory;
    }
    Arc::new(FactoryWithWarnings { factory, warnings: warnings.into() })
}

struct FactoryWithWarnings {
    factory: Arc<dyn SinkFactory>,
    warnings: Arc<[ConnectionWarning]>,
}

impl SinkFactory for FactoryWithWarnings {
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        self.factory.connect(context)
    }

    fn wrapped_factory(&self) -> Option<Arc<dyn SinkFactory>> {
        Some(Arc::clone(&self.factory))
    }

    fn capabilities(&self) -> SinkCapabilities {
        SinkCapabilities { warnings: Arc::clone(&self.warnings), ..self.factory.capabilities() }
    }
}
