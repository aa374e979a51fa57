//! Why delivery to a destination has stopped, and how that is stored.
//!
//! [`Unavailable`] and a lane's cursor hold only a message, so the reason is a code within it:
//! `CAUSE [stop: CODE]. Delivery has stopped. REMEDY`. Invariant: only this module reads a stop's text, so a cause or a remedy can be
//! reworded freely.

use crate::{Unavailable, UnavailableKind};

/// Follows the cause. Earlier releases recognise a stop by it, so it is part of the format.
const SEPARATOR: &str = ". Delivery has stopped. ";
const CODE_PREFIX: &str = " [stop: ";

/// The kinds of stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StopReason {
    /// The destination's ledger is ahead of the outbox, which was restored or failed over.
    OutboxBehind,
    /// Another copy was adopted later than this one, and may have applied its pending events.
    LaterCopy,
    /// This copy was adopted last, but as an epoch that another one had used.
    EpochInUse,
    /// The ledger has a newer lane assignment than the outbox.
    NewerLanes,
    /// The ledger has another number of lanes.
    OtherLanes,
    /// The destination lacks events that it had confirmed.
    DestinationBehind,
    /// The ledger's rows are those of an earlier destination with the same name.
    ForeignLedger,
    /// The destination seems to be another one under a new name.
    Renamed,
    /// A file destination has lost lines.
    FileTruncated,
    /// A file destination was rotated during a write.
    FileRotated,
    /// A reason that this version does not know.
    Other,
}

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

impl StopReason {
    /// Whether delivery resumes once an operator adopts this copy of the outbox (`litepost adopt`).
    #[must_use]
    pub const fn ends_with_adoption(self) -> bool {
        matches!(self, Self::OutboxBehind | Self::LaterCopy | Self::EpochInUse | Self::NewerLanes)
    }

    fn code(self) -> &'static str {
        CODES.iter().find(|(reason, _)| *reason == self).map_or("other", |(_, code)| code)
    }

    fn from_code(code: &str) -> Self {
        CODES.iter().find(|(_, known_code)| *known_code == code).map_or(Self::Other, |(reason, _)| *reason)
    }

    /// Infers the reason from the wording of a message that an earlier release stored without a code.
    fn from_legacy_message(message: &str) -> Self {
        LEGACY_PHRASES.iter().find(|(_, phrase)| message.contains(phrase)).map_or(Self::Other, |(reason, _)| *reason)
    }
}

/// A stored reason not to deliver, decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeliveryStop<'a> {
    /// Its kind.
    pub reason: StopReason,
    /// What has happened.
    pub cause: &'a str,
    /// What an operator can do.
    pub remedy: &'a str,
}

impl<'a> DeliveryStop<'a> {
    /// Decodes the message of [`Unavailable::stopped`], of this or an earlier release. `None` for any other message.
    #[must_use]
    pub fn read(message: &'a str) -> Option<Self> {
        let (coded_cause, remedy) = message.split_once(SEPARATOR)?;
        let cause_and_code = coded_cause.strip_suffix(']').and_then(|text| text.rsplit_once(CODE_PREFIX));

        Some(match cause_and_code {
            Some((cause, code)) => Self { reason: StopReason::from_code(code), cause, remedy },
            None => Self { reason: StopReason::from_legacy_message(message), cause: coded_cause, remedy },
        })
    }
}

impl Unavailable {
    /// Refuses a destination whose records contradict the outbox. No retry helps until the `remedy` is applied.
    #[doc(hidden)]
    #[must_use]
    pub fn stopped(reason: StopReason, cause: &str, remedy: &str) -> Self {
        Self::new(UnavailableKind::Denied, format!("{cause}{CODE_PREFIX}{}]{SEPARATOR}{remedy}", reason.code()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_does_not_depend_on_the_wording() {
        for (reason, _) in CODES {
            for (_, phrase) in LEGACY_PHRASES {
                let message = Unavailable::stopped(reason, phrase, phrase).message;
                assert_eq!(DeliveryStop::read(&message), Some(DeliveryStop { reason, cause: phrase, remedy: phrase }));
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
            assert_eq!(DeliveryStop::read(message).map(|stop| stop.reason), Some(reason), "{message}");
        }
        assert_eq!(DeliveryStop::read("connection refused; run `litepost adopt`"), None);
    }
}
