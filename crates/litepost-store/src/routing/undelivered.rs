//! Records the settled events that a destination may not have received, and that have no dead letter to show it.
//!
//! The positions are ranges in `litepost_meta`, so every format has them. They are stored under the destination's state name,
//! which a rename keeps.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use litepost_core::{Seq, SeqRanges};

use super::ranges::{common, up_to};
use super::{BAD_SETTING, StoredState};
use crate::lineage::state_name;
use crate::meta;
use crate::{Store, StoreError};

// Names from earlier releases.
#[doc(no_inline)]
pub use self::UndeliveredReason as Undelivered;

/// The positions that share one setting for purged events, which bounds its size.
const POSITIONS_PER_SETTING: i64 = 1_024;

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

    fn setting(self, state_name: &str, seq: Seq) -> String {
        match self {
            Self::Purged => meta::purged(state_name, seq.0 / POSITIONS_PER_SETTING),
            Self::FastForwarded => meta::fast_forwarded(state_name),
            Self::PossiblyLost => meta::possibly_lost(state_name),
        }
    }
}

fn read(store: &dyn StoredState, setting: &str) -> Result<SeqRanges, StoreError> {
    SeqRanges::parse(&store.setting(setting)?.unwrap_or_default()).ok_or(BAD_SETTING)
}

/// What is recorded for the event at `seq`.
pub fn find(store: &dyn StoredState, state_name: &str, seq: Seq) -> Result<Option<UndeliveredReason>, StoreError> {
    for why in UndeliveredReason::ALL {
        if read(store, &why.setting(state_name, seq))?.contains(seq) {
            return Ok(Some(why));
        }
    }
    Ok(None)
}

/// The last event of `destination` that is recorded as possibly lost.
pub fn last_possibly_lost(store: &dyn StoredState, destination: &str) -> Result<Option<Seq>, StoreError> {
    let setting = UndeliveredReason::PossiblyLost.setting(&state_name(store, destination)?, Seq::ZERO);
    Ok(read(store, &setting)?.as_slice().last().map(|range| range.1))
}

/// Records `events`.
pub fn record(
    store: &dyn StoredState,
    state_name: &str,
    why: UndeliveredReason,
    events: RangeInclusive<Seq>,
) -> Result<(), StoreError> {
    if events.is_empty() {
        return Ok(());
    }
    let setting = why.setting(state_name, *events.start());
    let mut ranges = read(store, &setting)?;
    ranges.insert_range(*events.start(), *events.end());
    store.save_setting(&setting, &ranges.to_text(usize::MAX))
}

/// Records those of `skipped` that `from` did not deliver. `to` has taken their table over, and skips what `from` has settled.
pub fn inherit(store: &dyn Store, from: &str, to: &str, skipped: &[Seq]) -> Result<(), StoreError> {
    let (Some(first), Some(last)) = (skipped.iter().min(), skipped.iter().max()) else { return Ok(()) };
    let routes = store.stored_state()?;
    let (name, mut settings, mut found) = (state_name(&*routes, from)?, BTreeMap::new(), Vec::new());
    for (&seq, why) in skipped.iter().flat_map(|seq| UndeliveredReason::ALL.map(|why| (seq, why))) {
        let setting = why.setting(&name, seq);
        if !settings.contains_key(&setting) {
            settings.insert(setting.clone(), read(&*routes, &setting)?);
        }
        found.extend(settings[&setting].contains(seq).then_some((seq, why)));
    }
    let mut dead: BTreeSet<Seq> = routes.dead_positions(Some(from), first.prev(), *last)?.into_iter().collect();
    drop(routes);
    // A held event that was appended again belongs to `from`, like a replay.
    dead.extend(store.read(|state| state.decisions(from))?.replayed);
    found.extend(skipped.iter().filter(|seq| dead.contains(seq)).map(|seq| (*seq, UndeliveredReason::Purged)));
    if found.is_empty() {
        return Ok(());
    }
    let routes = store.writable_stored_state()?;
    let (tx, name) = (routes.begin_write("recording skipped dead letters")?, state_name(&*routes, to)?);
    found.into_iter().try_for_each(|(seq, why)| record(&*routes, &name, why, seq..=seq))?;
    tx.commit()
}

/// Deletes the records from `first` on, because those events will be read again.
pub fn clear(store: &dyn StoredState, state_name: &str, first: Seq) -> Result<(), StoreError> {
    crate::left_out::clear(store, state_name, first)?;
    let later = UndeliveredReason::Purged.setting(state_name, Seq(first.0.saturating_add(POSITIONS_PER_SETTING)));
    let end = meta::after_purged(state_name);
    while store.has_settings(&later, &end)? {
        store.delete_settings(&later, &end)?;
    }
    for setting in UndeliveredReason::ALL.map(|why| why.setting(state_name, first)) {
        let kept = common(&read(store, &setting)?, &up_to(first.prev()));
        if kept.is_empty() {
            store.delete_setting(&setting)?;
        } else {
            store.save_setting(&setting, &kept.to_text(usize::MAX))?;
        }
    }
    Ok(())
}
