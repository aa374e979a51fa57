//! Ordering: which events must be sent in sequence, and which lane they belong to.
//!
//! An *ordering group* ([`OrderingGroup`]) is a sequence of events that must be delivered in order. A *lane* is a fixed
//! partition of those groups, and the unit that a relay leases. The hash that assigns groups to lanes is part of the
//! storage format: it must never change, so it is implemented here (FNV-1a, 64 bit) and pinned by test vectors.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Event, Seq, TopicFilter};

/// What order a destination keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Ordering {
    /// One ordering group per topic: no event overtakes a failed event of its topic.
    Strict,
    /// One ordering group per key; events without a key form one group per topic.
    #[default]
    Key,
    /// Events are not ordered.
    None,
}

impl Ordering {
    /// The word stored in the database, and in the configuration.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Strict => "strict",
            Self::Key => "key",
            Self::None => "none",
        }
    }

    /// Reads the word stored in the database.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        [Self::Strict, Self::Key, Self::None].into_iter().find(|ordering| ordering.as_str() == word)
    }
}

/// The kind of an [`OrderingGroup`], as stored in `litepost_blocked.line_kind`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OrderingGroupKind {
    /// All events with this key.
    Key,
    /// All events of this topic (under `key` ordering: those without a key).
    Topic,
    /// One event by itself; the name is its `seq`.
    Event,
}

impl OrderingGroupKind {
    /// The word stored in the database.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Topic => "topic",
            Self::Event => "event",
        }
    }

    /// Reads the word stored in the database.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        match word {
            "key" => Some(Self::Key),
            "topic" => Some(Self::Topic),
            "event" => Some(Self::Event),
            _ => None,
        }
    }
}

/// A sequence of events that must be sent in order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OrderingGroup {
    /// Whether `name` is a key, a topic or a position.
    pub kind: OrderingGroupKind,
    /// The key, the topic, or the seq in decimal.
    pub name: Box<str>,
}

impl OrderingGroup {
    /// The ordering group that consists of one event.
    #[must_use]
    pub fn event(seq: Seq) -> Self {
        Self { kind: OrderingGroupKind::Event, name: seq.to_string().into_boxed_str() }
    }

    /// The ordering group of `event` under `ordering`.
    ///
    /// A scheduled event (`deliver_after`) is a group of its own: it has its own delivery time, so it neither waits for
    /// other events of its key nor blocks them.
    #[must_use]
    pub fn of(event: &Event, ordering: Ordering) -> Self {
        let (kind, name) = Self::parts(event, ordering);
        match kind {
            OrderingGroupKind::Event => Self::event(event.seq),
            _ => Self { kind, name: name.into() },
        }
    }

    /// The ordering group in which `event` would be blocked: a keyless event's own if `blocked` has it, or else [`OrderingGroup::of`].
    #[doc(hidden)]
    #[must_use]
    pub fn among<T>(blocked: &BTreeMap<Self, T>, event: &Event, ordering: Ordering) -> Self {
        let own = event.key.is_none().then(|| Self::event(event.seq)).filter(|own| blocked.contains_key(own));
        own.unwrap_or_else(|| Self::of(event, ordering))
    }

    /// The hash that assigns the group to a lane. It equals [`line_hash`] of each of its events.
    #[must_use]
    pub fn hash(&self) -> u64 {
        match self.kind {
            OrderingGroupKind::Event => fnv1a(&self.name.parse::<i64>().unwrap_or(0).to_be_bytes()),
            OrderingGroupKind::Topic | OrderingGroupKind::Key => fnv1a(self.name.as_bytes()),
        }
    }

    /// As [`OrderingGroup::of`], but borrowed, so that the hot path compares and hashes without allocating. The name is empty
    /// for [`OrderingGroupKind::Event`].
    #[must_use]
    pub fn parts(event: &Event, ordering: Ordering) -> (OrderingGroupKind, &str) {
        match (ordering, &event.key) {
            _ if event.deliver_after.is_some() => (OrderingGroupKind::Event, ""),
            (Ordering::None, _) => (OrderingGroupKind::Event, ""),
            (Ordering::Strict, _) | (Ordering::Key, None) => (OrderingGroupKind::Topic, &event.topic),
            (Ordering::Key, Some(key)) => (OrderingGroupKind::Key, key),
        }
    }
}

impl fmt::Display for OrderingGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?}", self.kind.as_str(), self.name)
    }
}

/// A partition of a destination's ordering groups: lane `index` of `count`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Lane {
    /// The lane's number, from 0.
    pub index: u32,
    /// The number of lanes; at least 1.
    pub count: u32,
}

impl Lane {
    /// The only lane of a destination that has one.
    pub const ONLY: Self = Self { index: 0, count: 1 };

    /// Whether `event` belongs to this lane under `ordering`, with `priority` topics.
    #[must_use]
    pub fn owns(self, event: &Event, ordering: Ordering, priority: &TopicFilter) -> bool {
        self.count <= 1 || index_of(event, self.count, ordering, priority) == self.index
    }
}

/// Events go to lanes by the hash of their ordering group, modulo the number of lanes. Events of `priority` topics get
/// the last lane to themselves and the others share the rest, so a backlog of other events does not delay them. Order
/// is then kept only within a lane: among a key's priority events, and among its other events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaneAssignment {
    /// The number of lanes, including the priority lane.
    pub lanes: u32,
    /// How events form ordering groups.
    pub ordering: Ordering,
    /// The topics of the priority lane. If the filter is empty, there is no such lane.
    pub priority: TopicFilter,
}

impl LaneAssignment {
    /// Which lane `event` belongs to.
    #[must_use]
    pub fn lane_of(&self, event: &Event) -> u32 {
        index_of(event, self.lanes, self.ordering, &self.priority)
    }

