//! Logs the first rejection of each key, and each dead letter, once they are saved.
//!
//! Invariant: a flood produces a bounded number of lines, and a summary counts the rest. No payload is logged.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost_core::pipeline::{BlockedState, Settlement};
use litepost_core::{DeadReason, Event, Line, Millis, Seq, split_traceback};
use litepost_store::lanes::{Lease, Settled};
use serde_json::value::RawValue;

use crate::clock;
use crate::reader::ReaderHandle;
use crate::writer::{WriteError, WriterHandle};

/// The lines of each kind that the lanes of a destination share in one interval.
const LINES_MAX: u32 = 32;
const INTERVAL_MS: i64 = 30_000;
/// A shorter payload is not looked for in an error, because it would match by chance.
const QUOTE_BYTES_MIN: usize = 4;
/// A quotation is recognised by this many bytes, because the error may contain only the payload's beginning.
const QUOTE_PREFIX_BYTES: usize = 12;
/// A member with a longer name is not recognised.
const MEMBER_CHARS_MAX: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Rejected,
    /// The destination lacks something, such as a table.
    Missing,
    Dead(DeadReason),
}

/// A failure that is about to be saved.
pub(super) struct Failure {
    kind: Kind,
    pub(super) seq: Seq,
    attempts: u32,
    error: Option<String>,
    traceback: Option<String>,
    /// The event's id and topic.
    event: Option<(String, Arc<str>)>,
}

/// The failures of one kind in the current interval.
#[derive(Default)]
struct Tally {
    logged: u32,
    omitted: u64,
}

impl Tally {
    fn admits(&mut self, lines_max: u32) -> bool {
        let is_logged = self.logged < lines_max;
        self.logged += u32::from(is_logged);
        self.omitted += u64::from(!is_logged);
        is_logged
    }
}

pub(super) struct FailureLog {
    destination: Arc<str>,
    lines_max: u32,
    /// The blocked keys whose rejection was reported.
    reported: HashSet<Line>,
    interval_ends: Millis,
    rejections: Tally,
    dead_letters: Tally,
}

impl FailureLog {
    pub(super) fn new(destination: Arc<str>, lanes: u32) -> Self {
        let (rejections, dead_letters) = (Tally::default(), Tally::default());
        let lines_max = LINES_MAX.div_ceil(lanes.max(1)).max(4);
        Self {
            destination,
            lines_max,
            reported: HashSet::new(),
            interval_ends: Millis(i64::MIN),
            rejections,
            dead_letters,
        }
    }

