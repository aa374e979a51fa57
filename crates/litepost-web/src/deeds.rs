//! What an operator may do over HTTP: one table, from which the routes, the checks of a body and the OpenAPI document
//! follow.
//!
//! Used by the API and by the dashboard's forms. Invariant: a body with a field that the deed does not take is refused,
//! so that a slip of the pen never widens what is done.

use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::Refusal;

/// The type of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Text,
    Time,
    Number,
    Numbers,
    Flag,
    Object,
}

/// One thing that can be done.
#[derive(Debug)]
pub(crate) struct Deed {
    /// Its path below `/api/`.
    pub(crate) name: &'static str,
    pub(crate) summary: &'static str,
    /// Fields that must be there.
    pub(crate) needs: &'static [&'static str],
    /// Fields that may be there, beside those that all take.
    pub(crate) takes: &'static [&'static [&'static str]],
}

/// Which dead letters.
const WHICH: &[&str] = &[
    "ids",
    "all",
    "destination",
    "topic",
    "key",
    "type",
    "dead_reason",
    "error_code",
    "same_error_as",
    "since",
    "until",
    "limit",
];
/// How lanes are taken from a relay.
const LANES: &[&str] = &["wait_ms", "force"];
/// What every deed takes.
const COMMON: &[&str] = &["file", "actor", "reason", "dry_run"];

pub(crate) const DEEDS: &[Deed] = &[
    Deed {
        name: "dead/replay",
        summary: "Deliver dead letters again, each to its destination",
        needs: &[],
        takes: &[WHICH],
    },
    Deed {
        name: "dead/replay-in-order",
        summary: "Replay all dead letters of a key, ahead of the events they block",
        needs: &["destination", "key"],
        takes: &[LANES],
    },
    Deed {
        name: "dead/edit",
        summary: "Replay one dead letter with a new payload or headers; the dead letter keeps the original",
        needs: &["dead_id"],
        takes: &[&["payload", "payload_base64", "headers", "remove_headers"]],
    },
    Deed {
        name: "dead/discard",
        summary: "Mark dead letters as discarded, without deleting them",
        needs: &[],
        takes: &[WHICH],
    },
    Deed {
        name: "dead/purge",
        summary: "Delete dead letters that were replayed or discarded",
        needs: &["older_than_ms"],
        takes: &[&["destination", "topic", "key", "type", "dead_reason", "error_code", "limit"]],
    },
    Deed {
        name: "destinations/pause",
        summary: "Pause delivery to a destination, topic or key",
        needs: &["destination"],
        takes: &[&["topic", "key"], LANES],
    },
    Deed {
        name: "destinations/resume",
        summary: "Resume paused delivery, or keys held by a dead letter",
        needs: &["destination"],
        takes: &[&["topic", "key"], LANES],
    },
    Deed {
        name: "destinations/retry",
        summary: "Retry blocked keys and an unavailable destination now",
        needs: &["destination"],
        takes: &[&["key", "seq"], LANES],
    },
    Deed {
        name: "destinations/skip",
        summary: "Move pending events to the dead letters",
        needs: &["destination"],
        takes: &[&["seqs", "topic", "key", "up_to"], LANES],
    },
    Deed {
        name: "destinations/accept-holes",
        summary: "Accept that events missing from the log are lost",
        needs: &["destination"],
        takes: &[LANES],
    },
    Deed {
        name: "destinations/rewind",
        summary: "Deliver events again from an earlier position or time",
        needs: &["destination"],
        takes: &[&["seq", "time", "reapply"], LANES],
    },
];

/// Every field: name, type, what it means.
pub(crate) const FIELDS: &[(&str, Kind, &str)] = &[
    ("file", Kind::Number, "Index of the outbox file in /api/status; default 0"),
    ("actor", Kind::Text, "Name to record in the audit log; default: the Basic authentication user"),
    ("reason", Kind::Text, "Reason to record in the audit log"),
    ("dry_run", Kind::Flag, "Return what would be done, without changing anything"),
    ("ids", Kind::Numbers, "Dead letter IDs"),
    ("all", Kind::Flag, "Select all dead letters; required if no ID or filter is given"),
    ("destination", Kind::Text, "Full name, app.name"),
    ("topic", Kind::Text, "Only this topic"),
    ("key", Kind::Text, "Only this key"),
    ("type", Kind::Text, "Only this type"),
    ("dead_reason", Kind::Text, "Filter by reason: max_attempts, max_age, permanent, expired, malformed or skipped"),
    ("error_code", Kind::Text, "Filter by the destination's error code"),
    ("same_error_as", Kind::Number, "Only the group of this dead letter ID; see /api/dead/groups"),
    ("since", Kind::Time, "Dead-lettered since this time: RFC 3339, an age such as 2h, or a Unix time"),
    ("until", Kind::Time, "Dead-lettered before this time"),
    ("limit", Kind::Number, "Maximum number of dead letters; default 1000, at most 10000"),
    ("dead_id", Kind::Number, "Dead letter ID"),
    ("payload", Kind::Text, "The new payload as text; unchanged by default"),
    ("payload_base64", Kind::Text, "The new payload as bytes"),
    ("headers", Kind::Object, "The new headers; unchanged by default"),
    ("remove_headers", Kind::Flag, "Send no headers"),
    ("older_than_ms", Kind::Number, "Only events dead-lettered more than this many milliseconds ago"),
    ("seqs", Kind::Numbers, "Positions of events"),
    ("up_to", Kind::Number, "With a topic or key: skip no event after this position"),
    ("seq", Kind::Number, "Rewind: the first event to be delivered again. Retry: only the key that this event blocks"),
    ("time", Kind::Time, "Deliver again the events written since this time"),
    ("reapply", Kind::Flag, "Also apply events that a SQL destination or Redis stream has already applied"),
    ("wait_ms", Kind::Number, "Milliseconds to wait for a relay to hand over its lanes; default 10000, at most 25000"),
    ("force", Kind::Flag, "Take lanes that are not handed over in time; in-flight events may be delivered twice"),
];

