//! Finds the events that no destination takes, records them in `litepost_unrouted`, and ends their retention.
//!
//! Called by housekeeping and by pruning. Invariant: pruning never passes a position that has not been checked against
//! the current routing history. The setting `routed_upto` is how far the check is; a change of routing moves it back.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;

use litepost_core::statement::STATEMENT_KIND;
use litepost_core::{Millis, Seq, TopicFilter, is_internal_topic};
use litepost_store::snapshot::TopicCount;
use rusqlite::{Connection, TransactionBehavior, params};
use serde_json::json;

use super::routes::{self, History};
use super::{BAD_SETTING, DEFAULT_RETAIN_UNROUTED_MS, Envelope, each_event, is_available, number, set, setting};
use crate::admin::audit;
use crate::error::{Doing as _, StoreError};
use crate::operate::Who;

const DOING: &str = "checking for unrouted events";
const ROUTED_UPTO: &str = "routed_upto";
const RETENTION: &str = "retain_unrouted_ms";

/// Events read in one step, without the write lock.
const READ_MAX: usize = 10_000;
/// Rows written in one step.
const WRITE_MAX: usize = 500;
/// Events that a summary of a format 1 file reads.
const COUNT_MAX: usize = 100_000;

/// How far events have been checked, and against which version of the routing history.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Checked {
    pub(crate) upto: Seq,
    pub(crate) version: i64,
    /// Whether another step would get further.
    pub(crate) more: bool,
}

/// How long unrouted events are kept, in milliseconds; `None` for ever.
pub(crate) fn retention(connection: &Connection) -> Result<Option<i64>, StoreError> {
    match setting(connection, RETENTION)?.as_deref() {
        None => Ok(Some(DEFAULT_RETAIN_UNROUTED_MS)),
        Some("never") => Ok(None),
        Some(number) => number.parse().map(Some).map_err(|_| BAD_SETTING),
    }
}

pub(crate) fn set_retention(connection: &Connection, keep_ms: Option<i64>) -> Result<(), StoreError> {
    if retention(connection)? == keep_ms {
        return Ok(());
    }
    set(connection, RETENTION, &keep_ms.map_or_else(|| "never".to_owned(), |ms| ms.to_string()))
}

/// Has the events after `after` checked again.
pub(super) fn check_again(tx: &Connection, after: Seq) -> Result<(), StoreError> {
    if number(tx, ROUTED_UPTO)? > after.0 { set(tx, ROUTED_UPTO, &after.0) } else { Ok(()) }
}

/// Tells routed events from unrouted ones.
struct Classifier<'a> {
    connection: &'a Connection,
    history: History,
    /// Every destination was told to start after this position.
    start_after: Seq,
    /// The furthest cursor.
    end: Seq,
    /// By topic, [`History::routed_after`] for business events and for statements.
    routed_after: HashMap<String, [Seq; 2]>,
}

impl<'a> Classifier<'a> {
    fn new(connection: &'a Connection) -> Result<Self, StoreError> {
        let (start_after, end) = connection
            .prepare_cached("SELECT coalesce(min(start_after), 0), coalesce(max(acked), 0) FROM main.litepost_cursor")
            .and_then(|mut s| s.query_row([], |row| Ok((Seq(row.get(0)?), Seq(row.get(1)?)))))
            .doing(DOING)?;
        Ok(Self { connection, history: History::load(connection)?, start_after, end, routed_after: HashMap::new() })
    }

    /// Whether some destination takes every event after `after`, so that none has to be read.
    fn routes_everything(&self, after: Seq) -> bool {
        let all = TopicFilter::all();
        let takes = |routing: &crate::locate::Routing| !routing.statements_only && routing.topics == all;
        self.history.routed_after(takes) <= after.max(self.start_after)
    }

