//! Which events a destination takes, by topic and by header: exact names, prefixes and globs, checked when the
//! configuration loads.

use std::fmt;

use crate::statement::STATEMENT_KIND;
use crate::{Event, header_text};

/// The start of the topics that litepost uses for its own events, such as those of replication.
pub const INTERNAL_TOPIC_PREFIX: &str = "$litepost.";

/// The topic of replication's events, which only replicas need.
#[doc(hidden)]
pub const REPLICATION_TOPIC: &str = "$litepost.rows";

/// The topic of the events that call a dead job's hook. Each is addressed to one sink.
#[doc(hidden)]
pub const DEAD_JOB_TOPIC: &str = "$litepost.dead";

/// Whether `topic` is reserved for litepost's own events.
#[must_use]
pub fn is_internal_topic(topic: &str) -> bool {
    topic.starts_with(INTERNAL_TOPIC_PREFIX)
}

/// One pattern of a `topics = [...]` list.
///
/// `*` matches any run of characters, including none; every other character matches itself. So `orders` is an exact
/// name, `payments.*` a prefix, `*.created` a suffix, and `*` matches everything.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicPattern {
    text: Box<str>,
    parts: Vec<Box<str>>,
}

/// Why a pattern was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TopicPatternError {
    /// The empty pattern would match nothing, as no topic is empty.
    #[error("a topic pattern must not be empty; use \"*\" for every topic")]
    Empty,
    /// No topic contains a NUL character.
    #[error("a topic pattern must not contain a NUL character")]
    Nul,
}

impl TopicPattern {
    /// Reads a pattern.
    pub fn parse(text: &str) -> Result<Self, TopicPatternError> {
        if text.is_empty() {
            return Err(TopicPatternError::Empty);
        }
        if text.contains('\0') {
            return Err(TopicPatternError::Nul);
        }
        Ok(Self { text: text.into(), parts: text.split('*').map(Into::into).collect() })
    }

    /// Whether `topic` matches.
    #[must_use]
    pub fn matches(&self, topic: &str) -> bool {
        let [first, middle @ .., last] = self.parts.as_slice() else {
            return *self.text == *topic;
        };
        let Some(mut rest) = topic.strip_prefix(&**first) else {
            return false;
        };
        for part in middle {
            // The leftmost match leaves the most room for what follows, so trying others is never needed.
            match rest.find(&**part) {
                Some(at) => rest = &rest[at + part.len()..],
                None => return false,
            }
        }
        rest.ends_with(&**last)
    }
}

impl fmt::Display for TopicPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text.fmt(f)
    }
}

/// A destination's topics: an event is taken when any pattern matches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicFilter {
    patterns: Vec<TopicPattern>,
}

impl TopicFilter {
    /// Takes every topic, except internal ones.
    #[must_use]
    pub fn all() -> Self {
        Self { patterns: vec![TopicPattern { text: "*".into(), parts: vec!["".into(), "".into()] }] }
    }

    /// Takes what any of `patterns` matches.
    pub fn parse<S: AsRef<str>>(patterns: impl IntoIterator<Item = S>) -> Result<Self, TopicPatternError> {
        let patterns = patterns.into_iter().map(|p| TopicPattern::parse(p.as_ref())).collect::<Result<_, _>>()?;
        Ok(Self { patterns })
    }

    /// Takes exactly these names, in which `*` has no meaning (table names may contain anything).
    #[must_use]
    pub fn exact<S: AsRef<str>>(names: impl IntoIterator<Item = S>) -> Self {
        Self {
            patterns: names
                .into_iter()
                .map(|name| TopicPattern { text: name.as_ref().into(), parts: vec![name.as_ref().into()] })
                .collect(),
        }
    }

    /// Whether it takes nothing at all.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.patterns.is_empty()
    }

    /// Whether it takes litepost's internal events and no others, as a replica does.
    #[doc(hidden)]
    #[must_use]
    pub fn is_internal(&self) -> bool {
        self.patterns.iter().all(|pattern| is_internal_topic(&pattern.text)) && self.matches(REPLICATION_TOPIC)
    }

    /// Its patterns as a text that [`TopicFilter::from_text`] reads; empty when it has none.
    #[must_use]
    pub fn to_text(&self) -> String {
        if self.is_empty() {
            return String::new();
        }
        self.patterns.iter().map(|pattern| &*pattern.text).collect::<serde_json::Value>().to_string()
    }

    /// Reads what [`TopicFilter::to_text`] wrote.
    #[must_use]
    pub fn from_text(text: &str) -> Option<Self> {
        if text.is_empty() {
            return Some(Self::default());
        }
        let patterns: Vec<String> = serde_json::from_str(text).ok()?;
        Self::parse(patterns).ok()
    }

    /// Whether the destination takes events of `topic`. An internal topic is matched only by a pattern that starts with
    /// [`INTERNAL_TOPIC_PREFIX`].
    #[must_use]
    pub fn matches(&self, topic: &str) -> bool {
        let internal = is_internal_topic(topic);
        self.patterns.iter().any(|p| (!internal || is_internal_topic(&p.text)) && p.matches(topic))
    }
}

/// A destination's conditions on an event's headers: each named header must be present and match its pattern.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeaderFilter {
    wanted: Vec<(Box<str>, TopicPattern)>,
}

