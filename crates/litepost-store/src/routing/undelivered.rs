//! Records the settled events that a destination may not have received, and that have no dead letter to show it.
//!
//! The positions are ranges in `litepost_meta`, so every format has them. They are stored under the destination's state name,
//! which a rename keeps.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use litepost_core::{Seq, SeqRanges};

use super::ranges::{intersection, up_to};
use super::{BAD_SETTING, StoredState};
use crate::lineage::state_name;
use crate::meta;
use crate::{Store, StoreError};

/// The positions that share one setting for purged events, which bounds its size.
const POSITIONS_PER_SETTING: i64 = 1_024;
const NO_RANGE_LIMIT: usize = usize::MAX;

/// Why a settled event does not count as delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UndeliveredReason {
    /// It became a dead letter, which was purged or belongs to the previous destination of its table. Recorded one event at a time.
    Purged,
    /// A fast-forward passed it.
    FastForwarded,
    /// The destination confirmed it, and then lost data. A ledger's position does not show which retried events it still has.
    PossiblyLost,
}

impl UndeliveredReason {
    const ALL: [Self; 3] = [Self::Purged, Self::FastForwarded, Self::PossiblyLost];

    /// The setting that records this reason for the event at `seq`.
    fn setting_name(self, state_name: &str, seq: Seq) -> String {
        match self {
            Self::Purged => meta::purged(state_name, seq.0 / POSITIONS_PER_SETTING),
            Self::FastForwarded => meta::fast_forwarded(state_name),
            Self::PossiblyLost => meta::possibly_lost(state_name),
        }
    }
}

fn read_ranges(store: &dyn StoredState, setting_name: &str) -> Result<SeqRanges, StoreError> {
    SeqRanges::parse(&store.setting(setting_name)?.unwrap_or_default()).ok_or(BAD_SETTING)
}

/// The reason that is recorded for the event at `seq`, if any.
pub fn find(store: &dyn StoredState, state_name: &str, seq: Seq) -> Result<Option<UndeliveredReason>, StoreError> {
    for reason in UndeliveredReason::ALL {
        if read_ranges(store, &reason.setting_name(state_name, seq))?.contains(seq) {
            return Ok(Some(reason));
        }
    }
    Ok(None)
}

/// The last event of `destination` that is recorded as possibly lost.
pub fn last_possibly_lost(store: &dyn StoredState, destination: &str) -> Result<Option<Seq>, StoreError> {
    let setting_name = UndeliveredReason::PossiblyLost.setting_name(&state_name(store, destination)?, Seq::ZERO);
    Ok(read_ranges(store, &setting_name)?.as_slice().last().map(|&(_, last_seq)| last_seq))
}

/// Records that the events at `seqs` do not count as delivered. Purged events must be recorded one at a time, because
/// their setting depends on their position.
pub fn record(
    store: &dyn StoredState,
    state_name: &str,
    reason: UndeliveredReason,
    seqs: RangeInclusive<Seq>,
) -> Result<(), StoreError> {
    if seqs.is_empty() {
        return Ok(());
    }

    let setting_name = reason.setting_name(state_name, *seqs.start());
    let mut ranges = read_ranges(store, &setting_name)?;
    ranges.insert_range(*seqs.start(), *seqs.end());
    store.save_setting(&setting_name, &ranges.to_text(NO_RANGE_LIMIT))
}

/// Records for `successor` those of `skipped_seqs` that `predecessor` did not deliver. The successor has taken their
/// table over, and skips the events that its predecessor has settled.
pub fn inherit(store: &dyn Store, predecessor: &str, successor: &str, skipped_seqs: &[Seq]) -> Result<(), StoreError> {
    let (Some(first_seq), Some(last_seq)) = (skipped_seqs.iter().min(), skipped_seqs.iter().max()) else {
        return Ok(());
    };

    let reader = store.stored_state()?;
    let predecessor_state_name = state_name(&*reader, predecessor)?;
    let mut ranges_by_setting = BTreeMap::new();
    let mut undelivered_events = Vec::new();
    for &seq in skipped_seqs {
        for reason in UndeliveredReason::ALL {
            let setting_name = reason.setting_name(&predecessor_state_name, seq);
            if !ranges_by_setting.contains_key(&setting_name) {
                ranges_by_setting.insert(setting_name.clone(), read_ranges(&*reader, &setting_name)?);
            }
            if ranges_by_setting[&setting_name].contains(seq) {
                undelivered_events.push((seq, reason));
            }
        }
    }

    let mut dead_seqs: BTreeSet<Seq> =
        reader.dead_positions(Some(predecessor), first_seq.prev(), *last_seq)?.into_iter().collect();
    drop(reader);
    // An event that a replay has appended again counts as a dead letter: its copy goes only to the predecessor.
    dead_seqs.extend(store.read(|snapshot| snapshot.decisions(predecessor))?.replayed);

    // `Purged` also stands for a dead letter that stays with the predecessor.
    let skipped_dead_seqs = skipped_seqs.iter().filter(|seq| dead_seqs.contains(seq));
    undelivered_events.extend(skipped_dead_seqs.map(|seq| (*seq, UndeliveredReason::Purged)));
    if undelivered_events.is_empty() {
        return Ok(());
    }

    let writer = store.writable_stored_state()?;
    let tx = writer.begin_write("recording skipped dead letters")?;
    let successor_state_name = state_name(&*writer, successor)?;
    for (seq, reason) in undelivered_events {
        record(&*writer, &successor_state_name, reason, seq..=seq)?;
    }
    tx.commit()
}

/// Deletes the records of undelivered and left-out events from `first_seq` on, because those will be read again.
pub fn clear(store: &dyn StoredState, state_name: &str, first_seq: Seq) -> Result<(), StoreError> {
    crate::left_out::clear(store, state_name, first_seq)?;

    // Purged events have one setting per block of positions. The blocks after that of `first_seq` are deleted whole.
    let seq_in_next_block = Seq(first_seq.0.saturating_add(POSITIONS_PER_SETTING));
    let start_name = UndeliveredReason::Purged.setting_name(state_name, seq_in_next_block);
    let end_name = meta::after_purged(state_name);
    // Each call deletes a limited number.
    while store.has_settings(&start_name, &end_name)? {
        store.delete_settings(&start_name, &end_name)?;
    }

    for setting_name in UndeliveredReason::ALL.map(|reason| reason.setting_name(state_name, first_seq)) {
        let recorded_seqs = read_ranges(store, &setting_name)?;
        let kept_seqs = intersection(&recorded_seqs, &up_to(first_seq.prev()));
        if kept_seqs.is_empty() {
            store.delete_setting(&setting_name)?;
        } else {
            store.save_setting(&setting_name, &kept_seqs.to_text(NO_RANGE_LIMIT))?;
        }
    }
    Ok(())
}
