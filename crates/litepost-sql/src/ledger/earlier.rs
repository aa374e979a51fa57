//! Finds the events that were or may have been applied in other epochs, before the outbox was adopted or restored.
//!
//! Invariant: an event counts as applied only where the ledger's history is proven to be the log's: up to an event with the
//! same hash, or up to the fork that ended the ledger's term. Even there, the watermark proves only what its gaps show.

mod inherited;
mod repair;

use std::collections::BTreeMap;

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{FormerLanes, Millis, Ordering, Seq, SeqRanges, Split, Unavailable, Value};
use litepost_engine::sink::SinkContext;
use litepost_store::lineage::{EpochEnd, LaneEnd, Lineage, Signature};

pub(super) use self::inherited::{Inherited, Span};
use self::inherited::{Place, Unproven};
use super::gaps::{Gaps, complement, insert_span};
use super::{Guard, Mark, REMEMBER_MS, TOUCH, Text, event_at, hash, integer, recoveries, text};
use crate::dialect::Dialect;

/// Another copy of the outbox may have reached a later epoch.
const OTHERS: &str = "origin = ?1 AND epoch <> ?2 AND destination = ?3";

/// The rows that a query returned.
pub type Rows = Vec<Vec<Value>>;

/// The statements that read earlier epochs.
#[derive(Debug, Default)]
pub struct Statements {
    /// Runs first, after the lane has signed. The relays that still deliver in an earlier epoch must then connect again, and after
    /// a failover they are stopped.
    pub fence: Option<Guard>,
    /// Their answers belong in [`super::Remembered::earlier`].
    pub queries: Vec<Guard>,
}

/// The statements for `who`'s lane.
pub fn statements(who: &SinkContext, dialect: Dialect) -> Result<Statements, Unavailable> {
    let mut statements = of_epochs(who, dialect)?;
    if !who.lineage().ends.is_empty() {
        statements.queries.insert(0, recoveries::query(who, dialect)?);
    }
    statements.queries.extend(repair::query(who, dialect)?);
    Ok(statements)
}

/// None if no event that the outbox held when the epoch began is pending or a dead letter.
fn of_epochs(who: &SinkContext, dialect: Dialect) -> Result<Statements, Unavailable> {
    let finished = who.lineage().first_dead.map_or(who.acked, |dead| who.acked.min(dead.0 - 1));
    if who.lineage().ends.last().is_none_or(|end| end.head <= finished) {
        return Ok(Statements::default());
    }
    let statement = |sql: String, fourth: Option<i64>| {
        let whose =
            [Value::Text(who.origin.to_string()), Value::Integer(who.epoch), Value::Text(who.destination.to_string())];
        let values: Vec<Value> = whose.into_iter().chain(fourth.map(Value::Integer)).collect();
        Text::new(&sql, values.len(), dialect).map(|text| text.guard(&values, None))
    };
    let fence = if who.lineage().failed_over_in(who.epoch - 1) {
        let sql = format!("UPDATE litepost_ledger SET token = ?4 WHERE {OTHERS} AND epoch < ?2 AND token < ?4");
        statement(sql, Some(who.token))?
    } else {
        statement(format!("UPDATE litepost_ledger SET {TOUCH} WHERE {OTHERS} AND epoch < ?2"), None)?
    };
    let marks = format!(
        "SELECT epoch, generation, lane, lanes, seq, token, last_hash, updated_at FROM litepost_ledger WHERE {OTHERS}"
    );
    let events = format!(
        "SELECT epoch, generation, lane, seq, hash, applied_at FROM litepost_ledger_event \
         WHERE {OTHERS} AND (seq <= 0 OR seq > ?4)"
    );
    Ok(Statements { fence: Some(fence), queries: vec![statement(marks, None)?, statement(events, Some(finished))?] })
}

/// What the ledger holds for one lane of another epoch.
struct Row {
    epoch: i64,
    generation: i64,
    lane: i64,
    lanes: i64,
    /// The watermark; 0 if nothing was applied in order.
    seq: i64,
    last_hash: String,
    gaps: Gaps,
    /// Applied out of order, ascending, with their hashes.
    events: Vec<(i64, String)>,
    /// Such events were deleted up to here; see [`super::Ledger::forget`].
    forgotten: i64,
    /// Set if its epoch began with an adoption that the outbox does not know: where the log ended then.
    unknown_after: Option<i64>,
}

