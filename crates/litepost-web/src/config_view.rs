//! What the listener shows of the configuration: the outbox files, and its text without secrets.
//!
//! Held by the listener, replaced by who reads the configuration again. Invariant: a file keeps its number for as long as
//! the process lives, since pages and scripts name files by it; one that is not delivered from any more keeps its number
//! and has no destinations.

use std::collections::HashMap;
use std::sync::Arc;

use litepost_relay::recurring::RecurringEvent;
use litepost_relay::stores::OutboxLocation;
use parking_lot::RwLock;

use crate::readings::ReadingCache;
use crate::state::{AttemptLimits, ServedOutbox};

/// The outboxes and the configuration text that the dashboard shows. Clones share them.
#[derive(Clone, Debug)]
pub struct ConfigView(Arc<RwLock<ConfigViewState>>);

#[derive(Debug)]
struct ConfigViewState {
    sources: Arc<[ServedOutbox]>,
    readings: Arc<ReadingCache>,
    config: Arc<str>,
}

impl ConfigView {
    /// What is shown from the start.
    #[must_use]
    pub fn new(sources: Vec<ServedOutbox>, config: &str) -> Self {
        Self(Arc::new(RwLock::new(ConfigViewState {
            sources: sources.into(),
            readings: Arc::default(),
            config: config.into(),
        })))
    }

    /// What is shown from now on.
    pub fn replace(&self, sources: Vec<ServedOutbox>, config: &str) {
        let mut view = self.0.write();
        let gone = |known: &ServedOutbox| ServedOutbox::at(known.location.clone());
        let mut kept: Vec<ServedOutbox> = view.sources.iter().map(gone).collect();
        let indexes: HashMap<&OutboxLocation, usize> =
            view.sources.iter().map(|known| &known.location).zip(0..).collect();
        for source in sources {
            match indexes.get(&source.location) {
                Some(index) => kept[*index] = source,
                None => kept.push(source),
            }
        }
        (view.sources, view.config) = (kept.into(), config.into());
    }

    pub(crate) fn recurring(&self, file: usize) -> Arc<[RecurringEvent]> {
        self.0.read().sources.get(file).map_or_default(|source| Arc::clone(&source.recurring))
    }

    pub(crate) fn attempt_limits(&self, file: usize) -> Arc<AttemptLimits> {
        self.0.read().sources.get(file).map_or_default(|source| Arc::clone(&source.attempt_limits))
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
            destinations: vec!["a.b".into()],
            ..ServedOutbox::at(OutboxLocation::File(path.into()))
        };
        let shown = ConfigView::new(vec![source("one"), source("two")], "old");
        shown.replace(vec![source("three"), source("two")], "new");
        let paths = |shown: &ConfigView| -> Vec<(String, usize)> {
            let sources = shown.sources();
            sources.iter().map(|s| (s.location.to_string(), s.destinations.len())).collect()
        };
        assert_eq!(paths(&shown), [("one".into(), 0), ("two".into(), 1), ("three".into(), 1)]);
        assert_eq!(&*shown.config(), "new");
        shown.replace(vec![source("one")], "newer");
        assert_eq!(paths(&shown), [("one".into(), 1), ("two".into(), 0), ("three".into(), 0)]);
    }
}
