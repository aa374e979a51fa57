//! Finds the events that no destination takes, and records them in `litepost_unrouted`.
//!
//! Called by housekeeping and by pruning. Invariant: pruning never passes a position that has not been checked against
//! the current routes, and nothing is deleted while a change is unfinished. The setting `routed_upto` is how far the check is;
//! a change moves it back.

use std::collections::{BTreeMap, HashMap};
use std::ops::ControlFlow;

use litepost_core::statement::STATEMENT_KIND;
use litepost_core::{Millis, REPLICATION_TOPIC, Seq, TopicFilter};

use super::retention::{self, expire_records, retention};
use super::routes::{self, LaneRoute, RoutingHistory};
use super::{DistinctEventKinds, EventEnvelope, StoredState, read_number, save_setting, scan_events};
use crate::StoreError;
use crate::lanes::{AsideCleanupReport, DestinationFilter};
use crate::meta;

const DOING: &str = "checking for unrouted events";

/// Events read in one step, without the write lock.
const MAX_READS_PER_STEP: usize = 10_000;
/// Rows written in one step.
const MAX_WRITES_PER_STEP: usize = 500;
/// Positions whose dead letters are read at once.
const DEAD_LETTER_READ_AHEAD: i64 = 500;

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

/// The position that the check for unrouted events has reached.
pub(super) fn checked_through(store: &dyn StoredState) -> Result<Seq, StoreError> {
    read_number(store, meta::ROUTED_UPTO).map(Seq)
}

/// Moves the check for unrouted events back, so that it reads the events after `seq` again.
pub(super) fn recheck_after(store: &dyn StoredState, seq: Seq) -> Result<(), StoreError> {
    if checked_through(store)? > seq { save_setting(store, meta::ROUTED_UPTO, &seq.0) } else { Ok(()) }
}

/// Tells routed events from unrouted ones.
struct UnroutedClassifier<'a> {
    store: &'a dyn StoredState,
    history: RoutingHistory,
    /// See [`RoutingHistory::earliest_start`].
    earliest_delivery_start: Seq,
    /// Caches [`Self::topic_routed_after`].
    routed_after_by_topic: HashMap<String, [Seq; 2]>,
    /// How far dead letters were read, and the positions of the last read.
    dead_letter_cache: (Seq, Vec<Seq>),
}

impl<'a> UnroutedClassifier<'a> {
    fn new(store: &'a dyn StoredState) -> Result<Self, StoreError> {
        let history = RoutingHistory::load(store)?;
        Ok(Self {
            store,
            earliest_delivery_start: history.earliest_start(),
            history,
            routed_after_by_topic: HashMap::new(),
            dead_letter_cache: Default::default(),
        })
    }

    /// The last position that can be checked.
    fn max_cursor(&self) -> Seq {
        let cursors = self.history.lanes.iter().map(|lane| lane.acked);
        self.history.future_starts.decided_through.or(cursors.max()).unwrap_or_default()
    }

    /// Whether some destination has taken every event from `after_seq` to the slowest cursor, so none has to be read.
    fn is_everything_routed(&self, after_seq: Seq) -> bool {
        let all_topics = TopicFilter::all();
        // The pattern `*` does not match reserved topics, so the destination must not have passed over any event.
        let takes_everything = |filter: &DestinationFilter| {
            !filter.statements_only
                && filter.topics == all_topics
                && self.history.lanes_of(&filter.destination).all(|lane| lane.passed_over == 0)
        };

        // Events from before any destination started do not count as unrouted.
        self.history.always_routed_after(takes_everything) <= after_seq.max(self.earliest_delivery_start)
    }

    /// The position after which every event of this topic and type is routed.
    fn always_routed_after(&mut self, topic: &str, kind: &str) -> Result<Seq, StoreError> {
        if !self.routed_after_by_topic.contains_key(topic) {
            let routed_after = self.topic_routed_after(topic)?;
            self.routed_after_by_topic.insert(topic.to_owned(), routed_after);
        }

        let [events_routed_after, statements_routed_after] = self.routed_after_by_topic[topic];
        // SQL destinations also execute events without a type.
        let is_statement = kind.is_empty() || kind == STATEMENT_KIND;
        Ok(if is_statement { statements_routed_after } else { events_routed_after })
    }

    /// The positions after which a topic's business events and its statements are always routed.
    fn topic_routed_after(&self, topic: &str) -> Result<[Seq; 2], StoreError> {
        // Replication's own events count as routed from the start of the log, even if their replica is gone. A move to
        // PostgreSQL leaves the replicas' routes behind.
        if topic == REPLICATION_TOPIC
            && (self.history.may_have_replica() || self.store.setting(meta::MOVED_FROM_SQLITE)?.is_some())
        {
            return Ok([Seq::ZERO; 2]);
        }

        let takes_topic = |filter: &DestinationFilter| filter.topics.matches(topic);
        let takes_events = |filter: &DestinationFilter| !filter.statements_only && takes_topic(filter);
        Ok([self.history.always_routed_after(takes_events), self.history.always_routed_after(takes_topic)])
    }

