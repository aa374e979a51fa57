//! Converts a line that a destination wrote with `format = "cloudevents"` to litepost's own format.

use std::collections::BTreeMap;

use serde_json::value::{RawValue, to_raw_value};

/// Converts a CloudEvent to a line in litepost's format, with its extension attributes as headers. `None` if the text
/// is not a CloudEvent.
pub(super) fn convert_cloud_event(text: &str) -> Option<String> {
    let mut attributes: BTreeMap<String, &RawValue> = serde_json::from_str(text).ok()?;
    attributes.remove("specversion")?;

    let mut fields = BTreeMap::new();
    let mut headers = BTreeMap::new();
    if attributes.get("datacontenttype").is_some_and(|content_type| content_type.get() == r#""application/json""#) {
        // Such data is the document itself, so the quotes of a string belong to it.
        fields.insert("payload_quoted".to_owned(), to_raw_value(&true).ok()?);
    }

    for (name, value) in attributes {
        match name.as_str() {
            "seq" | "time" | "datacontenttype" => None,
            "id" | "topic" | "type" | "source" => fields.insert(name, value.to_owned()),
            "subject" => fields.insert("key".into(), value.to_owned()),
            "data" => fields.insert("payload".into(), value.to_owned()),
            "data_base64" => fields.insert("payload_base64".into(), value.to_owned()),
            "aggregateversion" => {
                let unquoted_version = RawValue::from_string(value.get().trim_matches('"').into()).ok()?;
                fields.insert("version".into(), unquoted_version)
            }
            _ => headers.insert(name, value.to_owned()),
        };
    }

    if !headers.is_empty() {
        fields.insert("headers".into(), to_raw_value(&headers).ok()?);
    }
    serde_json::to_string(&fields).ok()
}
