//! Converts a line that a destination wrote with `format = "cloudevents"` to litepost's own format.

use std::collections::BTreeMap;

use serde_json::value::{RawValue, to_raw_value};

/// `None` if the text is not a CloudEvent. Extension attributes become headers.
pub(super) fn convert(text: &str) -> Option<String> {
    let mut attributes: BTreeMap<String, &RawValue> = serde_json::from_str(text).ok()?;
    attributes.remove("specversion")?;
    let (mut line, mut headers) = (BTreeMap::new(), BTreeMap::new());
    if attributes.get("datacontenttype").is_some_and(|kind| kind.get() == r#""application/json""#) {
        // Such data is the document itself, so the quotes of a string belong to it.
        line.insert("payload_quoted".to_owned(), to_raw_value(&true).ok()?);
    }
    for (name, value) in attributes {
        match name.as_str() {
            "seq" | "time" | "datacontenttype" => None,
            "id" | "topic" | "type" | "source" => line.insert(name, value.to_owned()),
            "subject" => line.insert("key".into(), value.to_owned()),
            "data" => line.insert("payload".into(), value.to_owned()),
            "data_base64" => line.insert("payload_base64".into(), value.to_owned()),
            "aggregateversion" => {
                line.insert("version".into(), RawValue::from_string(value.get().trim_matches('"').into()).ok()?)
            }
            _ => headers.insert(name, value.to_owned()),
        };
    }
    if !headers.is_empty() {
        line.insert("headers".into(), to_raw_value(&headers).ok()?);
    }
    serde_json::to_string(&line).ok()
}
