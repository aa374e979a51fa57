//! An application, an outbox with its backups, and a relay that adopts the outbox whenever it stops.

use std::collections::{BTreeSet, HashMap};

use litepost_core::pipeline::DeliveryOrder::{self, InOrder, OutOfOrder};
use litepost_core::{Event, EventRef, LogChunk, Millis, Ordering, Seq, SeqRanges};
use litepost_store::horizon::LaneHorizon;
use litepost_store::lineage::{EpochEnd, LaneEnd, OutboxLineage};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::tables::Tables;
use crate::recovery::decide::events_to_compare;
use crate::recovery::gaps::span;
use crate::recovery::{
    LeasedLane, LedgerCleanup, LedgerConflict, LedgerMark, LedgerProgress, LogEvidence, OutboxEvidence,
    RecoveryVerdict, decide,
};
use crate::sink::PossiblyAppliedEvents as _;

pub(super) const HOUR: i64 = 3_600_000;
pub(super) const DAY: i64 = 24 * HOUR;
pub(super) const LANES: u32 = 2;
const KEYS: usize = 4;

#[derive(Debug)]
pub(super) enum Outcome {
    Exact,
    InDoubt,
    Repeated,
    Lost,
    Reordered,
}

#[derive(Clone, Default)]
struct Cursor {
    acked: i64,
    reached: i64,
    /// The events that the cursor has passed and that are still pending: blocked or scheduled.
    waiting: BTreeSet<i64>,
    saved_at: i64,
}

impl Cursor {
    fn settled(&self) -> i64 {
        self.waiting.first().map_or(self.acked, |first| self.acked.min(first - 1))
    }
}

/// Everything that a backup holds.
#[derive(Clone, Default)]
struct Database {
    /// Every event with its key, from position 1.
    written: Vec<(EventRef, usize)>,
    pruned: BTreeSet<i64>,
    /// The events in doubt. Each blocks its key.
    doubted: BTreeSet<i64>,
    lineage: OutboxLineage,
    token: i64,
    cursors: [Cursor; LANES as usize],
    horizons: [Option<LaneHorizon>; LANES as usize],
}

impl Database {
    fn epoch(&self) -> i64 {
        self.lineage.ends.last().map_or(1, |end| end.epoch + 1)
    }

    fn head(&self) -> i64 {
        self.written.len().try_into().unwrap()
    }

    fn at(&self, seq: i64) -> &(EventRef, usize) {
        &self.written[usize::try_from(seq - 1).unwrap()]
    }

    fn adopt(&mut self, now: i64, disputed: i64, is_copy: bool) {
        for epoch in self.epoch()..=disputed.max(self.epoch()) {
            let branch = if is_copy { now } else { self.lineage.ends.last().map_or(epoch, |end| end.branch) };
            let end = |lane: &Cursor| LaneEnd {
                settled: lane.settled(),
                reached: lane.reached,
                saved_at: Some(lane.saved_at),
                cursor: Some(lane.acked),
                token: Some(self.token),
            };
            let (head, lanes) = (self.head(), self.cursors.iter().map(end).collect());
            self.lineage.ends.push(EpochEnd { epoch, head, at: Millis(now), branch, generation: Some(0), lanes });
            self.cursors.iter_mut().for_each(|lane| lane.reached = 0);
        }
        self.horizons = Default::default();
    }

    /// Whether an earlier event of the same key is waiting.
    fn is_blocked(&self, cursor: &Cursor, seq: i64) -> bool {
        let is_in_line = |seq: &i64| self.at(*seq).0.deliver_after.is_none();
        is_in_line(&seq)
            && cursor.waiting.range(..seq).any(|other| is_in_line(other) && self.at(*other).1 == self.at(seq).1)
    }
}

/// A connected lane, and the progress that a kill loses.
struct Connection {
    cursor: Cursor,
    passed: SeqRanges,
    progress: LedgerProgress,
}

