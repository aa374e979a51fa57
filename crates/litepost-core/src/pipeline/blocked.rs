//! The blocked lines: which events are in them, and when each is retried.
//!
//! Invariants: a line's `waiting` holds, ascending, every event of the line that has been read and not settled, and its
//! front is tried next. A line is in the timetable exactly when it may be tried: not while it is being fetched or sent,
//! held, or empty. The count in a line's row is never recomputed during a rebuild from the log: it counts the events
//! that the cursor of the same settlement has passed and not settled.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use super::named_tables::is_waiting;
use super::repair::EarlyRetry;
use super::retry_turns::has_foreign_key_error;
use super::types::{BlockedGroup, BlockedState};
use crate::{ClockReading, Event, Millis, OrderingGroup, OrderingGroupKind, Seq};

/// A scheduled event rechecks the wall clock at least this often, so that a clock change delays it by at most this much.
const SCHEDULE_CHECK_MS: i64 = 60_000;

/// The longest pause that a destination can request (`Retry-After`). Stored retry times are clamped to it, so that a
/// clock change cannot delay an event for years.
const ASKED_FOR_MAX_MS: i64 = 86_400_000;

#[derive(Debug)]
pub(super) struct BlockedEntry {
    pub(super) row: BlockedGroup,
    pub(super) waiting: VecDeque<Seq>,
    /// The number of `RetryHint::Hold` rejections. They lengthen the backoff, but do not count as attempts.
    pub(super) holds: u32,
    pub(super) early: EarlyRetry,
    due: Option<Millis>,
    /// How many of its events are being read again, due in a slot, or in flight.
    pub(super) travelling: usize,
    /// Whether earlier unsettled events may belong to this line. If so, its events wait until the cursor reaches them.
    follows: bool,
    /// The longest delay that the retry policy or the destination has requested, milliseconds.
    longest_ms: i64,
    /// The topic of a key's first event, once that has been rejected.
    first_topic: Option<Arc<str>>,
    /// The tables whose rows a table's waiting statements may read.
    named_tables: BTreeSet<Arc<str>>,
    /// Its place in [`BlockedGroups::obstacles`].
    obstacle: Option<(Arc<str>, Seq)>,
}

impl BlockedEntry {
    fn new(row: BlockedGroup, waiting: VecDeque<Seq>, follows: bool, longest_ms: i64) -> Self {
        let early = EarlyRetry::default();
        Self {
            row,
            waiting,
            holds: 0,
            early,
            due: None,
            travelling: 0,
            follows,
            longest_ms,
            first_topic: None,
            named_tables: BTreeSet::new(),
            obstacle: None,
        }
    }

    /// The table whose later readers must wait for this group.
    fn obstructed_table(&self, group: &OrderingGroup) -> Option<Arc<str>> {
        // A foreign key violation uses attempts only if no earlier event can supply the parent. One of the readers may then do so.
        let may_need_reader = has_foreign_key_error(&self.row) && self.row.attempts > 0;
        let is_rejected = self.row.state == BlockedState::Backoff && !may_need_reader;
        let is_catching_up = self.row.state == BlockedState::Releasing;
        match group.kind {
            _ if self.waiting.is_empty() || !(is_rejected || is_catching_up) => None,
            OrderingGroupKind::Topic => Some(Arc::from(&*group.name)),
            OrderingGroupKind::Key => self.first_topic.clone(),
            OrderingGroupKind::Event => None,
        }
    }

    /// Whether it has an event before `seq`, besides its first `sent_count`.
    fn has_unsent_before(&self, seq: Seq, sent_count: Option<&usize>) -> bool {
        self.waiting.get(sent_count.copied().unwrap_or(0)).is_some_and(|unsent_seq| *unsent_seq < seq)
    }

    /// Its events that may be sent when the cursor is at `acked`, oldest first.
    pub(super) fn ready(&self, acked: Seq) -> impl Iterator<Item = Seq> {
        self.waiting.iter().copied().take_while(move |seq| !self.follows || seq.prev() <= acked)
    }
}

