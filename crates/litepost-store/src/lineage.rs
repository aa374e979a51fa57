//! What an outbox records about its adoptions and failovers, so that a ledger that was written before one can be judged.
//!
//! A term is the time that an outbox spends on one running server. Each has its own range of fencing tokens. Invariant: up to a
//! fork's `head`, the log holds the same events as the log of that term did.

mod names;
mod signature;

use std::collections::BTreeMap;
use std::ops::Range;

use litepost_core::{Millis, Seq};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use self::names::{FormerName, LedgerWatermark, NameTakeover};
pub(crate) use self::names::{forget_names, record_rename, was_name_of_other};
pub use self::signature::{AdoptionSignature, UnknownEpochs};
use crate::admin::KeyFilter;
use crate::ledger::EpochCarryover;
use crate::meta;
use crate::routing;
use crate::snapshot::{Cursor, Snapshot};
use crate::{LaneError, StoredState};
use crate::{StoreError, clock};

/// Older forks are forgotten.
const FORKS_MAX: usize = 16;

/// The fencing tokens of one term. Tokens stay below 2^53, which Redis scripts and JSON readers need.
const TOKENS_PER_TERM: i64 = 1 << 20;

const BAD_SETTING: StoreError = StoreError::BadState { table: "litepost_meta", column: "value" };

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
    /// The position that all lanes of the destination had passed.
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
    /// The progress that the destination confirmed in an earlier epoch.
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
    /// Reads the outbox's history for `destination`.
    pub fn read(store: &dyn StoredState, destination: &str) -> Result<Self, StoreError> {
        let state_name = state_name(store, destination)?;

        let to_epoch_end = |AdoptionRecord { epoch, head, at: adopted_at, branch, mut destinations }| {
            let (generation, lanes) = destinations.remove(&state_name).unzip();
            EpochEnd { epoch, head, at: Millis(adopted_at), branch, generation, lanes: lanes.unwrap_or_default() }
        };
        let to_repair_record = |(head, repaired_at, cursors): (i64, i64, BTreeMap<String, i64>)| RepairRecord {
            head,
            at: Millis(repaired_at),
            cursor: cursors.get(destination).copied().unwrap_or(0),
        };
        // The time under the outbox's first id (origin) is described as an epoch 0 with no recorded lanes.
        let to_first_origin = |(origin, head, replaced_at)| {
            let epoch_end =
                EpochEnd { epoch: 0, head, at: Millis(replaced_at), branch: 0, generation: Some(0), lanes: Vec::new() };
            (origin, epoch_end)
        };

        let adoptions: Vec<AdoptionRecord> = read_json_setting(store, meta::ADOPTIONS)?;
        let epoch_ends: Vec<EpochEnd> = adoptions.into_iter().map(to_epoch_end).collect();
        let latest_end = epoch_ends.last();
        let earlier_dead_seqs =
            latest_end.map(|end| store.dead_positions(Some(destination), Seq::ZERO, Seq(end.head))).transpose()?;

        Ok(Self {
            adopted: latest_end.and_then(|end| Some((end.generation?, Seq(end.head)))),
            first_dead: earlier_dead_seqs.into_iter().flatten().min(),
            ends: epoch_ends,
            forks: read_json_setting(store, meta::FORKS)?,
            filter_changed_at: routing::last_filter_change(store, destination)?,
            carried_over: EpochCarryover::read(store, &state_name)?,
            idle_before_upgrade: read_json_setting(store, meta::IDLE_BEFORE_UPGRADE)
                .map(|(start_ms, end_ms)| start_ms..end_ms)?,
            recoveries: read_json_setting(store, &meta::recoveries(&state_name))?,
            takeover: NameTakeover::read(store, destination)?,
            first_origin: read_json_setting::<Option<_>>(store, meta::FIRST_ORIGIN)?.map(to_first_origin),
            // Only the relay knows whether the outbox is a file, and sets this afterwards.
            is_local: false,
            former_names: names::former_names(store, destination)?,
            repair: read_json_setting::<Option<_>>(store, meta::REPAIR)?.map(to_repair_record),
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

    /// The recorded end of `term` in `epoch`.
    #[must_use]
    pub fn fork(&self, epoch: i64, term: i64) -> Option<&TermFork> {
        self.forks.iter().find(|fork| (fork.epoch, fork.term) == (epoch, term))
    }
}

/// Whether the server was restarted or replaced since the epoch began.
pub fn has_failed_over(store: &dyn StoredState) -> Result<bool, StoreError> {
    let lineage = OutboxLineage { forks: read_json_setting(store, meta::FORKS)?, ..OutboxLineage::default() };
    let epoch = read_json_setting(store, meta::EPOCH)?;
    Ok(lineage.failed_over_in(epoch))
}

/// The number of the present term, which is the time that the outbox spends on one running server.
pub fn term(store: &dyn StoredState) -> Result<i64, StoreError> {
    read_json_setting(store, meta::FIRST_TOKEN).map(term_of)
}

/// The latest epoch in which a destination's records have contradicted the outbox, or 0. The next adoption must pass it.
pub fn disputed_epoch(store: &dyn StoredState) -> Result<i64, StoreError> {
    read_json_setting(store, meta::DISPUTED_EPOCH)
}

/// A lane's stop, if an adoption ends it.
#[must_use]
pub fn dispute_of(lane: &Cursor) -> Option<LaneError> {
    lane.error().filter(|error| error.stop.as_ref().is_some_and(|stop| stop.reason.ends_with_adoption()))
}

/// Raises [`disputed_epoch`] to `epoch`.
pub fn record_dispute(store: &dyn StoredState, epoch: i64) -> Result<(), StoreError> {
    if disputed_epoch(store)? >= epoch {
        return Ok(());
    }

    let tx = store.begin_write("recording a disputed epoch")?;
    // Another writer may have raised it since the check above.
    let latest_epoch = disputed_epoch(store)?.max(epoch);
    save_json_setting(store, meta::DISPUTED_EPOCH, &latest_epoch)?;
    tx.commit()
}

/// Records where the log and each lane were at the end of the previous epoch. Called when the next one has begun.
pub fn record_adoption(store: &dyn StoredState, snapshot: &dyn Snapshot, was_copy: bool) -> Result<(), StoreError> {
    let mut cursors = snapshot.cursors()?;
    cursors.sort_by_key(|cursor| cursor.lane);

    let mut destinations = BTreeMap::new();
    for cursor in cursors {
        // This is before the cursor if the lane has blocked events.
        let settled_through = settled(snapshot, &cursor)?;
        let confirmed_watermark = cursor.reached;
        // The state name survives a rename of the destination.
        let state_name = state_name(store, &cursor.destination)?;
        let (_, lane_ends) = destinations.entry(state_name).or_insert((cursor.generation, Vec::new()));
        lane_ends.push(LaneEnd {
            settled: settled_through.0,
            reached: confirmed_watermark.0,
            saved_at: Some(cursor.updated_at.0),
            cursor: Some(cursor.acked.0),
            token: Some(cursor.token),
        });
    }

    let ended_epoch = read_json_setting::<i64>(store, meta::EPOCH)? - 1;
    let head = store.newest_position()?.0;
    let mut adoptions: Vec<AdoptionRecord> = read_json_setting(store, meta::ADOPTIONS)?;
    let adopted_at = clock::wall().0;
    // A copy's original may stay in use, so the copy begins a new branch of the history, identified by the time.
    let branch = if was_copy { adopted_at } else { adoptions.last().map_or(ended_epoch, |adoption| adoption.branch) };

    adoptions.push(AdoptionRecord { epoch: ended_epoch, head, at: adopted_at, branch, destinations });
    save_json_setting(store, meta::ADOPTIONS, &adoptions)
}

/// The position up to which no event of the cursor's lane is pending.
pub fn settled(snapshot: &dyn Snapshot, cursor: &Cursor) -> Result<Seq, StoreError> {
    let keys_of_lane = KeyFilter::of(&cursor.destination).in_lane(cursor.lane);
    let first_blocked_seq = snapshot.key_totals(&keys_of_lane)?.first;
    Ok(first_blocked_seq.map_or(cursor.acked, |seq| seq.prev().min(cursor.acked)))
}

/// Records that the present term (the outbox's time on one running server) has ended with the log at `head`, and
/// returns the first fencing token of the next one. The intake must have been sequenced since.
///
/// The outbox may have lost the tokens that were issued last, or whole terms, so the next term is numbered by the clock.
pub fn end_term(store: &dyn StoredState, head: Seq, is_failover: bool) -> Result<i64, StoreError> {
    let lanes = store.lane_positions()?;
    let recorded_term = term(store)?;
    let ended_term = lanes.iter().map(|lane| term_of(lane.token)).fold(recorded_term, i64::max);

    let mut forks: Vec<TermFork> = read_json_setting(store, meta::FORKS)?;
    let head_with_intake = store.newest_position()?.0;
    let epoch = read_json_setting(store, meta::EPOCH)?;
    forks.push(TermFork { epoch, term: ended_term, head: head.0, with_intake: head_with_intake, is_failover });
    let newest_forks = &forks[forks.len().saturating_sub(FORKS_MAX)..];
    save_json_setting(store, meta::FORKS, newest_forks)?;

    let now_secs = clock::wall().0 / 1_000;
    let next_term = (ended_term + 1).max(now_secs);
    let first_token = next_term * TOKENS_PER_TERM;
    save_json_setting(store, meta::FIRST_TOKEN, &first_token)?;
    Ok(first_token)
}

/// The name under which a destination's records are stored. A rename does not change it.
pub(crate) fn state_name(store: &dyn StoredState, destination: &str) -> Result<String, StoreError> {
    Ok(store.setting(&meta::state_name(destination))?.unwrap_or_else(|| destination.to_owned()))
}

/// Adds the present time to [`OutboxLineage::recoveries`].
pub(crate) fn record_recovery(store: &dyn StoredState, destination: &str) -> Result<(), StoreError> {
    let setting_name = meta::recoveries(&state_name(store, destination)?);
    let mut recovery_times: Vec<i64> = read_json_setting(store, &setting_name)?;
    recovery_times.push(clock::wall().0);
    save_json_setting(store, &setting_name, &recovery_times)
}

/// Records when a destination's first cursor in this outbox was made.
pub fn record_registration(store: &dyn StoredState, destination: &str, now: Millis) -> Result<(), StoreError> {
    save_json_setting(store, &meta::registered_at(&state_name(store, destination)?), &now.0)
}

/// When the destination's first cursor in this outbox was made; `None` if it is not registered. Earlier versions did
/// not record that, so a destination of theirs gets a later time: the oldest update of its cursors.
pub fn registered_at(store: &dyn crate::Store, destination: &str) -> Result<Option<Millis>, StoreError> {
    let all_cursors = store.read(|snapshot| snapshot.cursors())?;
    let cursors = all_cursors.into_iter().filter(|cursor| cursor.destination == destination);
    let Some(oldest_update) = cursors.map(|cursor| cursor.updated_at).min() else { return Ok(None) };

    let state = store.stored_state()?;
    let setting_name = meta::registered_at(&state_name(&*state, destination)?);
    let recorded_time: Option<i64> = read_json_setting(&*state, &setting_name)?;
    Ok(Some(recorded_time.map_or(oldest_update, Millis)))
}

/// Reads a setting that holds JSON. Returns the type's default if it is not set.
pub(crate) fn read_json_setting<T: DeserializeOwned + Default>(
    store: &dyn StoredState,
    name: &str,
) -> Result<T, StoreError> {
    store.setting(name)?.map_or_else(|| Ok(T::default()), |json| serde_json::from_str(&json).map_err(|_| BAD_SETTING))
}

/// Saves a setting as JSON.
pub(crate) fn save_json_setting(
    store: &dyn StoredState,
    name: &str,
    value: &(impl Serialize + ?Sized),
) -> Result<(), StoreError> {
    store.save_setting(name, &serde_json::to_string(value).map_err(|_| BAD_SETTING)?)
}
