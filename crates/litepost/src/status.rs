//! How delivery stands: a snapshot for `litepost status`, for health checks and the web page.
//!
//! Invariant: the file is opened read-only; looking changes nothing.

use std::path::Path;

use litepost_core::{Millis, Seq, SeqRanges};
use rusqlite::{Connection, OptionalExtension as _, params};
use serde::Serialize;

use crate::aside::all_events;
use crate::connection::{self, Access};
use crate::dead;
use crate::error::{Doing as _, StoreError};
use crate::incarnation::{Marked, marked};
use crate::lanes::holder_is_gone;
use crate::log::{bounds, meta};
use crate::operate::{Pause, pauses};
use crate::schema;

const DOING: &str = "reading the status";

/// The state of one outbox file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FileStatus {
    /// Random id of the file.
    pub origin: String,
    /// Incarnation of the file.
    pub epoch: i64,
    /// Whether it is a copy of the file that was delivered from: no relay delivers from it until an operator says how to go on
    /// (see [`crate::incarnation`]).
    pub copied: bool,
    /// The newest position; 0 when the log is empty.
    pub head: Seq,
    /// The oldest position that is not pruned.
    pub tail: Option<Seq>,
    /// How much room the file takes.
    pub growth: Growth,
    /// The limit of waiting events, when one is set.
    pub max_pending: Option<i64>,
    /// What an operator has paused.
    pub pauses: Vec<Pause>,
    /// The destinations, by name.
    pub destinations: Vec<DestinationStatus>,
}

/// How much room an outbox file takes: what to watch so that a disk does not fill unnoticed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Growth {
    /// Events in the log, delivered ones that are not pruned yet included.
    pub log_rows: i64,
    /// The database file, bytes: the application's tables and the log together.
    pub file_bytes: i64,
    /// Of them, in free pages that SQLite uses again before the file grows.
    pub free_bytes: i64,
    /// The -wal beside it, bytes.
    pub wal_bytes: i64,
}

/// What a destination is doing, as shown to people. When several apply, the greatest is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Condition {
    /// A relay is running and nothing is failing.
    Delivering,
    /// A topic or a key is paused.
    PartlyPaused,
    /// The destination rejected an event, which will be retried.
    Retrying,
    /// The relay cannot use the destination.
    Unavailable,
    /// No live relay holds a lease.
    NoRelayRunning,
    /// An operator paused the destination.
    Paused,
    /// Delivery cannot continue without an operator.
    Stopped,
}

impl Condition {
    /// The text that `status`, `top` and the dashboard show.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Delivering => "delivering",
            Self::PartlyPaused => "partly paused",
            Self::Retrying => "retrying",
            Self::Unavailable => "unavailable",
            Self::NoRelayRunning => "no relay running",
            Self::Paused => "paused",
            Self::Stopped => "stopped",
        }
    }
}

/// The state of one destination, its lanes together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DestinationStatus {
    /// Full name, `app.name`.
    pub destination: String,
    /// Events that are not settled: not yet looked at, or waiting in a blocked line. With several lanes the part not yet
    /// looked at is shared out evenly among them; it is 0 only when everything is settled.
    pub pending: i64,
    /// How long the oldest of them has waited, milliseconds; `None` when there is none. One whose `deliver_after` lies ahead
    /// does not wait yet, nor does what stands behind it in its line; after that it has waited since then.
    pub oldest_age_ms: Option<i64>,
    /// How long the first line that waits behind a failed event has done so, milliseconds; `None` when there is none.
    pub blocked_age_ms: Option<i64>,
    /// Dead letters that were not replayed.
    pub dead: i64,
    /// Lines that wait behind a failed event.
    pub blocked_keys: i64,
    /// What the destination said of the event that has waited longest for another attempt.
    pub blocked_error: Option<String>,
    /// Of these, lines that stand still until an operator lets them flow: behind a dead letter (`on_dead = "hold"`).
    pub held_keys: i64,
    /// Events whose `deliver_after` lies ahead.
    pub scheduled: i64,
    /// The worst of the lanes: `stalled`, `open`, `half_open`, `closed`.
    pub state: String,
    /// `state`, pauses, retries and leases, summarised for people.
    pub condition: Condition,
    /// Why.
    pub error: Option<String>,
    /// Since when, milliseconds since the Unix epoch.
    pub state_since: Option<Millis>,
    /// Events confirmed by the destination so far.
    pub delivered: i64,
    /// Events that became dead letters so far, expired ones left out.
    pub dead_total: i64,
    /// Events that expired so far.
    pub expired: i64,
    /// Events an operator took out so far.
    pub skipped: i64,
    /// The lanes.
    pub lanes: Vec<LaneStatus>,
}

