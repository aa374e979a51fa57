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

/// The positions in one page. Each hexadecimal digit has four, the lowest in its lowest bit.
const POSITIONS_PER_PAGE: i64 = 2_048;

const DAMAGED_RECORD: StoreError =
    StoreError::BadSetting { setting: "the record of left-out events", rule: "hexadecimal" };

/// The decision of `where` about an event.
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
    /// The name of the setting that holds a page of the bitmap.
    fn page_setting(&self, page: i64) -> String {
        meta::left_out(self.state_name, page)
    }

    /// The name of the setting that holds the number of the first page that is still kept.
    fn first_page_setting(&self) -> String {
        meta::left_out_from(self.state_name)
    }

    /// The first page that is still kept; `None` if no event was ever left out.
    fn first_page(&self) -> Result<Option<i64>, StoreError> {
        self.store.setting(&self.first_page_setting())?.map(|text| text.parse().map_err(|_| DAMAGED_RECORD)).transpose()
    }

    /// The values of a page's hexadecimal digits; empty if the page is not stored.
    fn read_page(&self, page: i64) -> Result<Vec<u32>, StoreError> {
        let text = self.store.setting(&self.page_setting(page))?.unwrap_or_default();
        text.chars().map(|digit| digit.to_digit(16).ok_or(DAMAGED_RECORD)).collect()
    }

    /// Stores a page as hexadecimal text.
    fn write_page(&self, page: i64, hex_digits: &[u32]) -> Result<(), StoreError> {
        let text: String = hex_digits.iter().filter_map(|digit| char::from_digit(*digit, 16)).collect();
        self.store.save_setting(&self.page_setting(page), &text)
    }

    /// The pages that `verdicts` change, with their new contents, and the change in the number of left-out events.
    fn plan_changes(&self, verdicts: &[WhereVerdict]) -> Result<(BTreeMap<i64, Vec<u32>>, i64), StoreError> {
        let stored_pages = self.read_pages(verdicts.iter().map(|verdict| verdict.seq))?;

        let mut new_pages = stored_pages.clone();
        let mut count_change = 0;
        for &WhereVerdict { seq, is_left_out } in verdicts {
            let hex_digits = new_pages.entry(page_of(seq)).or_default();
            let (digit_index, bit_mask) = locate_bit(seq);
            if is_bit_set(hex_digits, seq) != is_left_out {
                hex_digits.resize(hex_digits.len().max(digit_index + 1), 0);
                hex_digits[digit_index] ^= bit_mask;
                count_change += if is_left_out { 1 } else { -1 };
            }
        }

        new_pages.retain(|page, hex_digits| stored_pages[page] != *hex_digits);
        Ok((new_pages, count_change))
    }

    /// The digits of each page that covers one of `events`, by page number.
    fn read_pages(&self, events: impl Iterator<Item = Seq>) -> Result<BTreeMap<i64, Vec<u32>>, StoreError> {
        let pages: BTreeSet<i64> = events.map(page_of).collect();
        pages.into_iter().map(|page| Ok((page, self.read_page(page)?))).collect()
    }

    fn delete_pages(&self, pages: std::ops::Range<i64>) -> Result<(), StoreError> {
        let start_name = self.page_setting(pages.start);
        let end_name = self.page_setting(pages.end);

        // Each call deletes only a limited number of settings.
        while self.store.has_settings(&start_name, &end_name)? {
            self.store.delete_settings(&start_name, &end_name)?;
        }
        Ok(())
    }
}

fn page_of(seq: Seq) -> i64 {
    seq.0 / POSITIONS_PER_PAGE
}

/// The index of the hexadecimal digit that holds the bit for `seq` within its page, and the mask of that bit.
fn locate_bit(seq: Seq) -> (usize, u32) {
    let offset = usize::try_from(seq.0 % POSITIONS_PER_PAGE).unwrap_or(0);
    (offset / 4, 1 << (offset % 4))
}

/// Whether the bit for `seq` is set in the digits of its page. Missing digits count as zero.
fn is_bit_set(hex_digits: &[u32], seq: Seq) -> bool {
    let (digit_index, bit_mask) = locate_bit(seq);
    hex_digits.get(digit_index).is_some_and(|digit| digit & bit_mask != 0)
}

