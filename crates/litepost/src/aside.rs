//! Events that are kept after pruning has passed them: those in blocked lines, and those that no destination takes.
//!
//! Pruning moves them to `litepost_aside` in the transaction that deletes their range of the log. Invariants: an event is
//! in the log or set aside, never both; it keeps its position; it is deleted only when no blocked line contains it and its
//! retention as an unrouted event has ended. A format 1 file has no such table, so there these events stop pruning.

mod backlog;
mod handover;
pub(crate) mod keep;
pub(crate) mod moved;
mod removed;
pub(crate) mod replicas;
pub(crate) mod reroute;
pub(crate) mod routes;
pub(crate) mod unrouted;

use std::ops::ControlFlow;

use litepost_core::{Event, Seq};
use rusqlite::{Connection, OptionalExtension as _, Row, ToSql, params};

pub use self::handover::is_taking_over;
pub use self::moved::{Predecessor, predecessors};
pub use self::reroute::check_routing;
use crate::error::{Doing as _, StoreError};

const DOING: &str = "reading set-aside events";

/// How long unrouted events are kept unless configured otherwise, in milliseconds.
pub const DEFAULT_RETAIN_UNROUTED_MS: i64 = 7 * 86_400_000;

/// The setting that holds the position up to which every needed event is set aside.
const ASIDE_UPTO: &str = "aside_upto";

/// The columns that the log and `litepost_aside` share with a dead letter.
macro_rules! event_columns {
    () => {
        "seq, id, topic, key, type, payload, headers, version, dedup_key, source, created_at, deliver_after, expires_at"
    };
}
pub(crate) use event_columns;

/// A table expression with the log's columns that holds every stored event, whether in the log or set aside.
pub fn all_events(connection: &Connection) -> Result<&'static str, StoreError> {
    const BOTH: &str = concat!(
        "(SELECT ",
        event_columns!(),
        ", only_for FROM main.litepost_aside UNION ALL SELECT ",
        event_columns!(),
        ", only_for FROM main.litepost_outbox NOT INDEXED)"
    );
    Ok(if is_available(connection)? { BOTH } else { "main.litepost_outbox" })
}

/// Whether the file's format can set events aside. Not cached, because `migrate` may run at any time.
pub(crate) fn is_available(connection: &Connection) -> Result<bool, StoreError> {
    connection
        .prepare_cached("SELECT 1 FROM main.litepost_schema WHERE version = 2")
        .and_then(|mut s| s.exists([]))
        .doing(DOING)
}

/// Up to this position, an event that is neither in the log nor set aside was pruned, not lost.
pub(crate) fn upto(connection: &Connection) -> Result<Seq, StoreError> {
    number(connection, ASIDE_UPTO).map(Seq)
}

/// Declares everything before the oldest event of the log pruned, so that a blocked line may start there.
pub(crate) fn cover_pruned(tx: &Connection) -> Result<(), StoreError> {
    let oldest = crate::log::bounds(tx)?.1.unwrap_or(1);
    set(tx, ASIDE_UPTO, &upto(tx)?.0.max(oldest - 1))
}

/// Stores the event of a dead letter again if it was pruned. Does nothing on a format 1 file.
pub(crate) fn restore(tx: &Connection, dead_id: i64) -> Result<(), StoreError> {
    if !is_available(tx)? {
        return Ok(());
    }
    let sql = concat!(
        "INSERT OR IGNORE INTO main.litepost_aside (",
        event_columns!(),
        ") SELECT ",
        event_columns!(),
        " FROM main.litepost_dead WHERE dead_id = ?1 AND seq < (SELECT min(seq) FROM main.litepost_outbox)"
    );
    if tx.execute(sql, [dead_id]).doing(DOING)? > 0 {
        cover_pruned(tx)?;
    }
    Ok(())
}

/// A setting of the file, if it is set.
fn setting(connection: &Connection, name: &str) -> Result<Option<String>, StoreError> {
    connection
        .prepare_cached("SELECT value FROM main.litepost_meta WHERE name = ?1 LIMIT 1")
        .and_then(|mut s| s.query_row([name], |row| row.get(0)).optional())
        .doing(DOING)
}