#[derive(Debug, Default)]
pub(super) struct BlockedGroups {
    lines: BTreeMap<OrderingGroup, BlockedEntry>,
    /// How many blocked lines have each [`OrderingGroup::hash`]. It is a fast check for every event that is read, of which few are blocked.
    hashes: HashMap<u64, usize>,
    timetable: BTreeSet<(Millis, OrderingGroup)>,
    /// Events that an operator has skipped. They are due as soon as they are first in their line, whatever its state.
    skips: BTreeSet<Seq>,
    /// The groups that statements may have to wait for, by table and first position. See [`super::named_tables`].
    obstacles: Option<BTreeMap<(Arc<str>, Seq), OrderingGroup>>,
    /// The groups that have [`BlockedEntry::named_tables`].
    readers: BTreeSet<OrderingGroup>,
}

impl BlockedGroups {
    /// Loads the stored rows. Their events are found by reading the log again from [`BlockedGroups::first`].
    pub(super) fn load(rows: BTreeMap<OrderingGroup, BlockedGroup>, skips: BTreeSet<Seq>, acked: Seq) -> Self {
        let mut loaded = Self { skips, ..Self::default() };
        for (line, row) in rows {
            let follows = line.kind != OrderingGroupKind::Event && row.first.prev() > acked;
            loaded.insert(line, BlockedEntry::new(row, VecDeque::new(), follows, ASKED_FOR_MAX_MS));
        }
        loaded
    }

    /// Inserts a line that is not blocked yet.
    fn insert(&mut self, line: OrderingGroup, entry: BlockedEntry) {
        *self.hashes.entry(line.hash()).or_default() += 1;
        self.lines.insert(line, entry);
    }

    /// Whether a blocked line has this [`OrderingGroup::hash`]. A collision can give a false positive.
    pub(super) fn has_hash(&self, hash: u64) -> bool {
        self.hashes.contains_key(&hash)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.lines.len()
    }

    /// The oldest blocked event.
    pub(super) fn first(&self) -> Option<Seq> {
        self.lines.values().map(|entry| entry.row.first).min()
    }

    pub(super) fn get(&self, line: &OrderingGroup) -> Option<&BlockedEntry> {
        self.lines.get(line)
    }

    pub(super) fn lines(&self) -> Vec<OrderingGroup> {
        self.lines.keys().cloned().collect()
    }

    pub(super) fn matching(&self, wanted: impl Fn(&BlockedEntry) -> bool) -> Vec<OrderingGroup> {
        self.lines.iter().filter(|(_, entry)| wanted(entry)).map(|(line, _)| line.clone()).collect()
    }

    /// Adds an event to a blocked line; false when the line is not blocked. `known`: its row counts the event already.
    pub(super) fn wait(&mut self, line: &OrderingGroup, seq: Seq, known: bool, now: ClockReading) -> bool {
        let Some(entry) = self.lines.get_mut(line) else {
            return false;
        };
        // Usually at the end, unless an event before the line's start was sent again and rejected.
        let at = entry.waiting.partition_point(|other| *other < seq);
        // A scheduled event can be loaded from its row before the log is read again that far.
        if entry.waiting.get(at) == Some(&seq) {
            return true;
        }
        entry.waiting.insert(at, seq);
        entry.row.waiting += i64::from(!known);
        if at == 0 {
            entry.row.first = seq;
            self.arm(line, now);
        }
        true
    }

    /// Blocks a line from `row.first`, its only event so far. If later events of it are already held, because an
    /// operator had earlier ones delivered again, the event goes before them and the line stays held.
    pub(super) fn add(
        &mut self,
        line: &OrderingGroup,
        row: BlockedGroup,
        waiting: Option<Seq>,
        now: ClockReading,
        longest_ms: i64,
    ) {
        let mut entry = BlockedEntry::new(row, waiting.into_iter().collect(), /* follows */ false, longest_ms);
        if let Some(held) = self.remove(line) {
            entry.waiting.extend(held.waiting);
            entry.row.waiting += held.row.waiting;
            entry.follows = true;
            if held.row.state == BlockedState::Held && entry.row.state != BlockedState::Held {
                entry.row.state = BlockedState::Held;
                // Resuming a pause finds its lines by the error code, so keep that.
                (entry.row.error_code, entry.row.error) = (held.row.error_code, held.row.error);
            }
        }
        self.insert(line.clone(), entry);
        self.arm(line, now);
    }

    /// Changes a line and puts it back into the timetable.
    pub(super) fn update(
        &mut self,
        line: &OrderingGroup,
        now: ClockReading,
        longest_ms: i64,
        change: impl FnOnce(&mut BlockedEntry),
    ) {
        if let Some(entry) = self.lines.get_mut(line) {
            let before = count(&entry.waiting);
            change(entry);
            entry.longest_ms = entry.longest_ms.max(longest_ms);
            entry.row.waiting += count(&entry.waiting) - before;
            if let Some(&first) = entry.waiting.front() {
                entry.row.first = first;
            }
            self.arm(line, now);
        }
    }

