//! Explains an empty list: which names in its filter are unknown, and which values are known.
//!
//! Invariant: these are only warnings. A list that matches nothing is still a successful response.

use litepost_store::dead::DeadFilter;
use litepost_store::operations::{CommandSelector, OperationScope};
use litepost_store::{Store, StoreError};
use serde_json::Value;

use crate::state::{AdminState, ServedOutbox};

/// Empty values count as absent.
pub(crate) enum ListFilter {
    Events { pattern: String, key: String },
    Topic(String),
    Destination(String),
    Dead(Box<DeadFilter>),
}

impl ListFilter {
    /// The warnings for a list of `row_count` rows. Only an empty list is checked, because the check may scan a table.
    pub(crate) async fn warnings(self, admin: &AdminState, file_index: usize, row_count: usize) -> Vec<String> {
        let Some(store) = admin.shown.sources().get(file_index).filter(|_| row_count == 0).map(ServedOutbox::store)
        else {
            return Vec::new();
        };
        tokio::task::spawn_blocking(move || self.find_unknown_names(&*store)).await.unwrap_or_default()
    }

    /// Returns a warning for each name in the filter that the store does not know.
    fn find_unknown_names(&self, store: &dyn Store) -> Vec<String> {
        let check_selector = |selector: CommandSelector<'_>| match selector.check(&[store]) {
            Ok(warnings) => warnings,
            Err(error @ StoreError::Refused { .. }) => vec![error.to_string()],
            // Reading the list reports a file that cannot be read.
            Err(_) => Vec::new(),
        };
        let check_if_set = |name: &str, selector: CommandSelector<'_>| {
            if name.is_empty() { Vec::new() } else { check_selector(selector) }
        };

        match self {
            Self::Events { pattern, key } => [
                check_if_set(pattern, CommandSelector::Pattern(pattern)),
                check_if_set(key, CommandSelector::Events(&OperationScope::Key(key.clone()))),
            ]
            .concat(),
            Self::Topic(topic) => check_if_set(topic, CommandSelector::Events(&OperationScope::Topic(topic.clone()))),
            // The selector of audit entries consists of a destination's name.
            Self::Destination(name) => check_if_set(name, CommandSelector::Audit(name)),
            Self::Dead(filter) => check_selector(CommandSelector::Dead(filter)),
        }
    }
}

/// Adds the field `warnings` to a response, if there are any.
pub(crate) fn with_warnings(mut response: Value, warnings: Vec<String>) -> Value {
    if !warnings.is_empty() {
        response["warnings"] = warnings.into();
    }
    response
}
