//! Parses the headers of an input line.
//!
//! Invariant: the caller has checked their depth, which bounds the stack use.

use std::collections::BTreeMap;

use serde_json::value::RawValue;
use serde_json::{Map, Value};

/// The highest limit: SQLite refuses deeper JSON.
pub(crate) const NESTING_MAX: i64 = 1_000;

pub(super) fn parse(raw: &RawValue) -> Result<Map<String, Value>, String> {
    match value(raw.get()) {
        Ok(Value::Object(headers)) => Ok(headers),
        Ok(_) => Err("headers must be a JSON object".into()),
        Err(error) => Err(format!("headers: {error}")),
    }
}

/// serde_json stops at 127 levels, so the levels above those are read one at a time.
fn value(json: &str) -> serde_json::Result<Value> {
    serde_json::from_str(json).or_else(|error| {
        if json.starts_with('{') {
            let fields: BTreeMap<String, &RawValue> = serde_json::from_str(json)?;
            fields.into_iter().map(|(name, raw)| Ok((name, value(raw.get())?))).collect()
        } else if json.starts_with('[') {
            serde_json::from_str::<Vec<&RawValue>>(json)?.into_iter().map(|raw| value(raw.get())).collect()
        } else {
            Err(error)
        }
    })
}
