//! The ledger in the target: what has been applied, and who may apply.
//!
//! Called by every SQL destination. Every statement stands here once, in SQLite's form of parameters, and is written
//! for the target by the dialect layer. Invariants: a position is in the ledger if and only if its statement is
//! committed; the token never falls; a position is never taken for applied unless the event that stands there is the
//! one that was, and never by the mark of a lane that it did not belong to.
//!
//! Lanes can be changed while a ledger knows more than the outbox file. Each split into lanes has rows of its own
//! (`generation`). A lane first makes its own row, then takes the rows of earlier generations from whoever may still hold
//! them, then reads the others': of two relays of different generations that come at once, one sees the other.

mod alarms;
pub mod earlier;
mod gaps;
pub mod hash;
mod recoveries;
pub mod rename;
pub mod signatures;
pub mod stamps;
mod state;

use std::sync::Arc;

use litepost_core::{EventRef, FormerLanes, Seq, StopReason, Unavailable, UnavailableKind, Value};
use litepost_engine::sink::{LedgerOf, SinkContext};

pub use self::alarms::{alarm, dispute, lost_in_failover, passed_in_failover};
pub use self::gaps::{Gap, complement};
pub use self::hash::hash;
use self::stamps::SEQ as STAMP;
use crate::dialect::{Arguments, Dialect, translate};
pub use state::{Change, Remembered, State};

/// The ledger's tables.
pub const TABLES: [&str; 2] = ["litepost_ledger", "litepost_ledger_event"];

/// The DDL that drops them. litepost never runs it.
pub const DROP: &str = "DROP TABLE IF EXISTS litepost_ledger_event;\nDROP TABLE IF EXISTS litepost_ledger;\n";

const POSTGRES: &str = include_str!("postgres.sql");
const MYSQL: &str = include_str!("mysql.sql");
const SQLITE: &str = include_str!("sqlite.sql");

/// The DDL of the ledger's tables; it changes nothing that is there.
#[must_use]
pub fn schema(dialect: Dialect) -> &'static str {
    match dialect {
        Dialect::Sqlite => SQLITE,
        Dialect::Postgres => POSTGRES,
        Dialect::MySql(_) => MYSQL,
    }
}

/// An event applied out of order is forgotten when it is settled and this much older (milliseconds) than the newest
/// one: its settlement in the outbox file takes a moment, and the file cannot tell from here whether it is through.
const REMEMBER_MS: i64 = 86_400_000;

const WHO: &str = "origin = ?1 AND epoch = ?2 AND destination = ?3 AND generation = ?4 AND lane = ?5";
const WHOSE: &str = "origin = ?1 AND epoch = ?2 AND destination = ?3";
const AS_LEFT: &str = "token = ?6 AND seq = ?7 AND updated_at = ?8";
const FORGET: &str = "DELETE FROM litepost_ledger_event WHERE";
/// The events of this lane and of earlier splits that are settled and old.
const OLD: &str = "seq > 0 AND applied_at < ?8 \
    AND ((generation = ?4 AND lane = ?5 AND seq <= ?6) OR (generation < ?4 AND seq <= ?7))";
const TOUCH: &str = "updated_at = updated_at + 1";

const INSERT: &str =
    "INSERT INTO litepost_ledger (origin, epoch, destination, generation, lane, lanes, seq, token, last_hash, updated_at)
     VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10)";
const INSERT_EVENT: &str =
    "INSERT INTO litepost_ledger_event (origin, epoch, destination, generation, lane, seq, hash, applied_at)
     VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)";

/// A write of the ledger.
#[derive(Clone, Debug)]
pub struct Guard {
    /// In the target's dialect.
    pub sql: Arc<str>,
    /// Its values.
    pub values: Vec<Value>,
    /// How many rows it must change; any other number undoes the transaction.
    pub rows: Option<u64>,
}

