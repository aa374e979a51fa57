//! Finds the position of an event id without an index.
//!
//! A generated id contains its time, and times in the log nearly follow positions, so a binary search usually finds it. If not,
//! the whole log is scanned.

use litepost_core::{Millis, Seq};

use super::LookupMethod;
use crate::snapshot::first_event_at_or_after;
use crate::{Snapshot, StoreError};

/// How far the times of neighbouring events may be out of order, tried in turn: producers' clocks differ, and a transaction can
/// commit long after it wrote.
const TIME_TOLERANCES_MS: [i64; 3] = [2, 2_000, 120_000];
/// Rows scanned between two progress reports.
const ROWS_PER_REPORT: i64 = 50_000;

/// Returns the position of `id`, how it was found, and the number of rows read.
pub(super) fn find_position(
    snapshot: &dyn Snapshot,
    id: &str,
    report_progress: &mut dyn FnMut(i64, i64),
) -> Result<(Option<Seq>, LookupMethod, i64), StoreError> {
    let (mut seq, lookup_method, rows_read) = find_any_position(snapshot, id, report_progress)?;

    // A replay, which is addressed to one destination only, has the id of its original. Prefer the original, which may
    // be set aside and still pending at other destinations.
    if let Some(matched_seq) = seq
        && snapshot.envelope(matched_seq)?.is_some_and(|event| event.only_for.is_some())
    {
        seq = snapshot.position_of(id, Seq::ZERO..=matched_seq)?;
    }
    Ok((seq, lookup_method, rows_read))
}

/// Searches for an event with this id, first near the time in the id and then everywhere. Returns its position, how it
/// was found, and the number of rows read.
fn find_any_position(
    snapshot: &dyn Snapshot,
    id: &str,
    report_progress: &mut dyn FnMut(i64, i64),
) -> Result<(Option<Seq>, LookupMethod, i64), StoreError> {
    let Some((Seq(first_seq), Seq(last_seq))) = snapshot.bounds()? else { return Ok((None, LookupMethod::Nowhere, 0)) };
    let search_range = |start, end| snapshot.position_of(id, Seq(start)..=Seq(end));
    let log_rows = last_seq - first_seq + 1;
    let mut rows_read = 0;

    let id_time = uuid_time_ms(id);
    if let Some(id_time) = id_time {
        // Scheduled events are usually set aside.
        let oldest_stored_seq = first_event_at_or_after(snapshot, Seq::ZERO)?.map_or(first_seq, |event| event.seq.0);
        for tolerance_ms in TIME_TOLERANCES_MS {
            let start_time = Millis(id_time - tolerance_ms);
            let end_time = Millis(id_time + tolerance_ms + 1);
            let window_start = bisect_by_time(snapshot, oldest_stored_seq, last_seq, start_time, &mut rows_read)?;
            let window_end = bisect_by_time(snapshot, oldest_stored_seq, last_seq, end_time, &mut rows_read)?;
            rows_read += window_end - window_start;
            if let Some(seq) = search_range(window_start, window_end)? {
                return Ok((Some(seq), LookupMethod::ByTime, rows_read));
            }
        }
    }

    let mut chunk_start = first_seq;
    while chunk_start <= last_seq {
        let chunk_end = last_seq.min(chunk_start + ROWS_PER_REPORT - 1);
        if let Some(seq) = search_range(chunk_start, chunk_end)? {
            return Ok((Some(seq), LookupMethod::ByScan, rows_read + seq.0 - first_seq + 1));
        }
        report_progress(chunk_end - first_seq + 1, log_rows);
        chunk_start = chunk_end + 1;
    }

    // Events that were set aside precede the log.
    if let Some(seq) = search_range(0, first_seq - 1)? {
        return Ok((Some(seq), LookupMethod::ByScan, rows_read + log_rows));
    }

    let oldest_event = first_event_at_or_after(snapshot, Seq(first_seq))?;
    let may_be_pruned =
        first_seq > 1 && id_time.zip(oldest_event).is_some_and(|(id_time, event)| id_time < event.created_at.0);
    let lookup_method = if may_be_pruned { LookupMethod::PrunedOrNever } else { LookupMethod::Nowhere };
    Ok((None, lookup_method, rows_read + log_rows))
}

/// The position of the event that replaced the one at `seq`, if that was cancelled and enqueued again under its id.
/// Otherwise `seq`.
pub(super) fn follow_rescheduling(snapshot: &dyn Snapshot, id: &str, mut seq: Seq) -> Result<Seq, StoreError> {
    while snapshot.cancelled_at(seq)?.is_some()
        && let Some(later_seq) = snapshot.position_of(id, seq.next()..=Seq(i64::MAX))?
    {
        seq = later_seq;
    }
    Ok(seq)
}

/// The time in a version 7 UUID, in milliseconds since the Unix epoch.
fn uuid_time_ms(id: &str) -> Option<i64> {
    let id = uuid::Uuid::parse_str(id).ok().filter(|id| id.get_version_num() == 7)?;
    let (seconds, nanos) = id.get_timestamp()?.to_unix();
    i64::try_from(seconds).ok()?.checked_mul(1_000)?.checked_add(i64::from(nanos / 1_000_000))
}

/// The first position written at or after `time`, assuming that times follow positions; `last_seq` if there is none.
fn bisect_by_time(
    snapshot: &dyn Snapshot,
    first_seq: i64,
    last_seq: i64,
    time: Millis,
    rows_read: &mut i64,
) -> Result<i64, StoreError> {
    let mut low = first_seq;
    let mut high = last_seq;
    while low < high {
        let middle = low + (high - low) / 2;
        *rows_read += 1;
        if first_event_at_or_after(snapshot, Seq(middle))?.is_some_and(|event| event.created_at < time) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low)
}