    /// Subtracts from the line's row at most `most` events that the rebuild did not find in the log. Returns how many.
    pub(super) fn write_off(&mut self, line: &OrderingGroup, most: i64) -> i64 {
        let Some(entry) = self.lines.get_mut(line) else { return 0 };
        let lost = (entry.row.waiting - count(&entry.waiting)).clamp(0, most);
        entry.row.waiting -= lost;
        lost
    }

    pub(super) fn remove(&mut self, line: &OrderingGroup) -> Option<BlockedEntry> {
        let entry = self.lines.remove(line)?;
        if let Entry::Occupied(mut lines) = self.hashes.entry(line.hash()) {
            *lines.get_mut() -= 1;
            if *lines.get() == 0 {
                lines.remove();
            }
        }
        if let Some(due) = entry.due {
            self.timetable.remove(&(due, line.clone()));
        }
        if let Some((obstacles, place)) = self.obstacles.as_mut().zip(entry.obstacle.as_ref()) {
            obstacles.remove(place);
        }
        self.readers.remove(line);
        Some(entry)
    }

    /// Begins to track the groups that statements may have to wait for. No group may have events yet.
    pub(super) fn index_obstacles(&mut self) {
        self.obstacles = Some(BTreeMap::new());
    }

    pub(super) fn has_obstacles(&self) -> bool {
        self.obstacles.as_ref().is_some_and(|obstacles| !obstacles.is_empty())
    }

    pub(super) fn has_readers(&self) -> bool {
        !self.readers.is_empty()
    }

    fn obstacles_before(&self, table: &Arc<str>, seq: Seq) -> impl Iterator<Item = (&OrderingGroup, &BlockedEntry)> {
        let earlier_places = (Arc::clone(table), Seq::ZERO)..(Arc::clone(table), seq);
        let groups = self.obstacles.iter().flat_map(move |obstacles| obstacles.range(earlier_places.clone()));
        groups.map(|(_, group)| (group, &self.lines[group]))
    }

    /// Whether a statement at `seq` must wait for `table`. The first events of a group, by `sent_counts`, precede it anyway.
    pub(super) fn is_obstacle(&self, table: &Arc<str>, seq: Seq, sent_counts: &HashMap<OrderingGroup, usize>) -> bool {
        self.obstacles_before(table, seq).any(|(group, entry)| entry.has_unsent_before(seq, sent_counts.get(group)))
    }

    /// Whether a statement without a key at `seq` must wait for a key of its own `table`.
    pub(super) fn has_obstructing_key(
        &self,
        table: &Arc<str>,
        seq: Seq,
        sent_counts: &HashMap<OrderingGroup, usize>,
    ) -> bool {
        self.obstacles_before(table, seq).any(|(group, entry)| {
            group.kind == OrderingGroupKind::Key && entry.has_unsent_before(seq, sent_counts.get(group))
        })
    }

    /// Whether `table` has a statement before `seq` that is not about to be sent.
    pub(super) fn is_stuck_before(&self, table: &Arc<str>, seq: Seq) -> bool {
        self.obstacles_before(table, seq).any(|(_, entry)| entry.row.state == BlockedState::Backoff)
    }

    /// A table whose statements read that of `event`, and are delayed although none of them is rejected.
    pub(super) fn find_earlier_reader(
        &self,
        event: &Event,
        own_group: &OrderingGroup,
        sent_counts: &HashMap<OrderingGroup, usize>,
    ) -> Option<Arc<str>> {
        let is_earlier_reader = |group: &&OrderingGroup| {
            let entry = &self.lines[*group];
            *group != own_group
                && (entry.row.state == BlockedState::Releasing || is_waiting(&entry.row))
                && entry.named_tables.contains(&event.topic)
                && entry.has_unsent_before(event.seq, sent_counts.get(*group))
        };
        self.readers.iter().find(is_earlier_reader).map(|group| Arc::from(&*group.name))
    }

    pub(super) fn reads_table(&self, group: &OrderingGroup, table: &str) -> bool {
        self.lines.get(group).is_some_and(|entry| entry.named_tables.contains(table))
    }