    fn is_routed(&mut self, envelope: &Envelope<'_>) -> Result<bool, StoreError> {
        let (topic, kind) = (envelope.topic(), envelope.kind());
        if is_internal_topic(&topic) {
            return Ok(true);
        }
        if !self.routed_after.contains_key(&*topic) {
            let after = |statement: bool| {
                let history = &self.history;
                history
                    .routed_after(|routing| (statement || !routing.statements_only) && routing.topics.matches(&topic))
            };
            let after = [after(false), after(true)];
            self.routed_after.insert(topic.to_string(), after);
        }
        if envelope.seq() > self.routed_after[&*topic][usize::from(kind.is_empty() || kind == STATEMENT_KIND)] {
            return Ok(true);
        }
        let event = envelope.event();
        // A replay names its destination, and a dead letter proves that there was one.
        Ok(event.only_for.is_some()
            || self.history.is_routed(&event)
            || self
                .connection
                .prepare_cached(
                    "SELECT 1 FROM main.litepost_cursor c CROSS JOIN main.litepost_dead d \
                     ON d.destination = c.destination AND d.seq = ?1 WHERE c.lane = 0",
                )
                .and_then(|mut s| s.exists([event.seq.0]))
                .doing(DOING)?)
    }
}

/// What one step found.
#[derive(Default)]
struct Findings {
    /// Position, topic, and whether a destination takes the event now.
    changes: Vec<(Seq, String, bool)>,
    /// Lanes whose filter accepts a newly unrouted event that they have already passed.
    lanes: BTreeSet<(String, u32)>,
}

/// Checks the next events, unless the check has reached `needed` already.
pub(crate) fn check(connection: &mut Connection, needed: Seq, now: Millis) -> Result<Checked, StoreError> {
    let snapshot = connection.unchecked_transaction().doing(DOING)?;
    let from = Seq(number(&snapshot, ROUTED_UPTO)?);
    let mut checked = Checked { upto: from, version: routes::version(&snapshot)?, more: false };
    if from >= needed {
        return Ok(checked);
    }
    let Some(findings) = find(&snapshot, &mut checked)? else { return Ok(checked) };
    snapshot.commit().doing(DOING)?;
    if checked.upto == from {
        return Ok(checked);
    }
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).doing(DOING)?;
    if (number(&tx, ROUTED_UPTO)?, routes::version(&tx)?) != (from.0, checked.version) {
        return Ok(Checked { upto: Seq::ZERO, more: true, ..checked });
    }
    for (seq, topic, taken) in &findings.changes {
        tx.prepare_cached(
            "INSERT INTO main.litepost_unrouted (seq, topic, since, taken) VALUES (?1, ?2, ?3, ?4) \
             ON CONFLICT (seq) DO UPDATE SET taken = ?4, since = iif(?4, since, max(since, ?3))",
        )
        .and_then(|mut s| s.execute(params![seq.0, topic, now.0, taken]))
        .doing(DOING)?;
    }
    for (destination, lane) in &findings.lanes {
        let mut routes = routes::of_lane(&tx, destination, *lane)?;
        if let Some(route) = routes.last_mut() {
            route.recheck_at.get_or_insert(Seq::ZERO);
        }
        routes::save(&tx, destination, *lane, &routes)?;
    }
    set(&tx, ROUTED_UPTO, &checked.upto.0)?;
    checked.version = routes::version(&tx)?;
    tx.commit().doing(DOING)?;
    Ok(checked)
}