/// The state of one lane.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LaneStatus {
    /// Which one.
    pub lane: u32,
    /// Its cursor.
    pub acked: Seq,
    /// Who has it.
    pub owner: Option<String>,
    /// Where the owner runs, as it says.
    pub holder: Option<String>,
    /// Fencing token.
    pub token: i64,
    /// Its state.
    pub state: String,
    /// When the row was last settled, milliseconds since the Unix epoch.
    pub updated_at: Millis,
}

/// Reads the status of the outbox in `path`.
pub fn read(path: impl AsRef<Path>, now_wall: Millis) -> Result<FileStatus, StoreError> {
    let connection = connection::open(path, Access::ReadOnly)?;
    read_from(&connection, now_wall)
}

/// As [`read`], through a connection that is open already.
pub fn read_from(connection: &Connection, now_wall: Millis) -> Result<FileStatus, StoreError> {
    let snapshot = connection.unchecked_transaction().doing(DOING)?;
    schema::require_current(&snapshot)?;
    let (head, tail) = bounds(&snapshot)?;
    let head = Seq(head.unwrap_or(0));
    let lanes = lanes(&snapshot)?;
    let pauses = pauses(&snapshot)?;
    let copied = connection.path().is_some_and(|path| matches!(marked(&snapshot, path), Ok(Marked::Copy)));
    let mut destinations = Vec::new();
    for group in lanes.chunk_by(|a, b| a.destination == b.destination) {
        let mut found = destination(&snapshot, group, head, now_wall)?;
        for pause in pauses.iter().filter(|pause| pause.destination == found.destination) {
            let paused = if pause.kind == "destination" { Condition::Paused } else { Condition::PartlyPaused };
            found.condition = found.condition.max(paused);
        }
        if copied {
            found.condition = Condition::Stopped;
        }
        destinations.push(found);
    }
    let epoch = meta(&snapshot, "epoch")?;
    let status = FileStatus {
        origin: meta(&snapshot, "origin")?,
        copied,
        epoch: epoch.parse().map_err(|_| StoreError::BadState { table: "litepost_meta", column: "value" })?,
        head,
        tail: tail.map(Seq),
        growth: growth(&snapshot, head, tail)?,
        max_pending: schema::max_pending(&snapshot)?,
        pauses,
        destinations,
    };
    snapshot.commit().doing(DOING)?;
    Ok(status)
}

/// Each destination's name and [`DestinationStatus::pending`]. Cheaper than [`read_from`]: it reads no dead letters.
pub fn pending(connection: &Connection) -> Result<Vec<(String, i64)>, StoreError> {
    let snapshot = connection.unchecked_transaction().doing(DOING)?;
    let head = Seq(bounds(&snapshot)?.0.unwrap_or(0));
    let lanes = lanes(&snapshot)?;
    let count = |group: &[LaneRow]| {
        let name = &group[0].destination;
        Ok((name.clone(), unread(group, head) + blocked(&snapshot, name)?.waiting))
    };
    lanes.chunk_by(|a, b| a.destination == b.destination).map(count).collect()
}

/// The events that a destination's lanes have not read yet.
fn unread(lanes: &[LaneRow], head: Seq) -> i64 {
    let unread: i64 = lanes.iter().map(|lane| (head.0 - lane.shown.acked.0 - lane.above.count()).max(0)).sum();
    let shares = lanes[0].lanes.max(1);
    unread / shares + i64::from(unread % shares > 0)
}

