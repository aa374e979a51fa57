//! Blocked keys, scheduled events and unrouted events, one page at a time.
//!
//! Invariant: a page continues after the last row of the previous one, so rows that are delivered meanwhile shift nothing.

use std::collections::BTreeSet;
use std::fmt;

use litepost_core::pipeline::OperatorDecisions;
use litepost_core::{Millis, OrderingGroup, OrderingGroupKind, Seq};
use serde::Serialize;

use crate::aside::unrouted_expiry_time;
use crate::operations::LettersByGroup;
use crate::snapshot::{BlockedKey, UnroutedEvent, first_event_at_or_after};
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

/// Selects a list of waiting events.
#[derive(Clone, Copy, Debug)]
pub struct WaitingList<'a> {
    /// Why they wait.
    pub reason: WaitReason,
    /// Only those of this destination.
    pub destination: Option<&'a str>,
    /// Only those of this type. No index covers it, so each waiting event is read.
    pub kind: Option<&'a str>,
    /// The total is counted only up to this number, which takes constant time.
    pub total_max: Option<u32>,
}

impl<'a> WaitingList<'a> {
    /// The whole list of one destination, or of all.
    #[must_use]
    pub const fn new(reason: WaitReason, destination: Option<&'a str>) -> Self {
        Self { reason, destination, kind: None, total_max: None }
    }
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
        let (due, seq_and_destination) = text.split_once('.')?;
        let (seq, destination) = seq_and_destination.split_once('.')?;
        Some(Self { due: due.parse().ok()?, seq: seq.parse().ok()?, destination: destination.into() })
    }
}

impl fmt::Display for WaitingListPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.due, self.seq, self.destination)
    }
}

/// The first event of a blocked key, or a scheduled event. For a held key without events, the event that holds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct WaitingEvent {
    /// The destination's full name.
    pub destination: String,
    /// The event's position; 0 if the key has no waiting event and no holding dead letter.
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
    /// The number of waiting events, including this one unless it is a dead letter.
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
    /// The limit on attempts, if it is a job that has its own.
    #[serde(skip)]
    pub(super) own_max_attempts: Option<u32>,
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

/// Lists at most `limit` blocked keys or scheduled events that follow `start_after`.
pub fn waiting(
    snapshot: &dyn Snapshot,
    list: WaitingList<'_>,
    start_after: &WaitingListPosition,
    limit: u32,
) -> Result<ListPage<WaitingEvent, WaitingListPosition>, StoreError> {
    let total = snapshot.count_blocked(list)?;
    let mut blocked_keys = snapshot.blocked_after(list, start_after, i64::from(limit) + 1)?;

    let next_page = truncate_to_page(&mut blocked_keys, limit).map(|last_key| WaitingListPosition {
        due: if list.reason == WaitReason::Scheduled { last_key.next_attempt.0 } else { 0 },
        seq: last_key.first.0,
        destination: last_key.destination.clone(),
    });

    let mut rows: Vec<_> =
        blocked_keys.iter().map(|key| read_waiting_event(snapshot, key.clone())).collect::<Result<_, _>>()?;
    describe_holding_events(snapshot, &blocked_keys, &mut rows)?;
    Ok(ListPage { rows, total, next: next_page })
}

/// Gives the `rows` of the `blocked_keys` that have no waiting event the event of their holding dead letter.
fn describe_holding_events(
    snapshot: &dyn Snapshot,
    blocked_keys: &[BlockedKey],
    rows: &mut [WaitingEvent],
) -> Result<(), StoreError> {
    let is_empty_hold =
        |key: &BlockedKey| key.events == 0 && key.error_code.as_deref() != Some(OperatorDecisions::PAUSED);
    let destinations: BTreeSet<&str> =
        blocked_keys.iter().filter(|key| is_empty_hold(key)).map(|key| key.destination.as_str()).collect();

    for destination in destinations {
        let empty_group_of = |key: &BlockedKey| {
            let kind = OrderingGroupKind::parse(&key.kind)?;
            let is_selected = key.destination == destination && is_empty_hold(key);
            is_selected.then(|| (key.lane, OrderingGroup { kind, name: key.name.as_str().into() }))
        };
        let letters = LettersByGroup::read(snapshot, destination, blocked_keys.iter().filter_map(empty_group_of))?;

        for (key, row) in blocked_keys.iter().zip(&mut *rows) {
            let Some(group) = empty_group_of(key) else { continue };
            let Some(letter) = letters.holding_letter(snapshot, &group)? else { continue };
            row.seq = letter.seq;
            row.id.clone_from(&letter.id);
            row.topic.clone_from(&letter.topic);
            row.key.clone_from(&letter.key);
            row.kind.clone_from(&letter.kind);
        }
    }
    Ok(())
}

