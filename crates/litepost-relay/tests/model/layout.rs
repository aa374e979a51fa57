//! The configuration of a run.
//!
//! Destinations 0 to 2 have no ledger; 1 and 2 answer per event, and 1 orders only events with a key. 3 and 4 are SQL destinations on one database, and 5 is one on another. 6 is added at the
//! end of a run, to receive whatever nobody else has. 7 and 8 have the receiver of 0.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use litepost_core::Ordering;

use crate::plan::{OnReject, Plan, SLOTS, TOPICS};

/// The destination that is added last.
pub(crate) const RESCUE: usize = SLOTS;

/// The sinks that have one receiver.
pub(crate) const SHARING: [usize; 3] = [0, SLOTS + 1, SLOTS + 2];

/// The destination that has `ordering = "keyed"` in place of `key`.
pub(crate) const KEYED: usize = 1;

pub(crate) fn is_sql(slot: usize) -> bool {
    (3..SLOTS).contains(&slot)
}

/// The receiver behind a destination.
pub(crate) fn place(slot: usize) -> usize {
    match slot {
        4 => 3,
        _ if SHARING.contains(&slot) => SHARING[0],
        _ => slot,
    }
}

/// The other destination on the same database.
pub(crate) fn twin(slot: usize) -> Option<usize> {
    matches!(slot, 3 | 4).then(|| 7 - slot)
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Presence {
    #[default]
    Absent,
    Configured,
    Removed,
    Forgotten,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Destination {
    pub(crate) presence: Presence,
    pub(crate) topics: BTreeSet<usize>,
    /// The topics that it has had since the configuration was last known to be in effect.
    pub(crate) confirmed: BTreeSet<usize>,
    /// The number of events that were written when it was first known to be registered.
    pub(crate) registered_at: Option<usize>,
    pub(crate) starts_now: bool,
    pub(crate) extra_lanes: u32,
    pub(crate) ordering: Ordering,
    pub(crate) priority: Option<usize>,
}

impl Destination {
    pub(crate) fn takes(&self, topic: usize) -> bool {
        self.presence == Presence::Configured && self.topics.contains(&topic)
    }

    /// Whether its `start` certainly includes the event.
    pub(crate) fn has_started(&self, event: usize) -> bool {
        !self.starts_now || self.registered_at.is_some_and(|first| event >= first)
    }
}

/// The destinations, and for each the number in its name and how often that name was changed.
#[derive(Clone, Debug)]
pub(crate) struct Layout(pub(crate) [Destination; SLOTS + 3], [(usize, u32); SLOTS + 3]);

impl Layout {
    pub(crate) fn new() -> Self {
        Self(Default::default(), std::array::from_fn(|slot| (slot, 0)))
    }

    pub(crate) fn name(&self, slot: usize) -> String {
        format!("shop.d{}r{}", self.1[slot].0, self.1[slot].1)
    }

    /// The destination with this full name, also after a rename.
    pub(crate) fn slot_of(&self, name: &str) -> usize {
        let number: usize = name["shop.d".len()..][..1].parse().unwrap();
        self.1.iter().position(|name| name.0 == number).unwrap()
    }

    pub(crate) fn rename(&mut self, slot: usize) {
        self.1[slot].1 += 1;
    }

    /// Undoes the last rename, if there was one.
    pub(crate) fn rename_back(&mut self, slot: usize) {
        self.1[slot].1 = self.1[slot].1.saturating_sub(1);
    }

    /// Gives a destination that was never configured the name of a forgotten one that had another receiver.
    pub(crate) fn reuse_name(&mut self, slot: usize) {
        let forgotten = self.with(Presence::Forgotten).into_iter().find(|other| place(*other) != place(slot));
        if let Some(forgotten) = forgotten.filter(|_| self.0[slot].presence == Presence::Absent) {
            self.1.swap(slot, forgotten);
        }
    }

    pub(crate) fn with(&self, presence: Presence) -> Vec<usize> {
        (0..self.0.len()).filter(|slot| self.0[*slot].presence == presence).collect()
    }

    /// Whether the destination can be given the topic without asking for its receiver to get events twice.
    pub(crate) fn may_gain(&self, slot: usize, topic: usize) -> bool {
        let (own, twin) = (&self.0[slot], twin(slot).map(|twin| &self.0[twin]));
        // Without its twin, a new destination on that database is taken for the twin under a new name.
        let is_alone = twin.is_some_and(|twin| matches!(twin.presence, Presence::Removed | Presence::Forgotten));
        let may_join = match own.presence {
            Presence::Configured => true,
            Presence::Absent | Presence::Removed => !is_alone,
            Presence::Forgotten => !is_sql(slot),
        };
        may_join && !self.0.iter().enumerate().any(|(other, taker)| place(other) == place(slot) && taker.takes(topic))
    }

    /// Whether a registered destination remains, and no new one would be taken for this one under a new name.
    pub(crate) fn may_remove(&self, slot: usize) -> bool {
        let others = self.with(Presence::Configured);
        let is_registered = |other: &usize| self.0[*other].registered_at.is_some();
        others.contains(&slot)
            && others.iter().any(|other| *other != slot && is_registered(other))
            && twin(slot).is_none_or(|twin| !others.contains(&twin) || is_registered(&twin))
    }

    /// Destinations without a ledger are files here. The run replaces their connections.
    pub(crate) fn toml(&self, database: &str, plan: &Plan) -> String {
        let retain = if plan.retain { "1h" } else { "0s" };
        let on_dead = if plan.on_reject == OnReject::Hold { "hold" } else { "continue" };
        let mut text = format!("[app.shop]\ndatabase = '{database}'\nretain = '{retain}'\non_dead = '{on_dead}'\n");
        for slot in self.with(Presence::Configured) {
            let destination = &self.0[slot];
            let mut topics: Vec<String> = destination.topics.iter().map(|topic| TOPICS[*topic].into()).collect();
            topics.push(format!("unused{slot}"));
            let (section, kind, list) =
                if is_sql(slot) { ("db", "sqlite", "tables") } else { ("sink", "webhook", "topics") };
            let (start, address) = if plan.continues { ("continue", slot) } else { ("earliest", place(slot)) };
            // Sinks may share a receiver, which files cannot. The model replaces the connection.
            let receiver = if is_sql(slot) {
                format!("path = 'place{address}.db'")
            } else {
                format!("url = 'https://place{address}.invalid'")
            };
            let start = if destination.starts_now { "now" } else { start };
            writeln!(
                text,
                "[app.shop.{section}.{}]\ntype = '{kind}'\n{list} = {topics:?}\nconnection.{receiver}\n\
                 start = '{start}'\nlanes = {}\nordering = '{}'\n{}",
                &self.name(slot)["shop.".len()..],
                1 + destination.extra_lanes,
                if (slot, destination.ordering) == (KEYED, Ordering::Key) {
                    "keyed"
                } else {
                    destination.ordering.as_str()
                },
                destination.priority.map_or_default(|topic| format!("priority = ['{}']", TOPICS[topic]))
            )
            .unwrap();
        }
        text
    }
}
