//! Why an event was not written. Every way in reports the same errors: they are made from SQLite's result code and
//! the messages of the guards, both of which any driver hands out.
//!
//! Invariant: no variant carries anything of the event's payload.

use litepost_core::{Hint, hint};

use crate::fault::SqliteErrorKind;

/// Why an event was not written. When [`crate::enqueue()`] returns it, nothing of the event is in the transaction.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EnqueueError {
    /// `max_pending` is reached.
    #[error("the outbox is full: max_pending is {max_pending}, and at least that many events wait for delivery")]
    Full {
        /// The limit that is set.
        max_pending: i64,
    },
    /// Another transaction has written this version of this key, or a later one.
    #[error("this key has this version already, or a later one")]
    DuplicateVersion,
    /// A version without a key, below 1, or the largest integer, which has no next one.
    #[error("a version needs a key, starts at 1 and ends at 9223372036854775806")]
    BadVersion,
    /// An empty topic, or one with a NUL character.
    #[error("the topic must be a text that is not empty and has no NUL character")]
    BadTopic,
    /// The payload is neither TEXT nor BLOB.
    #[error("the payload must be TEXT or BLOB")]
    BadPayload,
    /// The headers are not a JSON object.
    #[error("the headers must be a JSON object")]
    BadHeaders,
    /// Another trigger refused the event.
    #[error("the database refused the event: {message}")]
    Refused {
        /// The trigger's message.
        message: String,
    },
    /// The transaction has ended already: SQLite rolls it back by itself after a full disk or an I/O error.
    #[error("the transaction is no longer open; the event was not written")]
    NoTransaction,
    /// The database has no outbox.
    #[error("the database has no litepost_outbox table")]
    NotMigrated,
    /// The event is larger than SQLite's limit.
    #[error("the event exceeds SQLite's size limit (1,000,000,000 bytes by default)")]
    TooBig,
    /// The disk, the quota or `max_page_count` is full.
    #[error("the disk is full; the event was not written")]
    DiskFull,
    /// The write lock was not free for as long as the busy handler waits.
    #[error("the database is locked by another connection; the event was not written")]
    Busy,
    /// The transaction began with a read, and another connection has written since.
    #[error("the transaction cannot write because another connection wrote after its first read")]
    StaleSnapshot,
    /// The database cannot be written to.
    #[error("the database is read-only; the event was not written")]
    ReadOnly,
    /// The journal or the -wal beside the database cannot be opened or made.
    #[error("SQLite cannot open the database or one of its auxiliary files (code {code}); the event was not written")]
    CannotOpen {
        /// SQLite's extended result code.
        code: i32,
    },
    /// Reading or writing the file failed.
    #[error("input/output error (SQLite code {code}); the event was not written")]
    Io {
        /// SQLite's extended result code.
        code: i32,
    },
    /// The commit could not be synced, and SQLite has rolled it back. With a WAL it can still reappear, if every
    /// process that has the file open exits before the next write.
    #[error("the commit could not be synced (SQLite code {code}); the event may or may not have been written")]
    NotSynced {
        /// SQLite's extended result code.
        code: i32,
    },
    /// The file is damaged.
    #[error("the database is damaged (SQLite code {code}); the event was not written")]
    Corrupt {
        /// SQLite's extended result code.
        code: i32,
    },
    /// The group writer has stopped, or the thread that was writing this event has panicked.
    #[error("the writer has stopped; the event may or may not have been written")]
    WriterStopped,
    /// Anything else that SQLite reports.
    #[error("SQLite refused the event (code {code}): {message}")]
    Sqlite {
        /// SQLite's extended result code.
        code: i32,
        /// SQLite's message.
        message: String,
    },
    /// `max_pending_bytes` is reached.
    #[error(
        "the outbox is full: max_pending_bytes is {max_pending_bytes}, and at least that many bytes wait for delivery"
    )]
    FullOfBytes {
        /// The limit that is set.
        max_pending_bytes: i64,
    },
    /// Anything else that PostgreSQL or its driver reports.
    #[error("PostgreSQL refused the event (SQLSTATE {code}): {message}")]
    Postgres {
        /// The SQLSTATE; `08006` if the connection failed.
        code: String,
        /// The primary message.
        message: String,
    },
    /// The database has no outbox, or one of a storage format that cannot cancel events.
    #[error("the database has no litepost_relay_cancel table; nothing was cancelled")]
    CancelNotMigrated,
    /// The topic is reserved for litepost's own events.
    #[error("topics that start with $litepost. are reserved")]
    ReservedTopic,
}

