//! The text in which an outbox stores the errors of lanes and events. Earlier releases read it too.
//!
//! A lane has `CAUSE[ [stop: CODE]. Delivery has stopped. REMEDY][ (next attempt at Unix ms N)]`, and an event its message, its
//! traceback and its job's limit. Commands are stored without a scope. Invariant: only this module reads or writes these
//! markers, and a text that is decoded and encoded again is unchanged.

use std::borrow::Cow;

use litepost_core::{Argument, EventError, Hint, HintScope, Millis, StopReason, Unavailable, hint};

use crate::StoreError;

const STOP_MARKER: &str = ". Delivery has stopped. ";
const CODE_MARKER: &str = " [stop: ";
const NEXT_ATTEMPT_MARKER: &str = " (next attempt at Unix ms ";
const TRACEBACK_MARKER: &str = "\n\nTraceback:\n";
const ATTEMPT_LIMIT_MARKER: &str = "\n\nThe job's max_attempts: ";

const CODES: [(StopReason, &str); 10] = [
    (StopReason::LaterCopy, "later_copy"),
    (StopReason::EpochInUse, "epoch_in_use"),
    (StopReason::OutboxBehind, "outbox_behind"),
    (StopReason::NewerLanes, "newer_lanes"),
    (StopReason::OtherLanes, "other_lanes"),
    (StopReason::DestinationBehind, "destination_behind"),
    (StopReason::ForeignLedger, "foreign_ledger"),
    (StopReason::Renamed, "renamed"),
    (StopReason::FileTruncated, "file_truncated"),
    (StopReason::FileRotated, "file_rotated"),
];

/// Phrases of the stops that releases up to 0.1.2 stored, which have no code. The first match counts.
const LEGACY_PHRASES: [(StopReason, &str); 5] = [
    (StopReason::ForeignLedger, "older than its rename to a name that was in use before"),
    (StopReason::NewerLanes, "has a newer lane assignment"),
    (StopReason::OtherLanes, "ledger was written with lanes = "),
    (StopReason::OutboxBehind, "litepost adopt"),
    (StopReason::DestinationBehind, "has lost data"),
];

/// Why a lane does not deliver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LaneError {
    /// What has happened. Unless delivery has stopped, this includes any advice.
    pub cause: Hint,
    /// Present if no retry helps until an operator acts.
    pub stop: Option<DeliveryStop>,
    /// The end of a long pause.
    pub next_attempt: Option<Millis>,
}

/// A refusal to deliver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliveryStop {
    /// Its kind.
    pub reason: StopReason,
    /// What an operator can do.
    pub remedy: Hint,
    /// As stored. Releases up to 0.1.2 wrote none, and a later one may have new ones.
    code: Option<String>,
}

impl LaneError {
    /// An error without a stop.
    pub fn new(cause: impl Into<Hint>) -> Self {
        Self { cause: cause.into(), ..Self::default() }
    }

    /// Decodes `litepost_cursor.state_error`.
    #[must_use]
    pub fn decode(stored_text: &str) -> Self {
        let (text, next_attempt) = split_number(stored_text, NEXT_ATTEMPT_MARKER, ")");
        let next_attempt = next_attempt.map(Millis);

        let Some((coded_cause, remedy)) = text.split_once(STOP_MARKER) else {
            return Self { cause: decode_hint(text), stop: None, next_attempt };
        };

        let (cause, code) = coded_cause.strip_suffix(']').and_then(|text| text.rsplit_once(CODE_MARKER)).unzip();
        let known_reason = match code {
            Some(code) => CODES.iter().find(|(_, known_code)| *known_code == code),
            None => LEGACY_PHRASES.iter().find(|(_, phrase)| text.contains(phrase)),
        };
        let reason = known_reason.map_or(StopReason::Other, |(reason, _)| *reason);
        let stop = DeliveryStop { reason, remedy: decode_hint(remedy), code: code.map(str::to_owned) };
        Self { cause: decode_hint(cause.unwrap_or(coded_cause)), stop: Some(stop), next_attempt }
    }