    /// The position up to which the events of a range are routed, judging by their distinct topics and types alone.
    /// `None` if the store cannot list those, or one of them may be unrouted.
    fn routed_by_topic_through(&mut self, after_seq: Seq, last_seq: Seq) -> Result<Option<Seq>, StoreError> {
        let Some(DistinctEventKinds { kinds, last: last_listed_seq }) = self.store.kinds_after(after_seq, last_seq)?
        else {
            return Ok(None);
        };

        for (topic, kind) in &kinds {
            if self.always_routed_after(topic, kind)? > after_seq {
                return Ok(None);
            }
        }
        Ok(Some(last_listed_seq))
    }

    /// Whether some destination took the event, or will. Calls must be in order of position.
    fn is_routed(&mut self, envelope: &dyn EventEnvelope) -> Result<bool, StoreError> {
        if envelope.seq() > self.always_routed_after(&envelope.topic(), &envelope.kind())? {
            return Ok(true);
        }

        let event = envelope.event();
        // A replay names its destination.
        if event.only_for.is_some() {
            return Ok(true);
        }
        // A statement that its SQL destination gave up is unrouted, even if another kind of destination takes it.
        if self.history.is_abandoned(&event) {
            return Ok(false);
        }

        // A dead letter proves that the event had a destination.
        Ok(self.history.routes_taking(&event).count() > 0 || self.is_dead_letter(event.seq)?)
    }

    /// Whether any destination has a dead letter of the event. Reads ahead, so calls must be in order of `seq`.
    fn is_dead_letter(&mut self, seq: Seq) -> Result<bool, StoreError> {
        let (cached_through, dead_seqs) = &mut self.dead_letter_cache;
        if seq > *cached_through {
            let last_seq = Seq(seq.0.saturating_add(DEAD_LETTER_READ_AHEAD));
            let any_destination = None;
            *dead_seqs = self.store.dead_positions(any_destination, seq.prev(), last_seq)?;
            *cached_through = last_seq;
        }
        Ok(dead_seqs.contains(&seq))
    }
}

/// The events whose record changes: position, topic, and whether a destination takes the event now.
type UnroutedChanges = Vec<(Seq, String, bool)>;

/// Checks the next events and records the unrouted ones, unless the check has reached `target_seq` already. Returns
/// how far it has got, and whether a filter change is unfinished.
fn check_next_events(
    store: &dyn StoredState,
    target_seq: Seq,
    now: Millis,
) -> Result<(UnroutedCheckpoint, bool), StoreError> {
    let snapshot = store.begin_read(DOING)?;
    let start_seq = checked_through(store)?;
    let classifier = UnroutedClassifier::new(store)?;
    let mut checkpoint = UnroutedCheckpoint { upto: start_seq, version: routes::routes_version(store)?, more: false };

    let is_filter_changing = classifier.history.routes_in_force().any(LaneRoute::is_changing);

    let findings =
        if start_seq < target_seq { classify_next_events(store, classifier, &mut checkpoint)? } else { None };
    snapshot.commit()?;
    let has_advanced = checkpoint.upto > start_seq;
    let Some(findings) = findings.filter(|_| has_advanced) else { return Ok((checkpoint, is_filter_changing)) };

    let tx = store.begin_write(DOING)?;
    let is_stale = (checked_through(store)?, routes::routes_version(store)?) != (start_seq, checkpoint.version);
    if is_stale {
        // The checkpoint is the limit for pruning, so zero keeps every event until the step is repeated.
        return Ok((UnroutedCheckpoint { upto: Seq::ZERO, more: true, ..checkpoint }, is_filter_changing));
    }

    store.record_unrouted(&findings, now)?;
    if findings.iter().any(|(_, _, is_taken)| *is_taken) {
        retention::search_taken_records_again(store)?;
    }
    save_setting(store, meta::ROUTED_UPTO, &checkpoint.upto.0)?;
    tx.commit()?;
    Ok((checkpoint, is_filter_changing))
}

