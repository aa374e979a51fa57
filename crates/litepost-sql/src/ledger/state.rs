//! What a target remembers of one lane, and what follows from it for the next batch.
//!
//! Called by the SQL destinations, which do the reading and writing. Invariant: what is known as applied is never sent
//! again, and nothing is known as applied whose event is another one now.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{Applied, EventRef, FormerLanes, Seq, SeqRanges, Split, Unavailable, Value};
use litepost_engine::out_of_order::Stamp;
use litepost_engine::sink::{SinkContext, Uncertain};

use super::alarms::{passed_in_failover, unknown_progress};
use super::earlier::{self, Inherited, Rows, Span};
use super::gaps::{Gap, Gaps, stamp};
use super::stamps::Stamps;
use super::{Guard, Ledger, Mark, alarm, event_at, former, hash, integer, other_mark, text};

/// What the target remembers of a lane.
#[derive(Clone, Debug)]
pub struct State {
    /// Its statements.
    pub ledger: Ledger,
    /// Its row.
    pub mark: Mark,
    /// Applied out of order, with their hashes; by lanes of earlier splits, too.
    events: HashMap<i64, String>,
    /// How far the lanes of earlier splits are.
    former: Vec<FormerLanes>,
    former_marks: Vec<Mark>,
    /// The lanes of earlier splits, until they are compared with the outbox.
    former_rows: Vec<FormerRow>,
    gaps: Gaps,
    stamps: Stamps,
    /// See [`Gaps::passed`].
    passed: SeqRanges,
    /// The rows of earlier epochs, until they are compared with the log.
    earlier: Vec<Rows>,
    inherited: Arc<Inherited>,
    /// See [`Remembered::shared`].
    shared: i64,
    /// The watermark's position, for whoever has no other way to ask.
    reached: Arc<AtomicI64>,
}

/// The row of a lane of an earlier split.
#[derive(Clone, Debug)]
struct FormerRow {
    generation: i64,
    lane: i64,
    watermark: i64,
    gaps: Gaps,
    /// The watermark that the outbox knows.
    confirmed: i64,
}

/// What was read from the ledger beside the lane's own row.
#[derive(Debug)]
pub struct Remembered {
    /// The answer to [`Ledger::others`].
    pub others: Vec<Vec<Value>>,
    /// The answer to [`Ledger::read_events`].
    pub events: Vec<Vec<Value>>,
    /// The answer to [`Ledger::former_events`].
    pub former_events: Vec<Vec<Value>>,
    /// The result of [`super::stamps::read`].
    pub stamps: Vec<Stamp>,
    /// The answers to the queries of [`earlier::statements`].
    pub earlier: Vec<Rows>,
    /// The result of [`super::signatures::check`].
    pub shared: i64,
}

impl State {
    /// What a claimed lane begins with.
    pub fn new(ledger: Ledger, mark: Mark, who: &SinkContext, remembered: Remembered) -> Result<Self, Unavailable> {
        let (former, former_marks) = former(who, &remembered.others)?;
        let counts = |generation: i64| who.former.iter().any(|former| former.counts && former.generation == generation);
        let before = remembered.former_events.iter().filter(|row| counts(integer(row.first())));
        let before = before.map(|row| (integer(row.get(1)), text(row.get(2))));
        let own: Vec<_> = remembered.events.iter().map(|row| (integer(row.first()), text(row.get(1)))).collect();
        let (gaps, former_rows) = (Gaps::read(&own, &mark), former_rows(who, &remembered));
        let (former, passed) = (without_passed(former, who, &former_rows), gaps.passed(who));
        let events = before.chain(own).filter(|(seq, _)| *seq > 0).collect();
        let (reached, stamps) = (Arc::new(AtomicI64::new(mark.seq)), Stamps::new(who, &mark, &remembered));
        let (earlier, shared, inherited) = (remembered.earlier, remembered.shared, Arc::default());
        Ok(Self {
            ledger,
            mark,
            events,
            former,
            former_marks,
            former_rows,
            gaps,
            stamps,
            passed,
            earlier,
            inherited,
            shared,
            reached,
        })
    }