/// Advances `checked`. `None` if nothing had to be read, in which case progress is not worth a write either.
fn find(snapshot: &Connection, checked: &mut Checked) -> Result<Option<Findings>, StoreError> {
    let (from, available, drops) = (checked.upto, is_available(snapshot)?, retention(snapshot)? == Some(0));
    let mut classifier = Classifier::new(snapshot)?;
    let end = classifier.end.max(from);
    let recorded = if available { recorded_after(snapshot, from)? } else { BTreeMap::new() };
    checked.upto = end;
    if recorded.is_empty() && (drops || classifier.routes_everything(from)) {
        return Ok(None);
    }
    let (mut findings, mut read) = (Findings::default(), 0);
    each_event(snapshot, from, end, |envelope| {
        let seq = envelope.seq();
        if read == READ_MAX || findings.changes.len() == WRITE_MAX {
            (checked.upto, checked.more) = (seq.prev(), true);
            return Ok(ControlFlow::Break(()));
        }
        read += 1;
        let was_taken = recorded.get(&seq).copied();
        if was_taken.is_none() && (drops || seq <= classifier.start_after) {
            return Ok(ControlFlow::Continue(()));
        }
        let taken = classifier.is_routed(envelope)?;
        if !taken && !available {
            checked.upto = seq.prev();
            return Ok(ControlFlow::Break(()));
        }
        if taken != was_taken.unwrap_or(true) {
            let event = envelope.event();
            let missed = classifier.history.open().filter(|route| !taken && route.accepts(&event));
            findings.lanes.extend(missed.map(|route| (route.routing.destination.clone(), route.lane)));
            findings.changes.push((seq, event.topic.to_string(), taken));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(Some(findings))
}

/// The recorded events that one step can meet, and whether each is taken.
fn recorded_after(connection: &Connection, after: Seq) -> Result<BTreeMap<Seq, bool>, StoreError> {
    let most = i64::try_from(READ_MAX).unwrap_or(i64::MAX);
    connection
        .prepare_cached("SELECT seq, taken FROM main.litepost_unrouted WHERE seq > ?1 ORDER BY seq LIMIT ?2")
        .and_then(|mut s| s.query_map([after.0, most], |row| Ok((Seq(row.get(0)?), row.get(1)?)))?.collect())
        .doing(DOING)
}

/// Ends the retention of some events. Returns how many rows went, and how many of the events nobody had taken.
pub(crate) fn expire(connection: &mut Connection, now: Millis) -> Result<(usize, usize), StoreError> {
    const DUE: &str = "SELECT seq FROM main.litepost_unrouted WHERE since <= ?1 ORDER BY since LIMIT 500";
    let (true, Some(keep_ms)) = (is_available(connection)?, retention(connection)?) else { return Ok((0, 0)) };
    let cutoff = now.0.saturating_sub(keep_ms);
    if !connection.prepare_cached(DUE).and_then(|mut s| s.exists([cutoff])).doing(DOING)? {
        return Ok((0, 0));
    }
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).doing(DOING)?;
    let ended: Vec<(String, bool)> = tx
        .prepare_cached(&format!("DELETE FROM main.litepost_unrouted WHERE seq IN ({DUE}) RETURNING topic, taken"))
        .and_then(|mut s| s.query_map([cutoff], |row| Ok((row.get(0)?, row.get(1)?)))?.collect())
        .doing(DOING)?;
    let mut dropped: BTreeMap<&str, usize> = BTreeMap::new();
    for (topic, _) in ended.iter().filter(|(_, taken)| !taken) {
        *dropped.entry(topic).or_default() += 1;
    }
    if !dropped.is_empty() {
        let who = Who { actor: "litepost".into(), reason: Some("retain_unrouted has passed".into()) };
        audit::write(&tx, &who, "drop unrouted", None, &json!({ "topics": dropped }))?;
    }
    tx.commit().doing(DOING)?;
    Ok((ended.len(), dropped.values().sum()))
}

/// Counts from where the check has stopped, in a file that cannot record unrouted events.
pub(crate) fn count_in_log(snapshot: &Connection) -> Result<Vec<TopicCount>, StoreError> {
    let mut classifier = Classifier::new(snapshot)?;
    let from = Seq(number(snapshot, ROUTED_UPTO)?).max(classifier.start_after);
    if retention(snapshot)? == Some(0) || classifier.routes_everything(from) {
        return Ok(Vec::new());
    }
    let (mut topics, mut read) = (BTreeMap::<String, i64>::new(), 0);
    each_event(snapshot, from, classifier.end, |envelope| {
        if !classifier.is_routed(envelope)? {
            *topics.entry(envelope.topic().into_owned()).or_default() += 1;
        }
        read += 1;
        Ok(if read < COUNT_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(topics.into_iter().map(|(topic, events)| TopicCount { topic, events, since: None }).collect())
}
