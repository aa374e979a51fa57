//! Blocked keys, scheduled events and unrouted events, one page at a time.
//!
//! Invariant: a page continues after the last row of the previous one, so rows that are delivered meanwhile shift nothing.

use std::fmt;

use litepost_core::{Millis, Seq};
use serde::Serialize;

use crate::aside::expiry;
use crate::snapshot::{BlockedKey, UnroutedEvent, event_from};
use crate::{Snapshot, StoreError};

/// Some rows of a list.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ListPage<Item, Next> {
    /// The rows of this page.
    pub rows: Vec<Item>,
    /// The number of rows on all pages.
    pub total: i64,
    /// Where the next page starts; `None` on the last page.
    pub next: Option<Next>,
}

/// Why events wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// An event failed, or its key is held or paused. Listed in log order.
    Blocked,
    /// An event's `deliver_after` is in the future. Listed by that time.
    Scheduled,
}

/// A place in the list that [`waiting`] returns, which is sorted by these fields. The default is its start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitingListPosition {
    /// The time of the next attempt for scheduled events; 0 for blocked keys.
    pub due: i64,
    /// The position of the first waiting event.
    pub seq: i64,
    /// The destination's full name.
    pub destination: String,
}

impl Default for WaitingListPosition {
    fn default() -> Self {
        Self { due: i64::MIN, seq: 0, destination: String::new() }
    }
}

impl WaitingListPosition {
    /// Reads the text that `Display` writes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (due, rest) = text.split_once('.')?;
        let (seq, destination) = rest.split_once('.')?;
        Some(Self { due: due.parse().ok()?, seq: seq.parse().ok()?, destination: destination.into() })
    }
}

impl fmt::Display for WaitingListPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.due, self.seq, self.destination)
    }
}

/// The first event of a blocked key, or a scheduled event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct WaitingEvent {
    /// The destination's full name.
    pub destination: String,
    /// The event's position.
    pub seq: Seq,
    /// Its id; empty if the event is missing from the log.
    pub id: String,
    /// Its topic; empty if the event is missing from the log.
    pub topic: String,
    /// Its key.
    pub key: Option<String>,
    /// Its type, which is the name of a Django task.
    #[serde(rename = "type")]
    pub kind: String,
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
    /// Where a handler has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traceback: Option<String>,
    /// When it began to wait.
    pub since: Millis,
    /// When it is sent next; `None` if it waits for an operator.
    pub next_attempt: Option<Millis>,
}

/// An event that no destination takes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct UnroutedListEntry {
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
    snapshot: &dyn Snapshot,
    wait: WaitReason,
    destination: Option<&str>,
    after: &WaitingListPosition,
    limit: u32,
) -> Result<ListPage<WaitingEvent, WaitingListPosition>, StoreError> {
    let total = snapshot.count_blocked(wait, destination)?;
    // Finding no rows would take a second pass over those of the other kind.
    let mut keys =
        if total == 0 { Vec::new() } else { snapshot.blocked_after(wait, destination, after, i64::from(limit) + 1)? };
    let next = end_page(&mut keys, limit).map(|last| WaitingListPosition {
        due: if wait == WaitReason::Scheduled { last.next_attempt.0 } else { 0 },
        seq: last.first.0,
        destination: last.destination.clone(),
    });
    let rows = keys.into_iter().map(|key| describe(snapshot, key)).collect::<Result<_, _>>()?;
    Ok(ListPage { rows, total, next })
}

fn describe(snapshot: &dyn Snapshot, key: BlockedKey) -> Result<WaitingEvent, StoreError> {
    // The position of a held key without events is that of some other event.
    let event = snapshot.envelope(key.first)?.filter(|_| key.events > 0);
    let found = event_from(snapshot, key.first)?.filter(|event| event.seq == key.first && key.events > 0);
    let name_of = |kind: &str| (key.kind == kind).then(|| key.name.clone());
    let held = key.state == "held";
    Ok(WaitingEvent {
        destination: key.destination,
        seq: key.first,
        kind: found.as_ref().map(|event| event.kind.clone()).unwrap_or_default(),
        id: found.map(|event| event.id).unwrap_or_default(),
        topic: event.as_ref().map(|event| event.topic.to_string()).or_else(|| name_of("topic")).unwrap_or_default(),
        key: event.and_then(|event| event.key.as_deref().map(str::to_owned)).or_else(|| name_of("key")),
        blocks: key.kind,
        events: key.events,
        state: if held && key.error_code.as_deref() == Some("paused") { "paused".into() } else { key.state },
        attempts: key.attempts,
        error_code: key.error_code,
        traceback: key.error.as_deref().and_then(|error| litepost_core::split_traceback(error).1).map(str::to_owned),
        error: crate::dead::without_traceback(key.error),
        since: key.blocked_at,
        next_attempt: (!held).then_some(key.next_attempt),
    })
}

/// Lists at most `limit` unrouted events after `after` in log order, of one topic or of all. A format 1 outbox does not
/// record them, so its list is empty.
pub fn unrouted(
    snapshot: &dyn Snapshot,
    topic: Option<&str>,
    after: Seq,
    limit: u32,
) -> Result<ListPage<UnroutedListEntry, Seq>, StoreError> {
    let (total, keep_ms) = (snapshot.count_unrouted(topic)?, snapshot.unrouted_retention()?);
    let mut events = snapshot.unrouted_after(topic, after, i64::from(limit) + 1)?;
    let next = end_page(&mut events, limit).map(|last| last.seq);
    let mut rows = Vec::new();
    for UnroutedEvent { seq, topic, since } in events {
        let key = snapshot.envelope(seq)?.and_then(|event| event.key.as_deref().map(str::to_owned));
        rows.push(UnroutedListEntry { seq, topic, key, since, expires_at: expiry(since, keep_ms) });
    }
    Ok(ListPage { rows, total, next })
}

/// Removes the row that was read past the page. Returns the page's last row if there was one.
fn end_page<T>(rows: &mut Vec<T>, limit: u32) -> Option<&T> {
    let more = rows.len() > limit as usize;
    rows.truncate(limit as usize);
    rows.last().filter(|_| more)
}