    /// Where the watermark stands after the last transaction that committed ([`State::committed`]).
    pub fn reached(&self) -> Arc<AtomicI64> {
        Arc::clone(&self.reached)
    }

    /// What is remembered, without the hashes.
    pub fn remembered(&self) -> Applied {
        // `in_order` cannot have gaps.
        let (in_order, with_gaps) = match Seq(self.mark.seq) {
            mark if self.passed.is_empty() => (mark, None),
            mark => {
                (Seq::ZERO, Some(FormerLanes::new(Split::from(1), vec![mark]).with_gaps(vec![self.passed.clone()])))
            }
        };
        Applied {
            in_order,
            one_by_one: self.events.keys().copied().map(Seq).chain(self.inherited.events.iter().copied()).collect(),
            former: self.former.iter().chain(&self.inherited.lanes).cloned().chain(with_gaps).collect(),
        }
    }

    /// What the ledger remembers must stand in the log as it was applied. Of earlier epochs, only that part counts.
    pub async fn compare_with_log(&mut self, who: &SinkContext) -> Result<(), Unavailable> {
        if !who.log.is_available() {
            return Ok(());
        }
        let mut inherited = earlier::inherit(who, &std::mem::take(&mut self.earlier)).await?;
        inherited.share_with_copy(self.shared);
        // A standby, or a file that was restored in place, may lack the release of a blocked key or the replay of a dead letter.
        let positions = self.gaps.applied(who.lineage().filter_changed_at.0, self.mark.seq);
        inherited.in_order.push(Span { place: None, positions });
        if who.lineage().failed_over_in(who.epoch) {
            inherited.hashes.extend(self.events.values().cloned());
        }
        self.inherited = Arc::new(inherited);
        who.set_uncertain(self.inherited.has_unproven().then(|| Arc::clone(&self.inherited) as Arc<dyn Uncertain>));
        let newest = self.events.iter().max_by_key(|(seq, _)| **seq).map(|(seq, hash)| (*seq, hash.as_str()));
        let known = (!self.mark.last_hash.is_empty()).then_some((self.mark.seq, self.mark.last_hash.as_str()));
        // Where a lane of before is further than the file knows, its mark decides what is passed over.
        let before = self.former_marks.iter().filter(|mark| mark.seq > who.acked && !mark.last_hash.is_empty());
        let before = before.map(|mark| (mark.seq, mark.last_hash.as_str()));
        // A failover may have given the watermark's position to another event, and the outbox has not accepted it since.
        let shared = who.lineage().fork(who.epoch, self.gaps.term()).map(|fork| fork.head);
        let is_disputed =
            |seq: i64| seq == self.mark.seq && seq > who.confirmed && shared.is_some_and(|head| head < seq);
        for (seq, applied) in known.into_iter().chain(newest).chain(before) {
            match event_at(who, seq).await? {
                Some(event) if hash(&event) == applied => {}
                Some(_) => return Err(alarm(who, seq, "the log has a different event at that position")),
                None if is_disputed(seq) => return Err(alarm(who, seq, "the log does not have that event")),
                // What is settled may be pruned.
                None if seq <= who.acked || who.log.continues_after(Seq(seq)).await => {}
                None => return Err(alarm(who, seq, "the log ends before that position")),
            }
        }
        self.require_known_progress(who).await?;
        self.stamps.compare_with_outbox(who, self.inherited.is_unrecorded).await
    }