    /// Saves the settlement, and then logs its failures.
    pub(super) fn settle(
        &mut self,
        writer: WriterHandle,
        reader: ReaderHandle,
        lease: Lease,
        settlement: Settlement,
    ) -> BoxFuture<'static, Result<Settled, WriteError>> {
        let (failures, destination) = (self.select(&settlement), Arc::clone(&lease.destination));
        Box::pin(async move {
            // Read first, because a settled event can be pruned.
            let mut described = Vec::new();
            for failure in failures {
                let events = reader.fetch(vec![failure.seq]).await.unwrap_or_default();
                described.push(failure.about(events.first().map(|event| &**event)));
            }
            let settled = writer.settle(lease, settlement).await;
            if matches!(settled, Ok(Settled::Committed | Settled::Unsynced)) {
                for failure in described {
                    failure.log(&destination);
                }
            }
            settled
        })
    }

    /// The failures in `settlement` that get a line of their own.
    fn select(&mut self, settlement: &Settlement) -> Vec<Failure> {
        for line in &settlement.released {
            self.reported.remove(line);
        }
        let mut failures = Vec::new();
        if settlement.dead.is_empty() && settlement.blocked.is_empty() {
            return failures;
        }
        let now = clock::mono();
        if now >= self.interval_ends {
            self.summarise();
            self.interval_ends = now.plus(INTERVAL_MS);
        }
        for (line, row) in &settlement.blocked {
            let is_rejected = row.state == BlockedState::Backoff && row.error.is_some();
            if is_rejected && self.reported.insert(line.clone()) && self.rejections.admits(self.lines_max) {
                let is_missing = row.attempts == 0 && row.error_code.as_deref() != Some("unavailable");
                let kind = if is_missing { Kind::Missing } else { Kind::Rejected };
                failures.push(Failure {
                    kind,
                    seq: row.first,
                    attempts: row.attempts,
                    error: row.error.clone(),
                    traceback: None,
                    event: None,
                });
            }
        }
        for letter in settlement.dead.iter().filter(|_| self.dead_letters.admits(self.lines_max)) {
            let (kind, error) = (Kind::Dead(letter.reason), letter.error.clone());
            failures.push(Failure {
                kind,
                seq: letter.seq,
                attempts: letter.attempts,
                error,
                traceback: None,
                event: None,
            });
        }
        failures
    }

    /// When a summary is due.
    pub(super) fn next_timer(&self) -> Option<Millis> {
        (self.rejections.omitted + self.dead_letters.omitted > 0).then_some(self.interval_ends)
    }

    /// Ends the interval, and logs how many failures got no line.
    pub(super) fn summarise(&mut self) {
        let destination = &self.destination;
        if let count @ 1.. = std::mem::take(&mut self.rejections).omitted {
            tracing::warn!(%destination, count, "more events were rejected; see `litepost status`");
        }
        if let count @ 1.. = std::mem::take(&mut self.dead_letters).omitted {
            tracing::error!(%destination, count, "more events became dead letters; see `litepost dead list`");
        }
    }
}

impl Failure {
    /// Completes it with the failed event, if that could be read.
    pub(super) fn about(self, event: Option<&Event>) -> Self {
        let error = self.error.as_deref().map(|error| loggable(error, event));
        let payload = event.map_or(&[][..], |event| event.payload.bytes());
        let traceback =
            self.error.as_deref().and_then(|error| Some(without_payload(split_traceback(error).1?, payload)));
        Self { error, traceback, event: event.map(|event| (event.id.to_string(), Arc::clone(&event.topic))), ..self }
    }

    pub(super) fn log(&self, destination: &str) {
        let (event_id, topic) = self.event.as_ref().map(|(id, topic)| (&**id, &**topic)).unzip();
        let (seq, attempts, error) = (self.seq.0, self.attempts, self.error.as_deref());
        let traceback = self.traceback.as_deref();
        match self.kind {
            Kind::Rejected => {
                tracing::warn!(destination, event_id, seq, topic, error, traceback, "event rejected; retrying");
            }
            Kind::Missing => tracing::warn!(
                destination,
                event_id,
                seq,
                topic,
                error,
                "an event requires something that is missing at the destination; retrying until it exists"
            ),
            Kind::Dead(DeadReason::Expired) => {
                tracing::warn!(destination, event_id, seq, topic, error, "event expired and became a dead letter");
            }
            Kind::Dead(reason) => {
                let reason = reason.as_str();
                tracing::error!(
                    destination,
                    event_id,
                    seq,
                    topic,
                    reason,
                    attempts,
                    error,
                    traceback,
                    "event became a dead letter"
                );
            }
        }
    }
}

/// A destination's error without its traceback, and without quotations of the event's payload.
pub(super) fn loggable(error: &str, event: Option<&Event>) -> String {
    without_payload(split_traceback(error).0, event.map_or(&[], |event| event.payload.bytes()))
}

/// Cuts `error` where it begins to quote `payload`. The rest may be a shortened or reformatted quotation.
fn without_payload(error: &str, payload: &[u8]) -> String {
    let start = String::from_utf8_lossy(&payload[..payload.len().min(QUOTE_PREFIX_BYTES)]);
    let start = start.trim_end_matches(char::REPLACEMENT_CHARACTER);
    let escaped = start.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    let quoted_at = [start, &escaped].into_iter().filter_map(|quotation| error.find(quotation)).min();
    match quoted_at.filter(|_| start.len() >= QUOTE_BYTES_MIN).into_iter().chain(reformatted_at(error, payload)).min() {
        Some(at) => format!("{}[payload]", &error[..at]),
        None => error.to_owned(),
    }
}

