//! Finds the position of an event id without an index.
//!
//! A generated id contains its time, and times in the log nearly follow positions, so a binary search usually finds it. If not,
//! the whole log is scanned.

use litepost_core::{Millis, Seq};

use super::LookupMethod;
use crate::snapshot::event_from;
use crate::{Snapshot, StoreError};

/// How far the times of neighbouring events may be out of order, tried in turn: producers' clocks differ, and a transaction can
/// commit long after it wrote.
const SLACKS_MS: [i64; 2] = [2_000, 120_000];
/// Rows scanned between two progress reports.
const SCAN_ROWS: i64 = 50_000;

/// Returns the position of `id`, how it was found, and the number of rows read.
pub(super) fn find(
    snapshot: &dyn Snapshot,
    id: &str,
    progress: &mut dyn FnMut(i64, i64),
) -> Result<(Option<Seq>, LookupMethod, i64), StoreError> {
    let (mut seq, found, read) = find_any(snapshot, id, progress)?;
    // A replay has the id of its original, which may be set aside and still pending at other destinations.
    if let Some(at) = seq
        && snapshot.envelope(at)?.is_some_and(|event| event.only_for.is_some())
    {
        seq = snapshot.position_of(id, Seq::ZERO..=at)?;
    }
    Ok((seq, found, read))
}

fn find_any(
    snapshot: &dyn Snapshot,
    id: &str,
    progress: &mut dyn FnMut(i64, i64),
) -> Result<(Option<Seq>, LookupMethod, i64), StoreError> {
    let Some((Seq(first), Seq(last))) = snapshot.bounds()? else { return Ok((None, LookupMethod::Nowhere, 0)) };
    let within = |from, to| snapshot.position_of(id, Seq(from)..=Seq(to));
    let (mut read, rows) = (0, last - first + 1);
    let written = time_of(id);
    if let Some(written) = written {
        for slack in SLACKS_MS {
            let from = bisect(snapshot, first, last, Millis(written - slack), &mut read)?;
            let to = bisect(snapshot, first, last, Millis(written + slack + 1), &mut read)?;
            read += to - from;
            if let Some(seq) = within(from, to)? {
                return Ok((Some(seq), LookupMethod::ByTime, read));
            }
        }
    }
    let mut from = first;
    while from <= last {
        let to = last.min(from + SCAN_ROWS - 1);
        if let Some(seq) = within(from, to)? {
            return Ok((Some(seq), LookupMethod::ByScan, read + seq.0 - first + 1));
        }
        progress(to - first + 1, rows);
        from = to + 1;
    }
    // Events that were set aside precede the log.
    if let Some(seq) = within(0, first - 1)? {
        return Ok((Some(seq), LookupMethod::ByScan, read + rows));
    }
    let oldest = event_from(snapshot, Seq(first))?;
    let pruned = first > 1 && written.zip(oldest).is_some_and(|(written, oldest)| written < oldest.created_at.0);
    Ok((None, if pruned { LookupMethod::PrunedOrNever } else { LookupMethod::Nowhere }, read + rows))
}

/// The position of the event that replaced the one at `seq`, if that was cancelled and enqueued again under its id.
pub(super) fn after_rescheduling(snapshot: &dyn Snapshot, id: &str, mut seq: Seq) -> Result<Seq, StoreError> {
    while snapshot.cancelled_at(seq)?.is_some()
        && let Some(later) = snapshot.position_of(id, seq.next()..=Seq(i64::MAX))?
    {
        seq = later;
    }
    Ok(seq)
}

/// The time in a version 7 UUID, in milliseconds since the Unix epoch.
fn time_of(id: &str) -> Option<i64> {
    let id = uuid::Uuid::parse_str(id).ok().filter(|id| id.get_version_num() == 7)?;
    let (seconds, nanos) = id.get_timestamp()?.to_unix();
    i64::try_from(seconds).ok()?.checked_mul(1_000)?.checked_add(i64::from(nanos / 1_000_000))
}

/// The first position written at or after `at`, assuming that times follow positions; `last` if there is none.
fn bisect(snapshot: &dyn Snapshot, first: i64, last: i64, at: Millis, read: &mut i64) -> Result<i64, StoreError> {
    let (mut low, mut high) = (first, last);
    while low < high {
        let middle = low + (high - low) / 2;
        *read += 1;
        if event_from(snapshot, Seq(middle))?.is_some_and(|event| event.created_at < at) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low)
}
