//! Checks what an operator selects against the values that the outbox files contain.
//!
//! Invariant: a pattern is never silently taken for a name. An unknown name is only a warning, because an operator may
//! pause a topic before its first event, and scripts may ask for dead letters that do not exist.

use std::collections::BTreeSet;
use std::path::PathBuf;

use litepost_core::{DeadReason, TopicPattern};
use rusqlite::Connection;

use super::{Scope, refused};
use crate::aside::all_events;
use crate::connection::{self, Access};
use crate::dead::DeadFilter;
use crate::error::{Doing as _, StoreError};

const DOING: &str = "checking the selection";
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
pub enum Selector<'a> {
    /// Dead letters.
    Dead(&'a DeadFilter),
    /// The events of a topic or key.
    Events(&'a Scope),
    /// The events whose topic matches a pattern.
    Pattern(&'a str),
    /// The audit entries of a destination.
    Audit(&'a str),
}

impl Selector<'_> {
    /// Refuses patterns where names are required, and invalid reasons. Returns a warning for each unknown name.
    pub fn check(self, files: &[PathBuf]) -> Result<Vec<String>, StoreError> {
        let mut warnings = Vec::new();
        for (column, value) in self.values()? {
            let pattern = TopicPattern::parse(value).ok().filter(|_| matches!(self, Self::Pattern(_)));
            let matches = |found: &str| pattern.as_ref().map_or(found == value, |pattern| pattern.matches(found));
            let Some(known) = self.others(files, column, matches)? else { continue };
            let name = column.replace('_', " ");
            if pattern.is_none() && value.contains('*') {
                return Err(refused(
                    format!("the {name} {value:?} is a pattern, but an exact name is required; {known}"),
                    "repeat the command for each name",
                ));
            }
            let subject = match self {
                Self::Dead(_) if column != "destination" => "no dead letter has",
                Self::Dead(_) | Self::Audit(_) => "no outbox file has",
                Self::Events(_) | Self::Pattern(_) => "no stored event has",
            };
            warnings.push(format!("{subject} the {name} {value:?}; {known}"));
        }
        Ok(warnings)
    }

    /// The columns that are compared, with their values.
    fn values(&self) -> Result<Vec<(&'static str, &str)>, StoreError> {
        Ok(match *self {
            Self::Dead(filter) => {
                let reasons = REASONS.map(DeadReason::as_str);
                if let Some(reason) = filter.reason.as_deref().filter(|reason| !reasons.contains(reason)) {
                    let message = format!("unknown reason {reason:?}; valid values: {}", reasons.join(", "));
                    return Err(refused(message, "use one of these reasons"));
                }
                let all = [
                    ("destination", &filter.destination),
                    ("topic", &filter.topic),
                    ("key", &filter.key),
                    ("type", &filter.kind),
                    ("error_code", &filter.error_code),
                ];
                all.into_iter().filter_map(|(column, value)| Some((column, value.as_deref()?))).collect()
            }
            Self::Events(Scope::Destination) => Vec::new(),
            Self::Events(scope) => vec![(scope.kind(), scope.name())],
            Self::Pattern(pattern) => vec![("topic", pattern)],
            Self::Audit(destination) => vec![("destination", destination)],
        })
    }

    /// Lists the values of `column` for a message; `None` as soon as one matches.
    fn others(
        self,
        files: &[PathBuf],
        column: &str,
        matches: impl Fn(&str) -> bool,
    ) -> Result<Option<String>, StoreError> {
        let mut known = BTreeSet::new();
        for path in files {
            let connection = connection::open(path, Access::ReadOnly)?;
            crate::schema::require_current(&connection)?;
            for table in self.tables(&connection, column)? {
                let mut statement = connection.prepare(&format!("SELECT {column} FROM {table}")).doing(DOING)?;
                let mut rows = statement.query([]).doing(DOING)?;
                while let Some(row) = rows.next().doing(DOING)? {
                    let Ok(found) = row.get_ref_unwrap(0).as_bytes().map(String::from_utf8_lossy) else { continue };
                    if matches(&found) {
                        return Ok(None);
                    }
                    if known.len() <= LISTED_MAX && !known.contains(&*found) {
                        known.insert(found.into_owned());
                    }
                }
            }
        }
        let mut listed: Vec<String> = known.iter().take(LISTED_MAX).map(|value| format!("{value:?}")).collect();
        listed.extend((known.len() > LISTED_MAX).then(|| "and more".to_owned()));
        Ok(Some(format!("known values: {}", if listed.is_empty() { "none".into() } else { listed.join(", ") })))
    }

    fn tables(self, connection: &Connection, column: &str) -> Result<Vec<&'static str>, StoreError> {
        Ok(match (self, column) {
            (_, "destination") => vec!["main.litepost_cursor", "main.litepost_audit", "main.litepost_dead"],
            (Self::Dead(_), _) => vec!["main.litepost_dead"],
            (_, "topic") => vec!["main.litepost_pruned", all_events(connection)?],
            _ => vec![all_events(connection)?],
        })
    }
}