fn growth(connection: &Connection, head: Seq, tail: Option<i64>) -> Result<Growth, StoreError> {
    let pragma = |name| connection.pragma_query_value(Some("main"), name, |row| row.get::<_, i64>(0)).doing(DOING);
    let page = pragma("page_size")?;
    // A look at the metadata opens nothing.
    let wal = connection.path().and_then(|path| std::fs::metadata(format!("{path}-wal")).ok());
    Ok(Growth {
        // The log has no holes, and counting would read all of it.
        log_rows: tail.map_or(0, |tail| head.0 - tail + 1),
        file_bytes: pragma("page_count")?.saturating_mul(page),
        free_bytes: pragma("freelist_count")?.saturating_mul(page),
        wal_bytes: wal.map_or(0, |wal| i64::try_from(wal.len()).unwrap_or(i64::MAX)),
    })
}

/// One row of `litepost_cursor`.
struct LaneRow {
    destination: String,
    lanes: i64,
    above: SeqRanges,
    state_error: Option<String>,
    state_since: Option<Millis>,
    counters: [i64; 4],
    /// When the lease expires unless it is renewed, by its holder's wall clock.
    lease_until: Millis,
    shown: LaneStatus,
}

fn lanes(connection: &Connection) -> Result<Vec<LaneRow>, StoreError> {
    let mut statement = connection
        .prepare(
            "SELECT destination, lanes, acked_above, state_error, state_since, delivered, dead, expired, skipped, lane, \
             acked, owner, holder, token, state, updated_at, \
             max(coalesce(renewed_at, 0), updated_at) + lease_ms FROM main.litepost_cursor ORDER BY destination, lane",
        )
        .doing(DOING)?;
    let mut rows = statement.query([]).doing(DOING)?;
    let mut lanes = Vec::new();
    while let Some(row) = rows.next().doing(DOING)? {
        let above: String = row.get(2).doing(DOING)?;
        let above =
            SeqRanges::parse(&above).ok_or(StoreError::BadState { table: "litepost_cursor", column: "acked_above" })?;
        let lane = || -> rusqlite::Result<LaneRow> {
            Ok(LaneRow {
                destination: row.get(0)?,
                lanes: row.get(1)?,
                above,
                state_error: row.get(3)?,
                state_since: row.get::<_, Option<i64>>(4)?.map(Millis),
                counters: [row.get(5)?, row.get(6)?, row.get(7)?, row.get(8)?],
                lease_until: Millis(row.get(16)?),
                shown: LaneStatus {
                    lane: row.get(9)?,
                    acked: Seq(row.get(10)?),
                    owner: row.get(11)?,
                    holder: row.get(12)?,
                    token: row.get(13)?,
                    state: row.get(14)?,
                    updated_at: Millis(row.get(15)?),
                },
            })
        };
        lanes.push(lane().doing(DOING)?);
    }
    Ok(lanes)
}

fn destination(
    connection: &Connection,
    lanes: &[LaneRow],
    head: Seq,
    now: Millis,
) -> Result<DestinationStatus, StoreError> {
    let name = lanes[0].destination.clone();
    let lines = blocked(connection, &name)?;
    let dead = dead::open(connection, &name)?;
    let pending = unread(lanes, head) + lines.waiting;
    let ahead = lanes.iter().filter(|lane| lane.shown.acked < head).map(|lane| lane.shown.acked.0 + 1).min();
    let oldest = [lines.first, ahead].into_iter().flatten().min().filter(|_| pending > 0);
    let written: Option<i64> = match oldest {
        // The row itself, or the next one should it be gone.
        Some(seq) => connection
            .query_row(
                &format!(
                    "SELECT created_at, seq FROM {} WHERE seq >= ?1 ORDER BY seq LIMIT 1",
                    all_events(connection)?
                ),
                params![seq],
                |row| Ok(crate::contract::millis(row.get(0)?).0),
            )
            .optional()
            .doing(DOING)?,
        None => None,
    };
    let age = |since: Option<i64>| since.map(|at| now.since(Millis(at)).max(0));
    let worst = lanes.iter().max_by_key(|lane| badness(&lane.shown.state)).unwrap_or(&lanes[0]);
    let blocked_error = if lines.keys > lines.held { blocked_error(connection, &name)? } else { None };
    let total = |at: usize| lanes.iter().map(|lane| lane.counters[at]).sum();
    let condition = condition(lanes, &worst.shown.state, blocked_error.is_some(), unread(lanes, head) == 0, now);
    Ok(DestinationStatus {
        condition,
        destination: name,
        pending,
        // What is due only now has not waited since it was written.
        oldest_age_ms: age(written).max(age(lines.due.filter(|due| *due <= now.0))),
        blocked_age_ms: age(lines.since),
        dead,
        blocked_keys: lines.keys,
        blocked_error,
        held_keys: lines.held,
        scheduled: lines.scheduled,
        state: worst.shown.state.clone(),
        error: worst.state_error.clone(),
        state_since: worst.state_since,
        delivered: total(0),
        dead_total: total(1),
        expired: total(2),
        skipped: total(3),
        lanes: lanes.iter().map(|lane| lane.shown.clone()).collect(),
    })
}

