//! What an outbox records about its adoptions and failovers, so that a ledger that was written before one can be judged.
//!
//! A term is the time that an outbox spends on one running server. Each has its own range of fencing tokens. Invariant: up to a
//! fork's `head`, the log holds the same events as the log of that term did.

mod names;
mod signature;

use std::collections::BTreeMap;
use std::ops::Range;

use litepost_core::{DeliveryStop, Millis, Seq};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use self::names::{FormerName, LedgerWatermark, NameTakeover};
pub(crate) use self::names::{forget_names, record_rename, was_name_of_other};
pub use self::signature::{AdoptionSignature, UnknownEpochs};
use crate::StoredState;
use crate::admin::KeyFilter;
use crate::ledger::EpochCarryover;
use crate::meta;
use crate::routing;
use crate::snapshot::{Cursor, Snapshot};
use crate::{StoreError, clock};

// Names from earlier releases.
#[doc(no_inline)]
pub use self::{
    AdoptionSignature as Signature, LedgerWatermark as Watermark, NameTakeover as Takeover, OutboxLineage as Lineage,
    RepairRecord as Repair, TermFork as Fork,
};

/// Older forks are forgotten.
const FORKS_MAX: usize = 16;

/// The fencing tokens of one term. Tokens stay below 2^53, which Redis scripts and JSON readers need.
const TOKENS_PER_TERM: i64 = 1 << 20;

const UNREADABLE: StoreError = StoreError::BadState { table: "litepost_meta", column: "value" };

/// The term in which a fencing token was issued.
#[must_use]
pub const fn term_of(token: i64) -> i64 {
    token / TOKENS_PER_TERM
}

/// The end of a term. Its server may have had further events, whose positions are used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TermFork {
    /// The epoch at that time.
    pub epoch: i64,
    /// The term that ended.
    pub term: i64,
    /// Where the log ended.
    pub head: i64,
    /// Where it ended with the events of the intake, which the former server may have delivered at other positions.
    pub with_intake: i64,
    /// True if the outbox stayed at its address. The original of a clone may still be in use.
    pub is_failover: bool,
}

/// The state when an epoch ended.
#[derive(Debug, Serialize, Deserialize)]
struct AdoptionRecord {
    epoch: i64,
    head: i64,
    at: i64,
    #[serde(default)]
    branch: i64,
    /// The lane assignment and the lanes of each destination, by its state name.
    destinations: BTreeMap<String, (i64, Vec<LaneEnd>)>,
}

/// How far a lane was when an epoch ended.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct LaneEnd {
    /// No event up to here was pending.
    pub settled: i64,
    /// The watermark that its destination had confirmed.
    pub reached: i64,
    /// When its cursor was last saved.
    pub saved_at: Option<i64>,
    /// Its cursor. Releases up to 0.1.2 recorded neither this nor the token.
    pub cursor: Option<i64>,
    /// Its fencing token.
    pub token: Option<i64>,
}

/// The end of an epoch, as far as one destination is concerned.
#[derive(Clone, Debug)]
pub struct EpochEnd {
    /// The epoch that ended.
    pub epoch: i64,
    /// Where the log ended.
    pub head: i64,
    /// When the next one began.
    pub at: Millis,
    /// Changes when a copy is adopted, whose original may stay in use.
    pub branch: i64,
    /// The destination's lane assignment; `None` if it was not registered.
    pub generation: Option<i64>,
    /// Its lanes, in order.
    pub lanes: Vec<LaneEnd>,
}

/// A repair after which the outbox does not know all of its ledger rows: it has lost its origin or its earlier lane assignments.
#[derive(Clone, Copy, Debug)]
pub struct RepairRecord {
    /// Where the log ended.
    pub head: i64,
    /// When that was.
    pub at: Millis,
    /// What all lanes of the destination had passed.
    pub cursor: i64,
}

/// The history of an outbox, as far as one destination is concerned.
#[derive(Clone, Debug, Default)]
pub struct OutboxLineage {
    /// The destination's lane assignment and the end of the log when the epoch began; `None` if it was not registered then.
    pub adopted: Option<(i64, Seq)>,
    /// Oldest first.
    pub ends: Vec<EpochEnd>,
    /// The position of its first dead letter among the events of earlier epochs.
    pub first_dead: Option<Seq>,
    /// Oldest first.
    pub forks: Vec<TermFork>,
    /// Where the log ended when the destination's filter last changed. An older copy of the outbox may owe the destination
    /// events up to here that the present filter skips.
    pub filter_changed_at: Seq,
    /// What the destination confirmed in an earlier epoch.
    pub carried_over: Option<EpochCarryover>,
    /// From the end of the last lease of an earlier version to the first lease of this one, in milliseconds. No relay of this
    /// outbox delivered then, so a ledger that moved in that time knows a history which the outbox has lost.
    pub idle_before_upgrade: Range<i64>,
    /// The last repair that lost track of ledger rows.
    pub repair: Option<RepairRecord>,
    /// When an operator recovered or accepted a loss of the destination's data, in milliseconds, oldest first.
    pub recoveries: Vec<i64>,
    /// The destination's earlier names, newest first.
    pub former_names: Vec<FormerName>,
    /// Set if it was renamed to a name that was in use before.
    pub takeover: Option<NameTakeover>,
    /// The origin that the outbox had before it derived one from its first event, and the state then. If it is a backup from before
    /// its first relay, a release up to 0.1.2 may have delivered those events under that origin.
    pub first_origin: Option<(String, EpochEnd)>,
    /// Whether the outbox is a file, which has no failover. The relay sets it.
    pub is_local: bool,
}