/// The statements, written for one dialect.
#[derive(Clone, Debug)]
pub struct Ledger {
    who: Vec<Value>,
    lanes: i64,
    token: i64,
    read: Text,
    fence_former: Text,
    others: Text,
    insert: Text,
    claim: Text,
    advance: Text,
    hold: Text,
    fence: Text,
    read_events: Text,
    former_events: Text,
    insert_event: Text,
    forget: [Text; 2],
    forget_gaps: Text,
    forget_stamp: Text,
    settled_by_all: i64,
}

/// A statement in the target's dialect, and which value each of its parameters takes: MySQL has a parameter per mark,
/// so `?5` may stand for several.
#[derive(Clone, Debug)]
struct Text {
    sql: Arc<str>,
    order: Arc<[usize]>,
}

impl Text {
    fn new(sql: &str, values: usize, dialect: Dialect) -> Result<Self, Unavailable> {
        match translate(sql, &Arguments::Positional(values), dialect) {
            Ok(translated) => Ok(Self { sql: translated.sql.into(), order: translated.order.into() }),
            Err(e) => Err(Unavailable::new(UnavailableKind::Server, format!("invalid ledger statement: {e}"))),
        }
    }

    fn values(&self, values: &[Value]) -> Vec<Value> {
        self.order.iter().filter_map(|&from| values.get(from).cloned()).collect()
    }

    fn guard(&self, values: &[Value], rows: Option<u64>) -> Guard {
        Guard { sql: Arc::clone(&self.sql), values: self.values(values), rows }
    }
}

/// The row of one lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// The last position that was applied in order.
    pub seq: i64,
    /// The newest fencing token.
    pub token: i64,
    /// The [`hash`] of the event at `seq`.
    pub last_hash: String,
    /// Changes with every claim, and when a copy of the outbox connects. Each transaction requires it to be as it was left.
    pub updated_at: i64,
}

impl Mark {
    /// From the answer to [`Ledger::read`].
    pub fn read(row: &[Value]) -> Self {
        let number = |at: usize| integer(row.get(at));
        Self { seq: number(0), token: number(1), last_hash: text(row.get(2)), updated_at: number(3) }
    }

    /// `seq`, or 0 if the row has applied nothing in order.
    fn watermark(&self) -> i64 {
        if self.last_hash.is_empty() { 0 } else { self.seq }
    }
}

/// The two queries that show what is remembered of an outbox file.
pub fn look(who: &LedgerOf, dialect: Dialect) -> Result<[(String, Vec<Value>); 2], Unavailable> {
    let query = |columns: &str, table: &str, first: i64| {
        let sql = format!("SELECT {columns} FROM {table} WHERE {WHOSE} AND seq >= {first}");
        let values =
            vec![Value::Text(who.origin.clone()), Value::Integer(who.epoch), Value::Text(who.destination.clone())];
        match translate(&sql, &Arguments::Positional(3), dialect) {
            Ok(translated) => Ok((translated.sql, values)),
            Err(e) => Err(Unavailable::new(UnavailableKind::Server, format!("invalid ledger statement: {e}"))),
        }
    };
    Ok([
        query("generation, lane, seq, token, last_hash", "litepost_ledger", 0)?,
        query("generation, lane, seq, hash", "litepost_ledger_event", 1)?,
    ])
}