impl Row {
    fn new(mark: &[Value], entries: &[&[Value]], lineage: &Lineage) -> Self {
        let [epoch, generation, lane] = key(mark);
        let (lanes, mark) = (integer(mark.get(3)), Mark::read(mark.get(4..).unwrap_or_default()));
        let mut events: Vec<_> = entries.iter().map(|entry| (integer(entry.get(3)), text(entry.get(4)))).collect();
        let gaps = Gaps::read(&events, &mark);
        let signature = events.iter().find(|(seq, _)| *seq == 0).map(|(_, text)| Signature::read(epoch, text));
        let unknown_after = signature.filter(|signature| !lineage.knows(signature)).map(|signature| signature.head);
        events.retain(|(seq, _)| *seq > 0);
        events.sort_unstable();
        let kept = entries.iter().filter(|entry| integer(entry.get(5)) == 0);
        let forgotten = kept.map(|entry| integer(entry.get(3))).fold(0, i64::max);
        Self {
            epoch,
            generation,
            lane,
            lanes,
            seq: mark.watermark(),
            last_hash: mark.last_hash,
            gaps,
            events,
            forgotten,
            unknown_after,
        }
    }

    /// Whether its lane assignment was made in a history that the outbox has lost.
    fn is_foreign(&self, end: &EpochEnd) -> bool {
        end.generation.is_none_or(|generation| self.generation > generation)
    }

    /// False if the destination was since rewound or forgotten, and so is meant to get events again.
    fn counts(&self, who: &SinkContext, end: &EpochEnd) -> bool {
        let Some(generation) = end.generation.map(|last| last.min(self.generation)) else { return who.restarts() == 0 };
        generation == who.generation || who.former.iter().any(|former| former.counts && former.generation == generation)
    }

    /// How much of it the outbox knew when the epoch ended.
    fn known(&self, end: &EpochEnd) -> LaneEnd {
        if self.is_foreign(end) || self.epoch > end.epoch || self.unknown_after.is_some() {
            return LaneEnd::default();
        }
        let is_last = (self.epoch, Some(self.generation)) == (end.epoch, end.generation);
        let lane = usize::try_from(self.lane).ok().and_then(|lane| end.lanes.get(lane)).filter(|_| is_last);
        // Any other row had stopped moving in the outbox's own history.
        let settled = end.lanes.iter().map(|lane| lane.settled).min().unwrap_or(0);
        lane.copied().unwrap_or(LaneEnd { settled, reached: self.seq, ..LaneEnd::default() })
    }
}

fn key(row: &[Value]) -> [i64; 3] {
    [0, 1, 2].map(|at| integer(row.get(at)))
}

/// Compares the answers to [`statements`] with the log.
pub(super) async fn inherit(who: &SinkContext, mut answers: &[Rows]) -> Result<Inherited, Unavailable> {
    if let ([notes, others @ ..], false) = (answers, who.lineage().ends.is_empty()) {
        recoveries::report_unknown(who, notes).await?;
        answers = others;
    }
    let mut inherited = Inherited::default();
    if let Some(rows) = answers.last() {
        repair::add(&mut inherited, who, rows).await?;
    }
    let [marks, entries, ..] = answers else { return Ok(inherited) };
    let mut by_lane = BTreeMap::<_, Vec<&[Value]>>::new();
    for entry in entries {
        by_lane.entry(key(entry)).or_default().push(entry);
    }
    for mark in marks {
        let row = Row::new(mark, &by_lane.remove(&key(mark)).unwrap_or_default(), who.lineage());
        if let Some(end) = who.lineage().end_of(row.epoch).filter(|end| row.counts(who, end)) {
            add(&mut inherited, who, row, end).await?;
        }
    }
    Ok(inherited)
}

