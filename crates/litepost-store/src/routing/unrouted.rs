//! Finds the events that no destination takes, records them in `litepost_unrouted`, and ends their retention.
//!
//! Called by housekeeping and by pruning. Invariant: pruning never passes a position that has not been checked against
//! the current routes, and nothing is deleted while a change is unfinished. The setting `routed_upto` is how far the check is;
//! a change moves it back.

use std::collections::{BTreeMap, HashMap};
use std::ops::ControlFlow;

use litepost_core::statement::STATEMENT_KIND;
use litepost_core::{Millis, REPLICATION_TOPIC, Seq, TopicFilter};
use serde_json::json;

use super::routes::{self, RoutingHistory};
use super::{
    BAD_SETTING, DEFAULT_RETAIN_UNROUTED_MS, DistinctEventKinds, EventEnvelope, StoredState, each_event, number, set,
};
use crate::StoreError;
use crate::lanes::{AsideCleanupReport, DestinationFilter};
use crate::meta;
use crate::operations::AuditAttribution;
use crate::snapshot::TopicCount;

const DOING: &str = "checking for unrouted events";

/// Events read in one step, without the write lock.
const READ_MAX: usize = 10_000;
/// Rows written in one step.
const WRITE_MAX: usize = 500;
/// Positions whose dead letters are read at once.
const DEAD_AHEAD: i64 = 500;
/// Events that a summary of a format 1 file reads.
const COUNT_MAX: usize = 100_000;

/// How far events have been checked, and against which version of the routing history.
#[derive(Clone, Copy, Debug)]
pub struct UnroutedCheckpoint {
    /// The last position that may be deleted.
    pub upto: Seq,
    /// See [`super::routes_version`].
    pub version: i64,
    /// Whether another step would get further.
    pub more: bool,
}

/// How long unrouted events are kept, in milliseconds; `None` for ever.
pub fn retention(store: &dyn StoredState) -> Result<Option<i64>, StoreError> {
    match store.setting(meta::RETAIN_UNROUTED_MS)?.as_deref() {
        None => Ok(Some(DEFAULT_RETAIN_UNROUTED_MS)),
        Some("never") => Ok(None),
        Some(number) => number.parse().map(Some).map_err(|_| BAD_SETTING),
    }
}

/// Sets [`retention`].
pub fn set_retention(store: &dyn StoredState, keep_ms: Option<i64>) -> Result<(), StoreError> {
    if retention(store)? == keep_ms {
        return Ok(());
    }
    set(store, meta::RETAIN_UNROUTED_MS, &keep_ms.map_or_else(|| "never".to_owned(), |ms| ms.to_string()))
}

/// How far the check has got.
pub(super) fn checked_upto(store: &dyn StoredState) -> Result<Seq, StoreError> {
    number(store, meta::ROUTED_UPTO).map(Seq)
}

/// Has the events after `after` checked again.
pub(super) fn check_again(store: &dyn StoredState, after: Seq) -> Result<(), StoreError> {
    if number(store, meta::ROUTED_UPTO)? > after.0 { set(store, meta::ROUTED_UPTO, &after.0) } else { Ok(()) }
}

/// Tells routed events from unrouted ones.
struct UnroutedClassifier<'a> {
    store: &'a dyn StoredState,
    history: RoutingHistory,
    /// See [`RoutingHistory::start_after`].
    start_after: Seq,
    /// By topic, [`RoutingHistory::routed_after`] for business events and for statements.
    routed_after: HashMap<String, [Seq; 2]>,
    /// How far dead letters were read, and the positions of the last read.
    dead: (Seq, Vec<Seq>),
}

impl<'a> UnroutedClassifier<'a> {
    fn new(store: &'a dyn StoredState) -> Result<Self, StoreError> {
        let history = RoutingHistory::load(store)?;
        Ok(Self {
            store,
            start_after: history.start_after(),
            history,
            routed_after: HashMap::new(),
            dead: Default::default(),
        })
    }

    /// The furthest cursor.
    fn end(&self) -> Seq {
        self.history.lanes.iter().map(|at| at.acked).max().unwrap_or_default()
    }

    /// Whether some destination has taken every event from `after` to the slowest cursor, so that none has to be read. The pattern
    /// `*` does not match reserved topics, so that destination must not have passed over any event.
    fn routes_everything(&self, after: Seq) -> bool {
        let all = TopicFilter::all();
        let takes = |routing: &DestinationFilter| {
            !routing.statements_only
                && routing.topics == all
                && self.history.lanes_of(&routing.destination).all(|at| at.passed_over == 0)
        };
        self.history.routed_after(takes) <= after.max(self.start_after)
    }