    /// Refuses a watermark that is beyond the outbox's if the events between them are unknown. `adopt` makes them dead letters.
    ///
    /// A relay of version 0.1.1 that was killed leaves such a watermark too. Its outbox has saved every event that it passed, so
    /// the others were applied. A failover, or a watermark that moved while no lease was held, shows a loss of those records.
    async fn require_known_progress(&mut self, who: &SinkContext) -> Result<(), Unavailable> {
        let former = std::mem::take(&mut self.former_rows);
        let mut marks = self.former_marks.iter().chain([&self.mark]).filter(|mark| mark.watermark() > 0);
        let has_lost_history = who.lineage().failed_over_in(who.epoch)
            || marks.any(|mark| who.lineage().idle_before_upgrade.contains(&mark.updated_at));
        let former = former.iter().map(|row| (&row.gaps, row.watermark, row.confirmed, true));
        // An accepted loss resets `confirmed`. Otherwise the cursor must not count: it passes blocked events during the stop.
        let own = (&self.gaps, self.mark.watermark(), who.confirmed, who.confirmed == 0);
        let has_unknown = |&(gaps, watermark, confirmed, _): &(&Gaps, i64, i64, bool)| {
            !gaps.unknown(confirmed.max(who.acked), watermark).is_empty()
        };
        let rows: Vec<_> = former.chain([own]).filter(has_unknown).collect();
        if rows.is_empty() {
            return Ok(());
        }
        let cursor = who.log.saved().await.map_or(Seq::ZERO, |saved| saved.cursor());
        for (gaps, watermark, confirmed, trusts_cursor) in rows {
            let (accepted, last) =
                if has_lost_history { (0, watermark) } else { (gaps.accepted(cursor), gaps.recorded()) };
            let unknown = gaps.unknown(confirmed.max(who.acked).max(accepted), last);
            if unknown.as_slice().last().is_some_and(|(_, unknown)| !trusts_cursor || cursor < *unknown) {
                return Err(unknown_progress(who, watermark));
            }
        }
        self.gaps.accept(cursor);
        Ok(())
    }

    /// Whether the lane must commit an out-of-order transaction without events, and record it, once it is compared with the log.
    pub fn needs_stamp(&self) -> bool {
        self.stamps.due.is_some()
    }

    /// Whether the target has applied this event already; an error when it has applied another one there.
    pub fn applied(&self, event: &EventRef, order: DeliveryOrder, who: &SinkContext) -> Result<bool, Unavailable> {
        let seq = event.seq.0;
        let in_order = order == DeliveryOrder::InOrder;
        let known = match self.events.get(&seq) {
            Some(hash) => Some(hash),
            None if seq == self.mark.seq && !self.mark.last_hash.is_empty() && in_order => Some(&self.mark.last_hash),
            None => None,
        };
        match known {
            Some(applied) if *applied != hash(event) => Err(alarm(who, seq, "the event at that position has changed")),
            Some(_) => Ok(true),
            None if self.inherited.has_applied(event, order) => Ok(true),
            None if !in_order => Ok(false),
            None if self.former.iter().any(|lanes| lanes.covers(event)) => Ok(true),
            None if self.passed.contains(event.seq) => {
                who.log.record_dispute(who.epoch);
                Err(passed_in_failover(seq))
            }
            // Below the watermark everything else that is in order was applied: the log was compared at connect.
            None => Ok(seq <= self.mark.seq),
        }
    }

    /// The ledger's part of a transaction that applies `events` at `at` (milliseconds), and the state after it.
    pub fn after(
        &self,
        events: &[&EventRef],
        order: DeliveryOrder,
        who: &SinkContext,
        at: i64,
    ) -> (Vec<Guard>, Change) {
        if let (DeliveryOrder::InOrder, Some(last)) = (order, events.last()) {
            let (guard, mark) = self.advance(&self.mark, last, at);
            let gaps = self.gaps.before(events, &self.mark, who);
            let guards = [guard].into_iter().chain(self.gaps.writes(&gaps, &self.ledger, &self.mark, at));
            return (guards.collect(), Change::Mark(mark, gaps.last().copied()));
        }
        let hashes: Vec<(i64, String)> = events.iter().map(|event| (event.seq.0, hash(event))).collect();
        let (at, stamping) = self.stamps.next(&self.ledger, at);
        let mut guards = vec![self.ledger.hold(&self.mark)];
        guards.extend(stamping);
        guards.extend(hashes.iter().map(|(seq, hash)| self.ledger.remember(*seq, hash, at)));
        (guards, Change::Events(at, hashes))
    }

