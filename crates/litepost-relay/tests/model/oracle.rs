//! What the manual promises, derived from the steps alone and compared with what the receivers hold.
//!
//! Invariant: nothing here reads a cursor, a counter or a stored filter.

use std::collections::{BTreeMap, BTreeSet};

use crate::holds::Holds;
use crate::layout::{KEYED, Layout, Presence, RESCUE, is_sql, place};
use crate::plan::{KEYS, Kind, OnReject, Plan};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Written {
    pub(crate) topic: usize,
    pub(crate) key: usize,
    pub(crate) kind: Kind,
    /// False if it was rolled back, is a duplicate, or was cancelled at once.
    pub(crate) exists: bool,
}

/// Who must receive an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Holder {
    Destination(usize),
    /// It was given up by a SQL destination: one of those applies it, or it is reported.
    AnySql,
    /// Anybody receives it, or it is reported.
    Anybody,
}

#[derive(Clone, Debug)]
struct Claim {
    event: usize,
    holder: Holder,
    /// The places of its earlier holders. Any of them may have received it before it was handed over.
    earlier: BTreeSet<usize>,
    /// False while the holder's filter may not be in effect yet.
    is_firm: bool,
}

/// What can be seen from outside.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    /// By place.
    pub(crate) received: Vec<Vec<usize>>,
    /// The places and events of the dead letters that are open, and [`Oracle::given_up`].
    pub(crate) dead: BTreeSet<(usize, usize)>,
    /// The places and events that `where` shows as scheduled.
    pub(crate) scheduled: BTreeSet<(usize, usize)>,
    pub(crate) unrouted: BTreeSet<usize>,
}

