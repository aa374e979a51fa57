//! Reads the headers of an input line, up to a nesting limit.
//!
//! Invariant: the depth is measured without recursion first, so the stack use is bounded by the limit.

use std::collections::BTreeMap;

use serde_json::value::RawValue;
use serde_json::{Map, Value};

/// The highest limit: SQLite refuses deeper JSON.
pub(crate) const NESTING_MAX: i64 = 1_000;

pub(super) fn parse(raw: &RawValue, nesting_max: u16) -> Result<Map<String, Value>, String> {
    if depth(raw.get()) > usize::from(nesting_max) {
        return Err(format!("the headers are nested deeper than --max-nesting ({nesting_max})"));
    }
    match value(raw.get()) {
        Ok(Value::Object(headers)) => Ok(headers),
        Ok(_) => Err("headers must be a JSON object".into()),
        Err(error) => Err(format!("headers: {error}")),
    }
}

/// The deepest nesting in valid JSON.
fn depth(json: &str) -> usize {
    let (mut depth, mut deepest, mut in_string) = (0, 0, false);
    let mut bytes = json.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => in_string = !in_string,
            b'{' | b'[' if !in_string => depth += 1,
            b'}' | b']' if !in_string => depth -= 1,
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    deepest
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