impl OutboxLineage {
    /// Reads it for `destination`.
    pub fn read(store: &dyn StoredState, destination: &str) -> Result<Self, StoreError> {
        let name = state_name(store, destination)?;
        let end = |AdoptionRecord { epoch, head, at, branch, mut destinations }| {
            let (generation, lanes) = destinations.remove(&name).unzip();
            EpochEnd { epoch, head, at: Millis(at), branch, generation, lanes: lanes.unwrap_or_default() }
        };
        let repair = |(head, at, cursors): (i64, i64, BTreeMap<String, i64>)| RepairRecord {
            head,
            at: Millis(at),
            cursor: cursors.get(destination).copied().unwrap_or(0),
        };
        let ends: Vec<EpochEnd> = read::<Vec<AdoptionRecord>>(store, meta::ADOPTIONS)?.into_iter().map(end).collect();
        let dead = ends.last().map(|end| store.dead_positions(Some(destination), Seq::ZERO, Seq(end.head)));
        Ok(Self {
            adopted: ends.last().and_then(|end| Some((end.generation?, Seq(end.head)))),
            first_dead: dead.transpose()?.into_iter().flatten().min(),
            ends,
            forks: read(store, meta::FORKS)?,
            filter_changed_at: routing::last_change(store, destination)?,
            carried_over: EpochCarryover::read(store, &name)?,
            idle_before_upgrade: read(store, meta::IDLE_BEFORE_UPGRADE).map(|(from, to)| from..to)?,
            recoveries: read(store, &meta::recoveries(&name))?,
            takeover: NameTakeover::read(store, destination)?,
            first_origin: read::<Option<_>>(store, meta::FIRST_ORIGIN)?.map(|(origin, head, at)| {
                (origin, EpochEnd { epoch: 0, head, at: Millis(at), branch: 0, generation: Some(0), lanes: Vec::new() })
            }),
            is_local: false,
            former_names: names::former(store, destination)?,
            repair: read::<Option<_>>(store, meta::REPAIR)?.map(repair),
        })
    }

    /// The first recorded end from `epoch` on. The latest one stands in for an epoch that only another copy has reached.
    #[must_use]
    pub fn end_of(&self, epoch: i64) -> Option<&EpochEnd> {
        self.ends.iter().find(|end| end.epoch >= epoch).or(self.ends.last())
    }

    /// Whether the server was restarted or replaced during `epoch`, and that is the outbox's latest fork.
    #[must_use]
    pub fn failed_over_in(&self, epoch: i64) -> bool {
        self.forks.last().is_some_and(|fork| fork.epoch == epoch && fork.is_failover)
    }

    /// Whether a copy was adopted at the end of `epoch` or later. Such an adoption names its branch by its time.
    #[must_use]
    pub fn is_copy_since(&self, epoch: i64) -> bool {
        self.ends.iter().any(|end| end.epoch >= epoch && end.branch == end.at.0)
    }

    /// The end of that term.
    #[must_use]
    pub fn fork(&self, epoch: i64, term: i64) -> Option<&TermFork> {
        self.forks.iter().find(|fork| (fork.epoch, fork.term) == (epoch, term))
    }
}

/// Whether the server was restarted or replaced since the epoch began.
pub fn has_failed_over(store: &dyn StoredState) -> Result<bool, StoreError> {
    Ok(OutboxLineage { forks: read(store, meta::FORKS)?, ..OutboxLineage::default() }
        .failed_over_in(read(store, meta::EPOCH)?))
}

/// The present term.
pub fn term(store: &dyn StoredState) -> Result<i64, StoreError> {
    read(store, meta::FIRST_TOKEN).map(term_of)
}

/// The latest epoch in which a destination's records have contradicted the outbox, or 0. The next adoption must pass it.
pub fn disputed_epoch(store: &dyn StoredState) -> Result<i64, StoreError> {
    read(store, meta::DISPUTED_EPOCH)
}

/// A lane's stop, if an adoption ends it.
#[must_use]
pub fn dispute_of(lane: &Cursor) -> Option<DeliveryStop<'_>> {
    lane.stop().filter(|stop| stop.reason.ends_with_adoption())
}

/// Raises [`disputed_epoch`] to `epoch`.
pub fn record_dispute(store: &dyn StoredState, epoch: i64) -> Result<(), StoreError> {
    if disputed_epoch(store)? >= epoch {
        return Ok(());
    }
    let tx = store.begin_write("recording a disputed epoch")?;
    save(store, meta::DISPUTED_EPOCH, &disputed_epoch(store)?.max(epoch))?;
    tx.commit()
}