impl Seen {
    fn has(&self, place: usize, event: usize) -> bool {
        self.received[place].contains(&event)
            || self.dead.contains(&(place, event))
            || self.scheduled.contains(&(place, event))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Oracle {
    pub(crate) events: Vec<Written>,
    claims: Vec<Claim>,
    /// The events before this one are in the log. PostgreSQL moves them there when a relay runs.
    in_log: usize,
    /// The places and events that were dead letters at some time. Their replays come after later events.
    pub(crate) ever_dead: BTreeSet<(usize, usize)>,
    /// The places and events that an operator has discarded, passed over or accepted as lost.
    pub(crate) given_up: BTreeSet<(usize, usize)>,
    /// Whether the outbox was adopted or fast-forwarded.
    pub(crate) has_new_epoch: bool,
    /// The places and topics that were configured together at some time.
    offered: BTreeSet<(usize, usize)>,
    /// Places that were asked not to keep order.
    pub(crate) unordered: BTreeSet<usize>,
    /// Places where two topics of a key need not be in order: they had a priority or an order by topic, gained a topic,
    /// or have two destinations.
    pub(crate) by_topic: BTreeSet<usize>,
    /// Whether something has happened that lets a destination without a ledger receive an event again.
    pub(crate) may_repeat: bool,
    /// Whether a failover has lost delivery state.
    pub(crate) may_stop: bool,
    pub(crate) holds: Holds,
}

impl Oracle {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self { holds: Holds::new(plan.on_reject == OnReject::Hold), ..Self::default() }
    }

    /// An operator's command may have released the destination's held keys.
    pub(crate) fn release(&mut self, slot: usize) {
        self.holds.release(place(slot), self.events.len());
    }

    pub(crate) fn has_offered(&self, slot: usize, topic: usize) -> bool {
        self.offered.contains(&(place(slot), topic))
    }

    /// Events with the same result keep their order at the place. `None` if the event has no order there.
    pub(crate) fn line(&self, place: usize, event: usize) -> Option<(usize, Option<usize>)> {
        let Written { topic, key, .. } = self.events[event];
        let is_unordered = self.unordered.contains(&place) || (place == KEYED && key == KEYS);
        (!is_unordered).then_some((key, (key == KEYS || self.by_topic.contains(&place)).then_some(topic)))
    }

    pub(crate) fn write(&mut self, layout: &Layout, topic: usize, key: usize, kind: Kind) {
        let is_duplicate = kind == Kind::Duplicate && self.events.iter().any(|e| (e.topic, e.kind) == (topic, kind));
        let (event, exists) = (self.events.len(), kind != Kind::RolledBack && !is_duplicate);
        self.events.push(Written { topic, key, kind, exists });
        let takers = || layout.0.iter().enumerate().filter(|(_, taker)| taker.takes(topic));
        // It may be from before the start of every destination.
        let is_started = layout.0.iter().any(|d| d.presence == Presence::Configured && d.has_started(event));
        if !exists || !is_started {
            return;
        }
        self.claims.push(Claim { event, holder: Holder::Anybody, earlier: BTreeSet::new(), is_firm: true });
        for (slot, taker) in takers().filter(|(_, taker)| taker.has_started(event)) {
            let (holder, is_firm) = (Holder::Destination(slot), taker.confirmed.contains(&topic));
            self.claims.push(Claim { event, holder, earlier: BTreeSet::new(), is_firm });
        }
    }

    /// The event is owed to nobody any more.
    pub(crate) fn cancel(&mut self, event: usize) {
        self.claims.retain(|claim| claim.event != event);
    }

    /// The destination need not receive the events so far that `chosen` picks.
    pub(crate) fn waive(&mut self, slot: usize, chosen: impl Fn(usize, &Written) -> bool) {
        let events = self.events.iter().enumerate().filter(|(number, event)| chosen(*number, event));
        self.given_up.extend(events.map(|(number, _)| (place(slot), number)));
    }

    /// The destination has been given the topic. It is owed the events of that topic that no destination was ever given,
    /// or with `gets_all`, every one.
    pub(crate) fn gain(&mut self, layout: &Layout, slot: usize, topic: usize, gets_all: bool) {
        let is_first = gets_all || self.offered.iter().all(|(_, offered)| *offered != topic);
        self.holds.gain(topic, None);
        self.offered.insert((place(slot), topic));
        if !self.events.is_empty() || slot != place(slot) {
            self.by_topic.insert(place(slot));
        }
        let is_owed = |claim: &&Claim| {
            is_first && self.events[claim.event].topic == topic && layout.0[slot].has_started(claim.event)
        };
        let owed: BTreeSet<usize> = self.claims.iter().filter(is_owed).map(|claim| claim.event).collect();
        let holder = Holder::Destination(slot);
        self.claims.extend(owed.into_iter().map(|event| Claim {
            event,
            holder,
            earlier: BTreeSet::new(),
            is_firm: false,
        }));
    }

    /// The destination no longer takes the topic. `heir` gained it in the same change.
    pub(crate) fn give_up(&mut self, layout: &Layout, slot: usize, topic: usize, heir: Option<usize>) {
        for claim in &mut self.claims {
            if claim.holder == Holder::Destination(slot) && self.events[claim.event].topic == topic {
                claim.earlier.insert(place(slot));
                let inherits = |heir: &usize| is_sql(*heir) == is_sql(slot) && layout.0[*heir].has_started(claim.event);
                claim.holder = match heir.filter(inherits) {
                    _ if !claim.is_firm => Holder::Anybody,
                    Some(heir) => Holder::Destination(heir),
                    None if is_sql(slot) && claim.event < self.in_log => Holder::AnySql,
                    None => Holder::Anybody,
                };
            }
        }
    }

    /// A destination is forgotten before its heir is known to have taken over.
    pub(crate) fn forget_early(&mut self, slot: usize) {
        for claim in self.claims.iter_mut().filter(|claim| claim.earlier.contains(&place(slot))) {
            claim.holder = Holder::Anybody;
        }
    }

    /// The configuration is in effect.
    pub(crate) fn confirm(&mut self) {
        self.in_log = self.events.len();
        for claim in &mut self.claims {
            claim.is_firm = true;
        }
    }

    fn is_met(claim: &Claim, seen: &Seen) -> bool {
        let has = |place: usize| seen.has(place, claim.event);
        let is_reported = seen.unrouted.contains(&claim.event);
        claim.earlier.iter().copied().any(has)
            || match claim.holder {
                Holder::Destination(slot) => has(place(slot)),
                Holder::AnySql => is_reported || (0..RESCUE).any(|place| is_sql(place) && has(place)),
                Holder::Anybody => is_reported || (0..RESCUE).any(has),
            }
    }

    /// Each event has reached its required destinations, or is reported. `only` restricts that to one destination.
    pub(crate) fn check_claims(&self, seen: &Seen, only: Option<usize>) {
        for claim in
            self.claims.iter().filter(|claim| only.is_none_or(|slot| claim.holder == Holder::Destination(slot)))
        {
            let event = self.events[claim.event];
            // A replay may still be pending at an earlier holder.
            let is_replayed =
                only.is_some() && claim.earlier.iter().any(|at| self.ever_dead.contains(&(*at, claim.event)));
            assert!(is_replayed || Self::is_met(claim, seen), "lost: {claim:?} {event:?} {seen:?}");
        }
    }

    /// The destination that was added last has every event that nobody else has.
    pub(crate) fn check_rescue(&self, seen: &Seen) {
        for Claim { event, .. } in &self.claims {
            assert!((0..=RESCUE).any(|place| seen.has(place, *event)), "reported, but not kept: {event} {seen:?}");
        }
    }

    /// Nothing arrived that should not have, or twice, or out of order.
    pub(crate) fn check_arrivals(&self, received: &[Vec<usize>]) {
        for (place, received) in received.iter().enumerate() {
            let (mut arrived, mut newest) = (BTreeSet::new(), BTreeMap::new());
            for &number in received {
                let event = self.events[number];
                // A replay is delivered after later events.
                let is_replay = self.ever_dead.contains(&(place, number));
                let is_expected =
                    event.exists && event.kind != Kind::Later && self.offered.contains(&(place, event.topic));
                assert!(is_expected, "unexpected: {number} {event:?} at {place}");
                if !arrived.insert(number) {
                    assert!(self.may_repeat && !is_sql(place), "repeated: {number} at {place}: {received:?}");
                    continue;
                }
                let Some(line) = self.line(place, number).filter(|_| event.kind != Kind::Soon && !is_replay) else {
                    continue;
                };
                let before = newest.insert(line, number);
                assert!(before < Some(number), "reordered: {number} after {before:?} at {place}: {received:?}");
            }
        }
    }
}
