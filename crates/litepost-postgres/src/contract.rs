//! The producer's statements, their values and their errors, free of any driver.
//!
//! Every Rust adapter runs these statements, so all of them write the same row and report the same errors.

use litepost::contract::InsertValue;
use litepost::{EnqueueError, NewEvent};

/// Takes the fields of [`OutboxInsert`] in order, and returns one row for [`Enqueued::from_row`].
pub const ENQUEUE: &str = "SELECT event_id, event_version FROM litepost_enqueue($1::text, $2::bytea, $3::boolean, \
    $4::text, $5::text, $6::text, $7::bigint, $8::boolean, $9::text, $10::text, $11::bigint, $12::bigint, $13::text)";

/// Takes the text of [`InsertBatch::Many`], and returns the row of [`ENQUEUE`] for each event, in order.
pub const ENQUEUE_MANY: &str = "SELECT event_id, event_version FROM jsonb_array_elements($1::text::jsonb) WITH ORDINALITY AS events (v, n), \
    litepost_enqueue(v->>0, decode(v->>1, 'hex'), (v->>2)::boolean, v->>3, v->>4, v->>5, (v->>6)::bigint, (v->>7)::boolean, \
    v->>8, v->>9, (v->>10)::bigint, (v->>11)::bigint, v->>12) ORDER BY n";

const BATCH_EVENTS_MAX: usize = 1_000;
const BATCH_BYTES_MAX: usize = 1 << 20;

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

/// The events of one statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InsertBatch {
    /// For [`ENQUEUE`].
    One(Box<OutboxInsert>),
    /// For [`ENQUEUE_MANY`]: a JSON array with an array of values for each event, whose payload is in hexadecimal.
    Many(String),
}

impl InsertBatch {
    /// Divides events among few statements, in order.
    pub fn divide<'a>(events: impl IntoIterator<Item = &'a NewEvent>) -> Vec<Self> {
        let mut batches = Vec::new();
        let (mut arrays, mut array_bytes) = (Vec::new(), 0);
        for row in events.into_iter().map(OutboxInsert::new) {
            let array = row.to_json_array();
            if array.is_none() || arrays.len() == BATCH_EVENTS_MAX || array_bytes >= BATCH_BYTES_MAX {
                batches.extend(Self::many(&std::mem::take(&mut arrays)));
                array_bytes = 0;
            }

            match array {
                Some(array) => {
                    array_bytes += array.len();
                    arrays.push(array);
                }
                None => batches.push(Self::One(Box::new(row))),
            }
        }

        batches.extend(Self::many(&arrays));
        batches
    }

    fn many(arrays: &[String]) -> Option<Self> {
        (!arrays.is_empty()).then(|| Self::Many(format!("[{}]", arrays.join(","))))
    }
}

impl OutboxInsert {
    /// `None` if the payload is large, or if [`ENQUEUE`] reports the event's defect better.
    fn to_json_array(&self) -> Option<String> {
        let Self { topic, payload, is_binary, key, kind, headers, version, next_version, dedup_key, source, .. } = self;
        if payload.len() > BATCH_BYTES_MAX || litepost::contract::check_topic(topic).is_err() {
            return None;
        }

        let array = serde_json::json!([
            topic,
            hex::encode(payload),
            is_binary,
            key,
            kind,
            headers,
            version,
            next_version,
            dedup_key,
            source,
            self.deliver_after,
            self.expires_at,
            self.id,
        ]);
        Some(array.to_string()).filter(|text| !text.contains("\\u0000"))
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
