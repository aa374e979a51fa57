//! The decisions about leases, for every store: who gets a lane, and which heartbeats a holder accepts as its own.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use litepost_core::Split;

use crate::StoreError;
use crate::lanes::{Acquire, Beat, Lease, Wish};

/// What this process has written last of the pulses of its lanes: the token, and the beat. Two beats when a commit failed and
/// may have been made all the same.
#[derive(Clone, Debug, Default)]
pub struct Shown(HashMap<(Arc<str>, u32), (i64, i64, i64)>);

impl Shown {
    /// The beats that the row of a lease may have.
    pub fn of(&self, lease: &Lease) -> (i64, i64) {
        match self.0.get(&(Arc::clone(&lease.destination), lease.lane)) {
            Some(&(token, from, to)) if token == lease.token => (from, to),
            // Granted through another connection.
            _ => (i64::MIN, i64::MAX),
        }
    }

    /// The row has that beat.
    pub fn set(&mut self, lease: &Lease, beat: i64) {
        self.0.insert((Arc::clone(&lease.destination), lease.lane), (lease.token, beat, beat));
    }

    /// The row has the beat that it had, or the one of `others`, which could not be committed for certain.
    pub fn doubt(&mut self, others: Self) {
        for (lane, (token, _, to)) in others.0 {
            let from = self.0.get(&lane).filter(|known| known.0 == token).map_or(i64::MIN, |known| known.1);
            self.0.insert(lane, (token, from, to));
        }
    }
}

/// The row of a lane as far as leases are concerned.
#[derive(Clone, Debug)]
pub struct LeaseRow {
    /// The holder's identity; `None` if the lane is free.
    pub owner: Option<String>,
    /// Where the holder runs.
    pub holder: Option<String>,
    /// The fencing token.
    pub token: i64,
    /// Grows with each renewal.
    pub beat: i64,
    /// The holder's lease time in milliseconds.
    pub lease_ms: i64,
    /// The destination's lane assignment.
    pub split: Split,
}

/// Who asks for a lane.
#[derive(Clone, Copy, Debug)]
pub struct Asks<'a> {
    /// The identity of the process.
    pub owner: &'a str,
    /// The lane assignment that it has registered.
    pub known: Option<&'a Split>,
    /// A heartbeat that it has seen stop.
    pub observed: Option<&'a Beat>,
}

impl Asks<'_> {
    /// Why the lane cannot be granted now; `None` if it can. `wish` is the open request for it.
    pub fn refusal(
        &self,
        destination: &str,
        row: &LeaseRow,
        wish: Option<Wish>,
        paused: bool,
    ) -> Result<Option<Acquire>, StoreError> {
        // Another relay has changed the lane assignment, so this lane number now covers other events.
        if let Some(asked) = self.known {
            must_be(destination, &row.split, asked)?;
        }
        // The asker's own lane is free for it: it may have given the lane up without being able to say so.
        let is_dead = self.observed.is_some_and(|seen| seen.token == row.token && seen.beat == row.beat);
        if let Some(owner) = row.owner.as_ref().filter(|owner| *owner != self.owner && !is_dead) {
            let (owner, holder) = (owner.clone(), row.holder.clone());
            let beat = Beat { token: row.token, beat: row.beat, lease_ms: row.lease_ms, owner, holder };
            return Ok(Some(Acquire::HeldBy(beat)));
        }
        let wanted = wish.filter(|wish| wish.nonce != self.owner).map(Acquire::WantedBy);
        Ok(wanted.or(paused.then_some(Acquire::Paused)))
    }
}

/// Whether `lane` is the one that the relay with most lanes gives to `me`: its last one, as long as it has two more.
pub fn is_due(owners: &[Option<String>], me: &str, lane: u32) -> bool {
    let mut held: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    for (at, owner) in owners.iter().enumerate() {
        if let Some(owner) = owner.as_deref() {
            let (count, last) = held.entry(owner).or_default();
            (*count, *last) = (*count + 1, at);
        }
    }
    let mine = held.remove(me).map_or(0, |(count, _)| count);
    let richest = held.values().max_by_key(|(count, _)| *count);
    richest.is_some_and(|&(count, last)| count >= mine + 2 && u32::try_from(last) == Ok(lane))
}

/// Fails unless the number of lanes is within the limits.
pub fn check_lanes(split: &Split) -> Result<(), StoreError> {
    if split.lanes == 0 || split.lanes > crate::operations::MAX_LANES {
        return Err(StoreError::BadSetting { setting: "lanes", rule: "between 1 and 1024" });
    }
    Ok(())
}

/// An error unless the destination is split as we think.
pub fn must_be(destination: &str, found: &Split, asked: &Split) -> Result<(), StoreError> {
    let destination = || destination.to_owned();
    if found.lanes != asked.lanes {
        return Err(StoreError::LaneCount { destination: destination(), found: found.lanes, asked: asked.lanes });
    }
    if found.ordering != asked.ordering {
        let (found, asked) = (found.ordering.as_str(), asked.ordering.as_str());
        return Err(StoreError::LaneOrdering { destination: destination(), found, asked });
    }
    if found.priority != asked.priority {
        return Err(StoreError::LanePriority { destination: destination() });
    }
    Ok(())
}
