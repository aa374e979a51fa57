//! Records the events that a destination's `where` has left out, so that none of them is reported as delivered.
//!
//! The record is a bitmap in `litepost_meta`, under the destination's state name. It is split into pages, which are deleted once the log
//! is pruned past them. Invariant: an event is recorded before it is settled, and before a destination's watermark passes it.

use std::collections::{BTreeMap, BTreeSet};

use litepost_core::Seq;

use crate::StoreError;
use crate::StoredState;
use crate::lanes::Lease;
use crate::lineage::state_name;
use crate::meta;

// Names from earlier releases.
#[doc(no_inline)]
pub use self::WhereVerdict as Verdict;

/// The positions in one page. Each hexadecimal digit has four, the lowest in its lowest bit.
const PAGE_POSITIONS: i64 = 2_048;

const DAMAGED: StoreError = StoreError::BadSetting { setting: "the record of left-out events", rule: "hexadecimal" };

/// What `where` has decided about an event.
#[derive(Clone, Copy, Debug)]
pub struct WhereVerdict {
    /// The event.
    pub seq: Seq,
    /// False if it is sent.
    pub is_left_out: bool,
}

struct LeftOutBitmap<'a> {
    store: &'a dyn StoredState,
    state_name: &'a str,
}

impl LeftOutBitmap<'_> {
    fn setting(&self, page: i64) -> String {
        meta::left_out(self.state_name, page)
    }

    fn first_page_setting(&self) -> String {
        meta::left_out_from(self.state_name)
    }

    /// The first page that is still kept; `None` if no event was ever left out.
    fn first_page(&self) -> Result<Option<i64>, StoreError> {
        self.store.setting(&self.first_page_setting())?.map(|text| text.parse().map_err(|_| DAMAGED)).transpose()
    }

    fn read(&self, page: i64) -> Result<Vec<u32>, StoreError> {
        let text = self.store.setting(&self.setting(page))?.unwrap_or_default();
        text.chars().map(|digit| digit.to_digit(16).ok_or(DAMAGED)).collect()
    }

    fn write(&self, page: i64, digits: &[u32]) -> Result<(), StoreError> {
        let text: String = digits.iter().filter_map(|digit| char::from_digit(*digit, 16)).collect();
        self.store.save_setting(&self.setting(page), &text)
    }

    /// The pages that `verdicts` change, with their new digits, and by how much the number of left-out events changes.
    fn changes(&self, verdicts: &[WhereVerdict]) -> Result<(BTreeMap<i64, Vec<u32>>, i64), StoreError> {
        let stored = self.pages(verdicts.iter().map(|verdict| verdict.seq))?;
        let (mut pages, mut added) = (stored.clone(), 0);
        for &WhereVerdict { seq, is_left_out } in verdicts {
            let (digits, (digit, bit)) = (pages.entry(page_of(seq)).or_default(), place_of(seq));
            if is_set(digits, seq) != is_left_out {
                digits.resize(digits.len().max(digit + 1), 0);
                digits[digit] ^= bit;
                added += if is_left_out { 1 } else { -1 };
            }
        }
        pages.retain(|page, digits| stored[page] != *digits);
        Ok((pages, added))
    }

    fn pages(&self, events: impl Iterator<Item = Seq>) -> Result<BTreeMap<i64, Vec<u32>>, StoreError> {
        let pages: BTreeSet<i64> = events.map(page_of).collect();
        pages.into_iter().map(|page| Ok((page, self.read(page)?))).collect()
    }

    fn delete(&self, pages: std::ops::Range<i64>) -> Result<(), StoreError> {
        let (from, to) = (self.setting(pages.start), self.setting(pages.end));
        while self.store.has_settings(&from, &to)? {
            self.store.delete_settings(&from, &to)?;
        }
        Ok(())
    }
}

fn page_of(seq: Seq) -> i64 {
    seq.0 / PAGE_POSITIONS
}

