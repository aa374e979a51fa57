//! What `on_dead = "hold"` promises: no event overtakes a dead letter of its key until an operator allows it.

use std::collections::BTreeSet;

use crate::layout::RESCUE;
use crate::oracle::Oracle;
use crate::plan::Kind;

#[derive(Debug, Default)]
pub(crate) struct Holds {
    is_enabled: bool,
    /// By place: dead letters of the events before this one may have been released.
    released: [usize; RESCUE + 1],
    /// The old place, the new place and the topic of each move to a place that never had the topic.
    moves: Vec<(usize, usize, usize)>,
    /// The places and dead letters that are pending again. Like any event, one becomes unrouted if its topic is dropped.
    pub(crate) put_back: BTreeSet<(usize, usize)>,
    /// The places and dead letters that were skipped, or that later events had passed already. They hold nothing.
    pub(crate) skipped: BTreeSet<(usize, usize)>,
    /// The places and topics that were dropped at some time.
    pub(crate) dropped: BTreeSet<(usize, usize)>,
}

impl Holds {
    pub(crate) fn new(is_enabled: bool) -> Self {
        Self { is_enabled, ..Self::default() }
    }

    /// An operator has done something that may release a key at the place, after this many events.
    pub(crate) fn release(&mut self, place: usize, written: usize) {
        self.released[place] = written;
    }

    /// A destination has gained the topic. `moved` has the two places if it takes the topic over.
    pub(crate) fn gain(&mut self, topic: usize, moved: Option<(usize, usize)>) {
        self.moves.retain(|(.., other)| *other != topic);
        self.moves.extend(moved.map(|(from, to)| (from, to, topic)));
    }

    pub(crate) fn check(&self, oracle: &Oracle, received: &[Vec<usize>]) {
        let is_ordered = |event: usize| !matches!(oracle.events[event].kind, Kind::Soon | Kind::Later | Kind::Expiring);
        for &(from, dead) in oracle.ever_dead.difference(&self.skipped).filter(|_| self.is_enabled) {
            let Some(line) = oracle.line(from, dead).filter(|_| is_ordered(dead) && dead >= self.released[from]) else {
                continue;
            };
            let first_after = |place: usize, follows: &dyn Fn(usize) -> bool| {
                let before = received[place].iter().copied().take_while(|event| *event != dead);
                before.filter(|event| *event > dead && is_ordered(*event)).find(|event| follows(*event))
            };
            let own = oracle.events[dead];
            let is_dropped = self.put_back.contains(&(from, dead)) && self.dropped.contains(&(from, own.topic));
            let overtaker = first_after(from, &|event| {
                oracle.line(from, event) == Some(line) && (!is_dropped || oracle.events[event].topic == own.topic)
            });
            assert!(overtaker.is_none(), "overtaken: the dead letter {dead} by {overtaker:?} at {from}: {received:?}");
            for &(_, to, topic) in self.moves.iter().filter(|(at, _, topic)| (*at, *topic) == (from, own.topic)) {
                let is_settled = received[from].contains(&dead) || oracle.ever_dead.contains(&(to, dead));
                let follows = |event: usize| (oracle.events[event].topic, oracle.events[event].key) == (topic, own.key);
                let overtaker = first_after(to, &follows).filter(|_| !is_settled && oracle.line(to, dead).is_some());
                assert!(
                    overtaker.is_none(),
                    "overtaken: the dead letter {dead} by {overtaker:?} at {to}: {received:?}"
                );
            }
        }
    }
}
