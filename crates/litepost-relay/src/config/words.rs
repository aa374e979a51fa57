//! The kinds of value that are one of a few words.
//!
//! Used by the key tables in `keys.rs`. Invariant: an unknown word is refused with the known ones, the nearest first.

use litepost_core::Ordering;
use litepost_core::pipeline::OnDead;
use litepost_engine::settings::OnCopy;
use litepost_replicate::changes::ChangeFormat;
use serde_json::json;

use super::reader::{TomlNode, TomlValue};
use super::values::{ValueKind, expected, found};

/// One of a few words; the nearest is suggested.
fn word<T: Copy>(node: &TomlNode, words: &[(&str, T)]) -> Result<T, String> {
    let TomlValue::Text(text) = &node.value else {
        return expected(&one_of(words), node);
    };
    if let Some((_, value)) = words.iter().find(|(word, _)| word == text) {
        return Ok(*value);
    }
    let nearest = super::reader::nearest(text, words.iter().map(|(word, _)| *word));
    let suggestion = nearest.map_or_else(String::new, |word| format!("; did you mean {word:?}?"));
    Err(format!("expected {}, found {}{suggestion}", one_of(words), found(node)))
}

fn one_of<T>(words: &[(&str, T)]) -> String {
    let list: Vec<String> = words.iter().map(|(word, _)| format!("{word:?}")).collect();
    match list.split_last() {
        Some((last, rest)) if !rest.is_empty() => format!("{} or {last}", rest.join(", ")),
        _ => list.concat(),
    }
}

macro_rules! words {
    ($type:ty, $words:expr) => {
        impl ValueKind for $type {
            fn read(node: &TomlNode) -> Result<Self, String> {
                word(node, &$words)
            }
            fn schema() -> serde_json::Value {
                let words: Vec<&str> = $words.iter().map(|(word, _)| *word).collect();
                json!({ "enum": words })
            }
            fn describe() -> String {
                one_of(&$words)
            }
        }
    };
}

/// What the admin listener requires if no token is configured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AdminAuth {
    /// A token that the relay generates.
    #[default]
    Token,
    /// Nothing.
    None,
}

words!(AdminAuth, [("token", AdminAuth::Token), ("none", AdminAuth::None)]);

/// How a SQL target recognises what it has applied already.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Dedupe {
    /// A ledger row in the same remote transaction.
    #[default]
    Ledger,
    /// sqloutbox's shape: an `outbox_seq` column and a partial unique index on every table.
    OutboxSeq,
    /// Not at all: the statement is sent as it is, at least once.
    None,
}

impl Dedupe {
    /// The word in the configuration.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ledger => "ledger",
            Self::OutboxSeq => "outbox_seq",
            Self::None => "none",
        }
    }
}

/// The value of `ordering` under which only events with a key are ordered. It reads as `key`; see `keyed.rs`.
pub(super) const KEYED: &str = "keyed";

words!(
    Ordering,
    [("strict", Ordering::Strict), ("key", Ordering::Key), (KEYED, Ordering::Key), ("none", Ordering::None)]
);
words!(ChangeFormat, [("sqlite", ChangeFormat::Sqlite), ("debezium", ChangeFormat::Debezium)]);
words!(OnCopy, [("stop", OnCopy::Stop), ("continue", OnCopy::Continue), ("new", OnCopy::New)]);
words!(OnDead, [("continue", OnDead::Continue), ("hold", OnDead::Hold)]);
words!(Dedupe, [("ledger", Dedupe::Ledger), ("outbox_seq", Dedupe::OutboxSeq), ("none", Dedupe::None)]);

/// The value of `start` under which a sink succeeds those that give it a topic. It reads as `earliest`; see `receiver.rs`.
pub(super) const CONTINUE: &str = "continue";

/// Where a new destination begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StartSetting {
    /// With the oldest event the log still has.
    #[default]
    Earliest,
    /// With the next event.
    Now,
    /// With the first event written at or after this time, milliseconds since the Unix epoch.
    At(i64),
}

impl ValueKind for StartSetting {
    fn read(node: &TomlNode) -> Result<Self, String> {
        let text = match &node.value {
            TomlValue::Text(word) if word == "earliest" || word == CONTINUE => return Ok(Self::Earliest),
            TomlValue::Text(word) if word == "now" => return Ok(Self::Now),
            TomlValue::Text(text) | TomlValue::Datetime(text) => text,
            _ => return expected(&Self::describe(), node),
        };
        crate::parse::time(text).map(|time| Self::At(time.0)).or_else(|_| expected(&Self::describe(), node))
    }
    fn schema() -> serde_json::Value {
        json!({"anyOf": [{"enum": ["earliest", CONTINUE, "now"]}, {"type": "string", "format": "date-time"}]})
    }
    fn describe() -> String {
        "\"earliest\", \"continue\", \"now\" or a time such as 2026-11-30T04:05:06Z".into()
    }
}