/// A numeric setting; 0 if it is not set.
fn number(connection: &Connection, name: &str) -> Result<i64, StoreError> {
    setting(connection, name)?.map_or(Ok(0), |text| text.parse().map_err(|_| BAD_SETTING))
}

const BAD_SETTING: StoreError = StoreError::BadState { table: "litepost_meta", column: "value" };

fn set(tx: &Connection, name: &str, value: &dyn ToSql) -> Result<(), StoreError> {
    tx.prepare_cached("INSERT OR REPLACE INTO main.litepost_meta (name, value) VALUES (?1, CAST(?2 AS TEXT))")
        .and_then(|mut s| s.execute(params![name, value]))
        .map(drop)
        .doing("recording set-aside events")
}

/// A stored event without its payload. Columns are decoded on request.
struct Envelope<'a>(&'a Row<'a>);

impl Envelope<'_> {
    fn seq(&self) -> Seq {
        Seq(self.0.get_ref_unwrap(0).as_i64().unwrap_or_default())
    }

    fn topic(&self) -> std::borrow::Cow<'_, str> {
        text(self.0, 1).unwrap_or_default()
    }

    fn kind(&self) -> std::borrow::Cow<'_, str> {
        text(self.0, 3).unwrap_or_default()
    }

    /// Everything that routing and ordering depend on, and the creation time.
    fn event(&self) -> Event {
        let time = |at: usize| self.0.get_ref_unwrap(at).as_i64().ok().map(crate::contract::millis);
        let mut event = Event::new(self.seq(), "", &self.topic(), "");
        event.key = text(self.0, 2).as_deref().map(Into::into);
        event.kind = self.kind().into();
        event.headers = text(self.0, 4).map(Into::into);
        event.only_for = text(self.0, 5).map(Into::into);
        event.deliver_after = time(6);
        event.created_at = time(7).unwrap_or_default();
        event
    }
}

/// Decodes invalid UTF-8 the way the log reader does, so that line names match.
fn text<'a>(row: &'a Row<'_>, at: usize) -> Option<std::borrow::Cow<'a, str>> {
    row.get_ref_unwrap(at).as_bytes().ok().map(String::from_utf8_lossy)
}

/// The stored event at `seq`, without its id and payload.
pub(crate) fn envelope(connection: &Connection, seq: Seq) -> Result<Option<Event>, StoreError> {
    let mut found = None;
    each_event(connection, Seq(seq.0.saturating_sub(1)), seq, |envelope| {
        found = Some(envelope.event());
        Ok(ControlFlow::Break(()))
    })?;
    Ok(found)
}

/// Visits a range of stored events in order, without their ids and payloads.
pub(crate) fn each_envelope(
    connection: &Connection,
    after: Seq,
    last: Seq,
    visit: &mut dyn FnMut(Event),
) -> Result<(), StoreError> {
    each_event(connection, after, last, |envelope| {
        visit(envelope.event());
        Ok(ControlFlow::Continue(()))
    })
}

/// Visits the stored events after `after` and up to `last` in order, until `visit` breaks.
fn each_event(
    connection: &Connection,
    after: Seq,
    last: Seq,
    mut visit: impl FnMut(&Envelope<'_>) -> Result<ControlFlow<()>, StoreError>,
) -> Result<(), StoreError> {
    let sql = format!(
        "SELECT seq, topic, {}, type, nullif(headers, ''), {}, {}, created_at FROM {} \
         WHERE seq > ?1 AND seq <= ?2 ORDER BY seq",
        crate::stored::key!(),
        crate::log::only_for!(),
        crate::stored::deliver_after!(),
        all_events(connection)?
    );
    let mut statement = connection.prepare_cached(&sql).doing(DOING)?;
    let mut rows = statement.query([after.0, last.0]).doing(DOING)?;
    while let Some(row) = rows.next().doing(DOING)? {
        if visit(&Envelope(row))?.is_break() {
            break;
        }
    }
    Ok(())
}
