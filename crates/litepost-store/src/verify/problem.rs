//! The problems that verification reports, each with a message and a hint.

use std::fmt;

use litepost_core::{Hint, Seq, hint};
use serde::Serialize;

/// An inconsistency that verification has found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[non_exhaustive]
pub enum VerifyProblem {
    /// SQLite's integrity check reports damage.
    Damaged {
        /// SQLite's message.
        report: String,
    },
    /// Events are missing from the middle of the log.
    Hole {
        /// The first missing position.
        first: Seq,
        /// The last missing position.
        last: Seq,
    },
    /// Events were removed before this lane had settled them.
    PrunedTooFar {
        /// The destination.
        destination: String,
        /// The lane.
        lane: u32,
        /// What the lane still needs.
        needed: Seq,
        /// The oldest event there is.
        oldest: Seq,
    },
    /// The cursor is past the end of the log: the outbox was restored, or its newest events are gone.
    BehindCursor {
        /// The destination.
        destination: String,
        /// The lane.
        lane: u32,
        /// The cursor.
        acked: Seq,
        /// Where the log ends.
        newest: Seq,
    },
    /// The cursor has passed another number of events than the counters account for.
    NotConserved {
        /// The destination.
        destination: String,
        /// The lane.
        lane: u32,
        /// Events the cursor has passed.
        passed: i64,
        /// Events accounted for: delivered, dead, expired, skipped, unrouted and waiting.
        accounted: i64,
    },
    /// There are fewer or more dead letters than the counters say.
    DeadLettersDiffer {
        /// The destination.
        destination: String,
        /// By the counters.
        counted: i64,
        /// In `litepost_dead`.
        found: i64,
    },
    /// A destination's topic counters do not add up to its lane counters.
    TopicsDiffer {
        /// The destination.
        destination: String,
        /// Which counter.
        book: CounterKind,
        /// By the lanes.
        lanes: i64,
        /// By the topics.
        topics: i64,
    },
    /// There are fewer or more dead letters of a topic than were counted.
    TopicLettersDiffer {
        /// The destination.
        destination: String,
        /// The topic.
        topic: String,
        /// By the counters.
        counted: i64,
        /// In `litepost_dead`.
        found: i64,
    },
    /// More of a topic is delivered or a dead letter than was ever appended.
    TopicOverdrawn {
        /// The destination.
        destination: String,
        /// The topic.
        topic: String,
        /// Delivered and dead letters.
        settled: i64,
        /// Enqueued, plus those read again after a rewind.
        appended: i64,
    },
    /// Events differ from what their receipt recorded.
    ReceiptDiffers {
        /// The destination.
        destination: String,
        /// The lane.
        lane: u32,
        /// The first position of the receipt.
        first: Seq,
        /// The last one.
        last: Seq,
    },
    /// A receipt covers positions after the end of the log.
    ReceiptBeyondLog {
        /// The destination.
        destination: String,
        /// The lane.
        lane: u32,
        /// The last position of the receipt.
        last: Seq,
        /// Where the log ends.
        newest: Seq,
    },
    /// A receipt imported from sqloutbox is inconsistent or overlaps another.
    ImportedReceiptDiffers {
        /// The namespace.
        namespace: String,
        /// The first of sqloutbox's numbers in it.
        first: Seq,
        /// The last one.
        last: Seq,
    },
    /// A row in sqloutbox's queue already has a delivery receipt.
    DeliveredWaits {
        /// The namespace.
        namespace: String,
        /// sqloutbox's number.
        seq: Seq,
    },
    /// More events are recorded as blocked than are stored.
    LineDiffers {
        /// The destination.
        destination: String,
        /// The lane.
        lane: u32,
        /// The blocked key, topic or event.
        line: String,
        /// By `litepost_blocked`.
        waiting: i64,
        /// In the log.
        found: i64,
    },
    /// A dead letter's position holds another event.
    DeadLetterStray {
        /// The dead letter.
        dead_id: i64,
        /// The position.
        seq: Seq,
    },
    /// A version of a key is not above the one before it in the log.
    VersionTwice {
        /// The topic.
        topic: String,
        /// The key.
        key: String,
        /// The version.
        version: i64,
        /// The later event.
        seq: Seq,
    },
    /// The file does not remember that a version was taken, so it could be taken again.
    VersionForgotten {
        /// The topic.
        topic: String,
        /// The key.
        key: String,
        /// The version.
        version: i64,
        /// The event that has it.
        seq: Seq,
    },
    /// A trigger, index or table is missing.
    SchemaMissing {
        /// Its name.
        object: String,
    },
    /// A trigger differs from the one that litepost created.
    GuardDiffers {
        /// Its name.
        object: String,
    },
    /// A destination's own ledger and this file do not agree.
    Ledger {
        /// The destination.
        destination: String,
        /// The lane.
        lane: u32,
        /// What was found.
        found: LedgerProblem,
    },
    /// A value that litepost did not write.
    Unreadable {
        /// Where.
        place: String,
    },
}