/// Records what the outbox knew at the end of the previous epoch. Called when the next one has begun.
pub fn record_adoption(store: &dyn StoredState, state: &dyn Snapshot, was_copy: bool) -> Result<(), StoreError> {
    let (mut lanes, mut destinations) = (state.cursors()?, BTreeMap::new());
    lanes.sort_by_key(|lane| lane.lane);
    for lane in lanes {
        let settled = settled(state, &lane)?;
        let name = state_name(store, &lane.destination)?;
        let (_, ends) = destinations.entry(name).or_insert((lane.generation, Vec::new()));
        ends.push(LaneEnd {
            settled: settled.0,
            reached: lane.reached.0,
            saved_at: Some(lane.updated_at.0),
            cursor: Some(lane.acked.0),
            token: Some(lane.token),
        });
    }
    let (epoch, head) = (read::<i64>(store, meta::EPOCH)? - 1, store.newest_position()?.0);
    let mut adoptions: Vec<AdoptionRecord> = read(store, meta::ADOPTIONS)?;
    let at = clock::wall().0;
    let branch = if was_copy { at } else { adoptions.last().map_or(epoch, |last| last.branch) };
    adoptions.push(AdoptionRecord { epoch, head, at, branch, destinations });
    save(store, meta::ADOPTIONS, &adoptions)
}

/// The position up to which no event of `lane` is pending.
pub fn settled(state: &dyn Snapshot, lane: &Cursor) -> Result<Seq, StoreError> {
    let blocked = state.key_totals(&KeyFilter::of(&lane.destination).in_lane(lane.lane))?.first;
    Ok(blocked.map_or(lane.acked, |first| first.prev().min(lane.acked)))
}

/// Records that the present term has ended with the log at `head`, and returns the first fencing token of the next one. The
/// intake must have been sequenced since.
///
/// The outbox may have lost the tokens that were issued last, or whole terms, so the next term is numbered by the clock.
pub fn end_term(store: &dyn StoredState, head: Seq, is_failover: bool) -> Result<i64, StoreError> {
    let lanes = store.lane_positions()?;
    let term = lanes.iter().map(|at| term_of(at.token)).fold(term(store)?, i64::max);
    let mut forks: Vec<TermFork> = read(store, meta::FORKS)?;
    let with_intake = store.newest_position()?.0;
    forks.push(TermFork { epoch: read(store, meta::EPOCH)?, term, head: head.0, with_intake, is_failover });
    save(store, meta::FORKS, &forks[forks.len().saturating_sub(FORKS_MAX)..])?;
    let first_token = (term + 1).max(clock::wall().0 / 1_000) * TOKENS_PER_TERM;
    save(store, meta::FIRST_TOKEN, &first_token).map(|()| first_token)
}

pub(crate) fn state_name(store: &dyn StoredState, destination: &str) -> Result<String, StoreError> {
    Ok(store.setting(&meta::state_name(destination))?.unwrap_or_else(|| destination.to_owned()))
}

/// Adds the present time to [`OutboxLineage::recoveries`].
pub(crate) fn record_recovery(store: &dyn StoredState, destination: &str) -> Result<(), StoreError> {
    let setting = meta::recoveries(&state_name(store, destination)?);
    let mut times: Vec<i64> = read(store, &setting)?;
    times.push(clock::wall().0);
    save(store, &setting, &times)
}

/// Records when a destination's first cursor in this outbox was made.
pub fn record_registration(store: &dyn StoredState, destination: &str, now: Millis) -> Result<(), StoreError> {
    save(store, &meta::registered_at(&state_name(store, destination)?), &now.0)
}

/// That time, or a later one for a destination of an earlier version; `None` if it is not registered.
pub fn registered_at(store: &dyn crate::Store, destination: &str) -> Result<Option<Millis>, StoreError> {
    let lanes = store.read(|state| state.cursors())?.into_iter().filter(|lane| lane.destination == destination);
    let Some(saved_at) = lanes.map(|lane| lane.updated_at).min() else { return Ok(None) };
    let routes = store.stored_state()?;
    let recorded: Option<i64> = read(&*routes, &meta::registered_at(&state_name(&*routes, destination)?))?;
    Ok(Some(recorded.map_or(saved_at, Millis)))
}

pub(crate) fn read<T: DeserializeOwned + Default>(store: &dyn StoredState, name: &str) -> Result<T, StoreError> {
    store.setting(name)?.map_or_else(|| Ok(T::default()), |json| serde_json::from_str(&json).map_err(|_| UNREADABLE))
}

pub(crate) fn save(store: &dyn StoredState, name: &str, value: &(impl Serialize + ?Sized)) -> Result<(), StoreError> {
    store.save_setting(name, &serde_json::to_string(value).map_err(|_| UNREADABLE)?)
}
