//! Counts the situations that schedules reach.

use std::collections::BTreeMap;

/// What schedules have reached: a simulator that never crashes while a line is released proves nothing about it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Marks(BTreeMap<&'static str, u64>);

const INTERESTING: &[&str] = &[
    "crash",
    "power cut",
    "power cut lost a settlement",
    "lease lost",
    "late effect",
    "reply lost after the effect",
    "rejected",
    "dead letter",
    "expired",
    "scheduled",
    "released",
    "restart with blocked lines",
    "outage",
    "fenced",
    "cut fetch",
    "held",
    "clock set",
    "settled above the cursor",
    "skipped",
    "paused",
    "handed over",
    "asked again",
    "set aside",
    "moved out of the window",
    "sent beside an unsynced decision",
    "power cut beside an unsynced decision",
];

impl Marks {
    pub(crate) fn hit(&mut self, mark: &'static str) {
        *self.0.entry(mark).or_default() += 1;
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (mark, count) in &other.0 {
            *self.0.entry(mark).or_default() += count;
        }
    }

    pub(crate) fn missing(&self) -> Vec<&'static str> {
        INTERESTING.iter().copied().filter(|mark| !self.0.contains_key(mark)).collect()
    }
}