impl fmt::Display for VerifyProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Damaged { report } => write!(f, "SQLite reports damage: {report}"),
            Self::Hole { first, last } if first == last => write!(f, "event {first} is missing from the log"),
            Self::Hole { first, last } => write!(f, "events {first} to {last} are missing from the log"),
            Self::PrunedTooFar { destination, lane, needed, oldest } => write!(
                f,
                "{destination} lane {lane} still needs event {needed}, but the oldest event in the log is {oldest}"
            ),
            Self::BehindCursor { destination, lane, acked, newest } => write!(
                f,
                "{destination} lane {lane} has settled event {acked}, but the log ends at {newest}; the database may have \
                 been restored"
            ),
            Self::NotConserved { destination, lane, passed, accounted } => write!(
                f,
                "{destination} lane {lane}: the cursor has passed {passed} events, but {accounted} are accounted for"
            ),
            Self::DeadLettersDiffer { destination, counted, found } => {
                write!(f, "{destination}: {counted} dead letters were counted, but {found} are stored")
            }
            Self::TopicsDiffer { destination, book, lanes, topics } => write!(
                f,
                "{destination}: the lane counters total {lanes} {book}, but the topic counters total {topics}"
            ),
            Self::TopicLettersDiffer { destination, topic, counted, found } => {
                write!(f, "{destination}, topic {topic:?}: {counted} dead letters were counted, but {found} are stored")
            }
            Self::TopicOverdrawn { destination, topic, settled, appended } => write!(
                f,
                "{destination}, topic {topic:?}: {settled} events are delivered or dead-lettered, but only {appended} \
                 were enqueued"
            ),
            Self::ReceiptDiffers { destination, lane, first, last } => {
                write!(f, "{destination} lane {lane}: events {first} to {last} changed after they were delivered")
            }
            Self::ReceiptBeyondLog { destination, lane, last, newest } => write!(
                f,
                "{destination} lane {lane} has a receipt for event {last}, but the log ends at {newest}; the database may \
                 have been restored"
            ),
            Self::ImportedReceiptDiffers { namespace, first, last } => write!(
                f,
                "the receipt for sqloutbox rows {first} to {last} of {namespace:?} changed after it was imported"
            ),
            Self::DeliveredWaits { namespace, seq } => {
                write!(f, "sqloutbox row {seq} of {namespace:?} is still queued but has a delivery receipt")
            }
            Self::LineDiffers { destination, lane, line, waiting, found } => write!(
                f,
                "{destination} lane {lane}: {waiting} events are recorded as blocked in {line}, but the log contains \
                 {found}"
            ),
            Self::DeadLetterStray { dead_id, seq } => {
                write!(f, "dead letter {dead_id} was event {seq}, but a different event is now at that position")
            }
            Self::VersionTwice { topic, key, version, seq } => write!(
                f,
                "event {seq} is version {version} of topic {topic:?}, key {key:?}, which had already reached it"
            ),
            Self::VersionForgotten { topic, key, version, seq } => write!(
                f,
                "event {seq} is version {version} of topic {topic:?}, key {key:?}, but that version is not recorded"
            ),
            Self::SchemaMissing { object } => write!(f, "{object} is missing from the schema"),
            Self::GuardDiffers { object } => write!(f, "{object} differs from the trigger that litepost created"),
            Self::Ledger { destination, lane, found } => write!(f, "{destination} lane {lane}: {found}"),
            Self::Unreadable { place } => write!(f, "{place} contains a value that litepost did not write"),
        }
    }
}

impl VerifyProblem {
    /// What to do about it.
    #[must_use]
    pub fn hint(&self) -> Hint {
        match self {
            Self::Damaged { .. } => hint!(
                "stop every program that uses the file, then restore a backup or salvage the data with `sqlite3 FILE \
                 .recover`; one cause is a torn backup, copied while the database was in use; see \
                 https://sqlite.org/howtocorrupt.html"
            ),
            Self::Hole { .. } | Self::PrunedTooFar { .. } => hint!(
                "enqueue the events again from your application data; delivery stops at the gap; litepost's triggers were \
                 bypassed to delete them, or this is a torn backup, copied while the database was in use"
            ),
            Self::BehindCursor { .. } | Self::ReceiptBeyondLog { .. } => hint!(
                "put the original database back, run `litepost adopt` to deliver this copy's pending events \
                 (duplicates are possible), or run `litepost fast-forward` to mark them delivered without sending \
                 them"
            ),
            Self::NotConserved { .. }
            | Self::DeadLettersDiffer { .. }
            | Self::LineDiffers { .. }
            | Self::TopicsDiffer { .. }
            | Self::TopicLettersDiffer { .. }
            | Self::TopicOverdrawn { .. } => hint!(
                "restore a backup, or compare the destination with the log; litepost's state tables were modified \
                 externally, or this is a torn backup, copied while the database was in use"
            ),
            Self::ImportedReceiptDiffers { .. } => hint!(
                "restore a backup; litepost's state tables were modified externally, or this is a torn backup, but \
                 these receipts do not affect delivery"
            ),
            Self::DeliveredWaits { .. } => hint!(
                "delete the row from outbox_queue if the destination already has it; otherwise the relay will deliver \
                 it"
            ),
            Self::ReceiptDiffers { .. } => hint!(
                "compare the events with the destination and restore a backup; the triggers were bypassed, the database \
                 is damaged, or this is a torn backup, copied while the database was in use"
            ),
            Self::VersionTwice { .. } => hint!(
                "compare the events with the aggregate; the triggers were bypassed, two outboxes were merged, or this is \
                 a torn backup"
            ),
            Self::VersionForgotten { .. } => {
                hint!("restore the missing rows of litepost_version, using the highest version of each key in the log")
            }
            Self::DeadLetterStray { .. } => hint!(
                "compare the database with a backup; it may have been restored, merged with another, or torn by \
                 copying it while in use"
            ),
            Self::SchemaMissing { .. } | Self::GuardDiffers { .. } => {
                hint!("run `litepost migrate` to repair it; the log is unprotected until then")
            }
            Self::Ledger { destination, found, .. } => found.hint(destination),
            Self::Unreadable { .. } => hint!("restore a backup, and do not edit litepost's state tables"),
        }
    }
}