/// Combines a blocked key, topic or event with the details of its first waiting event.
fn read_waiting_event(snapshot: &dyn Snapshot, group: BlockedKey) -> Result<WaitingEvent, StoreError> {
    // The position of a held key without events is that of some other event.
    let has_events = group.events > 0;
    let envelope = snapshot.envelope(group.first)?.filter(|_| has_events);
    // An envelope lacks the event's id.
    let event_with_id =
        first_event_at_or_after(snapshot, group.first)?.filter(|event| event.seq == group.first && has_events);

    let group_name_if = |kind: &str| (group.kind == kind).then(|| group.name.clone());
    let is_held = group.state == "held";
    let is_paused = is_held && group.error_code.as_deref() == Some("paused");
    let error = group.error.as_deref().map(crate::stored_error::decode_event_error);
    let own_max_attempts = error.as_ref().and_then(|error| error.max_attempts).map(u32::from);

    Ok(WaitingEvent {
        destination: group.destination,
        seq: if has_events { group.first } else { Seq::ZERO },
        kind: event_with_id.as_ref().map_or_default(|event| event.kind.clone()),
        id: event_with_id.map_or_default(|event| event.id),
        topic: envelope
            .as_ref()
            .map(|event| event.topic.to_string())
            .or_else(|| group_name_if("topic"))
            .unwrap_or_default(),
        key: envelope.and_then(|event| event.key.as_deref().map(str::to_owned)).or_else(|| group_name_if("key")),
        own_max_attempts,
        blocks: group.kind,
        events: group.events,
        state: if is_paused { "paused".into() } else { group.state },
        attempts: group.attempts,
        error_code: group.error_code,
        traceback: error.as_ref().and_then(|error| error.traceback.clone()),
        error: error.map(|error| error.message),
        since: group.blocked_at,
        next_attempt: (!is_held).then_some(group.next_attempt),
    })
}

/// Lists at most `limit` unrouted events that follow `start_after` in log order, of one topic or of all.
pub fn unrouted(
    snapshot: &dyn Snapshot,
    topic: Option<&str>,
    start_after: Seq,
    limit: u32,
) -> Result<ListPage<UnroutedListEntry, Seq>, StoreError> {
    let total = snapshot.count_unrouted(topic)?;
    let retention_ms = snapshot.unrouted_retention()?;

    let mut events = snapshot.unrouted_after(topic, start_after, i64::from(limit) + 1)?;
    let next_page = truncate_to_page(&mut events, limit).map(|last_event| last_event.seq);

    let mut rows = Vec::new();
    for UnroutedEvent { seq, topic, since } in events {
        let key = snapshot.envelope(seq)?.and_then(|event| event.key.as_deref().map(str::to_owned));
        rows.push(UnroutedListEntry { seq, topic, key, since, expires_at: unrouted_expiry_time(since, retention_ms) });
    }
    Ok(ListPage { rows, total, next: next_page })
}

/// Removes the row that was read past the page. Returns the page's last row if another page follows.
fn truncate_to_page<T>(rows: &mut Vec<T>, limit: u32) -> Option<&T> {
    let has_next_page = rows.len() > limit as usize;
    rows.truncate(limit as usize);
    rows.last().filter(|_| has_next_page)
}
