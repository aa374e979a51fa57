//! The body of a POST request, and its conversion to the arguments of an operation.

use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use litepost_core::Seq;
use litepost_store::StoredValue;
use litepost_store::dead::DeadFilter;
use litepost_store::operations::{
    DeadLetters, NewBody, OperationScope, PauseExtent, RecurringOccurrence, RewindTo, SkipTiming,
};
use serde::Deserialize;
use serde_json::Value;

use crate::act::WaitDeadline;
use crate::error::ApiError;
use crate::events::time;
use crate::files::FileName;
use crate::state::AdminState;

/// The default number of dead letters in one request.
const DEFAULT_LIMIT: u32 = 1_000;
pub(crate) const LIMIT_MAX: u32 = 10_000;

const NO_HINT: &str = "";

/// The body of a request. Each route accepts only some of the fields.
#[derive(Clone, Debug, Default, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are fields of a JSON body, independent of each other")]
#[serde(default, deny_unknown_fields)]
pub(crate) struct OperationRequest {
    #[serde(rename = "file")]
    pub(crate) file_name: Option<FileName>,
    /// The index of the selected outbox.
    #[serde(skip)]
    pub(crate) file: usize,
    #[serde(skip)]
    pub(crate) extent: PauseExtent,
    pub(crate) actor: Option<String>,
    pub(crate) reason: Option<String>,
    pub(crate) dry_run: bool,
    pub(crate) ids: Vec<i64>,
    pub(crate) all: bool,
    pub(crate) destination: Option<String>,
    pub(crate) topic: Option<String>,
    pub(crate) key: Option<String>,
    pub(crate) id: Option<String>,
    pub(crate) dedup_key: Option<String>,
    pub(crate) stop: bool,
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
    pub(crate) in_order: bool,
    pub(crate) out_of_order: bool,
    pub(crate) older_than_ms: i64,
    pub(crate) seqs: Vec<i64>,
    /// Only the dashboard tells due events from scheduled ones.
    #[serde(skip)]
    pub(crate) timing: Option<SkipTiming>,
    pub(crate) up_to: Option<i64>,
    pub(crate) seq: Option<i64>,
    #[serde(deserialize_with = "time_text")]
    pub(crate) time: Option<String>,
    pub(crate) reapply: bool,
    pub(crate) wait_ms: Option<u64>,
    /// Replaces `wait_ms` in the dashboard, where a person decides how long to wait.
    #[serde(skip)]
    pub(crate) deadline: Option<WaitDeadline>,
    pub(crate) force: bool,
    pub(crate) in_place: bool,
    pub(crate) name: Option<String>,
    /// Looked up from `name`.
    #[serde(skip)]
    pub(crate) occurrence: RecurringOccurrence,
    /// Whether `ids` or `seqs` is an empty list, without `all`. An operation would take that for a missing field.
    #[serde(skip)]
    pub(crate) selects_nothing: bool,
}

/// Reads a time that is a string or a number as text for the shared parser.
fn time_text<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::Number(number) => Ok(Some(number.to_string())),
        other => serde_json::from_value(other).map_err(serde::de::Error::custom),
    }
}

impl OperationRequest {
    /// Finds the outbox that the request means, and the occurrence of a recurring event that it names.
    pub(crate) fn with_file_selected(mut self, admin: &AdminState) -> Result<Self, ApiError> {
        let file_name = self.file_name.as_ref().map(|FileName(name)| name.as_str());
        if let Some(name) = &self.name {
            let named_file = file_name.map(|name| admin.file_named(name)).transpose()?;
            (self.file, self.occurrence) = crate::recurring::extra_occurrence(&admin.shown, named_file, name)?;
        } else {
            self.file = admin.select_file(file_name, self.destination.as_deref())?;
        }
        Ok(self)
    }

    /// The destination, for routes that require the field.
    pub(crate) fn destination(&self) -> String {
        self.destination.clone().unwrap_or_default()
    }

    /// The filter that selects dead letters. Fails if `since` or `until` is not a time.
    pub(crate) fn filter(&self) -> Result<DeadFilter, ApiError> {
        let parse_time = |text: &Option<String>| {
            time(text.as_deref().unwrap_or_default()).map_err(|message| bad_request(&message, NO_HINT))
        };

        Ok(DeadFilter {
            ids: self.ids.clone(),
            destination: self.destination.clone(),
            topic: self.topic.clone(),
            key: self.key.clone(),
            kind: self.kind.clone(),
            reason: self.dead_reason.clone(),
            error_code: self.error_code.clone(),
            dead_since: parse_time(&self.since)?,
            dead_until: parse_time(&self.until)?,
            limit: self.limit.unwrap_or(DEFAULT_LIMIT).min(LIMIT_MAX),
            ..DeadFilter::default()
        })
    }

    pub(super) fn dead_letters(&self) -> Result<DeadLetters, ApiError> {
        Ok(DeadLetters { filter: self.filter()?, same_error_as: self.same_error_as, all: self.all })
    }

    /// What the operation applies to: one topic, one key, or else the whole destination.
    pub(super) fn scope(&self) -> Result<OperationScope, ApiError> {
        match (&self.topic, &self.key) {
            (None, None) => Ok(OperationScope::Destination),
            (Some(topic), None) => Ok(OperationScope::Topic(topic.clone())),
            (None, Some(key)) => Ok(OperationScope::Key(key.clone())),
            (Some(_), Some(_)) => Err(bad_request("give a topic or a key, not both", NO_HINT)),
        }
    }

    /// The target of a rewind. The request must have either `seq` or `time`.
    pub(super) fn rewind_to(&self) -> Result<RewindTo, ApiError> {
        // An empty time is parsed as `Ok(None)`.
        let parsed_time = self.time.as_deref().map(time);
        match (self.seq, parsed_time) {
            (Some(seq), None) => Ok(RewindTo::Seq(Seq(seq))),
            (None, Some(Ok(Some(target_time)))) => Ok(RewindTo::Time(target_time)),
            (None, Some(Err(message))) => Err(bad_request(&message, NO_HINT)),
            _ => Err(bad_request("no position to rewind to", "give seq, or time")
                .on_page("Enter either an event or a time to rewind to.")),
        }
    }

    /// The replacement payload and headers of an edited dead letter.
    pub(super) fn new_body(&self) -> Result<NewBody, ApiError> {
        let payload = match (&self.payload, &self.payload_base64) {
            (Some(_), Some(_)) => return Err(bad_request("give payload or payload_base64, not both", NO_HINT)),
            (Some(text), None) => Some(StoredValue::Text(text.clone())),
            (None, Some(text)) => Some(StoredValue::Blob(
                BASE64.decode(text).map_err(|_| bad_request("payload_base64 is not valid base64", NO_HINT))?,
            )),
            (None, None) => None,
        };

        // `None` keeps the headers, and `Some(None)` removes them.
        let headers = match (&self.headers, self.remove_headers) {
            (Some(_), true) => return Err(bad_request("give headers or remove_headers, not both", NO_HINT)),
            (Some(headers), false) => Some(Some(headers.to_string())),
            (None, should_remove) => should_remove.then_some(None),
        };
        Ok(NewBody { payload, headers })
    }
}

fn bad_request(message: &str, hint: &str) -> ApiError {
    ApiError::new(StatusCode::BAD_REQUEST, message, hint)
}
