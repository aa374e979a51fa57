//! The lines that wait behind a failed event: which events are in them, and when each is tried again.
//!
//! Called by the pipeline. Invariants: a line's `waiting` holds, ascending, every event of the line that has been
//! read and not settled, and its front is what is tried next; a line is in the timetable exactly when it may be
//! tried by itself (not while it is on its way, held, or empty). What a line's row says is waiting is never recounted while
//! the log is being read again for it: it is what the cursor of the same settlement has passed and not settled.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use super::repair::EarlyRetry;
use super::types::{BlockedLine, BlockedState};
use crate::{Line, LineKind, Millis, Now, Seq};

/// A scheduled event looks at the wall clock again at least this often, so that a clock that is set does not make
/// it late by more.
const SCHEDULE_CHECK_MS: i64 = 60_000;

/// The longest pause that a destination can ask for (`Retry-After`). What a row from disk says is held to it, so that a clock that was
/// set does not park an event for years.
const ASKED_FOR_MAX_MS: i64 = 86_400_000;

#[derive(Debug)]
pub(super) struct BlockedEntry {
    pub(super) row: BlockedLine,
    pub(super) waiting: VecDeque<Seq>,
    /// Rejections that wait for something outside the event: they lengthen the pause and count as no attempt.
    pub(super) holds: u32,
    pub(super) early: EarlyRetry,
    due: Option<Millis>,
    /// How many of its events are being read again, due in a slot, or in flight.
    pub(super) travelling: usize,
    /// Found on disk with something open before it, which may be of the same line: it waits until that is settled.
    follows: bool,
    /// The longest pause that anybody has asked for, milliseconds.
    longest_ms: i64,
}

impl BlockedEntry {
    /// Its events that may leave, oldest first, everything up to `acked` being settled.
    pub(super) fn ready(&self, acked: Seq) -> impl Iterator<Item = Seq> {
        self.waiting.iter().copied().take_while(move |seq| !self.follows || seq.prev() <= acked)
    }
}

#[derive(Debug, Default)]
pub(super) struct BlockedLines {
    lines: BTreeMap<Line, BlockedEntry>,
    /// How many of the lines have each [`Line::hash`]. Every event that is read asks whether its line waits, and few do.
    hashes: HashMap<u64, usize>,
    timetable: BTreeSet<(Millis, Line)>,
    /// Events an operator takes out: due at once when they are next, whatever their line waits for.
    skips: BTreeSet<Seq>,
}

impl BlockedLines {
    /// Takes over the rows found on disk. Which events wait is learnt by reading the log again from
    /// [`BlockedLines::first`] on.
    pub(super) fn load(rows: BTreeMap<Line, BlockedLine>, skips: BTreeSet<Seq>, acked: Seq) -> Self {
        let mut loaded = Self { skips, ..Self::default() };
        for (line, row) in rows {
            let (waiting, longest_ms) = (VecDeque::new(), ASKED_FOR_MAX_MS);
            let follows = line.kind != LineKind::Event && row.first.prev() > acked;
            let early = EarlyRetry::default();
            let entry = BlockedEntry { row, waiting, holds: 0, early, due: None, travelling: 0, follows, longest_ms };
            loaded.insert(line, entry);
        }
        loaded
    }

    /// Takes in a line that is not among them.
    fn insert(&mut self, line: Line, entry: BlockedEntry) {
        *self.hashes.entry(line.hash()).or_default() += 1;
        self.lines.insert(line, entry);
    }

    /// Whether a line with this [`Line::hash`] waits. It may be another one than the caller's.
    pub(super) fn has_hash(&self, hash: u64) -> bool {
        self.hashes.contains_key(&hash)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.lines.len()
    }

    /// The oldest event that waits.
    pub(super) fn first(&self) -> Option<Seq> {
        self.lines.values().map(|entry| entry.row.first).min()
    }

    pub(super) fn get(&self, line: &Line) -> Option<&BlockedEntry> {
        self.lines.get(line)
    }

    pub(super) fn lines(&self) -> Vec<Line> {
        self.lines.keys().cloned().collect()
    }

    pub(super) fn matching(&self, wanted: impl Fn(&BlockedEntry) -> bool) -> Vec<Line> {
        self.lines.iter().filter(|(_, entry)| wanted(entry)).map(|(line, _)| line.clone()).collect()
    }

