//! The events that wait for a slot, ascending by position.
//!
//! A rejection takes its line's events out of the middle. They are found through an index, which is brought up to date only then,
//! so that each event is indexed once and a lane without rejections pays nothing. Invariant: the first entry is never vacant.
//!
//! A gated queue offers only the first event of each line. The others are followers, and the next one is offered when the owner
//! calls [`SendQueue::advance`].

use std::collections::{HashMap, VecDeque, hash_map};
use std::ops::{Index, Range};

use super::grouping::GroupingRule;
use crate::{EventRef, Seq};

/// A link to no entry.
const NONE: i64 = i64::MIN;

#[derive(Debug, Default)]
pub(super) struct SendQueue {
    grouping: GroupingRule,
    /// Set if the queue is gated: the followers of each line whose first event is offered or taken, by hash.
    followers: Option<HashMap<u64, VecDeque<EventRef>>>,
    entries: VecDeque<QueuedEvent>,
    /// The number of the first entry. The others are numbered consecutively.
    first: i64,
    /// The entries that are linked. Those before were put back, at most a delivery's worth.
    indexed: Range<i64>,
    /// The last indexed entry of each line hash. It may have left the queue.
    newest: HashMap<u64, i64>,
}

#[derive(Debug)]
struct QueuedEvent {
    /// `None` once it was taken out of the middle.
    event: Option<EventRef>,
    seq: Seq,
    /// The previous entry with the same line hash.
    previous: i64,
}

impl SendQueue {
    pub(super) fn new(grouping: GroupingRule, is_gated: bool) -> Self {
        Self { grouping, followers: is_gated.then(HashMap::new), ..Self::default() }
    }

