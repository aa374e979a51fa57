//! Reads what routing and receipts need of stored events. No payload leaves the server.

use std::borrow::Cow;

use litepost_core::{Event, Millis, Seq};
use litepost_store::StoreError;
use litepost_store::routing::{self, DistinctEventKinds, EnvelopeVisitor, EventEnvelope};
use tokio_postgres::Row;

use crate::db::{Db, RowColumns as _};

const DOING: &str = "reading the log";

/// The first page is small, because many visitors stop early.
const PAGES: [i64; 3] = [16, 256, 2_000];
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
fn page(columns: &str) -> String {
    let of = |table| format!("(SELECT {columns} FROM {table} WHERE seq > $1 AND seq <= $2 ORDER BY seq LIMIT $3)");
    format!("{} UNION ALL {} ORDER BY seq LIMIT $3", of("litepost_aside"), of("litepost_log"))
}

pub(super) fn each_stored(db: &Db, mut after: Seq, last: Seq, visit: EnvelopeVisitor<'_>) -> Result<(), StoreError> {
    let events = page(concat!(
        "seq, topic, key, type, headers, deliver_after, created_at, expires_at, ",
        crate::log::only_for!(),
        " AS addressee, coalesce(octet_length(headers), 0) + coalesce(octet_length(key), 0) AS bytes"
    ));
    let sql = format!(
        "SELECT seq, topic, key, type, nullif(headers, ''), deliver_after, created_at, expires_at, addressee, total \
         FROM (SELECT *, sum(bytes) OVER (ORDER BY seq ROWS UNBOUNDED PRECEDING) AS total FROM ({events}) e) running \
         WHERE total - bytes < {PAGE_BYTES} ORDER BY seq"
    );
    for limit in PAGES.into_iter().chain(std::iter::repeat(PAGES[2])) {
        let rows = if after < last { db.query(DOING, &sql, &[&after.0, &last.0, &limit])? } else { Vec::new() };
        let mut bytes = 0;
        for row in &rows {
            let stored = PostgresEnvelope::of(row)?;
            (after, bytes) = (stored.seq(), row.column::<i64>(9)?);
            if visit(&stored)?.is_break() {
                return Ok(());
            }
        }
        if i64::try_from(rows.len()) != Ok(limit) && bytes < PAGE_BYTES {
            break;
        }
    }
    Ok(())
}

pub(super) fn kinds_after(db: &Db, after: Seq, last: Seq) -> Result<DistinctEventKinds, StoreError> {
    let (mut kinds, mut events, mut newest) = (Vec::new(), 0, after);
    if after < last {
        let sql = format!("SELECT topic, type, count(*), max(seq) FROM ({}) e GROUP BY 1, 2", page("seq, topic, type"));
        for row in db.query(DOING, &sql, &[&after.0, &last.0, &KINDS_MAX])? {
            kinds.push((row.column(0)?, row.column(1)?));
            (events, newest) = (events + row.column::<i64>(2)?, newest.max(Seq(row.column(3)?)));
        }
    }
    Ok(DistinctEventKinds { kinds, last: if events < KINDS_MAX { last } else { newest } })
}

struct PostgresEnvelope(Event);

impl PostgresEnvelope {
    fn of(row: &Row) -> Result<Self, StoreError> {
        let text = |at| row.column::<Option<&str>>(at);
        let mut event = Event::new(Seq(row.column(0)?), "", row.column(1)?, "");
        event.key = text(2)?.map(Into::into);
        event.kind = row.column::<&str>(3)?.into();
        event.headers = text(4)?.map(Into::into);
        event.deliver_after = row.column::<Option<i64>>(5)?.map(Millis);
        event.created_at = Millis(row.column(6)?);
        event.expires_at = row.column::<Option<i64>>(7)?.map(Millis);
        event.only_for = text(8)?.map(Into::into);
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
fn hashed_bytes() -> String {
    let number = |column: &str| format!("coalesce('\\x01'::bytea || int8send({column}), '\\x00')");
    let text = |column: &str| {
        format!("coalesce('\\x03'::bytea || int8send(octet_length(textsend({column}))) || textsend({column}), '\\x00')")
    };
    let before = [number("seq"), text("id"), text("topic"), text("key"), text("type")].join(" || ");
    let after = [
        text("headers"),
        number("version"),
        text("dedup_key"),
        text("source"),
        number("created_at"),
        number("deliver_after"),
        number("expires_at"),
        text("only_for"),
    ];
    // The brackets keep the payload from being copied for each later column.
    let sql = format!(
        "{before} || CASE WHEN is_binary THEN '\\x04'::bytea ELSE '\\x03' END || int8send(octet_length(payload)) || payload || ({})",
        after.join(" || ")
    );
    // Escape strings mean the same whatever `standard_conforming_strings` says.
    sql.replace("'\\x", "E'\\\\x")
}

/// Visits the position and hash of each event of the log from `first` to `last`, in order.
pub(crate) fn hashes(db: &Db, first: i64, last: i64, visit: &mut dyn FnMut(i64, u128)) -> Result<(), StoreError> {
    let sql = format!(
        "SELECT string_agg(int8send(seq) || substr(sha256({}), 1, 16), ''), count(*) \
         FROM (SELECT * FROM litepost_log WHERE seq BETWEEN $1 AND $2 ORDER BY seq LIMIT {HASHES_MAX}) e",
        hashed_bytes()
    );
    let mut from = first;
    while from <= last {
        let Some(row) = db.first("hashing events", &sql, &[&from, &last])? else { break };
        let mut rest = row.column::<Option<&[u8]>>(0)?.unwrap_or_default();
        let mut found = Vec::new();
        while let Some((seq, tail)) = rest.split_first_chunk()
            && let Some((hash, tail)) = tail.split_first_chunk()
        {
            found.push((i64::from_be_bytes(*seq), u128::from_be_bytes(*hash)));
            rest = tail;
        }
        found.sort_unstable();
        for (seq, hash) in found {
            visit(seq, hash);
            from = seq + 1;
        }
        if row.column::<i64>(1)? < HASHES_MAX {
            break;
        }
    }
    Ok(())
}