    /// The position after which every event of this topic and type is routed.
    fn routed_after(&mut self, topic: &str, kind: &str) -> Seq {
        if topic == REPLICATION_TOPIC && self.history.may_have_replica() {
            return Seq::ZERO;
        }
        if !self.routed_after.contains_key(topic) {
            let after = |statement: bool| {
                let history = &self.history;
                history.routed_after(|routing| (statement || !routing.statements_only) && routing.topics.matches(topic))
            };
            let after = [after(false), after(true)];
            self.routed_after.insert(topic.to_owned(), after);
        }
        self.routed_after[topic][usize::from(kind.is_empty() || kind == STATEMENT_KIND)]
    }

    /// How far the events of `from..=end` are routed by their topics and types alone, if the store can list those.
    fn routed_upto(&mut self, from: Seq, end: Seq) -> Result<Option<Seq>, StoreError> {
        let Some(DistinctEventKinds { kinds, last }) = self.store.kinds_after(from, end)? else { return Ok(None) };
        Ok(kinds.iter().all(|(topic, kind)| self.routed_after(topic, kind) <= from).then_some(last))
    }

    fn is_routed(&mut self, envelope: &dyn EventEnvelope) -> Result<bool, StoreError> {
        if envelope.seq() > self.routed_after(&envelope.topic(), &envelope.kind()) {
            return Ok(true);
        }
        let event = envelope.event();
        // A replay names its destination, and a dead letter proves that there was one.
        Ok(event.only_for.is_some()
            || (!self.history.is_abandoned(&event)
                && (self.history.takers(&event).count() > 0 || self.is_dead_letter(event.seq)?)))
    }

    /// Events must be asked for in order.
    fn is_dead_letter(&mut self, seq: Seq) -> Result<bool, StoreError> {
        if seq > self.dead.0 {
            let last = Seq(seq.0.saturating_add(DEAD_AHEAD));
            self.dead = (last, self.store.dead_positions(None, seq.prev(), last)?);
        }
        Ok(self.dead.1.contains(&seq))
    }
}

/// The events whose record changes: position, topic, and whether a destination takes the event now.
type UnroutedChanges = Vec<(Seq, String, bool)>;

/// Checks the next events, unless the check has reached `needed` already. Also returns whether a change is unfinished.
fn check(store: &dyn StoredState, needed: Seq, now: Millis) -> Result<(UnroutedCheckpoint, bool), StoreError> {
    let snapshot = store.begin_read(DOING)?;
    let (from, classifier) = (checked_upto(store)?, UnroutedClassifier::new(store)?);
    let mut checked = UnroutedCheckpoint { upto: from, version: routes::routes_version(store)?, more: false };
    // Version 0.1.1 leaves every lane of a format 1 file marked as new.
    let is_changing = store.can_set_aside()? && classifier.history.in_force().any(routes::LaneRoute::is_changing);
    let findings = if from < needed { find(store, classifier, &mut checked)? } else { None };
    snapshot.commit()?;
    let Some(findings) = findings.filter(|_| checked.upto > from) else { return Ok((checked, is_changing)) };
    let tx = store.begin_write(DOING)?;
    if (number(store, meta::ROUTED_UPTO)?, routes::routes_version(store)?) != (from.0, checked.version) {
        return Ok((UnroutedCheckpoint { upto: Seq::ZERO, more: true, ..checked }, is_changing));
    }
    store.record_unrouted(&findings, now)?;
    set(store, meta::ROUTED_UPTO, &checked.upto.0)?;
    tx.commit()?;
    Ok((checked, is_changing))
}