/// Where `error` quotes a JSON object or array with other spacing, quotes or escapes, or with another member first.
fn reformatted_at(error: &str, payload: &[u8]) -> Option<usize> {
    const VALUE_CHARS: usize = 4;
    let text = std::str::from_utf8(payload).ok()?;
    let members: BTreeMap<String, &RawValue> = serde_json::from_str(text).unwrap_or_default();
    let mut starts: HashSet<String> = HashSet::from([content(text).take(QUOTE_PREFIX_BYTES).collect()]);
    for (name, value) in members {
        starts.insert(content(&format!("{{{name}:")).chain(content(value.get()).take(VALUE_CHARS)).collect());
    }
    starts.retain(|start| start.starts_with(['{', '[']) && start.len() >= QUOTE_BYTES_MIN);
    let is_quotation = |at: &usize| {
        let quoted: String = content(&error[*at..]).take(MEMBER_CHARS_MAX).collect();
        (1..=quoted.len()).any(|end| quoted.get(..end).is_some_and(|start| starts.contains(start)))
    };
    error.match_indices(['{', '[']).map(|(at, _)| at).find(is_quotation)
}

/// The characters of JSON or of a Python literal in lower case, with `\u` escapes decoded, and without spaces, quotes and backslashes.
fn content(mut text: &str) -> impl Iterator<Item = char> {
    let next = move || {
        let escape = text.strip_prefix("\\u").and_then(|rest| u32::from_str_radix(rest.get(..4)?, 16).ok());
        let first = text.chars().next()?;
        text = &text[if escape.is_some() { 6 } else { first.len_utf8() }..];
        Some(escape.map_or(first, |code| char::from_u32(code).unwrap_or(' ')))
    };
    std::iter::from_fn(next).filter(|c| !c.is_whitespace() && !"\"'\\".contains(*c)).map(|c| c.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::without_payload;

    #[test]
    fn an_error_is_cut_where_it_quotes_the_payload() {
        let payload = br#"{"email":"ada@example.com"}"#;
        for (error, logged) in [
            (r#"422: bad {"email":"ada@example.com"}"#, "422: bad [payload]"),
            (r#"422: {"email":"ada@ex"#, "422: [payload]"),
            (r#"422: {"body":"{\"email\":\"ada@example.com\"}"}"#, r#"422: {"body":"[payload]"#),
            ("cannot {'email': 'ada@example.com'}", "cannot [payload]"),
            (r#"422: [{"input": {"email": "ada@example.com"}}]"#, r#"422: [{"input": [payload]"#),
            ("422: email is invalid", "422: email is invalid"),
        ] {
            assert_eq!(without_payload(error, payload), logged);
        }
        assert_eq!(without_payload("HTTP 422", b"2"), "HTTP 422");
        for (payload, error, logged) in [
            (r#"{"name":"Ada","card":"41111"}"#, r#"400: { "card": "41111", "name": "Ada" }"#, "400: [payload]"),
            (r#"{"name":"Ada","card":"41111"}"#, r#"400: {"card": "is invalid"}"#, r#"400: {"card": "is invalid"}"#),
            (r#"{"\u0438":"\u0410da L"}"#, "bad {'и': 'Аda L'}", "bad [payload]"),
            (r#"{"и":"Аda L"}"#, r#"bad {"\u0438": "\u0410da L"}"#, "bad [payload]"),
            ("Dear Ada,\nyour card", r"bad 'Dear Ada,\nyour card'", "bad '[payload]"),
        ] {
            assert_eq!(without_payload(error, payload.as_bytes()), logged);
        }
    }
}
