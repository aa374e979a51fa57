//! Turns the fields of a form into the body that the API takes.

use std::sync::Arc;

use axum::http::StatusCode;
use litepost_store::StoredValue;
use litepost_store::dead::DeadEvent;
use serde_json::{Map, Value};

use crate::error::ApiError;
use crate::events::{compact, pretty};
use crate::operations::{FieldType, LIMIT_MAX, OperationRoute};
use crate::pages::parts::clip;
use crate::state::AdminState;

pub(super) type FormFields = Vec<(String, String)>;

/// Removes the first field with this name, and returns its value.
pub(super) fn take_field(fields: &mut FormFields, name: &str) -> Option<String> {
    let index = fields.iter().position(|(found, _)| found == name)?;
    Some(fields.remove(index).1)
}

/// What is confirmed is what was shown: a letter that dies between the two is not meant, nor is an event that is written.
pub(super) fn only_what_was_shown(route: &OperationRoute, mut fields: FormFields, answer: &Value) -> FormFields {
    let shown = answer["replayed"].as_array().or(answer["discarded"].as_array());
    // A replay in order has no limit, and more ids might not fit into a request.
    let shown = shown.filter(|letters| letters.len() <= LIMIT_MAX as usize);
    if let Some(shown) = shown.filter(|_| route.fields().any(|known| known == "ids")) {
        let ids: Vec<String> = shown.iter().map(|letter| letter["dead_id"].to_string()).collect();
        fields.retain(|(name, _)| name != "ids" && name != "all" && name != "same_error_as");
        fields.push(("ids".into(), ids.join(" ")));
    }
    if let Some(last) = answer["skipped"].as_array().and_then(|shown| shown.iter().filter_map(Value::as_i64).max()) {
        fields.retain(|(name, _)| name != "up_to");
        fields.push(("up_to".into(), last.to_string()));
    }
    fields
}

/// The fields of a form as the body that the API takes.
pub(super) fn body_of(fields: &FormFields) -> Result<Value, ApiError> {
    let wrong = |text: &str, what: &str| {
        ApiError::new(StatusCode::BAD_REQUEST, format!("\"{}\" is not {what}", clip(text)), "go back and correct it")
    };
    let mut body = Map::new();
    for (name, text) in fields {
        let kind = FieldType::of(name).unwrap_or(FieldType::Text);
        // An empty field of a form is one that was not filled in; an empty payload is a payload.
        if text.trim().is_empty() && name != "payload" {
            continue;
        }
        let value = match kind {
            FieldType::Text | FieldType::Time | FieldType::File => Value::from(text.as_str()),
            FieldType::Number => text.trim().parse::<i64>().map_err(|_| wrong(text, "a whole number"))?.into(),
            FieldType::Flag => Value::from(text == "true" || text == "on"),
            FieldType::Object => serde_json::from_str(text).map_err(|_| wrong(text, "a JSON object"))?,
            FieldType::Numbers => {
                let list = body.entry(name.clone()).or_insert_with(|| Value::Array(Vec::new()));
                for word in text.split([',', ' ']).filter(|word| !word.is_empty()) {
                    let number: i64 = word.parse().map_err(|_| wrong(word, "a whole number"))?;
                    if let Value::Array(list) = list {
                        list.push(number.into());
                    }
                }
                continue;
            }
        };
        body.insert(name.clone(), value);
    }
    Ok(Value::Object(body))
}

/// A form shows JSON indented and sends lines as browsers do; what differs only in that was not changed.
pub(super) async fn only_what_changed(admin: &Arc<AdminState>, fields: FormFields) -> Result<FormFields, ApiError> {
    let of = |name: &str| fields.iter().find(|(found, _)| found == name).map(|(_, text)| text.as_str());
    let number = |name: &str| of(name).and_then(|text| text.parse::<i64>().ok()).unwrap_or_default();
    let (file, dead_id) = (admin.select_file(of("file"), None)?, number("dead_id"));
    let letter = admin.read(file, move |snapshot| litepost_store::dead::show(snapshot, dead_id)).await?;
    let letter = letter.ok_or_else(|| ApiError::not_found(format!("there is no dead letter {dead_id}")))?;
    let mut left = FormFields::new();
    for (name, text) in fields {
        let text = text.replace("\r\n", "\n");
        match name.as_str() {
            "payload" => left.extend(changed_payload(&letter, &text).map(|text| (name, text))),
            "headers" => match &letter.headers {
                Some(old) if *old == text => {}
                Some(_) if text.trim().is_empty() => left.push(("remove_headers".into(), "true".into())),
                _ => left.push((name, text)),
            },
            _ => left.push((name, text)),
        }
    }
    Ok(left)
}

fn changed_payload(letter: &DeadEvent, text: &str) -> Option<String> {
    let StoredValue::Text(old) = &letter.payload else { return None };
    if *text == pretty(&letter.payload) || text == old {
        return None;
    }
    match (compact(old), compact(text)) {
        (Some(old), Some(new)) if old == new => None,
        // Written without white space before, so again.
        (Some(compacted), Some(new)) if compacted == *old => Some(new),
        _ => Some(text.to_owned()),
    }
}