/// The condition without regard to pauses and copies. A killed relay leaves its name in the lease, so the owner alone
/// proves nothing.
fn condition(lanes: &[LaneRow], state: &str, retrying: bool, caught_up: bool, now: Millis) -> Condition {
    let served = |lane: &LaneRow| match (&lane.shown.owner, lane.shown.holder.as_deref()) {
        (Some(_), holder) => now.0 <= lane.lease_until.0 && !holder.is_some_and(holder_is_gone),
        // A relay with many files has closed this one, and watches it.
        (None, Some(holder)) if caught_up => !holder_is_gone(holder),
        (None, holder) => holder.and_then(crate::lanes::HolderInfo::of).is_some_and(|holder| holder.runs_here()),
    };
    match state {
        "closed" | "open" | "half_open" if !lanes.iter().any(served) => Condition::NoRelayRunning,
        "open" | "half_open" => Condition::Unavailable,
        "closed" if retrying => Condition::Retrying,
        "closed" => Condition::Delivering,
        _ => Condition::Stopped,
    }
}

/// The lines of a destination that wait.
struct Blocked {
    /// Events in them.
    waiting: i64,
    /// Lines behind a failed event, and since when there is one; the position of the first event in them.
    keys: i64,
    /// Of these, how many stand behind a dead letter.
    held: i64,
    since: Option<i64>,
    first: Option<i64>,
    /// Lines behind an event whose time has not come, and when the first of these comes.
    scheduled: i64,
    due: Option<i64>,
}

fn blocked(connection: &Connection, destination: &str) -> Result<Blocked, StoreError> {
    connection
        .query_row(
            "SELECT coalesce(sum(waiting), 0), coalesce(sum(state <> 'scheduled'), 0), \
             min(iif(state <> 'scheduled', blocked_at, NULL)), min(iif(state <> 'scheduled', first_seq, NULL)), \
             coalesce(sum(state = 'scheduled'), 0), min(iif(state = 'scheduled', next_attempt, NULL)), \
             coalesce(sum(state = 'held' AND error_code IS NOT 'paused'), 0) \
             FROM main.litepost_blocked WHERE destination = ?1",
            [destination],
            |row| {
                Ok(Blocked {
                    waiting: row.get(0)?,
                    keys: row.get(1)?,
                    since: row.get(2)?,
                    first: row.get(3)?,
                    scheduled: row.get(4)?,
                    due: row.get(5)?,
                    held: row.get(6)?,
                })
            },
        )
        .doing(DOING)
}

fn blocked_error(connection: &Connection, destination: &str) -> Result<Option<String>, StoreError> {
    connection
        .query_row(
            "SELECT error FROM main.litepost_blocked WHERE destination = ?1 AND state = 'backoff' AND error IS NOT NULL \
             ORDER BY blocked_at LIMIT 1",
            [destination],
            |row| row.get(0),
        )
        .optional()
        .doing(DOING)
}

fn badness(state: &str) -> u8 {
    match state {
        "closed" => 0,
        "half_open" => 1,
        "open" => 2,
        _ => 3,
    }
}