/// Advances `checked`. `None` if nothing had to be read, in which case progress is not worth a write either.
fn find(
    store: &dyn StoredState,
    mut classifier: UnroutedClassifier<'_>,
    checked: &mut UnroutedCheckpoint,
) -> Result<Option<UnroutedChanges>, StoreError> {
    let (from, available, drops) = (checked.upto, store.can_set_aside()?, retention(store)? == Some(0));
    let end = classifier.end().max(from);
    let recorded = if available { recorded_after(store, from)? } else { BTreeMap::new() };
    checked.upto = end;
    if recorded.is_empty() && drops {
        return Ok(None);
    }
    if recorded.is_empty() && classifier.routes_everything(from) {
        checked.upto = classifier.history.lanes.iter().map(|at| at.acked).min().unwrap_or_default().max(from);
        return Ok(None);
    }
    let (mut findings, mut read) = (UnroutedChanges::default(), 0);
    if recorded.is_empty()
        && let Some(last) = classifier.routed_upto(from, end)?
    {
        (checked.upto, checked.more) = (last, last < end);
        return Ok(Some(findings));
    }
    each_event(store, from, end, |envelope| {
        let seq = envelope.seq();
        if read == READ_MAX || findings.len() == WRITE_MAX {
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
            findings.push((seq, envelope.topic().into_owned(), taken));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(Some(findings))
}

/// The recorded events that one step can meet, and whether each is taken.
fn recorded_after(store: &dyn StoredState, after: Seq) -> Result<BTreeMap<Seq, bool>, StoreError> {
    let (most, mut recorded) = (i64::try_from(READ_MAX).unwrap_or(i64::MAX), BTreeMap::new());
    store.each_unrouted(after, most, &mut |seq, _, taken| {
        recorded.insert(seq, taken);
    })?;
    Ok(recorded)
}

/// Takes up to `steps` steps of checking, until `needed` is reached or no step gets further.
fn check_some(
    store: &dyn StoredState,
    needed: Seq,
    mut steps: u32,
    now: Millis,
) -> Result<UnroutedCheckpoint, StoreError> {
    loop {
        let (checked, is_changing) = check(store, needed, now)?;
        steps = steps.saturating_sub(1);
        if !checked.more || checked.upto >= needed || steps == 0 {
            // A rewind needs the events that a stopped destination has lost.
            let keeps_all = is_changing || store.lane_positions()?.iter().any(|lane| lane.has_lost_data);
            return Ok(if keeps_all { UnroutedCheckpoint { upto: Seq::ZERO, ..checked } } else { checked });
        }
    }
}

/// Checks events until `needed` is reached or no step gets further.
pub fn check_upto(store: &dyn StoredState, needed: Seq, now: Millis) -> Result<UnroutedCheckpoint, StoreError> {
    check_some(store, needed, u32::MAX, now)
}

/// Takes up to `steps` steps each of checking events and of ending their retention. Deletes no event.
pub fn tend(
    store: &dyn StoredState,
    steps: u32,
    now: Millis,
) -> Result<(AsideCleanupReport, UnroutedCheckpoint), StoreError> {
    let checked = check_some(store, Seq(i64::MAX), steps, now)?;
    let mut tended = AsideCleanupReport { more: checked.more, ..AsideCleanupReport::default() };
    if !store.can_set_aside()?
        || super::replicas::update_retention(store, now)?
        || checked.more
        || checked.upto == Seq::ZERO
    {
        return Ok((tended, checked));
    }
    for _ in 0..steps {
        let (1.., dropped) = expire(store, checked.version, now)? else { break };
        tended.dropped += dropped;
        tended.more = true;
    }
    Ok((tended, checked))
}

/// Ends the retention of some events, unless the routes have changed since `version`. Returns how many rows went, and how many
/// of the events nobody had taken.
fn expire(store: &dyn StoredState, version: i64, now: Millis) -> Result<(usize, usize), StoreError> {
    let Some(keep_ms) = retention(store)? else { return Ok((0, 0)) };
    let cutoff = Millis(now.0.saturating_sub(keep_ms));
    if !store.has_unrouted_since(cutoff)? {
        return Ok((0, 0));
    }
    let tx = store.begin_write(DOING)?;
    if routes::routes_version(store)? != version {
        return Ok((0, 0));
    }
    let ended = store.delete_unrouted_since(cutoff)?;
    let mut dropped: BTreeMap<&str, usize> = BTreeMap::new();
    for (topic, _) in ended.iter().filter(|(_, taken)| !taken) {
        *dropped.entry(topic).or_default() += 1;
    }
    if !dropped.is_empty() {
        let who = AuditAttribution { actor: "litepost".into(), reason: Some("retain_unrouted has passed".into()) };
        store.write_audit(&who, "drop unrouted", &json!({ "topics": dropped }))?;
    }
    tx.commit()?;
    Ok((ended.len(), dropped.values().sum()))
}

/// Counts from where the check has stopped, in a file that cannot record unrouted events.
pub fn count_in_log(store: &dyn StoredState) -> Result<Vec<TopicCount>, StoreError> {
    let mut classifier = UnroutedClassifier::new(store)?;
    let from = checked_upto(store)?.max(classifier.start_after);
    if retention(store)? == Some(0) || classifier.routes_everything(from) {
        return Ok(Vec::new());
    }
    let (mut topics, mut read) = (BTreeMap::<String, i64>::new(), 0);
    each_event(store, from, classifier.end(), |envelope| {
        if !classifier.is_routed(envelope)? {
            *topics.entry(envelope.topic().into_owned()).or_default() += 1;
        }
        read += 1;
        Ok(if read < COUNT_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(topics.into_iter().map(|(topic, events)| TopicCount { topic, events, since: None }).collect())
}
