//! Parses the headers of an input line.
//!
//! Invariant: the caller has checked their depth, which bounds the stack use.

use std::collections::BTreeMap;

use serde_json::value::RawValue;
use serde_json::{Map, Value};

/// The highest limit: SQLite refuses deeper JSON.
pub(crate) const NESTING_MAX: i64 = 1_000;

pub(super) fn parse(raw: &RawValue) -> Result<Map<String, Value>, String> {
    match parse_deep_json(raw.get()) {
        Ok(Value::Object(headers)) => Ok(headers),
        Ok(_) => Err("headers must be a JSON object".into()),
        Err(error) => Err(format!("headers: {error}")),
    }
}

/// Parses JSON of any depth. serde_json stops at 127 levels, so the outer levels are read one at a time until it
/// accepts the rest.
fn parse_deep_json(json: &str) -> serde_json::Result<Value> {
    serde_json::from_str(json).or_else(|error| {
        if json.starts_with('{') {
            let fields: BTreeMap<String, &RawValue> = serde_json::from_str(json)?;
            fields.into_iter().map(|(name, raw)| Ok((name, parse_deep_json(raw.get())?))).collect()
        } else if json.starts_with('[') {
            serde_json::from_str::<Vec<&RawValue>>(json)?.into_iter().map(|raw| parse_deep_json(raw.get())).collect()
        } else {
            Err(error)
        }
    })
}