    /// The text to store.
    #[must_use]
    pub fn encode(&self) -> String {
        let text = encode_hint(&self.describe());
        self.next_attempt.iter().fold(text, |text, Millis(time)| format!("{text}{NEXT_ATTEMPT_MARKER}{time})"))
    }

    /// The whole error, as logs and the field `error` in JSON show it. That is the stored text without the next attempt.
    #[must_use]
    pub fn describe(&self) -> Hint {
        let Some(DeliveryStop { remedy, code, .. }) = &self.stop else { return self.cause.clone() };
        let code = code.as_ref().map_or_default(|code| format!("{CODE_MARKER}{code}]"));
        hint!("{}{code}{STOP_MARKER}{remedy}", self.cause)
    }

    /// Renders [the whole error](Self::describe).
    #[must_use]
    pub fn render(&self, scope: &HintScope) -> String {
        self.describe().render(scope)
    }
}

impl From<Unavailable> for LaneError {
    fn from(Unavailable { message, hint, stop, .. }: Unavailable) -> Self {
        let Some(reason) = stop else { return Self::new(hint!("{message}{hint}")) };
        let code = CODES.iter().find(|(known_reason, _)| *known_reason == reason).map_or("other", |(_, code)| code);
        Self { stop: Some(DeliveryStop { reason, remedy: hint, code: Some(code.to_owned()) }), ..Self::new(message) }
    }
}

impl From<&StoreError> for LaneError {
    fn from(error: &StoreError) -> Self {
        Self::new(error.explain())
    }
}

/// Decodes the `error` of a blocked key or a dead letter.
#[must_use]
pub fn decode_event_error(stored_text: &str) -> EventError {
    let (text, max_attempts) = split_number(stored_text, ATTEMPT_LIMIT_MARKER, "");
    let (message, traceback) = split_traceback(text);
    EventError { message: message.to_owned(), traceback: traceback.map(str::to_owned), max_attempts }
}

/// The message of [that error](decode_event_error), without a copy.
#[must_use]
pub fn event_message(stored_text: &str) -> &str {
    let (text, _max_attempts) = split_number::<u32>(stored_text, ATTEMPT_LIMIT_MARKER, "");
    split_traceback(text).0
}

/// The text to store for an event's error.
#[must_use]
pub fn encode_event_error(error: &EventError) -> Cow<'_, str> {
    let mut text = Cow::from(&error.message);
    if let Some(traceback) = &error.traceback {
        text.to_mut().extend([TRACEBACK_MARKER, traceback]);
    }
    if let Some(limit) = error.max_attempts {
        text.to_mut().extend([ATTEMPT_LIMIT_MARKER, &limit.to_string()]);
    }
    text
}

/// The text to store for a hint.
#[must_use]
pub fn encode_hint(hint: &Hint) -> String {
    hint.render(&HintScope::default())
}

/// Serializes a hint as it is stored.
pub fn serialize_hint<S: serde::Serializer>(hint: &Hint, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&encode_hint(hint))
}

/// Serializes a lane's error as it is stored.
pub fn serialize_lane_error<S: serde::Serializer>(error: &LaneError, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&error.encode())
}

/// Recovers the commands in a stored text, so that they can get their reader's scope.
#[must_use]
pub fn decode_hint(mut text: &str) -> Hint {
    let mut hint = Hint::default();
    while let Some((prose, command)) = text.split_once("`litepost ")
        && let Some((words, rest)) = split_command(command)
    {
        hint = hint.then(prose).then_command(words[0], words[1..].iter().copied().map(Argument::word));
        text = rest;
    }
    hint.then(text)
}

/// The words before the closing backtick, at least one and still quoted for the shell, and the text after it.
fn split_command(text: &str) -> Option<(Vec<&str>, &str)> {
    let mut words = Vec::new();
    let mut word_start = 0;
    let mut is_quoted = false;
    let mut characters = text.char_indices();
    loop {
        match characters.next()? {
            (_, '\'') => is_quoted = !is_quoted,
            (_, '\\') if !is_quoted => drop(characters.next()),
            (offset, separator @ (' ' | '`')) if !is_quoted => {
                words.push(&text[word_start..offset]);
                word_start = offset + 1;
                if separator == '`' {
                    return Some((words, &text[word_start..]));
                }
            }
            _ => {}
        }
    }
}