    /// Whether no event is offered.
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// An upper bound on the number of events.
    pub(super) fn len_max(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn front(&self) -> Option<&EventRef> {
        self.entries.front()?.event.as_ref()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &EventRef> {
        self.entries.iter().filter_map(|entry| entry.event.as_ref())
    }

    /// The events with their offsets, which are valid until the queue changes.
    pub(super) fn with_offsets(&self) -> impl Iterator<Item = (usize, &EventRef)> {
        self.entries.iter().enumerate().filter_map(|(at, entry)| Some((at, entry.event.as_ref()?)))
    }

    /// Adds an event that is later than the others of its line.
    pub(super) fn push_back(&mut self, event: EventRef) {
        let Some(followers) = &mut self.followers else {
            return self.entries.push_back(QueuedEvent { seq: event.seq, event: Some(event), previous: NONE });
        };
        match followers.entry(self.grouping.hash(&event)) {
            hash_map::Entry::Occupied(mut line) => line.get_mut().push_back(event),
            hash_map::Entry::Vacant(line) => {
                line.insert(VecDeque::new());
                self.insert(event);
            }
        }
    }

    /// Offers the next event of a line whose first event was taken out. Call it when that one is settled, blocked or put back.
    pub(super) fn advance(&mut self, hash: u64) {
        let Some(hash_map::Entry::Occupied(mut line)) = self.followers.as_mut().map(|all| all.entry(hash)) else {
            return;
        };
        match line.get_mut().pop_front() {
            Some(next) => self.insert(next),
            None => drop(line.remove()),
        }
    }

    pub(super) fn has_followers(&self, hash: u64) -> bool {
        self.followers.as_ref().and_then(|all| all.get(&hash)).is_some_and(|line| !line.is_empty())
    }

    /// Treats a line as if its first event had been taken out of this gated queue. False if the hash is in use.
    pub(super) fn occupy(&mut self, hash: u64) -> bool {
        let Some(hash_map::Entry::Vacant(line)) = self.followers.as_mut().map(|all| all.entry(hash)) else {
            return false;
        };
        line.insert(VecDeque::new());
        true
    }

    pub(super) fn pop_front(&mut self) -> Option<EventRef> {
        self.remove(0)
    }

    /// Takes out the event with this position.
    pub(super) fn take(&mut self, seq: Seq) -> Option<EventRef> {
        let (at, _) = self.with_offsets().find(|(_, event)| event.seq == seq)?;
        self.remove(at)
    }

    /// Takes out the event at an offset from [`SendQueue::with_offsets`]. Do not use an index into [`SendQueue::iter`]: it omits vacant entries.
    pub(super) fn remove(&mut self, at: usize) -> Option<EventRef> {
        let event = self.entries.get_mut(at)?.event.take();
        while self.entries.front().is_some_and(|entry| entry.event.is_none()) {
            self.entries.pop_front();
            self.first += 1;
        }
        if self.entries.is_empty() {
            self.drop_index();
        }
        event
    }

    /// Returns an event that was taken out to its place.
    pub(super) fn put_back(&mut self, event: EventRef) {
        match self.followers.as_mut().and_then(|all| all.get_mut(&self.grouping.hash(&event))) {
            Some(line) => line.insert(line.partition_point(|other| other.seq < event.seq), event),
            None => self.insert(event),
        }
    }

    fn insert(&mut self, event: EventRef) {
        let at = self.entries.partition_point(|entry| entry.seq <= event.seq);
        self.entries.insert(at, QueuedEvent { seq: event.seq, event: Some(event), previous: NONE });
        if at == 0 {
            self.indexed.start = self.indexed.start.max(self.first);
            self.first -= 1;
        } else {
            self.drop_index();
        }
    }

    /// Takes out the events with this line hash, in order. In a gated queue, the first one must have been taken out before.
    pub(super) fn take_line(&mut self, hash: u64) -> Vec<EventRef> {
        if let Some(followers) = &mut self.followers {
            return followers.get_mut(&hash).map(std::mem::take).unwrap_or_default().into();
        }
        self.update_index();
        let (mut offsets, mut number) = (Vec::new(), self.newest.remove(&hash).unwrap_or(NONE));
        while number >= self.indexed.start {
            let at = self.offset(number);
            offsets.push(at);
            number = self.entries[at].previous;
        }
        let is_in_line =
            |at: &usize| self.entries[*at].event.as_ref().is_some_and(|event| self.grouping.hash(event) == hash);
        offsets.extend((0..self.offset(self.indexed.start)).rev().filter(is_in_line));
        // From the back, because a removal at the front changes the offsets.
        let mut events: Vec<EventRef> = offsets.into_iter().filter_map(|at| self.remove(at)).collect();
        events.reverse();
        events
    }

    fn update_index(&mut self) {
        self.indexed.start = self.indexed.start.max(self.first);
        if self.indexed.is_empty() {
            self.drop_index();
        } else if self.newest.len() > 2 * self.entries.len() {
            self.newest.retain(|_, number| *number >= self.indexed.start);
        }
        let unindexed = self.offset(self.indexed.end);
        for entry in self.entries.range_mut(unindexed..) {
            if let Some(event) = &entry.event {
                entry.previous = self.newest.insert(self.grouping.hash(event), self.indexed.end).unwrap_or(NONE);
            }
            self.indexed.end += 1;
        }
    }

    fn drop_index(&mut self) {
        (self.indexed, self.newest) = (self.first..self.first, HashMap::new());
    }

    fn offset(&self, number: i64) -> usize {
        usize::try_from(number - self.first).unwrap_or(0)
    }
}

impl Index<usize> for SendQueue {
    type Output = EventRef;

    fn index(&self, at: usize) -> &EventRef {
        self.entries[at].event.as_ref().unwrap_or_else(|| unreachable!("offsets come from `with_offsets`"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Event, LogChunk, Ordering, line_hash};

    proptest! {
        #[test]
        fn a_queue_behaves_like_a_sorted_list(steps in prop::collection::vec((0..9_u8, 0..6_usize), 0..400)) {
            let (mut queue, mut list, mut sent) = (SendQueue::default(), Vec::<EventRef>::new(), Vec::new());
            let seqs = |events: &[EventRef]| events.iter().map(|event| event.seq).collect::<Vec<_>>();
            for (seq, (step, n)) in (1..).zip(steps) {
                let mut event = Event::new(Seq(seq), "id", "orders", "");
                event.key = Some(n.to_string().into());
                let hash = line_hash(&event, Ordering::Key);
                match step {
                    0..=3 => {
                        list.extend(EventRef::new(&LogChunk::new(vec![event]), 0));
                        list.last().into_iter().for_each(|event| queue.push_back(event.clone()));
                    }
                    4 | 5 => {
                        let nth = if step == 4 { 0 } else { n };
                        if nth < list.len() {
                            sent.extend(queue.take(list.remove(nth).seq));
                        }
                    }
                    6 => {
                        if let Some(event) = sent.pop() {
                            list.insert(list.partition_point(|other| other.seq < event.seq), event.clone());
                            queue.put_back(event);
                        }
                    }
                    _ => {
                        let (line, rest): (Vec<_>, _) = list.into_iter().partition(|event| line_hash(event, Ordering::Key) == hash);
                        list = rest;
                        prop_assert_eq!(seqs(&queue.take_line(hash)), seqs(&line));
                    }
                }
                prop_assert_eq!(queue.iter().map(|event| event.seq).collect::<Vec<_>>(), seqs(&list));
                prop_assert_eq!(queue.front().map(|event| event.seq), list.first().map(|event| event.seq));
            }
        }
    }
}
