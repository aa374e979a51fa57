//! Blocked keys, scheduled events and unrouted events, one page at a time.
//!
//! Invariant: a page continues after the last row of the previous one, so rows that are delivered meanwhile shift nothing.

use std::fmt;

use litepost_core::{Millis, Seq};
use rusqlite::{Connection, Row, params};
use serde::Serialize;

use super::text;
use crate::aside;
use crate::error::{Doing as _, StoreError};

const DOING: &str = "listing undelivered events";

/// Some rows of a list.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Page<Item, Next> {
    /// The rows of this page.
    pub rows: Vec<Item>,
    /// The number of rows on all pages.
    pub total: i64,
    /// Where the next page starts; `None` on the last page.
    pub next: Option<Next>,
}

/// Why events wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// An event failed, or its key is held or paused. Listed in log order.
    Blocked,
    /// An event's `deliver_after` is in the future. Listed by that time.
    Scheduled,
}

/// A place in the list that [`waiting`] returns. The default is its start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    due: i64,
    seq: i64,
    destination: String,
}

impl Default for Position {
    fn default() -> Self {
        Self { due: i64::MIN, seq: 0, destination: String::new() }
    }
}

impl Position {
    /// Reads the text that `Display` writes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (due, rest) = text.split_once('.')?;
        let (seq, destination) = rest.split_once('.')?;
        Some(Self { due: due.parse().ok()?, seq: seq.parse().ok()?, destination: destination.into() })
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.due, self.seq, self.destination)
    }
}

/// The first event of a blocked key, or a scheduled event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Waiting {
    /// The destination's full name.
    pub destination: String,
    /// The event's position.
    pub seq: Seq,
    /// Its topic; empty if the event is missing from the log.
    pub topic: String,
    /// Its key.
    pub key: Option<String>,
    /// What waits with it: the later events of its `key`, those of its `topic`, or only this `event`.
    pub blocks: String,
    /// The number of waiting events, including this one.
    pub events: i64,
    /// `backoff`, `releasing`, `held`, `paused` or `scheduled`.
    pub state: String,
    /// Failed attempts.
    pub attempts: i64,
    /// The destination's error code.
    pub error_code: Option<String>,
    /// The destination's message.
    pub error: Option<String>,
    /// When it began to wait.
    pub since: Millis,
    /// When it is sent next; `None` if it waits for an operator.
    pub next_attempt: Option<Millis>,
}

/// An event that no destination takes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Unrouted {
    /// Its position.
    pub seq: Seq,
    /// Its topic.
    pub topic: String,
    /// Its key.
    pub key: Option<String>,
    /// When the relay found it unrouted.
    pub since: Millis,
    /// When it is deleted; `None` for never.
    pub expires_at: Option<Millis>,
}

/// Lists at most `limit` blocked keys or scheduled events after `after`, of one destination or of all.
pub fn waiting(
    connection: &Connection,
    wait: Wait,
    destination: Option<&str>,
    after: &Position,
    limit: u32,
) -> Result<Page<Waiting, Position>, StoreError> {
    const MATCHING: &str =
        "FROM main.litepost_blocked WHERE (state = 'scheduled') = ?1 AND (?2 IS NULL OR destination = ?2)";
    // One sequential pass that keeps the first rows is faster than an index that leads through the other kind's rows.
    const ORDER: &str = "iif(?1, next_attempt, 0), first_seq, destination";
    let snapshot = connection.unchecked_transaction().doing(DOING)?;
    let scheduled = wait == Wait::Scheduled;
    let total = snapshot
        .query_row(&format!("SELECT count(*) {MATCHING}"), params![scheduled, destination], |row| row.get(0))
        .doing(DOING)?;
    let sql = format!(
        "SELECT destination, first_seq, line_kind, waiting, iif(state = 'held' AND error_code IS 'paused', 'paused', state), \
         attempts, error_code, error, blocked_at, iif(state = 'held', NULL, next_attempt) \
         {MATCHING} AND ({ORDER}) > (?3, ?4, ?5) ORDER BY {ORDER} LIMIT ?6 + 1"
    );
    let values = params![scheduled, destination, after.due, after.seq, after.destination, limit];
    let mut rows: Vec<Waiting> =
        snapshot.prepare(&sql).and_then(|mut s| s.query_map(values, waiting_row)?.collect()).doing(DOING)?;
    let next = end_page(&mut rows, limit).map(|last| Position {
        due: last.next_attempt.filter(|_| scheduled).map_or(0, |at| at.0),
        seq: last.seq.0,
        destination: last.destination.clone(),
    });
    for row in &mut rows {
        if let Some(event) = aside::envelope(&snapshot, row.seq)? {
            (row.topic, row.key) = (event.topic.to_string(), event.key.as_deref().map(str::to_owned));
        }
    }
    Ok(Page { rows, total, next })
}

fn waiting_row(row: &Row<'_>) -> rusqlite::Result<Waiting> {
    Ok(Waiting {
        destination: row.get(0)?,
        seq: Seq(row.get(1)?),
        topic: String::new(),
        key: None,
        blocks: row.get(2)?,
        events: row.get(3)?,
        state: row.get(4)?,
        attempts: row.get(5)?,
        error_code: text(row, 6)?,
        error: text(row, 7)?,
        since: Millis(row.get(8)?),
        next_attempt: row.get::<_, Option<i64>>(9)?.map(Millis),
    })
}

/// Lists at most `limit` unrouted events after `after` in log order, of one topic or of all. A format 1 file does not
/// record them, so its list is empty.
pub fn unrouted(
    connection: &Connection,
    topic: Option<&str>,
    after: Seq,
    limit: u32,
) -> Result<Page<Unrouted, Seq>, StoreError> {
    const MATCHING: &str = "FROM main.litepost_unrouted WHERE taken = 0 AND (?1 IS NULL OR topic = ?1)";
    let snapshot = connection.unchecked_transaction().doing(DOING)?;
    if !aside::is_available(&snapshot)? {
        return Ok(Page { rows: Vec::new(), total: 0, next: None });
    }
    let keep_ms = aside::unrouted::retention(&snapshot)?;
    let total = snapshot.query_row(&format!("SELECT count(*) {MATCHING}"), [topic], |row| row.get(0)).doing(DOING)?;
    let read = |row: &Row<'_>| {
        let since: i64 = row.get(2)?;
        Ok(Unrouted {
            seq: Seq(row.get(0)?),
            topic: text(row, 1)?.unwrap_or_default(),
            key: None,
            since: Millis(since),
            expires_at: keep_ms.map(|ms| Millis(since.saturating_add(ms))),
        })
    };
    let mut rows: Vec<Unrouted> = snapshot
        .prepare(&format!("SELECT seq, topic, since {MATCHING} AND seq > ?2 ORDER BY seq LIMIT ?3 + 1"))
        .and_then(|mut s| s.query_map(params![topic, after.0, limit], read)?.collect())
        .doing(DOING)?;
    let next = end_page(&mut rows, limit).map(|last| last.seq);
    for row in &mut rows {
        row.key = aside::envelope(&snapshot, row.seq)?.and_then(|event| event.key.as_deref().map(str::to_owned));
    }
    Ok(Page { rows, total, next })
}

/// Removes the row that was read past the page. Returns the page's last row if there was one.
fn end_page<T>(rows: &mut Vec<T>, limit: u32) -> Option<&T> {
    let more = rows.len() > limit as usize;
    rows.truncate(limit as usize);
    rows.last().filter(|_| more)
}