fn split_traceback(text: &str) -> (&str, Option<&str>) {
    text.split_once(TRACEBACK_MARKER).map_or((text, None), |(message, traceback)| (message, Some(traceback)))
}

/// Removes a final number that stands between `marker` and `end`.
fn split_number<'a, T: std::str::FromStr>(text: &'a str, marker: &str, end: &str) -> (&'a str, Option<T>) {
    let parts =
        text.rsplit_once(marker).and_then(|(rest, number)| Some((rest, number.strip_suffix(end)?.parse().ok()?)));
    parts.map_or((text, None), |(rest, number)| (rest, Some(number)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn stored_text() -> impl Strategy<Value = String> {
        let markers = [STOP_MARKER, CODE_MARKER, NEXT_ATTEMPT_MARKER, TRACEBACK_MARKER, ATTEMPT_LIMIT_MARKER];
        let words = ["`litepost ", "`litepost skip ", "`", "'", "\\", " ", "--", "-é", "renamed]", "7", "7)"];
        prop::collection::vec(prop::sample::select([&markers[..], &words[..]].concat()), 0..12)
            .prop_map(|parts| parts.concat())
    }

    proptest! {
        #[test]
        fn any_stored_text_is_written_back_unchanged(text in stored_text()) {
            prop_assert_eq!(&LaneError::decode(&text).encode(), &text);
            prop_assert_eq!(&*encode_event_error(&decode_event_error(&text)).into_owned(), &text);
        }
    }

    #[test]
    fn a_stored_command_gets_the_same_flags_as_a_new_one() {
        let scope = HintScope { has_several_outboxes: true, ..HintScope::default() }.about("-a`.db");
        for value in ["Ada Lovelace", "it's", "`litepost adopt`", "a --database b", "--help", "\\", "'\n`", ""] {
            let hint = hint!("it's `litepost resume {value} --key={value}` or `litepost adopt`");
            assert_eq!(decode_hint(&encode_hint(&hint)).render(&scope), hint.render(&scope));
            assert_eq!(hint.render(&scope).matches(" --database='-a`.db'").count(), 2);
        }
    }

    #[test]
    fn the_reason_does_not_depend_on_the_wording() {
        for (reason, code) in CODES {
            for (_, phrase) in LEGACY_PHRASES {
                let error = LaneError::from(Unavailable::stopped(reason, phrase, phrase));
                assert_eq!(error.encode(), format!("{phrase} [stop: {code}]. Delivery has stopped. {phrase}"));
                assert_eq!(LaneError::decode(&error.encode()), error);
            }
        }
    }

    #[test]
    fn stops_of_earlier_and_later_releases_are_read() {
        let stored = [
            (
                StopReason::OutboxBehind,
                "the log ends at event 2, but event 5 was settled: the outbox was restored from an older copy. Delivery has \
                 stopped. Put the original database back, run `litepost adopt` to deliver this copy's pending events",
            ),
            (
                StopReason::ForeignLedger,
                "the destination may have lost data: it was restored from a backup older than its rename to a name that was in \
                 use before. Delivery has stopped. Restore a newer backup",
            ),
            (
                StopReason::DestinationBehind,
                "copy.db: the destination has lost data: it acknowledged events up to position 4, but its ledger records no \
                 position. Delivery has stopped. Restore its data",
            ),
            (StopReason::Other, "something new [stop: later_code]. Delivery has stopped. Run `litepost adopt`"),
        ];
        for (reason, message) in stored {
            assert_eq!(LaneError::decode(message).stop.map(|stop| stop.reason), Some(reason), "{message}");
        }
        assert_eq!(LaneError::decode("connection refused; run `litepost adopt`").stop, None);
    }
}