/// Records which events the destination's `where` has left out, unless the lease is lost. Each event's last verdict
/// counts.
pub fn record(store: &dyn StoredState, lease: &Lease, verdicts: &[WhereVerdict]) -> Result<(), StoreError> {
    let bitmap = LeftOutBitmap { store, state_name: &state_name(store, &lease.destination)? };
    let (changed_pages, _) = bitmap.plan_changes(verdicts)?;
    if changed_pages.is_empty() {
        return Ok(());
    }

    let tx = store.begin_write("recording events that were left out")?;
    let is_lease_held = store.lane_positions()?.iter().any(|lane| lane.matches_lease(lease));
    if !is_lease_held {
        return Ok(());
    }

    // Pages of pruned events are deleted. A new bitmap has no first page, and gets one here because `None` sorts first.
    let first_unpruned_page = store.oldest_position()?.map_or(0, page_of);
    if bitmap.first_page()? < Some(first_unpruned_page) {
        bitmap.delete_pages(0..first_unpruned_page)?;
        store.save_setting(&bitmap.first_page_setting(), &first_unpruned_page.to_string())?;
    }

    // Read again under the lock, because the lanes share the pages.
    let (changed_pages, count_change) = bitmap.plan_changes(verdicts)?;
    changed_pages.into_iter().try_for_each(|(page, hex_digits)| bitmap.write_page(page, &hex_digits))?;

    // The sum can be negative, because a withdrawn verdict may be from a release that kept no total.
    let new_total = read_total(store, bitmap.state_name)?.saturating_add(count_change).max(0);
    store.save_setting(&meta::left_out_total(bitmap.state_name), &new_total.to_string())?;
    tx.commit()
}

/// How many events the destination has left out. Like those that it has delivered, they count again after a rewind.
pub(crate) fn read_total(store: &dyn StoredState, state_name: &str) -> Result<i64, StoreError> {
    Ok(store.setting(&meta::left_out_total(state_name))?.and_then(|text| text.parse().ok()).unwrap_or(0))
}

/// Deletes the destination's count of left-out events.
pub(crate) fn forget_total(store: &dyn StoredState, state_name: &str) -> Result<(), StoreError> {
    store.delete_setting(&meta::left_out_total(state_name))
}

/// Those of `events` that are recorded as left out; `None` if the destination has never left one out.
pub fn among(store: &dyn StoredState, state_name: &str, events: &[Seq]) -> Result<Option<Vec<Seq>>, StoreError> {
    let bitmap = LeftOutBitmap { store, state_name };
    let pages = bitmap.read_pages(events.iter().copied())?;
    let left_out_events = events.iter().copied().filter(|seq| is_bit_set(&pages[&page_of(*seq)], *seq));

    let has_record = bitmap.first_page()?.is_some();
    Ok(has_record.then(|| left_out_events.collect()))
}

/// Whether the settled event at `seq` was left out; `None` if that is no longer known.
pub(crate) fn contains(store: &dyn StoredState, state_name: &str, seq: Seq) -> Result<Option<bool>, StoreError> {
    let bitmap = LeftOutBitmap { store, state_name };
    let Some(first_kept_page) = bitmap.first_page()? else { return Ok(Some(false)) };

    let is_left_out = is_bit_set(&bitmap.read_page(page_of(seq))?, seq);
    let is_known = is_left_out || page_of(seq) >= first_kept_page;
    Ok(is_known.then_some(is_left_out))
}

/// Deletes the record of left-out events from `first_seq` on, because those events will be read again.
pub(crate) fn clear(store: &dyn StoredState, state_name: &str, first_seq: Seq) -> Result<(), StoreError> {
    let bitmap = LeftOutBitmap { store, state_name };
    let page = page_of(first_seq);
    let (digit_index, bit_mask) = locate_bit(first_seq);
    let mut hex_digits = bitmap.read_page(page)?;

    bitmap.delete_pages(page..page_of(Seq(i64::MAX)))?;
    let clears_everything = first_seq <= Seq(1);
    if clears_everything {
        return store.delete_setting(&bitmap.first_page_setting());
    }

    // The page's bits before `first_seq` must survive.
    hex_digits.truncate(digit_index + 1);
    if let Some(last_digit) = hex_digits.get_mut(digit_index) {
        *last_digit &= bit_mask - 1;
    }
    if hex_digits.is_empty() { Ok(()) } else { bitmap.write_page(page, &hex_digits) }
}
