//! Says in one sentence what an operation will do, or has done.

use litepost_store::operations::SkipTiming;
use serde_json::Value;

use crate::operations::OperationRequest;
use crate::pages::parts::{format_count, format_number};

pub(super) struct Effect {
    /// Its verb, as in "This will replay", and as in "Replayed".
    verb: (&'static str, &'static str),
    object: String,
    /// Whether the operation changes nothing.
    pub(super) is_empty: bool,
}

impl Effect {
    /// `answer` is the API's response to `request`.
    pub(super) fn of(request: &OperationRequest, answer: &Value) -> Self {
        let counted =
            |verb, count: i64, noun: &str| Self { verb, object: format_count(count, noun), is_empty: count == 0 };
        let other = |verb, object: &str, is_empty| Self { verb, object: object.to_owned(), is_empty };
        let number = |value: &Value| value.as_i64().unwrap_or_default();
        let length = |value: &Value| value.as_array().map(|list| i64::try_from(list.len()).unwrap_or(i64::MAX));

        if let Some(count) = length(&answer["replayed"]) {
            counted(("replay", "Replayed"), count, "dead letter")
        } else if let Some(count) = length(&answer["discarded"]) {
            counted(("discard", "Discarded"), count, "dead letter")
        } else if let Some(count) = answer["purged"].as_i64() {
            counted(("delete", "Deleted"), count, "dead letter")
        } else if let Some(count) = length(&answer["skipped"]) {
            let noun = match request.timing {
                Some(SkipTiming::DueBy(_)) => "due event",
                Some(SkipTiming::ScheduledAfter(_)) => "scheduled event",
                None if number(&answer["due"]) == 0 && count > 0 => "scheduled event",
                None => "event",
            };
            counted(("skip", "Skipped"), count, noun)
        } else if let Some(is_new) = answer["paused"].as_bool() {
            other(("pause", "Paused"), "delivery", !is_new)
        } else if answer["resumed"].is_object() {
            other(("resume", "Resumed"), "delivery", false)
        } else if answer["retried"].is_object() {
            // Without a failing event, a retry still probes an unavailable destination.
            match number(&answer["retried"]["keys"]) {
                0 => other(("try", "Trying"), "the destination now", false),
                count => counted(("retry", "Retrying"), count, "failing event"),
            }
        } else if let Some(is_cancelled) = answer["cancelled"].as_bool() {
            other(
                if request.stop { ("stop", "Asked to stop") } else { ("cancel", "Cancelled") },
                "1 event",
                !is_cancelled,
            )
        } else if answer["enqueued"].is_object() {
            other(("enqueue", "Enqueued"), "one extra occurrence", false)
        } else if let Some(count) = length(&answer["holes"]) {
            counted(("accept the loss of", "Accepted the loss of"), count, "range")
        } else if answer["rewound"].is_object() {
            let events = format_count(number(&answer["rewound"]["events"]), "event");
            let first_seq = format_number(number(&answer["rewound"]["first"]));
            let reapplied =
                if answer["rewound"]["reapplied"] == true { ", also those that are applied already" } else { "" };
            other(
                ("deliver", "Delivering"),
                &format!("up to {events} again, from event {first_seq} on{reapplied}"),
                false,
            )
        } else {
            other(("continue", "Continuing"), "delivery", false)
        }
    }

    pub(super) fn as_plan(&self) -> String {
        if self.is_empty {
            "There is nothing to do.".to_owned()
        } else {
            format!("This will {} {}.", self.verb.0, self.object)
        }
    }

    pub(super) fn as_result(&self) -> String {
        if self.is_empty { "There was nothing to do.".to_owned() } else { format!("{} {}.", self.verb.1, self.object) }
    }
}

/// The sentences about what an operation leaves, or also does. They hold before it and after it.
pub(super) fn side_effects(answer: &Value) -> Vec<String> {
    let counted =
        |value: &Value, noun: &str| value.as_i64().filter(|count| *count > 0).map(|count| format_count(count, noun));
    let has_waiting_replay = answer["replayed"].as_array().into_iter().flatten().any(|replay| replay["waits"] == true);

    let sentences = [
        has_waiting_replay.then(|| "The replay of a paused or held key waits until you resume the key.".to_owned()),
        answer["skipped"][0].is_i64().then(|| "A skipped event becomes a dead letter when its turn comes.".to_owned()),
        counted(&answer["released"], "held key")
            .map(|keys| format!("This releases {keys}, whose waiting events are then delivered.")),
        counted(&answer["left_open"], "other dead letter")
            .map(|letters| format!("This leaves {letters} open (skipped earlier, paused, in doubt, or not selected).")),
        counted(&answer["remaining"], "dead letter")
            .map(|letters| format!("This is the most that one action covers. Repeat it for the other {letters}.")),
        counted(&answer["retried"]["held"], "held key").map(|keys| format!("This does not release {keys}.")),
        (answer["retried"]["paused"] == true).then(|| "Nothing is sent until you resume the destination.".to_owned()),
        (answer["still_running"] == true).then(|| "The calls that were running go on.".to_owned()),
    ];
    sentences.into_iter().flatten().collect()
}
