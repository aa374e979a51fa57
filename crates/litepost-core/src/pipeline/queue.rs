//! The events that wait for a slot, ascending by position.
//!
//! A rejection takes its group's events out of the middle. They are found through an index, which is brought up to date
//! only then, so that each event is indexed once and a lane without rejections pays nothing. Invariant: the first entry
//! is never vacant.
//!
//! A gated queue offers only the first event of each group. The others are followers, and the next one is offered when
//! the owner calls [`SendQueue::advance_group`].

use std::collections::{HashMap, VecDeque, hash_map};
use std::ops::{Index, Range};

use super::grouping::GroupingRule;
use crate::{EventRef, Seq};

/// A link to no entry.
const NO_ENTRY: i64 = i64::MIN;

#[derive(Debug, Default)]
pub(super) struct SendQueue {
    grouping: GroupingRule,
    /// Set if the queue is gated: the followers of each group whose first event is offered or taken, by hash.
    followers: Option<HashMap<u64, VecDeque<EventRef>>>,
    entries: VecDeque<QueuedEvent>,
    /// The number of the first entry. The others are numbered consecutively.
    first_number: i64,
    /// The entries that are linked. Those before were put back, at most a delivery's worth.
    indexed_numbers: Range<i64>,
    /// The last indexed entry of each group hash. It may have left the queue.
    last_number_by_hash: HashMap<u64, i64>,
}

#[derive(Debug)]
struct QueuedEvent {
    /// `None` once it was taken out of the middle.
    event: Option<EventRef>,
    seq: Seq,
    /// The previous entry with the same group hash.
    previous_in_group: i64,
}