    /// Whether [`State::advance`] is all that the ledger needs for these events.
    pub fn leaves_no_gap(&self, events: &[&EventRef], who: &SinkContext) -> bool {
        self.gaps.before(events, &self.mark, who).is_empty()
    }

    /// Moves the watermark to `last`, when it stands at `from` by then.
    pub fn advance(&self, from: &Mark, last: &EventRef, at: i64) -> (Guard, Mark) {
        let (last_hash, updated_at) = (hash(last), stamp(at));
        let guard = self.ledger.advance(from, last.seq.0, &last_hash, updated_at);
        (guard, Mark { seq: last.seq.0, token: from.token, last_hash, updated_at })
    }

    /// The transaction is committed.
    pub fn committed(&mut self, change: Change) {
        match change {
            Change::Mark(mark, gap) => {
                if let Some(gap) = gap {
                    self.gaps.committed(gap);
                }
                self.reached.store(mark.seq, Ordering::Relaxed);
                self.mark = mark;
            }
            Change::Held => self.mark.updated_at += 1,
            Change::Events(stamp, events) => {
                self.mark.updated_at += 1;
                self.stamps.committed(stamp, events.iter().map(|(seq, _)| Seq(*seq)));
                self.events.extend(events);
            }
        }
    }
}

/// The rows of the earlier splits that still count.
fn former_rows(who: &SinkContext, remembered: &Remembered) -> Vec<FormerRow> {
    let mut entries = HashMap::<_, Vec<_>>::new();
    for row in remembered.former_events.iter().filter(|row| integer(row.get(1)) < 0) {
        let of_lane = entries.entry((integer(row.first()), integer(row.get(3)))).or_default();
        of_lane.push((integer(row.get(1)), text(row.get(2))));
    }
    let read = |row: &Vec<Value>| {
        let (generation, lane, mark) = (integer(row.first()), integer(row.get(1)), other_mark(row));
        let split = who.former.iter().find(|split| split.counts && split.generation == generation)?;
        let confirmed = split.reached.get(usize::try_from(lane).ok()?).map_or(0, |seq| seq.0);
        let gaps = Gaps::read(&entries.remove(&(generation, lane)).unwrap_or_default(), &mark);
        Some(FormerRow { generation, lane, watermark: mark.watermark(), gaps, confirmed })
    };
    remembered.others.iter().filter_map(read).collect()
}

/// Excludes from each former lane assignment what its lanes have [passed](Gaps::passed).
fn without_passed(former: Vec<FormerLanes>, who: &SinkContext, rows: &[FormerRow]) -> Vec<FormerLanes> {
    let passed = |of: (i64, i64)| {
        let row = rows.iter().find(|row| (row.generation, row.lane) == of);
        row.map(|row| row.gaps.passed(who)).unwrap_or_default()
    };
    let splits = who.former.iter().filter(|split| split.counts);
    let of_lanes = splits.map(|of| (0..of.split.lanes).map(|lane| passed((of.generation, i64::from(lane)))).collect());
    former.into_iter().zip(of_lanes).map(|(lanes, gaps)| lanes.with_gaps(gaps)).collect()
}

/// What a transaction changes in the ledger.
#[derive(Clone, Debug)]
pub enum Change {
    /// The watermark moves, perhaps past gaps, of which this is the newest.
    Mark(Mark, Option<Gap>),
    /// Events out of order are remembered, under this stamp.
    Events(i64, Vec<(i64, String)>),
    /// Only [`Ledger::hold`] is written.
    Held,
}