impl Ledger {
    /// The statements for `context`'s lane. An error would be a mistake in this file.
    pub fn new(context: &SinkContext, dialect: Dialect) -> Result<Self, Unavailable> {
        let text = |sql: &str, values: usize| Text::new(sql, values, dialect);
        let [keep, forget] = forgetting();
        Ok(Self {
            who: vec![
                Value::Text(context.origin.to_string()),
                Value::Integer(context.epoch),
                Value::Text(context.destination.to_string()),
                Value::Integer(context.generation),
                Value::Integer(i64::from(context.lane.index)),
            ],
            lanes: i64::from(context.lane.count),
            token: context.token,
            settled_by_all: context.settled_by_all,
            read: text(&format!("SELECT seq, token, last_hash, updated_at FROM litepost_ledger WHERE {WHO}"), 5)?,
            // The lanes of earlier splits commit nothing any more. Waits for what they have under way.
            fence_former: text(
                &format!("UPDATE litepost_ledger SET token = ?5 WHERE {WHOSE} AND generation < ?4 AND token < ?5"),
                5,
            )?,
            others: text(
                &format!(
                    "SELECT generation, lane, seq, last_hash, lanes, updated_at FROM litepost_ledger
                     WHERE {WHOSE} AND (generation <> ?4 OR lanes <> ?5)"
                ),
                5,
            )?,
            insert: text(INSERT, 10)?,
            // Waits for a transaction of ours that was given up and may still commit.
            claim: text(&format!("UPDATE litepost_ledger SET token = ?6, {TOUCH} WHERE {WHO} AND token <= ?6"), 6)?,
            // `seq` always grows here, so a database that counts changed rows counts this one.
            advance: text(
                &format!(
                    "UPDATE litepost_ledger SET seq = ?9, last_hash = ?10, updated_at = ?11 WHERE {WHO} AND {AS_LEFT}"
                ),
                11,
            )?,
            // Locks the row against a relay with a newer token until the commit.
            hold: text(&format!("UPDATE litepost_ledger SET {TOUCH} WHERE {WHO} AND {AS_LEFT}"), 8)?,
            // Fails (integer overflow) unless the row is as it was left: for targets that do not count rows.
            fence: text(
                &format!(
                    "SELECT abs(-9223372036854775807 - (1 - (SELECT count(*) FROM litepost_ledger
                     WHERE {WHO} AND {AS_LEFT})))"
                ),
                8,
            )?,
            read_events: text(&format!("SELECT seq, hash, applied_at FROM litepost_ledger_event WHERE {WHO}"), 5)?,
            former_events: text(
                &format!(
                    "SELECT generation, seq, hash, lane, applied_at FROM litepost_ledger_event WHERE {WHOSE} AND generation < ?4"
                ),
                4,
            )?,
            insert_event: text(INSERT_EVENT, 8)?,
            forget: [text(&keep, 8)?, text(&forget, 8)?],
            // Gaps beyond the watermark remain if someone has deleted the lane's row.
            forget_gaps: text(
                &format!("{FORGET} {WHO} AND seq < 0 AND seq > {STAMP} AND (applied_at < ?6 OR seq < ?7)"),
                7,
            )?,
            forget_stamp: text(&format!("{FORGET} {WHO} AND seq = {STAMP}"), 5)?,
        })
    }

    /// Selects the lane's row.
    pub fn read(&self) -> (&str, Vec<Value>) {
        self.spoken(&self.read, [])
    }

    /// From here on no lane of an earlier split can commit.
    pub fn fence_former(&self) -> (&str, Vec<Value>) {
        self.of_split(&self.fence_former, [Value::Integer(self.token)])
    }

    /// `generation, lane, seq, hash, lanes, updated_at` of the lanes of other splits.
    pub fn others(&self) -> (&str, Vec<Value>) {
        self.of_split(&self.others, [Value::Integer(self.lanes)])
    }

    /// `generation, seq, hash, lane, applied_at` of what earlier splits have applied out of order, and of their gaps.
    pub fn former_events(&self) -> (&str, Vec<Value>) {
        self.of_split(&self.former_events, [])
    }

    /// Creates the lane's row.
    pub fn insert(&self, seq: i64, at: i64) -> (&str, Vec<Value>) {
        let (lanes, token) = (Value::Integer(self.lanes), Value::Integer(self.token));
        self.spoken(&self.insert, [lanes, Value::Integer(seq), token, Value::Text(String::new()), Value::Integer(at)])
    }

    /// Stores this lease's fencing token in the row.
    pub fn claim(&self) -> (&str, Vec<Value>) {
        self.spoken(&self.claim, [Value::Integer(self.token)])
    }

    /// Selects the events that were applied out of order, and the gaps.
    pub fn read_events(&self) -> (&str, Vec<Value>) {
        self.spoken(&self.read_events, [])
    }

    /// Forgets what was applied out of order long before `newest` (milliseconds), in this lane and in earlier splits. The last
    /// such event of each lane stays, with an `applied_at` of 0, so that a restored outbox can tell how much is forgotten.
    pub fn forget(&self, acked: i64, newest: i64) -> [(&str, Vec<Value>); 2] {
        let values = [acked, self.settled_by_all, newest.saturating_sub(REMEMBER_MS)];
        self.forget.each_ref().map(|text| self.spoken(text, values.map(Value::Integer)))
    }

    /// Moves the watermark from `mark` to `seq`, if the row is still ours and as we left it.
    pub fn advance(&self, mark: &Mark, seq: i64, hash: &str, at: i64) -> Guard {
        let mut values = self.as_left(mark);
        values.extend([Value::Integer(seq), Value::Text(hash.to_owned()), Value::Integer(at)]);
        self.advance.guard(&values, Some(1))
    }

    /// Sees to it that the row is still ours, without moving it.
    pub fn hold(&self, mark: &Mark) -> Guard {
        self.hold.guard(&self.as_left(mark), Some(1))
    }

    /// Fails the transaction unless the row is still ours and as we left it.
    pub fn fence(&self, mark: &Mark) -> Guard {
        self.fence.guard(&self.as_left(mark), None)
    }

    fn as_left(&self, mark: &Mark) -> Vec<Value> {
        self.with([self.token, mark.seq, mark.updated_at].map(Value::Integer))
    }

    /// Remembers one event that is applied out of order.
    pub fn remember(&self, seq: i64, hash: &str, at: i64) -> Guard {
        let values = self.with([Value::Integer(seq), Value::Text(hash.to_owned()), Value::Integer(at)]);
        self.insert_event.guard(&values, Some(1))
    }

    fn spoken<'a, const N: usize>(&self, text: &'a Text, more: [Value; N]) -> (&'a str, Vec<Value>) {
        (&text.sql, text.values(&self.with(more)))
    }

    /// As `spoken`, with the destination's split in place of the lane.
    fn of_split<'a, const N: usize>(&self, text: &'a Text, more: [Value; N]) -> (&'a str, Vec<Value>) {
        let values: Vec<Value> = self.who.iter().take(4).cloned().chain(more).collect();
        (&text.sql, text.values(&values))
    }

    fn with<const N: usize>(&self, more: [Value; N]) -> Vec<Value> {
        self.who.iter().cloned().chain(more).collect()
    }
}