impl SendQueue {
    /// An empty queue. A gated one offers only the first event of each ordering group, and holds back its followers.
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
        self.entries.iter().enumerate().filter_map(|(offset, entry)| Some((offset, entry.event.as_ref()?)))
    }

    /// Adds an event that is later than the others of its ordering group. A queue with `followers` offers one event
    /// per group for sending, so it holds this one back while an earlier one is in `entries` or taken out.
    pub(super) fn push_back(&mut self, event: EventRef) {
        let Some(followers) = &mut self.followers else {
            return self.entries.push_back(QueuedEvent {
                seq: event.seq,
                event: Some(event),
                previous_in_group: NO_ENTRY,
            });
        };

        match followers.entry(self.grouping.hash(&event)) {
            hash_map::Entry::Occupied(mut group) => group.get_mut().push_back(event),
            hash_map::Entry::Vacant(group) => {
                group.insert(VecDeque::new());
                self.insert_sorted(event);
            }
        }
    }

    /// Offers the next event of a group whose first event was taken out. Call it when that one is settled, blocked or
    /// put back. Does nothing unless the queue holds that group's later events back in `followers`.
    pub(super) fn advance_group(&mut self, group_hash: u64) {
        let Some(followers) = &mut self.followers else { return };
        let hash_map::Entry::Occupied(mut group) = followers.entry(group_hash) else { return };

        match group.get_mut().pop_front() {
            Some(next_event) => self.insert_sorted(next_event),
            None => drop(group.remove()),
        }
    }

    /// Whether later events of the group are held back until its first one is done.
    pub(super) fn has_followers(&self, group_hash: u64) -> bool {
        self.followers.as_ref().and_then(|followers| followers.get(&group_hash)).is_some_and(|group| !group.is_empty())
    }

    /// Holds back a group's future events, as if its first event had been taken out of this gated queue. Returns false
    /// if the hash is in use.
    pub(super) fn try_reserve_group(&mut self, group_hash: u64) -> bool {
        let Some(followers) = &mut self.followers else { return false };
        let hash_map::Entry::Vacant(group) = followers.entry(group_hash) else { return false };

        group.insert(VecDeque::new());
        true
    }

    pub(super) fn pop_front(&mut self) -> Option<EventRef> {
        self.remove(0)
    }

    /// Takes out the event with this position.
    pub(super) fn take(&mut self, seq: Seq) -> Option<EventRef> {
        let (offset, _) = self.with_offsets().find(|(_, event)| event.seq == seq)?;
        self.remove(offset)
    }

    /// Takes out the event at an offset from [`SendQueue::with_offsets`]. Do not use an index into [`SendQueue::iter`]: it omits vacant entries.
    pub(super) fn remove(&mut self, offset: usize) -> Option<EventRef> {
        let event = self.entries.get_mut(offset)?.event.take();

        // The first entry must never be vacant.
        while self.entries.front().is_some_and(|entry| entry.event.is_none()) {
            self.entries.pop_front();
            self.first_number += 1;
        }
        if self.entries.is_empty() {
            self.drop_index();
        }

        event
    }

    /// Requeues an event that was taken out, in log order. If the queue holds its group's later events back in
    /// `followers`, it waits with them for [`SendQueue::advance_group`].
    pub(super) fn put_back(&mut self, event: EventRef) {
        let group_followers =
            self.followers.as_mut().and_then(|followers| followers.get_mut(&self.grouping.hash(&event)));

        match group_followers {
            Some(followers) => {
                let offset = followers.partition_point(|follower| follower.seq < event.seq);
                followers.insert(offset, event);
            }
            None => self.insert_sorted(event),
        }
    }

    /// Inserts an event in log order. Entries are numbered consecutively, and the index of groups refers to those
    /// numbers.
    fn insert_sorted(&mut self, event: EventRef) {
        let offset = self.entries.partition_point(|entry| entry.seq <= event.seq);
        self.entries.insert(offset, QueuedEvent { seq: event.seq, event: Some(event), previous_in_group: NO_ENTRY });

        if offset == 0 {
            // The other entries keep their numbers, so the index stays valid if it excludes the new entry.
            self.indexed_numbers.start = self.indexed_numbers.start.max(self.first_number);
            self.first_number -= 1;
        } else {
            self.drop_index();
        }
    }

    /// Takes out the events with this group hash, in order. If the queue holds all but a group's first event back in
    /// `followers`, that first one must have been taken out before.
    pub(super) fn take_group(&mut self, group_hash: u64) -> Vec<EventRef> {
        if let Some(followers) = &mut self.followers {
            return followers.get_mut(&group_hash).map_or_default(std::mem::take).into();
        }

        self.update_index();
        let mut offsets = Vec::new();
        let mut entry_number = self.last_number_by_hash.remove(&group_hash).unwrap_or(NO_ENTRY);
        // The links lead backwards, and end below the indexed range: at `NO_ENTRY`, or at an entry that has left.
        while entry_number >= self.indexed_numbers.start {
            let offset = self.offset_of(entry_number);
            offsets.push(offset);
            entry_number = self.entries[offset].previous_in_group;
        }

        // Events that were put back at the front are not in the index.
        let unindexed_offsets = 0..self.offset_of(self.indexed_numbers.start);
        let is_in_group = |offset: &usize| {
            self.entries[*offset].event.as_ref().is_some_and(|event| self.grouping.hash(event) == group_hash)
        };
        offsets.extend(unindexed_offsets.rev().filter(is_in_group));

        // From the back, because a removal at the front changes the offsets.
        let mut events: Vec<EventRef> = offsets.into_iter().filter_map(|offset| self.remove(offset)).collect();
        events.reverse();
        events
    }

    /// Trims removed entries from the index, and links each newly appended entry to the previous one of its group.
    fn update_index(&mut self) {
        self.indexed_numbers.start = self.indexed_numbers.start.max(self.first_number);
        if self.indexed_numbers.is_empty() {
            self.drop_index();
        } else if self.last_number_by_hash.len() > 2 * self.entries.len() {
            // Over half of the hashes are stale by now, which amortises the scan.
            self.last_number_by_hash.retain(|_, entry_number| *entry_number >= self.indexed_numbers.start);
        }

        let first_unindexed_offset = self.offset_of(self.indexed_numbers.end);
        for entry in self.entries.range_mut(first_unindexed_offset..) {
            if let Some(event) = &entry.event {
                let entry_number = self.indexed_numbers.end;
                let previous_number = self.last_number_by_hash.insert(self.grouping.hash(event), entry_number);
                entry.previous_in_group = previous_number.unwrap_or(NO_ENTRY);
            }
            self.indexed_numbers.end += 1;
        }
    }

    fn drop_index(&mut self) {
        self.indexed_numbers = self.first_number..self.first_number;
        self.last_number_by_hash = HashMap::new();
    }

    fn offset_of(&self, entry_number: i64) -> usize {
        usize::try_from(entry_number - self.first_number).unwrap_or(0)
    }
}

impl Index<usize> for SendQueue {
    type Output = EventRef;

    fn index(&self, offset: usize) -> &EventRef {
        self.entries[offset].event.as_ref().unwrap_or_else(|| unreachable!("offsets come from `with_offsets`"))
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
                        prop_assert_eq!(seqs(&queue.take_group(hash)), seqs(&line));
                    }
                }
                prop_assert_eq!(queue.iter().map(|event| event.seq).collect::<Vec<_>>(), seqs(&list));
                prop_assert_eq!(queue.front().map(|event| event.seq), list.first().map(|event| event.seq));
            }
        }
    }
}