/// The digit of a position within its page, and its bit.
fn place_of(seq: Seq) -> (usize, u32) {
    let offset = usize::try_from(seq.0 % PAGE_POSITIONS).unwrap_or(0);
    (offset / 4, 1 << (offset % 4))
}

fn is_set(digits: &[u32], seq: Seq) -> bool {
    let (digit, bit) = place_of(seq);
    digits.get(digit).is_some_and(|digit| digit & bit != 0)
}

/// Stores each event's last verdict, unless the lease is lost.
pub fn record(store: &dyn StoredState, lease: &Lease, verdicts: &[WhereVerdict]) -> Result<(), StoreError> {
    let bitmap = LeftOutBitmap { store, state_name: &state_name(store, &lease.destination)? };
    if bitmap.changes(verdicts)?.0.is_empty() {
        return Ok(());
    }
    let tx = store.begin_write("recording events that were left out")?;
    let held = (&*lease.destination, lease.lane, lease.token);
    if !store.lane_positions()?.iter().any(|at| (&*at.destination, at.lane, at.token) == held) {
        return Ok(());
    }
    let first_page = store.oldest_position()?.map_or(0, page_of);
    if bitmap.first_page()? < Some(first_page) {
        bitmap.delete(0..first_page)?;
        store.save_setting(&bitmap.first_page_setting(), &first_page.to_string())?;
    }
    // Read again under the lock, because the lanes share the pages.
    let (pages, added) = bitmap.changes(verdicts)?;
    pages.into_iter().try_for_each(|(page, digits)| bitmap.write(page, &digits))?;
    // A withdrawn verdict may be from a release that kept no total.
    let total = total(store, bitmap.state_name)?.saturating_add(added).max(0);
    store.save_setting(&meta::left_out_total(bitmap.state_name), &total.to_string())?;
    tx.commit()
}

/// How many events the destination has left out. Like those that it has delivered, they count again after a rewind.
pub(crate) fn total(store: &dyn StoredState, state_name: &str) -> Result<i64, StoreError> {
    Ok(store.setting(&meta::left_out_total(state_name))?.and_then(|text| text.parse().ok()).unwrap_or(0))
}

pub(crate) fn forget_total(store: &dyn StoredState, state_name: &str) -> Result<(), StoreError> {
    store.delete_setting(&meta::left_out_total(state_name))
}

/// Those of `events` that are recorded; `None` if the destination has never left one out.
pub fn among(store: &dyn StoredState, state_name: &str, events: &[Seq]) -> Result<Option<Vec<Seq>>, StoreError> {
    let bitmap = LeftOutBitmap { store, state_name };
    let pages = bitmap.pages(events.iter().copied())?;
    let recorded = events.iter().copied().filter(|seq| is_set(&pages[&page_of(*seq)], *seq));
    Ok(bitmap.first_page()?.map(|_| recorded.collect()))
}

/// Whether the settled event at `seq` was left out; `None` if that is no longer known.
pub(crate) fn contains(store: &dyn StoredState, state_name: &str, seq: Seq) -> Result<Option<bool>, StoreError> {
    let bitmap = LeftOutBitmap { store, state_name };
    let Some(first_page) = bitmap.first_page()? else { return Ok(Some(false)) };
    let is_set = is_set(&bitmap.read(page_of(seq))?, seq);
    Ok((is_set || page_of(seq) >= first_page).then_some(is_set))
}

/// Deletes the record from `first` on, because those events will be read again.
pub(crate) fn clear(store: &dyn StoredState, state_name: &str, first: Seq) -> Result<(), StoreError> {
    let (bitmap, page, (digit, bit)) = (LeftOutBitmap { store, state_name }, page_of(first), place_of(first));
    let mut digits = bitmap.read(page)?;
    bitmap.delete(page..page_of(Seq(i64::MAX)))?;
    if first <= Seq(1) {
        return store.delete_setting(&bitmap.first_page_setting());
    }
    digits.truncate(digit + 1);
    if let Some(last) = digits.get_mut(digit) {
        *last &= bit - 1;
    }
    if digits.is_empty() { Ok(()) } else { bitmap.write(page, &digits) }
}