impl Deed {
    pub(crate) fn named(name: &str) -> Option<&'static Self> {
        DEEDS.iter().find(|deed| deed.name == name)
    }

    /// The fields a body may have.
    pub(crate) fn fields(&self) -> impl Iterator<Item = &'static str> {
        self.needs.iter().chain(self.takes.iter().copied().flatten()).chain(COMMON).copied()
    }

    /// Reads a body.
    pub(crate) fn read(&self, body: Value) -> Result<Request, Refusal> {
        let wrong = |message: String| Refusal::new(StatusCode::BAD_REQUEST, message, "see /api/openapi.json");
        let Value::Object(fields) = &body else { return Err(wrong("the body is not a JSON object".into())) };
        if let Some(unknown) = fields.keys().find(|name| self.fields().all(|known| known != name.as_str())) {
            return Err(wrong(format!("{} takes no field {unknown:?}", self.name)));
        }
        if let Some(missing) = self.needs.iter().find(|name| fields.get(**name).is_none_or(Value::is_null)) {
            return Err(wrong(format!("{} needs the field {missing:?}", self.name)));
        }
        serde_json::from_value(body).map_err(|error| wrong(error.to_string()))
    }

    /// The body as JSON Schema.
    pub(crate) fn schema(&self) -> Value {
        let properties: serde_json::Map<String, Value> = FIELDS
            .iter()
            .filter(|(name, ..)| self.fields().any(|field| field == *name))
            .map(|(name, kind, help)| ((*name).to_owned(), kind.schema(help)))
            .collect();
        json!({ "type": "object", "required": self.needs, "properties": properties, "additionalProperties": false })
    }
}

impl Kind {
    pub(crate) fn of(field: &str) -> Option<Self> {
        FIELDS.iter().find(|(name, ..)| *name == field).map(|(_, kind, _)| *kind)
    }

    fn schema(self, help: &str) -> Value {
        match self {
            Self::Text => json!({ "type": "string", "description": help }),
            Self::Time => json!({ "type": ["string", "integer"], "description": help }),
            Self::Number => json!({ "type": "integer", "description": help }),
            Self::Numbers => json!({ "type": "array", "items": { "type": "integer" }, "description": help }),
            Self::Flag => json!({ "type": "boolean", "description": help }),
            Self::Object => json!({ "type": "object", "description": help }),
        }
    }
}

/// What a body says. Which of the fields may be there is the deed's business.
#[derive(Clone, Debug, Default, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are fields of a JSON body, independent of each other")]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Request {
    pub(crate) file: usize,
    pub(crate) actor: Option<String>,
    pub(crate) reason: Option<String>,
    pub(crate) dry_run: bool,
    pub(crate) ids: Vec<i64>,
    pub(crate) all: bool,
    pub(crate) destination: Option<String>,
    pub(crate) topic: Option<String>,
    pub(crate) key: Option<String>,
    #[serde(rename = "type")]
    pub(crate) kind: Option<String>,
    pub(crate) dead_reason: Option<String>,
    pub(crate) error_code: Option<String>,
    pub(crate) same_error_as: Option<i64>,
    #[serde(deserialize_with = "time_text")]
    pub(crate) since: Option<String>,
    #[serde(deserialize_with = "time_text")]
    pub(crate) until: Option<String>,
    pub(crate) limit: Option<u32>,
    pub(crate) dead_id: i64,
    pub(crate) payload: Option<String>,
    pub(crate) payload_base64: Option<String>,
    pub(crate) headers: Option<Value>,
    pub(crate) remove_headers: bool,
    pub(crate) older_than_ms: i64,
    pub(crate) seqs: Vec<i64>,
    pub(crate) up_to: Option<i64>,
    pub(crate) seq: Option<i64>,
    #[serde(deserialize_with = "time_text")]
    pub(crate) time: Option<String>,
    pub(crate) reapply: bool,
    pub(crate) wait_ms: Option<u64>,
    pub(crate) force: bool,
}

/// Reads a time that is a string or a number as text for the shared parser.
fn time_text<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::Number(number) => Ok(Some(number.to_string())),
        other => serde_json::from_value(other).map_err(serde::de::Error::custom),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn every_field_of_the_table_is_one_that_is_read_and_told() {
        for deed in DEEDS {
            let mut body = serde_json::Map::new();
            for field in deed.fields() {
                let value = match Kind::of(field).unwrap() {
                    Kind::Text => json!("x"),
                    Kind::Number | Kind::Time => json!(1),
                    Kind::Numbers => json!([1]),
                    Kind::Flag => json!(true),
                    Kind::Object => json!({}),
                };
                body.insert(field.to_owned(), value);
            }
            deed.read(Value::Object(body)).unwrap();
            assert_eq!(deed.schema()["properties"].as_object().unwrap().len(), deed.fields().count(), "{}", deed.name);
        }
    }

    #[test]
    fn a_slip_is_refused() {
        let pause = Deed::named("destinations/pause").unwrap();
        for (body, says) in [
            (json!([]), "not a JSON object"),
            (json!({ "destination": "a.b", "topics": "x" }), "takes no field \"topics\""),
            (json!({ "topic": "x" }), "needs the field \"destination\""),
            (json!({ "destination": 7 }), "invalid type"),
        ] {
            let refusal = pause.read(body).unwrap_err();
            assert!(refusal.text().contains(says), "{}", refusal.text());
        }
    }
}