enum Fate {
    Applied,
    InDoubt,
    Deliver,
}

impl Connection {
    fn fate(&self, event: &EventRef, order: DeliveryOrder) -> Result<Fate, LedgerConflict> {
        if self.progress.inherited.contains(event, order) {
            return Ok(Fate::InDoubt);
        }
        Ok(if self.progress.has_applied(event, order)? { Fate::Applied } else { Fate::Deliver })
    }
}

pub(super) struct World {
    random: StdRng,
    now: i64,
    /// The share of events that are scheduled.
    scheduled: f64,
    period: i64,
    database: Database,
    backups: Vec<(i64, Database)>,
    connections: [Option<Connection>; LANES as usize],
    tables: Tables,
    /// The ids of the statements that the destination has executed.
    applied: Vec<String>,
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        Self {
            scheduled: [0.0, 0.2, 0.2, 1.0][random.random_range(0..4)],
            random,
            now: 20_000 * DAY,
            period: 2 * DAY,
            database: Database::default(),
            backups: Vec::new(),
            connections: Default::default(),
            tables: Tables::default(),
            applied: Vec::new(),
        }
    }

    pub(super) fn below(&mut self, limit: usize) -> usize {
        self.random.random_range(0..limit)
    }

    fn write(&mut self) {
        self.now += 1;
        let mut event = Event::new(Seq(self.database.head() + 1), &self.now.to_string(), "t", "{}");
        let delay = [0, HOUR, DAY, 4 * DAY][self.below(4)];
        event.created_at = Millis(self.now);
        event.deliver_after = self.random.random_bool(self.scheduled).then_some(Millis(self.now + delay));
        let key = self.below(KEYS);
        self.database.written.push((EventRef::new(&LogChunk::new(vec![event]), 0).unwrap(), key));
    }

    /// The steps of `claim` and `admit`.
    fn connect(&mut self, index: usize) -> Result<Connection, LedgerConflict> {
        let database = &mut self.database;
        // A token that a restore has set back catches up by itself.
        database.token = self.now;
        let (cursor, key) = (database.cursors[index].clone(), (database.epoch(), u32::try_from(index).unwrap()));
        let lane = LeasedLane {
            index: key.1,
            count: LANES,
            generation: 0,
            former_assignments: &[],
            ordering: Ordering::Key,
            restarts: 0,
            token: database.token,
            settled: cursor.settled(),
            settled_by_all: database.cursors.iter().map(Cursor::settled).min().unwrap(),
            confirmed: cursor.reached,
        };
        let outbox =
            OutboxEvidence { horizon: database.horizons[index], ..OutboxEvidence::new(key.0, &database.lineage, lane) };
        if let RecoveryVerdict::Stop(conflict, _) = decide(&outbox, &self.tables.read(&outbox), None) {
            return Err(conflict);
        }
        self.tables.claim(key, LedgerMark::new(lane.settled, lane.token, self.now));
        let ledger = self.tables.read(&outbox);
        for entry in outbox.missing_entries(ledger.row(key.0, 0, key.1).unwrap()) {
            self.tables.add(key, &entry, self.now);
        }
        let mut log = LogEvidence::new(Some(Seq(database.head())), Millis(self.now));
        log.cursor = Some(Seq(cursor.acked));
        for (seq, _) in events_to_compare(&outbox, &ledger).into_iter().flatten() {
            log.insert(seq, (seq <= database.head() && !database.pruned.contains(&seq)).then(|| &*database.at(seq).0));
        }
        let mut progress = match decide(&outbox, &ledger, Some(&log)) {
            RecoveryVerdict::Stop(conflict, _) => return Err(conflict),
            RecoveryVerdict::Continue { progress, .. } => *progress,
        };
        progress.keep_records(self.period > 0);
        let cleanup = LedgerCleanup::plan(&outbox, &ledger, self.now, self.period);
        database.horizons[index] = Some(cleanup.horizon);
        self.tables.clean(key, &cleanup, self.period > 0);
        Ok(Connection { passed: span(1, cursor.acked), cursor, progress })
    }

    fn commit(&mut self, index: usize, lane: &mut Connection, events: &[EventRef], order: DeliveryOrder) {
        if !events.is_empty() {
            let change = lane.progress.change(&events.iter().collect::<Vec<_>>(), order, &lane.passed, self.now);
            self.tables.commit((self.database.epoch(), index.try_into().unwrap()), &change, self.now);
            lane.progress.committed(change);
            self.applied.extend(events.iter().map(|event| event.id.to_string()));
        }
    }

    /// One transaction in log order. True if an event was passed, which must be saved before the next one.
    fn deliver(&mut self, index: usize, lane: &mut Connection, trouble: f64) -> Result<bool, LedgerConflict> {
        let (size, mut batch, mut has_passed) = (self.below(3) + 1, Vec::new(), false);
        while lane.cursor.acked < self.database.head() && batch.len() < size && !has_passed {
            let seq = lane.cursor.acked + 1;
            let (event, key) = self.database.at(seq).clone();
            if key % LANES as usize == index {
                let waits = event.deliver_after.is_some() || self.database.is_blocked(&lane.cursor, seq);
                let is_known = lane.progress.remembered().covers(&event);
                match if is_known {
                    Some(Fate::Applied)
                } else {
                    (!waits).then(|| lane.fate(&event, InOrder)).transpose()?
                } {
                    Some(Fate::Applied) => {}
                    Some(Fate::Deliver) if !self.random.random_bool(trouble) => batch.push(event),
                    fate => {
                        self.database.doubted.extend(matches!(fate, Some(Fate::InDoubt)).then_some(seq));
                        lane.cursor.waiting.insert(seq);
                        lane.passed.insert(Seq(seq));
                        has_passed = true;
                    }
                }
            }
            lane.cursor.acked = seq;
        }
        self.commit(index, lane, &batch, InOrder);
        Ok(has_passed)
    }

    /// One transaction out of log order.
    fn retry(&mut self, index: usize, lane: &mut Connection, seq: i64) -> Result<(), LedgerConflict> {
        let event = self.database.at(seq).0.clone();
        match lane.fate(&event, OutOfOrder)? {
            Fate::InDoubt => {
                self.database.doubted.insert(seq);
                return Ok(());
            }
            Fate::Applied => {}
            Fate::Deliver => self.commit(index, lane, &[event], OutOfOrder),
        }
        lane.cursor.waiting.remove(&seq);
        Ok(())
    }

    /// One step of a lane. True if it had work.
    fn step(&mut self, index: usize, trouble: f64) -> Result<bool, LedgerConflict> {
        let mut lane = self.connections[index].take().map_or_else(|| self.connect(index), Ok)?;
        let database = &self.database;
        let is_due = |seq: &i64| database.at(*seq).0.deliver_after.is_none_or(|due| due.0 <= self.now);
        let ready = lane.cursor.waiting.difference(&database.doubted).copied();
        let ready: Vec<i64> = ready.filter(|seq| is_due(seq) && !database.is_blocked(&lane.cursor, *seq)).collect();
        let has_backlog = lane.cursor.acked < database.head();
        let must_save = if !ready.is_empty() && (!has_backlog || self.random.random_bool(0.5)) {
            let seq = ready[self.below(ready.len())];
            self.retry(index, &mut lane, seq).map(|()| true)?
        } else {
            self.deliver(index, &mut lane, trouble)?
        };
        if self.random.random_bool(trouble) {
            // Killed between the commit and the settlement.
            self.connections = Default::default();
            return Ok(true);
        }
        if must_save || trouble == 0.0 || self.random.random_bool(0.5) {
            // A relay saves the watermark even if its cursor is not there yet.
            (lane.cursor.reached, lane.cursor.saved_at) = (lane.cursor.reached.max(lane.progress.mark().seq), self.now);
            self.database.cursors[index] = lane.cursor.clone();
        }
        self.connections[index] = Some(lane);
        Ok(has_backlog || !ready.is_empty())
    }

    fn relay(&mut self, index: usize, trouble: f64) -> bool {
        self.now += 1;
        self.step(index, trouble).unwrap_or_else(|conflict| {
            let disputed = conflict.disputed_epoch(self.database.epoch());
            self.database.adopt(self.now, disputed.unwrap_or_else(|| panic!("no adoption ends {conflict:?}")), false);
            self.connections = Default::default();
            true
        })
    }

    pub(super) fn drain(&mut self) {
        while (0..LANES as usize).filter(|index| self.relay(*index, 0.0)).count() > 0 {}
    }

    fn wait(&mut self, time: i64) {
        if time > 0 {
            self.drain();
            self.now += time;
        }
    }

    fn prune(&mut self) {
        let Database { cursors, pruned, written, .. } = &mut self.database;
        let last = cursors.iter().map(|lane| lane.acked).fold(i64::try_from(written.len()).unwrap() - 1, i64::min);
        pruned.extend((1..=last).filter(|seq| cursors.iter().all(|lane| !lane.waiting.contains(seq))));
    }

    /// Returns the backup's time.
    pub(super) fn back_up(&mut self) -> i64 {
        self.backups.push((self.now, self.database.clone()));
        self.now
    }

    pub(super) fn restart_with_or_without_records(&mut self) {
        (self.connections, self.period) = (Default::default(), [0, 2 * DAY][self.below(2)]);
    }

    pub(super) fn live(&mut self, steps: usize, pauses: &[i64]) {
        for _ in 0..steps {
            let (lane, pause) = (self.below(LANES as usize), pauses[self.below(pauses.len())]);
            match self.below(22) {
                0..6 => self.write(),
                6..16 => _ = self.relay(lane, 0.15),
                16 => self.wait(pause),
                17..19 => self.connections[lane] = None,
                19 => self.prune(),
                _ => _ = self.back_up(),
            }
        }
    }

    /// Puts back a backup that is no older than `since`. The application writes before the relay starts.
    pub(super) fn restore(&mut self, since: i64, downtime: i64, is_in_place: bool) {
        let first = self.backups.partition_point(|(at, _)| *at < since);
        let chosen = first + self.below(self.backups.len() - first);
        self.backups.truncate(chosen + 1);
        (self.database, self.connections) = (self.backups[chosen].1.clone(), Default::default());
        self.now += downtime + 1;
        for _ in 0..[0, 0, 2, 8][self.below(4)] {
            self.write();
        }
        if !is_in_place {
            self.database.adopt(self.now, 0, true);
        }
    }

    pub(super) fn outcome(mut self) -> Outcome {
        self.wait(5 * DAY);
        self.drain();
        let order: HashMap<&str, usize> = self.applied.iter().enumerate().map(|(at, id)| (&**id, at)).collect();
        let Database { written, cursors, .. } = &self.database;
        let is_owed = |event: &EventRef| cursors.iter().any(|lane| lane.waiting.contains(&event.seq.0));
        let in_line = |key| written.iter().filter(move |(event, of)| *of == key && event.deliver_after.is_none());
        if order.len() < self.applied.len() {
            Outcome::Repeated
        } else if written.iter().any(|(event, _)| !order.contains_key(&*event.id) && !is_owed(event)) {
            Outcome::Lost
        } else if !(0..KEYS).all(|key| in_line(key).filter_map(|(event, _)| order.get(&*event.id)).is_sorted()) {
            Outcome::Reordered
        } else if written.iter().any(|(event, _)| is_owed(event)) {
            Outcome::InDoubt
        } else {
            Outcome::Exact
        }
    }
}