async fn add(inherited: &mut Inherited, who: &SinkContext, mut row: Row, end: &EpochEnd) -> Result<(), Unavailable> {
    // Without an order, an event that gets another position also gets another lane.
    let is_any_lane = row.is_foreign(end) || who.ordering == Ordering::None;
    let place = place(who, row.generation, row.lane, row.lanes).filter(|_| !row.is_foreign(end));
    if place.is_none() && !is_any_lane {
        return Ok(());
    }
    inherited.head = inherited.head.max(Seq(end.head));
    inherited.hashes.extend(row.events.iter().map(|(_, hash)| hash.clone()));
    inherited.hashes.extend((row.seq > 0).then(|| row.last_hash.clone()));

    let (known, fork) = (row.known(end), who.lineage().fork(row.epoch, row.gaps.term()));
    let logged = if row.seq > end.head { Some(false) } else { agrees(who, row.seq, &row.last_hash).await? };
    let is_pruned = logged.is_none() && (row.seq <= known.reached || fork.is_some_and(|fork| row.seq <= fork.head));
    let is_ours = !row.is_foreign(end) && (logged == Some(true) || is_pruned);
    let is_ahead = (row.seq > known.reached && !is_ours) || row.forgotten > end.head;
    let unproven = |place, positions| Unproven {
        span: Span { place, positions },
        order: None,
        until: end.at,
        created_until: None,
        is_ahead,
    };
    if is_ahead {
        // A file's events keep their positions. Those of a server's intake do not.
        let last = if who.lineage().forks.is_empty() { row.seq.max(row.forgotten) } else { end.head };
        // Once the shared events are settled, none of them can be waiting at a later position.
        let settled = end.lanes.iter().map(|lane| lane.settled).min().unwrap_or(0);
        let last = row.unknown_after.filter(|shared| *shared <= settled).unwrap_or(last);
        let mut positions = SeqRanges::default();
        insert_span(&mut positions, 1, fork.map_or(last, |fork| fork.with_intake).min(end.head));
        inherited.doubt(unproven(place.clone().filter(|_| !is_any_lane), positions));
    } else if place.is_some() || row.is_foreign(end) {
        let mut positions = row.gaps.not_passed(known.reached, row.seq);
        insert_span(&mut positions, known.settled + 1, row.forgotten);
        inherited.doubt(unproven(place.clone(), positions));
        // Version 0.1.1 deletes the record of a retry after a day, and leaves no sign of that.
        let day_before = end.at.0 - REMEMBER_MS;
        if known.saved_at.is_some_and(|at| at < day_before) {
            let mut positions = SeqRanges::default();
            insert_span(&mut positions, known.settled + 1, row.gaps.end_of_0_1_1(row.seq).min(end.head));
            inherited.doubt(Unproven { created_until: Some(Millis(day_before)), ..unproven(place.clone(), positions) });
        }
    }

    let Some((split, index)) = place else { return Ok(()) };
    let proven = if is_ours { row.seq } else { fork.map(|fork| fork.head).filter(|head| *head < row.seq).unwrap_or(0) };
    // The outbox may have learned of the watermark after it had lost its record of the events that were passed.
    let unknown = unproven(Some((split.clone(), index)), row.gaps.unknown(known.settled, proven));
    inherited.doubt(Unproven { order: Some(DeliveryOrder::InOrder), ..unknown });
    let positions = row.gaps.applied(who.lineage().filter_changed_at.0, proven);
    inherited.in_order.push(Span { place: Some((split.clone(), index)), positions });
    if !is_pruned {
        let (mut marks, mut holes) = (vec![Seq::ZERO; index], vec![SeqRanges::default(); index]);
        marks.push(Seq(proven));
        holes.push(complement(&row.gaps.applied(0, proven), 0, row.seq - 1));
        inherited.lanes.push(FormerLanes::new(split, marks).with_gaps(holes));
    }
    row.events.retain(|(seq, _)| (who.acked + 1..=end.head).contains(seq));
    while let Some((seq, hash)) = row.events.last()
        && *seq > proven
        && agrees(who, *seq, hash).await? != Some(true)
    {
        row.events.pop();
    }
    inherited.is_unrecorded |= row.seq > known.reached.min(who.acked) || !row.events.is_empty();
    inherited.events.extend(row.events.iter().map(|(seq, _)| Seq(*seq)));
    Ok(())
}

/// How to find the events of a ledger row, if it is of this lane or of a former lane assignment that still counts.
fn place(who: &SinkContext, generation: i64, lane: i64, lanes: i64) -> Option<Place> {
    if generation == who.generation {
        return ((lane, lanes) == (who.lane.index.into(), who.lane.count.into())).then(|| (Split::from(1), 0));
    }
    let former = who.former.iter().find(|former| former.counts && former.generation == generation)?;
    let index = usize::try_from(lane).ok().filter(|_| lane < lanes && lanes == i64::from(former.split.lanes))?;
    Some((former.split.clone(), index))
}

/// Whether the event at `seq` has the hash `applied`; `None` if the log has none there.
async fn agrees(who: &SinkContext, seq: i64, applied: &str) -> Result<Option<bool>, Unavailable> {
    Ok(event_at(who, seq).await?.map(|event| hash(&event) == applied))
}