    /// Remembers the tables that a waiting statement of a table's group names.
    pub(super) fn note_named_tables(&mut self, group: &OrderingGroup, tables: &[Arc<str>]) {
        if let Some(entry) = self.lines.get_mut(group).filter(|_| !tables.is_empty()) {
            entry.named_tables.extend(tables.iter().cloned());
            self.readers.insert(group.clone());
        }
    }

    /// Remembers the topic of `event`, if it is the first of a blocked key.
    pub(super) fn note_first_event(&mut self, group: &OrderingGroup, event: &Event) {
        if self.obstacles.is_some()
            && let Some(entry) = self.lines.get_mut(group).filter(|entry| entry.row.first == event.seq)
        {
            entry.first_topic = Some(Arc::clone(&event.topic));
            self.update_obstacle(group);
        }
    }

    fn update_obstacle(&mut self, group: &OrderingGroup) {
        let Some(obstacles) = &mut self.obstacles else { return };
        let Some(entry) = self.lines.get_mut(group) else { return };

        if let Some(place) = entry.obstacle.take() {
            obstacles.remove(&place);
        }
        entry.obstacle = entry.obstructed_table(group).map(|table| (table, entry.row.first));
        obstacles.extend(entry.obstacle.clone().map(|place| (place, group.clone())));
    }

    /// When the next line is due, with the cursor at `acked`.
    pub(super) fn next_due(&self, acked: Seq) -> Option<Millis> {
        self.timetable.iter().find(|(_, line)| self.may_leave(line, acked)).map(|&(due, _)| due)
    }

    /// The lines that are due, oldest timer first, at most `limit`.
    pub(super) fn due(&self, now: Millis, limit: usize, acked: Seq) -> Vec<OrderingGroup> {
        let due = self.timetable.iter().take_while(|(due, _)| *due <= now);
        due.filter(|(_, line)| self.may_leave(line, acked)).take(limit).map(|(_, line)| line.clone()).collect()
    }

    fn may_leave(&self, line: &OrderingGroup, acked: Seq) -> bool {
        self.lines.get(line).is_none_or(|entry| entry.ready(acked).next().is_some())
    }

    /// Sets the monotonic timer for the row's wall-clock `next_attempt`. The delay is clamped, so that a clock that was
    /// set back while the relay was down cannot delay an event for years.
    fn arm(&mut self, line: &OrderingGroup, now: ClockReading) {
        self.update_obstacle(line);
        let Some(entry) = self.lines.get_mut(line) else {
            return;
        };
        if let Some(due) = entry.due.take() {
            self.timetable.remove(&(due, line.clone()));
        }
        if entry.travelling > 0 || entry.waiting.is_empty() {
            return;
        }
        let ahead = entry.row.next_attempt.since(now.wall).max(0);
        let skipped = entry.waiting.front().is_some_and(|first| self.skips.contains(first));
        let due = match entry.row.state {
            _ if skipped => now.mono,
            BlockedState::Held => return,
            BlockedState::Releasing => now.mono,
            BlockedState::Backoff => now.mono.plus(ahead.min(entry.longest_ms.max(0))),
            BlockedState::Scheduled => now.mono.plus(ahead.min(SCHEDULE_CHECK_MS)),
        };
        entry.due = Some(due);
        self.timetable.insert((due, line.clone()));
    }
}

fn count(waiting: &VecDeque<Seq>) -> i64 {
    i64::try_from(waiting.len()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_is_known_for_as_long_as_any_line_has_it() {
        let [key, topic] = [OrderingGroupKind::Key, OrderingGroupKind::Topic]
            .map(|kind| OrderingGroup { kind, name: "orders".into() });
        assert_eq!(key.hash(), topic.hash());
        let row = BlockedGroup {
            first: Seq(1),
            waiting: 1,
            state: BlockedState::Held,
            attempts: 0,
            error_code: None,
            error: None,
            blocked_at: Millis(0),
            next_attempt: Millis(0),
        };
        let mut lines = BlockedGroups::load([(key.clone(), row.clone())].into(), BTreeSet::new(), Seq::ZERO);
        for _ in 0..2 {
            lines.add(&topic, row.clone(), None, ClockReading { wall: Millis(0), mono: Millis(0) }, 0);
        }
        for _ in 0..2 {
            lines.remove(&topic);
            assert!(lines.has_hash(key.hash()));
        }
        lines.remove(&key);
        assert!(!lines.has_hash(key.hash()));
    }
}
