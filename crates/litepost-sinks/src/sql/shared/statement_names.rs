//! Texts that a server has prepared under names of ours, so that many can be executed by one message.
//!
//! Used by the session of MariaDB. Invariant: a name holds a number drawn for this connection and is given once:
//! whatever stands between us and the server, no other session's statement is taken for ours.

use std::collections::HashMap;

use crate::rng;

/// Texts with a name; then all are forgotten.
const TEXTS_MAX: usize = 64;
/// Longer ones are sent by themselves.
const TEXT_BYTES_MAX: usize = 16 * 1_024;
/// A text gets a name, by a message of its own, when a batch has so many of it.
const STATEMENTS_PER_TEXT: usize = 4;

/// The names of one session.
#[derive(Debug)]
pub(crate) struct StatementNames {
    session: String,
    given: usize,
    /// `None`: the server prepares this text under no name.
    names: HashMap<String, Option<String>>,
}

impl StatementNames {
    pub(crate) fn new() -> Self {
        let mut session = rng::identity();
        session.truncate(16);
        Self { session, given: 0, names: HashMap::new() }
    }

    /// The texts of a batch that are worth a name and have none. When there is no room, those that have one keep it as long
    /// as the batch has any of them; `true` says that all are to be forgotten first.
    pub(crate) fn wanted<'t>(&self, texts: impl Iterator<Item = &'t str>) -> (Vec<&'t str>, bool) {
        let mut counts: HashMap<&str, usize> = HashMap::new();
        for text in texts {
            *counts.entry(text).or_default() += 1;
        }
        let in_use = counts.keys().any(|text| self.names.contains_key(*text));
        let often = counts.into_iter().filter(|(_, count)| *count >= STATEMENTS_PER_TEXT).map(|(text, _)| text);
        let mut wanted: Vec<&str> =
            often.filter(|text| text.len() <= TEXT_BYTES_MAX && !self.names.contains_key(*text)).collect();
        let full = self.names.len() + wanted.len() > TEXTS_MAX;
        wanted.truncate(if in_use { TEXTS_MAX - self.names.len() } else { TEXTS_MAX });
        (wanted, full && !in_use)
    }

    /// A name that was never given.
    pub(crate) fn new_name(&mut self) -> String {
        let number = self.new_number();
        format!("litepost_{}_{number}", self.session)
    }

    /// The same for where nobody else looks.
    pub(crate) fn new_number(&mut self) -> String {
        self.given += 1;
        self.given.to_string()
    }

    /// What the text is called from now on; `None` when the server does not take it so (DDL, for one), and it is executed by
    /// itself.
    pub(crate) fn keep(&mut self, text: &str, name: Option<String>) {
        self.names.insert(text.to_owned(), name);
    }

    pub(crate) fn get(&self, text: &str) -> Option<&str> {
        self.names.get(text)?.as_deref()
    }

    /// Forgets every text; returns the names, which the server still knows.
    pub(crate) fn forget(&mut self) -> Vec<String> {
        self.names.drain().filter_map(|(_, name)| name).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_that_come_often_get_names_that_nobody_else_has() {
        let (mut named, other) = (StatementNames::new(), StatementNames::new().new_name());
        let long = "x".repeat(TEXT_BYTES_MAX + 1);
        let batch = ["a", "b", "a", "a", "c", "a", "b", &long, &long, &long, &long];
        assert_eq!(named.wanted(batch.into_iter()), (vec!["a"], false));
        let name = named.new_name();
        assert!(name != other && name.len() < 63, "PostgreSQL cuts names at 63 bytes: {name}");
        named.keep("a", Some(name.clone()));
        named.keep("b", None);
        assert_eq!((named.get("a"), named.get("b"), named.get("c")), (Some(name.as_str()), None, None));
        assert!(named.wanted(["b"; 9].into_iter()).0.is_empty(), "refused once");
        assert_ne!(named.new_name(), name);
        assert_eq!(named.forget(), [name]);
        assert_eq!(named.wanted(["b"; 9].into_iter()), (vec!["b"], false));
    }

    #[test]
    fn texts_in_use_keep_their_names_when_there_is_no_room_for_more() {
        let mut named = StatementNames::new();
        let many: Vec<String> = (0..70).map(|n| format!("text {n}")).collect();
        let often = |from: usize, to: usize| many[from..to].iter().flat_map(|text| [text.as_str(); 4]);
        assert_eq!(named.wanted(often(0, 70)).0.len(), TEXTS_MAX);
        for text in &many[..60] {
            let name = named.new_name();
            named.keep(text, Some(name));
        }
        let (wanted, forget) = named.wanted(often(50, 70));
        assert_eq!((wanted.len(), forget), (4, false));
        let (wanted, forget) = named.wanted(often(60, 70));
        assert_eq!((wanted.len(), forget), (10, true), "nobody uses the others any more");
    }
}