impl HeaderFilter {
    /// Takes events whose headers match every pair of name and pattern. Without pairs, it takes every event.
    pub fn parse<N: AsRef<str>, P: AsRef<str>>(
        pairs: impl IntoIterator<Item = (N, P)>,
    ) -> Result<Self, TopicPatternError> {
        let pair = |(name, pattern): (N, P)| Ok((name.as_ref().into(), TopicPattern::parse(pattern.as_ref())?));
        Ok(Self { wanted: pairs.into_iter().map(pair).collect::<Result<_, _>>()? })
    }

    /// The names and patterns, as [`HeaderFilter::parse`] reads them.
    #[must_use]
    pub fn pairs(&self) -> Vec<(String, String)> {
        self.wanted.iter().map(|(name, pattern)| (name.to_string(), pattern.to_string())).collect()
    }

    /// Whether the destination takes an event with these headers (a JSON object as text). A value that is not a string
    /// is compared as JSON text.
    #[must_use]
    pub fn matches(&self, headers: Option<&str>) -> bool {
        if self.wanted.is_empty() {
            return true;
        }
        let Some(headers) = headers.and_then(crate::headers) else { return false };
        let text =
            |name: &str| headers.get(name).map(|value| header_text(value).unwrap_or_else(|| value.get().to_owned()));
        self.wanted.iter().all(|(name, pattern)| text(name).is_some_and(|text| pattern.matches(&text)))
    }
}

/// Whether a destination takes an event. `topic_matches` is called only if needed, before the header check; callers cache its result.
///
/// An event with `only_for` goes to that destination alone. A destination that executes statements takes no business
/// events. It does take an event without a type, so that a statement whose type was forgotten is not silently skipped.
#[must_use]
pub fn is_for(
    event: &Event,
    destination: &str,
    statements_only: bool,
    headers: &HeaderFilter,
    topic_matches: impl FnOnce() -> bool,
) -> bool {
    if let Some(only) = &event.only_for {
        return **only == *destination;
    }
    (!statements_only || is_statement(event)) && topic_matches() && headers.matches(event.headers.as_deref())
}

/// Whether a destination that executes statements takes the event: its type is `sql` or empty.
#[must_use]
pub fn is_statement(event: &Event) -> bool {
    event.kind.is_empty() || *event.kind == *STATEMENT_KIND
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A slow but obviously correct reference implementation.
    fn naive(pattern: &[char], topic: &[char]) -> bool {
        match pattern.split_first() {
            None => topic.is_empty(),
            Some(('*', rest)) => (0..=topic.len()).any(|skip| naive(rest, &topic[skip..])),
            Some((c, rest)) => topic.split_first().is_some_and(|(t, tail)| t == c && naive(rest, tail)),
        }
    }

    proptest! {
        #[test]
        fn matches_like_the_definition(pattern in "[ab*.]{1,8}", topic in "[ab.]{0,10}") {
            let p: Vec<char> = pattern.chars().collect();
            let t: Vec<char> = topic.chars().collect();
            prop_assert_eq!(TopicPattern::parse(&pattern).unwrap().matches(&topic), naive(&p, &t));
        }
    }

    #[test]
    fn a_filter_is_what_its_text_says() {
        for patterns in [&[][..], &["orders", "pay\"ments.*"]] {
            let filter = TopicFilter::parse(patterns).unwrap();
            assert_eq!(TopicFilter::from_text(&filter.to_text()), Some(filter));
        }
        assert_eq!(TopicFilter::default().to_text(), "");
        for text in ["x", "{}", "[1]", "[\"\"]"] {
            assert_eq!(TopicFilter::from_text(text), None, "{text}");
        }
    }

    #[test]
    fn an_exact_name_may_contain_a_star() {
        let filter = TopicFilter::exact(["a*b"]);
        assert!(filter.matches("a*b") && !filter.matches("axb"));
        assert!(TopicFilter::all().matches("anything") && !TopicFilter::default().matches("anything"));
    }

    #[test]
    fn an_internal_topic_is_taken_only_by_name() {
        let takes = |pattern: &str| TopicFilter::parse([pattern]).unwrap().matches("$litepost.rows");
        assert_eq!(["*", "*.rows", "$*", "$litepost*"].map(takes), [false; 4]);
        assert_eq!(["$litepost.*", "$litepost.rows"].map(takes), [true; 2]);
    }

    #[test]
    fn every_header_that_is_asked_for_must_match() {
        let filter = HeaderFilter::parse([("tenant", "a*"), ("tries", "3")]).unwrap();
        assert!(filter.matches(Some(r#"{"tenant": "acme", "tries": 3, "more": null}"#)));
        for headers in [r#"{"tenant": "bolt", "tries": 3}"#, r#"{"tenant": "acme"}"#, "[]", "no JSON"] {
            assert!(!filter.matches(Some(headers)), "{headers}");
        }
        assert!(!filter.matches(None) && HeaderFilter::default().matches(None));
        // The log's trigger accepts these headers, so an odd value in one must not keep the others from matching.
        assert!(filter.matches(Some("{\"tenant\": \"acme\", \"tries\": 3, \"n\": 1e400, \"cut\": \"\\ud83d\"}\0")));
    }

    #[test]
    fn bad_patterns_say_why() {
        assert_eq!(TopicPattern::parse(""), Err(TopicPatternError::Empty));
        assert_eq!(TopicPattern::parse("a\0"), Err(TopicPatternError::Nul));
    }
}