/// Advances `checkpoint` over the next events, and returns those that have become unrouted or routed. `None` if the log
/// did not have to be read, in which case the progress is not worth a write either.
fn classify_next_events(
    store: &dyn StoredState,
    mut classifier: UnroutedClassifier<'_>,
    checkpoint: &mut UnroutedCheckpoint,
) -> Result<Option<UnroutedChanges>, StoreError> {
    let after_seq = checkpoint.upto;
    let drops_unrouted = retention(store)? == Some(0);
    let last_seq = classifier.max_cursor().max(after_seq);
    let records = load_unrouted_records(store, after_seq)?;
    checkpoint.upto = last_seq;

    // If no earlier record needs an update, it may be unnecessary to read each event.
    if records.is_empty() {
        if drops_unrouted {
            return Ok(None);
        }
        if classifier.is_everything_routed(after_seq) {
            let min_cursor = classifier.history.lanes.iter().map(|lane| lane.acked).min().unwrap_or_default();
            checkpoint.upto = min_cursor.max(after_seq);
            return Ok(None);
        }
        if let Some(routed_through) = classifier.routed_by_topic_through(after_seq, last_seq)? {
            checkpoint.upto = routed_through;
            checkpoint.more = routed_through < last_seq;
            return Ok(Some(UnroutedChanges::default()));
        }
    }

    let mut findings = UnroutedChanges::default();
    let mut read_count = 0;
    scan_events(store, after_seq, last_seq, |envelope| {
        let seq = envelope.seq();
        if read_count == MAX_READS_PER_STEP || findings.len() == MAX_WRITES_PER_STEP {
            checkpoint.upto = seq.prev();
            checkpoint.more = true;
            return Ok(ControlFlow::Break(()));
        }
        read_count += 1;

        let is_recorded_as_routed = records.get(&seq).copied();
        let needs_no_record = drops_unrouted || seq <= classifier.earliest_delivery_start;
        if is_recorded_as_routed.is_none() && needs_no_record {
            return Ok(ControlFlow::Continue(()));
        }

        let is_routed = classifier.is_routed(envelope)?;
        // An event without a record counts as routed.
        if is_routed != is_recorded_as_routed.unwrap_or(true) {
            findings.push((seq, envelope.topic().into_owned(), is_routed));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(Some(findings))
}

/// The events after `after_seq` that were recorded as unrouted, as many as one step can read, and whether a destination
/// has taken each since.
fn load_unrouted_records(store: &dyn StoredState, after_seq: Seq) -> Result<BTreeMap<Seq, bool>, StoreError> {
    let limit = i64::try_from(MAX_READS_PER_STEP).unwrap_or(i64::MAX);
    let mut records = BTreeMap::new();
    store.each_unrouted(after_seq, limit, &mut |seq, _, is_taken| {
        records.insert(seq, is_taken);
    })?;
    Ok(records)
}

/// Checks for unrouted events until `target_seq` is reached, no step gets further, or no steps are left. The returned
/// checkpoint is the limit for pruning.
fn check_in_steps(
    store: &dyn StoredState,
    target_seq: Seq,
    mut steps_left: u32,
    now: Millis,
) -> Result<UnroutedCheckpoint, StoreError> {
    loop {
        let (checkpoint, is_filter_changing) = check_next_events(store, target_seq, now)?;
        steps_left = steps_left.saturating_sub(1);

        if !checkpoint.more || checkpoint.upto >= target_seq || steps_left == 0 {
            // A filter change may yet queue older events, and a rewind needs those that a stopped destination has lost.
            let must_keep_all = is_filter_changing || store.lane_positions()?.iter().any(|lane| lane.has_lost_data);
            return Ok(if must_keep_all { UnroutedCheckpoint { upto: Seq::ZERO, ..checkpoint } } else { checkpoint });
        }
    }
}

/// Checks for unrouted events until `target_seq` is reached or no step gets further.
pub fn check_upto(store: &dyn StoredState, target_seq: Seq, now: Millis) -> Result<UnroutedCheckpoint, StoreError> {
    check_in_steps(store, target_seq, u32::MAX, now)
}

/// Checks for unrouted events, then expires the records of those whose retention has ended, in up to `max_steps` steps
/// each. Deletes no event.
pub fn tend(
    store: &dyn StoredState,
    max_steps: u32,
    now: Millis,
) -> Result<(AsideCleanupReport, UnroutedCheckpoint), StoreError> {
    let checkpoint = check_in_steps(store, Seq(i64::MAX), max_steps, now)?;
    let mut report = AsideCleanupReport { more: checkpoint.more, ..AsideCleanupReport::default() };

    // Retention is suspended while all destinations are replicas.
    let is_retention_suspended = super::replicas::update_retention(store, now)?;
    // The check returns zero to forbid any deletion, for example during a filter change.
    let must_keep_all = checkpoint.upto == Seq::ZERO;
    if is_retention_suspended || checkpoint.more || must_keep_all {
        return Ok((report, checkpoint));
    }

    for _ in 0..max_steps {
        let (expired_count, dropped_count) = expire_records(store, checkpoint.version, now)?;
        if expired_count == 0 {
            break;
        }
        report.dropped += dropped_count;
        report.more = true;
    }
    Ok((report, checkpoint))
}