/// One of the numbers that lanes and topics both count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CounterKind {
    /// Delivered events.
    Delivered,
    /// Dead letters, expired and skipped ones included.
    DeadLetters,
    /// Dead letters that were purged.
    Purged,
}

impl fmt::Display for CounterKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Delivered => "delivered events",
            Self::DeadLetters => "dead letters",
            Self::Purged => "purged dead letters",
        })
    }
}

/// How a destination's records and an outbox file can disagree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "ledger", rename_all = "snake_case")]
#[non_exhaustive]
pub enum LedgerProblem {
    /// The ledger could not be read.
    Unreachable {
        /// What the destination said.
        error: String,
    },
    /// The destination has applied more than the log holds.
    LogBehind {
        /// The ledger's position.
        applied: Seq,
        /// Where the log ends.
        newest: Seq,
    },
    /// The destination remembers less than it has confirmed.
    TargetBehind {
        /// The highest position that it has confirmed.
        confirmed: Seq,
        /// The ledger's position; zero when it has none.
        remembered: Seq,
    },
    /// The destination applied a different event at this position.
    AnotherEvent {
        /// The position.
        seq: Seq,
    },
    /// The ledger knows a newer lease than this file: a copy of it is at work.
    NewerLease {
        /// In the ledger.
        remote: i64,
        /// In this file.
        here: i64,
    },
    /// The ledger records an adoption that the outbox does not know.
    UnknownEpoch {
        /// The latest such epoch.
        epoch: i64,
    },
    /// The destination or the outbox lacks data that the other has, as a relay or a driver reports it.
    DataLost {
        /// What is missing.
        cause: String,
        /// How to recover it.
        #[serde(serialize_with = "crate::stored_error::serialize_hint")]
        remedy: Hint,
    },
}

impl fmt::Display for LedgerProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable { error } => write!(f, "the ledger cannot be read: {error}"),
            Self::DataLost { cause, .. } => f.write_str(cause),
            Self::LogBehind { applied, newest } => {
                write!(
                    f,
                    "the destination has applied event {applied}, but the log ends at {newest}; the database may have \
                     been restored"
                )
            }
            Self::TargetBehind { confirmed, remembered } => {
                write!(
                    f,
                    "the destination confirmed events up to {confirmed}, but its ledger is at {remembered}; it may \
                     have been restored from a backup"
                )
            }
            Self::AnotherEvent { seq } => {
                write!(
                    f,
                    "the destination applied a different event at position {seq}; the database may have been restored or \
                     copied"
                )
            }
            Self::NewerLease { remote, here } => {
                write!(
                    f,
                    "the destination has fencing token {remote}, but this outbox has {here}; another copy of it \
                     has delivered to it"
                )
            }
            Self::UnknownEpoch { epoch } => write!(
                f,
                "the destination's ledger records an adoption that this outbox lacks (epoch {epoch}); the database may \
                 have been restored, failed over or copied"
            ),
        }
    }
}

impl LedgerProblem {
    fn hint(&self, destination: &str) -> Hint {
        match self {
            Self::Unreachable { .. } => {
                hint!("check the destination and its connection settings, or omit --remote to skip this check")
            }
            Self::LogBehind { .. } | Self::AnotherEvent { .. } => hint!(
                "put the original database back, run `litepost adopt` to deliver this copy's pending events (those \
                 that a SQL destination may have applied become dead letters with the code may_be_applied; other \
                 destinations may get duplicates), or run `litepost fast-forward` to mark them delivered without \
                 sending them"
            ),
            Self::TargetBehind { .. } => hint!(
                "restore the destination's data, run `litepost rewind {destination} --lost` to apply the missing events again, \
                 or run `litepost skip {destination} --lost` to continue without them"
            ),
            Self::DataLost { remedy, .. } => remedy.clone(),
            Self::UnknownEpoch { .. } => hint!(
                "bring back the database that was adopted, or start the relay and run `litepost adopt` when the destination \
                 has stopped"
            ),
            Self::NewerLease { .. } => {
                hint!("stop the other copy's relay; to continue with this one, run `litepost adopt`")
            }
        }
    }
}