impl EnqueueError {
    /// Makes the error from what a driver reports: SQLite's extended result code and message.
    #[must_use]
    pub fn from_sqlite(extended_code: i32, message: &str) -> Self {
        if let Some(guard) = message.strip_prefix("litepost: ") {
            return Self::from_guard(guard);
        }
        let code = extended_code;
        match SqliteErrorKind::of(code, message) {
            SqliteErrorKind::Busy => Self::Busy,
            SqliteErrorKind::StaleSnapshot => Self::StaleSnapshot,
            SqliteErrorKind::DiskFull => Self::DiskFull,
            SqliteErrorKind::NotSynced => Self::NotSynced { code },
            SqliteErrorKind::Io => Self::Io { code },
            SqliteErrorKind::ReadOnly => Self::ReadOnly,
            SqliteErrorKind::Corrupt => Self::Corrupt { code },
            SqliteErrorKind::TooBig => Self::TooBig,
            SqliteErrorKind::NoTable if message.ends_with("litepost_relay_cancel") => Self::CancelNotMigrated,
            SqliteErrorKind::NoTable => Self::NotMigrated,
            SqliteErrorKind::CannotOpen => Self::CannotOpen { code },
            SqliteErrorKind::NotADatabase | SqliteErrorKind::Other => {
                Self::Sqlite { code, message: message.to_owned() }
            }
        }
    }

    fn from_guard(guard: &str) -> Self {
        let starts = |prefix: &str| guard.starts_with(prefix);
        let number_after = |prefix: &str| {
            let digits = guard.strip_prefix(prefix)?.split(|c: char| !c.is_ascii_digit()).next()?;
            Some(digits.parse().unwrap_or(0))
        };
        if let Some(max_pending) = number_after("outbox is full: max_pending is ") {
            return Self::Full { max_pending };
        }
        if let Some(max_pending_bytes) = number_after("outbox is full: max_pending_bytes is ") {
            return Self::FullOfBytes { max_pending_bytes };
        }
        if starts("this key has this version already") {
            Self::DuplicateVersion
        } else if starts("a version needs a key") {
            Self::BadVersion
        } else if starts("topic must be") {
            Self::BadTopic
        } else if starts("payload must be") {
            Self::BadPayload
        } else if starts("headers must be") {
            Self::BadHeaders
        } else {
            Self::Refused { message: guard.to_owned() }
        }
    }

    /// What to do about it.
    pub fn hint(&self) -> Hint {
        match self {
            Self::Full { .. } | Self::FullOfBytes { .. } => {
                hint!("slow down or shed load; check `litepost status` for a destination that is down")
            }
            Self::DuplicateVersion => hint!(
                "reload the aggregate and retry the transaction with the next version, or let litepost assign the \
                 version"
            ),
            Self::BadVersion => hint!("set .key(…) and count versions from 1"),
            Self::BadTopic | Self::ReservedTopic => hint!("give the event a topic such as \"orders\""),
            Self::BadPayload => hint!("serialise the value before it is enqueued"),
            Self::BadHeaders => hint!("pass headers as name and value pairs"),
            Self::Refused { .. } => hint!("see docs/write-events/sql-contract.md for what each column accepts"),
            Self::NoTransaction => hint!("roll back and retry the whole business transaction"),
            Self::NotMigrated => hint!(
                "run `litepost migrate`, or litepost::schema::migrate; if the outbox is in another PostgreSQL schema, add \
                 that to the connection's search_path instead"
            ),
            Self::CancelNotMigrated => hint!("upgrade every relay, then run `litepost migrate`"),
            Self::TooBig => hint!("store the body elsewhere and send a reference to it"),
            Self::DiskFull => hint!("free disk space, then retry the whole business transaction"),
            Self::Busy => {
                hint!("keep write transactions short, or raise busy_timeout; then retry the whole transaction")
            }
            Self::StaleSnapshot => {
                hint!("begin write transactions with BEGIN IMMEDIATE; then retry the whole transaction")
            }
            Self::ReadOnly => {
                hint!("check the permissions of the file and its directory, and that the connection is not read-only")
            }
            Self::CannotOpen { .. } => hint!("make the database's directory writable"),
            Self::Io { .. } => hint!("check the disk and the system log; then retry the whole business transaction"),
            Self::Corrupt { .. } => {
                hint!("run `PRAGMA integrity_check` and restore a backup; see https://sqlite.org/howtocorrupt.html")
            }
            Self::NotSynced { .. } => hint!(
                "check the disk and the system log; before retrying, check whether the event exists (by its id, if \
                 you set one)"
            ),
            Self::WriterStopped => hint!("look up the event by its id before enqueueing it again"),
            Self::Sqlite { .. } => hint!("see https://sqlite.org/rescode.html for the code"),
            Self::Postgres { .. } if self.is_transient() => hint!("roll back and retry the whole business transaction"),
            Self::Postgres { .. } => {
                hint!("roll back, then check the event and the role's privileges on litepost_outbox")
            }
        }
    }

    /// Whether the same transaction may succeed in a moment, unchanged.
    pub fn is_transient(&self) -> bool {
        if let Self::Postgres { code, .. } = self {
            return ["08", "40", "53", "55P03", "57P"].iter().any(|class| code.starts_with(class));
        }
        matches!(self, Self::Busy | Self::StaleSnapshot | Self::Full { .. } | Self::FullOfBytes { .. } | Self::DiskFull)
    }
}

#[cfg(feature = "rusqlite")]
impl From<rusqlite::Error> for EnqueueError {
    fn from(error: rusqlite::Error) -> Self {
        let (code, message) = crate::error::code_and_message(&error);
        Self::from_sqlite(code, &message)
    }
}
