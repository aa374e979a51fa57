//! Reads what routing and receipts need of stored events. No payload leaves the server.

use std::borrow::Cow;

use litepost_core::{Event, Millis, Seq};
use litepost_store::StoreError;
use litepost_store::routing::{self, DistinctEventKinds, EnvelopeVisitor, EventEnvelope};
use tokio_postgres::Row;

use crate::db::{Db, RowColumns as _};

const DOING: &str = "reading the log";

/// The first page is small, because many visitors stop early.
const PAGE_SIZES: [i64; 3] = [16, 256, 2_000];
/// A page ends with the event that brings its headers and keys to this size.
const PAGE_BYTES: i64 = 4 << 20;
/// Events that one summary covers.
const KINDS_MAX: i64 = 50_000;
/// Positions that one statement hashes.
const HASHES_MAX: i64 = 10_000;

/// The stored event at `seq`, without its id and payload.
pub(crate) fn envelope(db: &Db, seq: Seq) -> Result<Option<Event>, StoreError> {
    routing::envelope(db, seq)
}

/// Visits a range of stored events in order, without their ids and payloads.
pub(crate) fn each_envelope(db: &Db, after: Seq, last: Seq, visit: &mut dyn FnMut(Event)) -> Result<(), StoreError> {
    routing::each_envelope(db, after, last, visit)
}

/// The first `$3` stored events after `$1` and up to `$2`.
fn page_sql(columns: &str) -> String {
    let select_from =
        |table| format!("(SELECT {columns} FROM {table} WHERE seq > $1 AND seq <= $2 ORDER BY seq LIMIT $3)");
    format!("{} UNION ALL {} ORDER BY seq LIMIT $3", select_from("litepost_aside"), select_from("litepost_log"))
}

/// Visits the stored events after `after` and up to `last` in order, until `visit` breaks. Reads them in pages that are
/// limited in rows and bytes.
pub(super) fn each_stored(db: &Db, mut after: Seq, last: Seq, visit: EnvelopeVisitor<'_>) -> Result<(), StoreError> {
    let events_sql = page_sql(concat!(
        "seq, topic, key, type, headers, deliver_after, created_at, expires_at, ",
        crate::log::only_for!(),
        " AS addressee, coalesce(octet_length(headers), 0) + coalesce(octet_length(key), 0) AS bytes"
    ));
    let sql = format!(
        "SELECT seq, topic, key, type, nullif(headers, ''), deliver_after, created_at, expires_at, addressee, total \
         FROM (SELECT *, sum(bytes) OVER (ORDER BY seq ROWS UNBOUNDED PRECEDING) AS total FROM ({events_sql}) e) running \
         WHERE total - bytes < {PAGE_BYTES} ORDER BY seq"
    );

    // Pages grow, and then keep the last size.
    for page_size in PAGE_SIZES.into_iter().chain(std::iter::repeat(PAGE_SIZES[2])) {
        let rows = if after < last { db.query(DOING, &sql, &[&after.0, &last.0, &page_size])? } else { Vec::new() };
        let mut page_bytes = 0;
        for row in &rows {
            let envelope = PostgresEnvelope::from_row(row)?;
            after = envelope.seq();
            page_bytes = row.column::<i64>(9)?;
            if visit(&envelope)?.is_break() {
                return Ok(());
            }
        }

        let is_last_page = i64::try_from(rows.len()) != Ok(page_size) && page_bytes < PAGE_BYTES;
        if is_last_page {
            break;
        }
    }
    Ok(())
}

/// The distinct pairs of topic and type among the first [`KINDS_MAX`] events of a range, and the position up to which
/// that list is complete.
pub(super) fn kinds_after(db: &Db, after: Seq, last: Seq) -> Result<DistinctEventKinds, StoreError> {
    let mut kinds = Vec::new();
    let mut event_count = 0;
    let mut newest_seq = after;
    if after < last {
        let sql =
            format!("SELECT topic, type, count(*), max(seq) FROM ({}) e GROUP BY 1, 2", page_sql("seq, topic, type"));
        for row in db.query(DOING, &sql, &[&after.0, &last.0, &KINDS_MAX])? {
            kinds.push((row.column(0)?, row.column(1)?));
            event_count += row.column::<i64>(2)?;
            newest_seq = newest_seq.max(Seq(row.column(3)?));
        }
    }

    Ok(DistinctEventKinds { kinds, last: if event_count < KINDS_MAX { last } else { newest_seq } })
}