    /// Adds an event to a blocked line; false when the line is not blocked. `known`: its row counts the event already.
    pub(super) fn wait(&mut self, line: &Line, seq: Seq, known: bool, now: Now) -> bool {
        let Some(entry) = self.lines.get_mut(line) else {
            return false;
        };
        // Behind the others, but where what stands before the line was delivered again and refused.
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

    /// Blocks a line from `row.first` on, its only event so far. Should later ones be held already (an operator had what is before them
    /// delivered again), it stands before them, and the line stays held.
    pub(super) fn add(&mut self, line: &Line, row: BlockedLine, waiting: Option<Seq>, now: Now, longest_ms: i64) {
        let waiting = waiting.into_iter().collect();
        let early = EarlyRetry::default();
        let mut entry =
            BlockedEntry { row, waiting, holds: 0, early, due: None, travelling: 0, follows: false, longest_ms };
        if let Some(held) = self.remove(line) {
            entry.waiting.extend(held.waiting);
            entry.row.waiting += held.row.waiting;
            entry.follows = true;
            if held.row.state == BlockedState::Held && entry.row.state != BlockedState::Held {
                entry.row.state = BlockedState::Held;
                // Who resumes a pause finds its lines by the code.
                (entry.row.error_code, entry.row.error) = (held.row.error_code, held.row.error);
            }
        }
        self.insert(line.clone(), entry);
        self.arm(line, now);
    }

    /// Changes a line and puts it back into the timetable.
    pub(super) fn update(&mut self, line: &Line, now: Now, longest_ms: i64, change: impl FnOnce(&mut BlockedEntry)) {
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

    /// Takes events off the line's row that were not found when the log was read again, `most` at most; how many.
    pub(super) fn write_off(&mut self, line: &Line, most: i64) -> i64 {
        let Some(entry) = self.lines.get_mut(line) else { return 0 };
        let lost = (entry.row.waiting - count(&entry.waiting)).clamp(0, most);
        entry.row.waiting -= lost;
        lost
    }

    pub(super) fn remove(&mut self, line: &Line) -> Option<BlockedEntry> {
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
        Some(entry)
    }

    /// When the next line is due, everything up to `acked` being settled.
    pub(super) fn next_due(&self, acked: Seq) -> Option<Millis> {
        self.timetable.iter().find(|(_, line)| self.may_leave(line, acked)).map(|&(due, _)| due)
    }

    /// The lines that are due, oldest timer first, at most `limit`.
    pub(super) fn due(&self, now: Millis, limit: usize, acked: Seq) -> Vec<Line> {
        let due = self.timetable.iter().take_while(|(due, _)| *due <= now);
        due.filter(|(_, line)| self.may_leave(line, acked)).take(limit).map(|(_, line)| line.clone()).collect()
    }

    fn may_leave(&self, line: &Line, acked: Seq) -> bool {
        self.lines.get(line).is_none_or(|entry| entry.ready(acked).next().is_some())
    }

    /// The timer (monotonic) that belongs to the row's `next_attempt` (wall). Clamped: a wall clock that was set
    /// back while the relay was down must not park an event for years.
    fn arm(&mut self, line: &Line, now: Now) {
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
        let [key, topic] = [LineKind::Key, LineKind::Topic].map(|kind| Line { kind, name: "orders".into() });
        assert_eq!(key.hash(), topic.hash());
        let row = BlockedLine {
            first: Seq(1),
            waiting: 1,
            state: BlockedState::Held,
            attempts: 0,
            error_code: None,
            error: None,
            blocked_at: Millis(0),
            next_attempt: Millis(0),
        };
        let mut lines = BlockedLines::load([(key.clone(), row.clone())].into(), BTreeSet::new(), Seq::ZERO);
        for _ in 0..2 {
            lines.add(&topic, row.clone(), None, Now { wall: Millis(0), mono: Millis(0) }, 0);
        }
        for _ in 0..2 {
            lines.remove(&topic);
            assert!(lines.has_hash(key.hash()));
        }
        lines.remove(&key);
        assert!(!lines.has_hash(key.hash()));
    }
}
