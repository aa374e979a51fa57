//! The producer's statement, its values and its errors, free of any driver.
//!
//! Every Rust adapter runs this one statement, so all of them write the same row and report the same errors.

use litepost::contract::InsertValue;
use litepost::{EnqueueError, NewEvent};

/// Takes the fields of [`OutboxInsert`] in order, and returns one row for [`Enqueued::from_row`].
pub const ENQUEUE: &str = "SELECT event_id, event_version FROM litepost_enqueue($1::text, $2::bytea, $3::boolean, \
    $4::text, $5::text, $6::text, $7::bigint, $8::boolean, $9::text, $10::text, $11::bigint, $12::bigint, $13::text)";

/// Cancels scheduled events. Takes [`litepost::Cancellation::columns`], and counts one row if it has cancelled anything.
pub const CANCEL: &str =
    "INSERT INTO litepost_relay_cancel (id, topic, dedup_key) VALUES ($1::text, $2::text, $3::text)";

/// The values of [`ENQUEUE`]. The server supplies `created_at`, so that the clocks of producers need not agree.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the fields are the columns of litepost_outbox")]
pub struct OutboxInsert {
    pub topic: String,
    pub payload: Vec<u8>,
    pub is_binary: bool,
    pub key: Option<String>,
    pub kind: String,
    pub headers: Option<String>,
    pub version: Option<i64>,
    pub next_version: bool,
    pub dedup_key: Option<String>,
    pub source: Option<String>,
    pub deliver_after: Option<i64>,
    pub expires_at: Option<i64>,
    pub id: String,
}

impl OutboxInsert {
    /// Gives `event` an id unless it has one.
    pub fn new(event: &NewEvent) -> Self {
        let sqlite_row = litepost::contract::OutboxInsert::new(event);
        let [
            id,
            topic,
            key,
            kind,
            payload,
            headers,
            version,
            dedup_key,
            source,
            _created_at,
            deliver_after,
            expires_at,
        ] = sqlite_row.binds();

        let into_text =
            |value: InsertValue<'_>| if let InsertValue::Text(text) = value { Some(text.into_owned()) } else { None };
        let into_integer =
            |value: InsertValue<'_>| if let InsertValue::Integer(number) = value { Some(number) } else { None };
        let (payload, is_binary) = match payload {
            InsertValue::Blob(bytes) => (bytes.to_vec(), true),
            other => (into_text(other).unwrap_or_default().into_bytes(), false),
        };

        Self {
            topic: into_text(topic).unwrap_or_default(),
            payload,
            is_binary,
            key: into_text(key),
            kind: into_text(kind).unwrap_or_default(),
            headers: into_text(headers),
            version: into_integer(version),
            next_version: sqlite_row.takes_next_version(),
            dedup_key: into_text(dedup_key),
            source: into_text(source),
            deliver_after: into_integer(deliver_after),
            expires_at: into_integer(expires_at),
            id: into_text(id).unwrap_or_default(),
        }
    }
}

/// What became of an event that was accepted. It gets its position only after the commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Enqueued {
    /// It is delivered once the transaction has committed.
    Written {
        /// Its id.
        id: String,
        /// Its version, given or assigned, if it has one.
        version: Option<i64>,
    },
    /// An event of the topic with the same `dedup_key` was written within the window; nothing was added.
    Duplicate,
}

impl Enqueued {
    /// Reads the two columns that [`ENQUEUE`] returns.
    pub fn from_row(id: Option<String>, version: Option<i64>) -> Self {
        id.map_or(Self::Duplicate, |id| Self::Written { id, version })
    }

    /// The version, if an event was written that has one.
    pub fn version(&self) -> Option<i64> {
        match self {
            Self::Written { version, .. } => *version,
            Self::Duplicate => None,
        }
    }
}

/// Makes the error from the server's SQLSTATE and primary message. Use `08006` for a failed connection.
pub fn explain(sqlstate: &str, message: &str) -> EnqueueError {
    const UNDEFINED_TABLE: &str = "42P01";
    const UNDEFINED_FUNCTION: &str = "42883";
    const NO_ACTIVE_TRANSACTION: &str = "25P01";
    const IN_FAILED_TRANSACTION: &str = "25P02";
    const NO_SQLITE_CODE: i32 = 0;

    match sqlstate {
        // The triggers have the same messages in both databases.
        _ if message.starts_with("litepost: ") => EnqueueError::from_sqlite(NO_SQLITE_CODE, message),
        UNDEFINED_TABLE if message.contains("litepost_relay_cancel") => EnqueueError::CancelNotMigrated,
        UNDEFINED_FUNCTION | UNDEFINED_TABLE if message.contains("litepost_") => EnqueueError::NotMigrated,
        NO_ACTIVE_TRANSACTION | IN_FAILED_TRANSACTION => EnqueueError::NoTransaction,
        _ => EnqueueError::Postgres { code: sqlstate.to_owned(), message: message.to_owned() },
    }
}
