//! Parses an event's stored headers, a JSON object, as leniently as SQLite validates them.
//!
//! Invariant: everything that the log's trigger accepts can be parsed: a number of any size, a lone surrogate (Python's
//! `json.dumps` writes one for a string that was cut in the middle of an emoji), and trailing bytes after a NUL.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Deserialize, Deserializer, Visitor};
use serde_json::value::RawValue;

/// A JSON string whose lone surrogates have become replacement characters.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LossyString(String);

impl<'de> Deserialize<'de> for LossyString {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct LossyStringVisitor;
        impl Visitor<'_> for LossyStringVisitor {
            type Value = LossyString;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }

            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<LossyString, E> {
                Ok(LossyString(String::from_utf8_lossy(bytes).into_owned()))
            }

            fn visit_str<E>(self, text: &str) -> Result<LossyString, E> {
                Ok(LossyString(text.to_owned()))
            }
        }
        // Read as bytes, because serde_json refuses a lone surrogate in a `str`.
        deserializer.deserialize_bytes(LossyStringVisitor)
    }
}

/// The headers by name, each as raw JSON; `None` when the text is not an object.
#[must_use]
pub fn headers(text: &str) -> Option<BTreeMap<String, &RawValue>> {
    // SQLite stops reading text at the first NUL, and valid JSON contains none.
    let text = text.split('\0').next().unwrap_or(text);
    let all: BTreeMap<LossyString, &RawValue> = serde_json::from_str(text).ok()?;
    Some(all.into_iter().map(|(name, value)| (name.0, value)).collect())
}

/// A header's value as text: a string as it is, anything else as its JSON; `None` for null.
#[must_use]
pub fn header_text(value: &RawValue) -> Option<String> {
    match value.get() {
        "null" => None,
        text if text.starts_with('"') => serde_json::from_str::<LossyString>(text).ok().map(|text| text.0),
        text => Some(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_sqlite_takes_for_an_object_is_read() {
        let text = "{\"tenant\": \"acme\", \"cut \\ud83d\": \"ok \\ud83d\", \"n\": 1e400, \"none\": null}\0 more";
        let all = headers(text).unwrap();
        let told: Vec<(&str, Option<String>)> =
            all.iter().map(|(name, raw)| (name.as_str(), header_text(raw))).collect();
        let [(cut, ok), (n, number), (none, null), (tenant, acme)] = &told[..] else { panic!("{told:?}") };
        assert!(cut.starts_with("cut \u{fffd}") && ok.as_ref().unwrap().starts_with("ok \u{fffd}"), "{told:?}");
        assert_eq!((*n, number.as_deref(), *none, null.as_deref()), ("n", Some("1e400"), "none", None));
        assert_eq!((*tenant, acme.as_deref()), ("tenant", Some("acme")));
        assert!(headers("[]").is_none() && headers("").is_none());
    }
}