/// The statements of [`Ledger::forget`]. MySQL reads the table that it changes only through a derived table.
fn forgetting() -> [String; 2] {
    let old = format!("{WHOSE} AND {OLD}");
    let last = format!(
        "(generation, lane, seq) IN (SELECT * FROM (SELECT generation, lane, max(seq) AS seq FROM litepost_ledger_event \
         WHERE {old} GROUP BY generation, lane) AS newest)"
    );
    [
        format!("UPDATE litepost_ledger_event SET applied_at = 0 WHERE {old} AND applied_at > 0 AND {last}"),
        format!("{FORGET} {old} AND NOT ({last})"),
    ]
}

/// The event at `seq`, unless the log ends before it or it is pruned.
async fn event_at(who: &SinkContext, seq: i64) -> Result<Option<EventRef>, Unavailable> {
    let read = who.log.event(Seq(seq)).await;
    read.map_err(|e| Unavailable::new(UnavailableKind::Server, format!("the log cannot be read: {e}")))
}

/// Refuses a target that remembers less than it has confirmed: it was restored from a backup, a replica took over that was
/// behind, or another database stands in its place. What it lacks would be lost without a word. Asked before the lane makes a
/// row of its own.
///
/// `others` is what [`Ledger::others`] found: what lanes of earlier splits had confirmed must be there, too. Their number may have
/// been changed while the target was put back.
pub fn nothing_is_lost(who: &SinkContext, remembered: Option<&Mark>, others: &[Vec<Value>]) -> Result<(), Unavailable> {
    let before = who.former.iter().filter(|former| former.counts).flat_map(|former| {
        (0_i64..).zip(&former.reached).map(|(lane, confirmed)| {
            let row =
                others.iter().find(|row| (integer(row.first()), integer(row.get(1))) == (former.generation, lane));
            (row.map(|row| integer(row.get(2))), confirmed.0)
        })
    });
    let mut all = std::iter::once((remembered.map(|mark| mark.seq), who.confirmed)).chain(before);
    let Some((remembered, confirmed)) = all.find(|(remembered, confirmed)| remembered.unwrap_or(0) < *confirmed) else {
        return Ok(());
    };
    Err(litepost_engine::loss::stop(who, Seq(confirmed), remembered.map(Seq)))
}