struct PostgresEnvelope(Event);

impl PostgresEnvelope {
    fn from_row(row: &Row) -> Result<Self, StoreError> {
        let optional_text = |index| row.column::<Option<&str>>(index);
        let seq = row.seq(0)?;
        let topic = row.column(1)?;

        // An envelope has an empty id and payload.
        let mut event = Event::new(seq, "", topic, "");
        event.key = optional_text(2)?.map(Into::into);
        event.kind = row.column::<&str>(3)?.into();
        event.headers = optional_text(4)?.map(Into::into);
        event.deliver_after = row.column::<Option<i64>>(5)?.map(Millis);
        event.created_at = Millis(row.column(6)?);
        event.expires_at = row.column::<Option<i64>>(7)?.map(Millis);
        event.only_for = optional_text(8)?.map(Into::into);
        Ok(Self(event))
    }
}

impl EventEnvelope for PostgresEnvelope {
    fn seq(&self) -> Seq {
        self.0.seq
    }

    fn topic(&self) -> Cow<'_, str> {
        Cow::Borrowed(&self.0.topic)
    }

    fn kind(&self) -> Cow<'_, str> {
        Cow::Borrowed(&self.0.kind)
    }

    fn event(&self) -> Event {
        self.0.clone()
    }
}

/// The bytes that SQLite's store hashes for the same event: each column as a type tag, then its length if it has one, then its
/// value. Receipts stay valid when an outbox moves only as long as the two agree.
fn hash_input_sql() -> String {
    // The tags are 0 for NULL, 1 for an integer, 3 for text and 4 for bytes.
    let encode_integer = |column: &str| format!("coalesce('\\x01'::bytea || int8send({column}), '\\x00')");
    let encode_text = |column: &str| {
        format!("coalesce('\\x03'::bytea || int8send(octet_length(textsend({column}))) || textsend({column}), '\\x00')")
    };

    let before_payload =
        [encode_integer("seq"), encode_text("id"), encode_text("topic"), encode_text("key"), encode_text("type")]
            .join(" || ");
    let after_payload = [
        encode_text("headers"),
        encode_integer("version"),
        encode_text("dedup_key"),
        encode_text("source"),
        encode_integer("created_at"),
        encode_integer("deliver_after"),
        encode_integer("expires_at"),
        encode_text("only_for"),
    ];

    // The brackets keep the payload from being copied for each later column.
    let sql = format!(
        "{before_payload} || CASE WHEN is_binary THEN '\\x04'::bytea ELSE '\\x03' END || int8send(octet_length(payload)) || payload || ({})",
        after_payload.join(" || ")
    );
    // Escape strings mean the same whatever `standard_conforming_strings` says.
    sql.replace("'\\x", "E'\\\\x")
}

/// Visits the position and hash of each event of the log from `first` to `last`, in order.
pub(crate) fn visit_hashes(db: &Db, first: i64, last: i64, visit: &mut dyn FnMut(i64, u128)) -> Result<(), StoreError> {
    // A page arrives as one value, with 8 bytes of position and 16 of hash for each event.
    let sql = format!(
        "SELECT string_agg(int8send(seq) || substr(sha256({}), 1, 16), ''), count(*) \
         FROM (SELECT * FROM litepost_log WHERE seq BETWEEN $1 AND $2 ORDER BY seq LIMIT {HASHES_MAX}) e",
        hash_input_sql()
    );

    let mut next_seq = first;
    while next_seq <= last {
        let Some(row) = db.query_first("hashing events", &sql, &[&next_seq, &last])? else { break };
        let mut packed_bytes = row.column::<Option<&[u8]>>(0)?.unwrap_or_default();
        let mut page = Vec::new();
        while let Some((seq, tail)) = packed_bytes.split_first_chunk()
            && let Some((hash, tail)) = tail.split_first_chunk()
        {
            page.push((i64::from_be_bytes(*seq), u128::from_be_bytes(*hash)));
            packed_bytes = tail;
        }

        // `string_agg` promises no order.
        page.sort_unstable();
        for (seq, hash) in page {
            visit(seq, hash);
            next_seq = seq + 1;
        }

        let event_count: i64 = row.column(1)?;
        if event_count < HASHES_MAX {
            break;
        }
    }
    Ok(())
}
