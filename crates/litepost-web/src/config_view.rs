//! What the listener shows of the configuration: the outbox files, and its text without secrets.
//!
//! Held by the listener, replaced by who reads the configuration again. Invariant: a file keeps its number for as long as
//! the process lives, since pages and scripts name files by it; one that is not delivered from any more keeps its number
//! and has no destinations.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use litepost_relay::recurring::RecurringEvent;
use litepost_relay::relay::{RelayConfig, SourceConfig};
use parking_lot::RwLock;

use crate::readings::ReadingCache;
use crate::state::ServedOutbox;

/// The outboxes and the configuration text that the dashboard shows. Clones share them.
#[derive(Clone, Debug)]
pub struct ConfigView(Arc<RwLock<ConfigViewState>>);

#[derive(Debug)]
struct ConfigViewState {
    sources: Arc<[ServedOutbox]>,
    readings: Arc<ReadingCache>,
    config: Arc<str>,
    max_attempts: HashMap<PathBuf, AttemptLimits>,
    details: HashMap<PathBuf, Arc<OutboxDetails>>,
}

/// The settings of one outbox for which the released [`ServedOutbox`] has no field.
#[derive(Debug, Default)]
pub(crate) struct OutboxDetails {
    pub(crate) recurring: Vec<RecurringEvent>,
    /// Whether a pattern has matched the file.
    pub(crate) is_tenant: bool,
    /// Whether it is a table's file in a `db_dir`.
    pub(crate) is_table: bool,
    /// The destinations whose running calls are listed.
    pub(crate) calling: Vec<Arc<str>>,
}

impl OutboxDetails {
    fn of(source: &SourceConfig) -> Self {
        let is_tenant = source.destinations.iter().any(|to| to.factory.extra_settings().tenant.is_some());
        let is_table = source.destinations.iter().any(|to| to.factory.extra_settings().is_table);
        let calling = source
            .destinations
            .iter()
            .filter(|to| to.factory.per_event().is_some() || to.factory.extra_settings().calls_with_batches);
        Self {
            recurring: source.recurring(),
            is_tenant,
            is_table,
            calling: calling.map(|to| Arc::clone(&to.name)).collect(),
        }
    }
}

/// `max_attempts` of the destinations of one outbox that have a limit.
pub(crate) type AttemptLimits = HashMap<Arc<str>, u32>;

impl ConfigView {
    /// What is shown from the start.
    #[must_use]
    pub fn new(sources: Vec<ServedOutbox>, config: &str) -> Self {
        Self(Arc::new(RwLock::new(ConfigViewState {
            sources: sources.into(),
            readings: Arc::default(),
            config: config.into(),
            max_attempts: HashMap::new(),
            details: HashMap::new(),
        })))
    }

    /// What is shown from now on.
    pub fn replace(&self, sources: Vec<ServedOutbox>, config: &str) {
        let mut view = self.0.write();
        let gone = |known: &ServedOutbox| ServedOutbox {
            path: known.path.clone(),
            destinations: Vec::new(),
            routing: Arc::new([]),
            freshness_ms: Arc::new([]),
        };
        let mut kept: Vec<ServedOutbox> = view.sources.iter().map(gone).collect();
        let indexes: HashMap<&PathBuf, usize> = view.sources.iter().map(|known| &known.path).zip(0..).collect();
        for source in sources {
            match indexes.get(&source.path) {
                Some(index) => kept[*index] = source,
                None => kept.push(source),
            }
        }
        (view.sources, view.config) = (kept.into(), config.into());
    }

    /// Takes the destinations' `max_attempts` from the relay's configuration.
    #[doc(hidden)]
    pub fn set_attempt_limits(&self, relay: &RelayConfig) {
        let of_source = |source: &SourceConfig| {
            let all = source.destinations.iter();
            let limits = all.filter_map(|to| Some((Arc::clone(&to.name), to.pipeline.retry.max_attempts?)));
            (source.path.clone(), limits.collect())
        };
        self.0.write().max_attempts = relay.sources.iter().map(of_source).collect();
    }

    /// Takes the recurring events and other details of each outbox from the relay's configuration.
    #[doc(hidden)]
    pub fn set_details(&self, relay: &RelayConfig) {
        let details =
            relay.sources.iter().map(|source| (source.path.clone(), Arc::new(OutboxDetails::of(source)))).collect();
        self.0.write().details = details;
    }

    pub(crate) fn details(&self, file: usize) -> Arc<OutboxDetails> {
        let view = self.0.read();
        view.sources.get(file).and_then(|source| view.details.get(&source.path)).cloned().unwrap_or_default()
    }

    pub(crate) fn attempt_limits(&self, file: usize) -> AttemptLimits {
        let view = self.0.read();
        view.sources.get(file).and_then(|source| view.max_attempts.get(&source.path)).cloned().unwrap_or_default()
    }

    pub(crate) fn sources(&self) -> Arc<[ServedOutbox]> {
        Arc::clone(&self.0.read().sources)
    }

    pub(crate) fn readings(&self) -> Arc<ReadingCache> {
        Arc::clone(&self.0.read().readings)
    }

    pub(crate) fn config(&self) -> Arc<str> {
        Arc::clone(&self.0.read().config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_keeps_its_number_whatever_comes_and_goes() {
        let source = |path: &str| ServedOutbox {
            path: path.into(),
            destinations: vec!["a.b".into()],
            routing: Arc::new([]),
            freshness_ms: Arc::new([]),
        };
        let shown = ConfigView::new(vec![source("one"), source("two")], "old");
        shown.replace(vec![source("three"), source("two")], "new");
        let paths = |shown: &ConfigView| -> Vec<(String, usize)> {
            let sources = shown.sources();
            sources.iter().map(|s| (s.path.display().to_string(), s.destinations.len())).collect()
        };
        assert_eq!(paths(&shown), [("one".into(), 0), ("two".into(), 1), ("three".into(), 1)]);
        assert_eq!(&*shown.config(), "new");
        shown.replace(vec![source("one")], "newer");
        assert_eq!(paths(&shown), [("one".into(), 1), ("two".into(), 0), ("three".into(), 0)]);
    }
}