/// Refuses a ledger whose rows of this very split have another number of lanes: cursors that were made anew know nothing of
/// the split that it was written under. Asked before the lane makes a row of its own.
pub fn same_split(who: &SinkContext, others: &[Vec<Value>]) -> Result<(), Unavailable> {
    let ours = others.iter().find(|row| integer(row.first()) == who.generation);
    if let Some(lanes) = ours.map(|row| integer(row.get(4))) {
        return Err(Unavailable::stopped(
            StopReason::OtherLanes,
            &format!(
                "the destination's ledger was written with lanes = {lanes}, but the relay has lanes = {} and the \
                 outbox records no such change; its cursors may have been recreated",
                who.lane.count
            ),
            &format!("Set lanes = {lanes} and start the relay before changing it again"),
        ));
    }
    Ok(())
}

/// How far the lanes of earlier splits are. `others` is what [`Ledger::others`] found.
pub fn former(who: &SinkContext, others: &[Vec<Value>]) -> Result<(Vec<FormerLanes>, Vec<Mark>), Unavailable> {
    same_split(who, others)?;
    let rows: Vec<(i64, i64, Mark)> =
        others.iter().map(|row| (integer(row.first()), integer(row.get(1)), other_mark(row))).collect();
    if let Some((generation, ..)) = rows.iter().find(|(generation, ..)| *generation > who.generation) {
        return Err(Unavailable::stopped(
            StopReason::NewerLanes,
            &format!(
                "the ledger of {} has a newer lane assignment ({generation}) than this relay ({})",
                who.destination, who.generation
            ),
            "If another relay changed the lanes, this relay will pick up the change. If the outbox was restored from \
             a backup, run `litepost adopt` or `litepost fast-forward`",
        ));
    }
    let mut lanes = Vec::new();
    let mut marks = Vec::new();
    for former in who.former.iter().filter(|former| former.counts) {
        let mut of_lane = vec![Seq::ZERO; former.split.lanes as usize];
        for (_, lane, mark) in rows.iter().filter(|(generation, ..)| *generation == former.generation) {
            if let Some(place) = usize::try_from(*lane).ok().and_then(|lane| of_lane.get_mut(lane)) {
                *place = Seq(mark.seq);
                marks.push(mark.clone());
            }
        }
        lanes.push(FormerLanes::new(former.split.clone(), of_lane));
    }
    Ok((lanes, marks))
}

/// Reads a row of [`Ledger::others`].
fn other_mark(row: &[Value]) -> Mark {
    Mark { seq: integer(row.get(2)), token: 0, last_hash: text(row.get(3)), updated_at: integer(row.get(5)) }
}

/// An integer of the ledger.
pub fn integer(value: Option<&Value>) -> i64 {
    match value {
        Some(Value::Integer(i)) => *i,
        _ => 0,
    }
}

/// A text of the ledger.
pub fn text(value: Option<&Value>) -> String {
    match value {
        Some(Value::Text(text)) => text.clone(),
        _ => String::new(),
    }
}

/// The lane's row is not as this connection left it.
#[must_use]
pub fn changed() -> Unavailable {
    Unavailable::new(UnavailableKind::Busy, "the ledger changed since it was read; it will be read again")
}

/// Another relay holds the lane.
pub fn fenced(who: &SinkContext, token: i64) -> Unavailable {
    Unavailable::new(
        UnavailableKind::Fenced,
        format!(
            "another relay has taken over lane {} (its fencing token is {token}, this relay's is {})",
            who.lane.index, who.token
        ),
    )
}
