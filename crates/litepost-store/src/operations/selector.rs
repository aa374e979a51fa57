//! Checks what an operator selects against the values that the outboxes contain.
//!
//! Invariant: a pattern is never silently taken for a name. An unknown name is only a warning, because an operator may
//! pause a topic before its first event, and scripts may ask for dead letters that do not exist.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use litepost_core::{DeadReason, TopicPattern};

use super::{OperationScope, refused};
use crate::admin::SelectorField;
use crate::dead::DeadFilter;
use crate::{Store, StoreError};

/// The most values that a message lists.
const LISTED_MAX: usize = 20;
const REASONS: [DeadReason; 6] = [
    DeadReason::MaxAttempts,
    DeadReason::MaxAge,
    DeadReason::Permanent,
    DeadReason::Expired,
    DeadReason::Malformed,
    DeadReason::Skipped,
];

/// What a command selects.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum CommandSelector<'a> {
    /// Dead letters.
    Dead(&'a DeadFilter),
    /// The events of a topic or key.
    Events(&'a OperationScope),
    /// The events whose topic matches a pattern.
    Pattern(&'a str),
    /// The audit entries of a destination.
    Audit(&'a str),
}

impl CommandSelector<'_> {
    /// Refuses patterns where names are required, and invalid reasons. Returns a warning for each unknown name.
    pub fn check(self, stores: &[&dyn Store]) -> Result<Vec<String>, StoreError> {
        let mut warnings = Vec::new();
        for (field, name, value) in self.values()? {
            let pattern = TopicPattern::parse(value).ok().filter(|_| matches!(self, Self::Pattern(_)));
            let matches = |found: &str| pattern.as_ref().map_or(found == value, |pattern| pattern.matches(found));
            let Some(known) = other_values(stores, field, matches)? else { continue };
            if pattern.is_none() && value.contains('*') {
                return Err(refused(
                    format!("the {name} {value:?} is a pattern, but an exact name is required; {known}"),
                    "repeat the command for each name",
                ));
            }
            let subject = match self {
                Self::Dead(_) if field != SelectorField::Destination => "no dead letter has",
                Self::Dead(_) | Self::Audit(_) => "no outbox has",
                Self::Events(_) | Self::Pattern(_) => "no stored event has",
            };
            warnings.push(format!("{subject} the {name} {value:?}; {known}"));
        }
        Ok(warnings)
    }

    /// The fields that are compared, with their names and values.
    fn values(&self) -> Result<Vec<(SelectorField, &'static str, &str)>, StoreError> {
        Ok(match *self {
            Self::Dead(filter) => {
                let reasons = REASONS.map(DeadReason::as_str);
                if let Some(reason) = filter.reason.as_deref().filter(|reason| !reasons.contains(reason)) {
                    let message = format!("unknown reason {reason:?}; valid values: {}", reasons.join(", "));
                    return Err(refused(message, "use one of these reasons"));
                }
                let all = [
                    (SelectorField::Destination, "destination", &filter.destination),
                    (SelectorField::DeadTopic, "topic", &filter.topic),
                    (SelectorField::DeadKey, "key", &filter.key),
                    (SelectorField::DeadType, "type", &filter.kind),
                    (SelectorField::DeadErrorCode, "error code", &filter.error_code),
                ];
                all.into_iter().filter_map(|(field, name, value)| Some((field, name, value.as_deref()?))).collect()
            }
            Self::Events(OperationScope::Destination) => Vec::new(),
            Self::Events(OperationScope::Key(key)) => vec![(SelectorField::Key, "key", key)],
            Self::Events(OperationScope::Topic(topic)) => vec![(SelectorField::Topic, "topic", topic)],
            Self::Pattern(pattern) => vec![(SelectorField::Topic, "topic", pattern)],
            Self::Audit(destination) => vec![(SelectorField::Destination, "destination", destination)],
        })
    }
}

/// Lists the values of `field` for a message; `None` as soon as one matches.
fn other_values(
    stores: &[&dyn Store],
    field: SelectorField,
    matches: impl Fn(&str) -> bool,
) -> Result<Option<String>, StoreError> {
    let (mut known, mut matched) = (BTreeSet::new(), false);
    for store in stores {
        store.reader()?.snapshot()?.each_value(field, &mut |found| {
            matched = matches(found);
            if known.len() <= LISTED_MAX && !known.contains(found) {
                known.insert(found.to_owned());
            }
            if matched { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        if matched {
            return Ok(None);
        }
    }
    let mut listed: Vec<String> = known.iter().take(LISTED_MAX).map(|value| format!("{value:?}")).collect();
    listed.extend((known.len() > LISTED_MAX).then(|| "and more".to_owned()));
    Ok(Some(format!("known values: {}", if listed.is_empty() { "none".into() } else { listed.join(", ") })))
}