    /// The lane of the priority topics, if there are any.
    #[must_use]
    pub fn priority_lane(&self) -> Option<u32> {
        (!self.priority.is_empty()).then(|| self.lanes.saturating_sub(1))
    }

    /// The lane of an ordering group outside the priority lane.
    #[must_use]
    pub fn shared_lane_of(&self, line: &OrderingGroup) -> u32 {
        share(line.hash(), self.lanes.saturating_sub(u32::from(!self.priority.is_empty())))
    }
}

impl From<u32> for LaneAssignment {
    /// With an order by key, and no priorities.
    fn from(lanes: u32) -> Self {
        Self { lanes, ordering: Ordering::Key, priority: TopicFilter::default() }
    }
}

fn index_of(event: &Event, lanes: u32, ordering: Ordering, priority: &TopicFilter) -> u32 {
    if priority.is_empty() {
        return share(line_hash(event, ordering), lanes);
    }
    let last = lanes.saturating_sub(1);
    if priority.matches(&event.topic) { last } else { share(line_hash(event, ordering), last) }
}

fn share(hash: u64, lanes: u32) -> u32 {
    u32::try_from(hash % u64::from(lanes.max(1))).unwrap_or(0)
}

/// The stable hash that assigns an event's ordering group to a lane and to a slot within it.
#[must_use]
pub fn line_hash(event: &Event, ordering: Ordering) -> u64 {
    let (kind, name) = OrderingGroup::parts(event, ordering);
    match kind {
        // Spread by position: consecutive events go to different lanes.
        OrderingGroupKind::Event => position_hash(event.seq),
        OrderingGroupKind::Topic | OrderingGroupKind::Key => fnv1a(name.as_bytes()),
    }
}

/// The stable hash of a key, whatever the ordering.
#[must_use]
pub fn key_hash(key: &str) -> u64 {
    fnv1a(key.as_bytes())
}

/// The hash of the ordering group that consists of one event.
pub(crate) fn position_hash(seq: Seq) -> u64 {
    fnv1a(&seq.0.to_be_bytes())
}

/// FNV-1a, 64 bit (Fowler, Noll, Vo; draft-eastlake-fnv).
#[doc(hidden)]
#[must_use]
pub fn fnv1a(bytes: &[u8]) -> u64 {
    const OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0000_0100_0000_01b3;
    bytes.iter().fold(OFFSET, |hash, &byte| (hash ^ u64::from(byte)).wrapping_mul(PRIME))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Published FNV-1a vectors: the lane assignment of existing outboxes must never change.
    #[test]
    fn the_lane_hash_is_pinned() {
        assert_eq!(fnv1a(b""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv1a(b"a"), 0xaf63_dc4c_8601_ec8c);
        assert_eq!(fnv1a(b"foobar"), 0x8594_4171_f739_67e8);
        assert_eq!(
            [b"a", b"b", b"c"].map(|key| (share(fnv1a(key), 3), share(fnv1a(key), 7))),
            [(1, 5), (1, 0), (0, 4)]
        );
    }

    #[test]
    fn a_line_hashes_as_its_events_do() {
        let mut event = Event::new(Seq(7), "id", "orders", "{}");
        for key in [None, Some("501".into())] {
            event.key = key;
            for ordering in [Ordering::Strict, Ordering::Key, Ordering::None] {
                assert_eq!(OrderingGroup::of(&event, ordering).hash(), line_hash(&event, ordering));
            }
        }
    }

    #[test]
    fn priority_topics_have_the_last_lane_for_themselves() {
        let mut event = Event::new(Seq(7), "id", "orders", "{}");
        let plain = LaneAssignment::from(3);
        let split = LaneAssignment { lanes: 4, priority: TopicFilter::parse(["alarms.*"]).unwrap(), ..3.into() };
        assert_eq!((plain.priority_lane(), split.priority_lane()), (None, Some(3)));
        for key in (0..50).map(|n| format!("k{n}")) {
            event.key = Some(key.into());
            event.topic = "orders".into();
            assert_eq!(split.lane_of(&event), plain.lane_of(&event), "the others are where they would be without");
            for split in [&split, &plain] {
                assert_eq!(split.shared_lane_of(&OrderingGroup::of(&event, Ordering::Key)), plain.lane_of(&event));
            }
            event.topic = "alarms.fire".into();
            assert_eq!(split.lane_of(&event), 3);
            let owners = (0..4).filter(|&index| Lane { index, count: 4 }.owns(&event, Ordering::Key, &split.priority));
            assert_eq!(owners.collect::<Vec<_>>(), [3]);
        }
        event.deliver_after = Some(crate::Millis(1));
        assert_eq!(split.lane_of(&event), 3, "a scheduled one, too");
    }

    #[test]
    fn a_scheduled_event_stands_alone_and_a_keyless_one_stands_in_its_topic() {
        let mut event = Event::new(Seq(7), "id", "orders", "{}");
        assert_eq!(OrderingGroup::of(&event, Ordering::Key).to_string(), "topic \"orders\"");
        event.key = Some("501".into());
        assert_eq!(OrderingGroup::of(&event, Ordering::Key).to_string(), "key \"501\"");
        assert_eq!(OrderingGroup::of(&event, Ordering::Strict).to_string(), "topic \"orders\"");
        assert_eq!(OrderingGroup::of(&event, Ordering::None).to_string(), "event \"7\"");
        event.deliver_after = Some(crate::Millis(1));
        assert_eq!(OrderingGroup::of(&event, Ordering::Strict).to_string(), "event \"7\"");
    }
}
