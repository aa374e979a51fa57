//! Records when events were settled, so that `retain` counts from delivery. Everything is kept in `litepost_meta`.
//!
//! Pruning notes how far all cursors were at which time. That covers every event but those of blocked lines, which are settled
//! after the cursor has passed them. For those, the settlement records the line and its first event in the current generation,
//! and pruning sets the line's events aside as if it were still blocked. A generation ends `retain` after it was closed.
//! Format 1 cannot set events aside, so there the noted position stays before the first blocked event.
//!
//! Invariant: a recorded time is never earlier than the settlement. Nothing is recorded while `retain` is 0.

use litepost_core::{Millis, Seq};

use crate::StoreError;
use crate::StoredState;
use crate::meta;

const DOING: &str = "recording when events were settled";

/// Marks within one `retain`. An event is kept longer by at most this fraction.
const RESOLUTION: i64 = 100;
/// Transactions in which one call deletes ended generations.
const DELETE_STEPS: u32 = 10;

/// Pairs of a position and the time by which every lane had passed it, oldest first.
type RetentionMarks = Vec<(i64, i64)>;

/// Brings the records up to date, and returns the last position that `retain_ms` lets pruning reach. `None` ignores retention
/// for one run, and leaves recording on for the relay.
pub fn track(store: &dyn StoredState, retain_ms: Option<i64>, now: Millis) -> Result<Seq, StoreError> {
    match retain_ms {
        None => delete_range(store, meta::RETAIN_LINES, &meta::after(meta::RETAIN_LINES), u32::MAX)?,
        Some(..=0) => delete_range(store, meta::RETAIN, &meta::after(meta::RETAIN), DELETE_STEPS)?,
        Some(retain_ms) => {
            rotate(store, retain_ms, now.0)?;
            let marks = update_marks(store, |marks, settled| advance(marks, settled, retain_ms, now.0))?;
            let expired = marks.iter().rfind(|(_, at)| now.0.saturating_sub(*at) >= retain_ms);
            return Ok(Seq(expired.map_or(0, |(position, _)| *position)));
        }
    }
    Ok(Seq(i64::MAX))
}

/// Restarts the retention of events that are pending again, after a rewind or for a new destination.
pub(crate) fn reopen(store: &dyn StoredState) -> Result<(), StoreError> {
    if store.setting(meta::RETAIN_CURSORS)?.is_some() {
        update_marks(store, lower)?;
    }
    Ok(())
}

/// The prefixes of the generations that keep events.
pub fn generations(store: &dyn StoredState) -> Result<Vec<String>, StoreError> {
    let mut prefixes = Vec::new();
    for name in [meta::RETAIN_FORMER, meta::RETAIN_CURRENT] {
        if let Some(prefix) = store.setting(name)?
            && store.has_settings(&prefix, &meta::after(&prefix))?
        {
            prefixes.push(prefix);
        }
    }
    prefixes.dedup();
    Ok(prefixes)
}

/// Takes the write lock only if `change` changes something.
fn update_marks(
    store: &dyn StoredState,
    change: impl Fn(&mut RetentionMarks, i64),
) -> Result<RetentionMarks, StoreError> {
    let changed = || -> Result<(RetentionMarks, bool), StoreError> {
        // Unreadable marks are replaced, which keeps events longer.
        let stored: RetentionMarks =
            store.setting(meta::RETAIN_CURSORS)?.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
        let mut marks = stored.clone();
        change(&mut marks, store.passed_by_all()?.0);
        let differs = marks != stored;
        Ok((marks, differs))
    };
    if let (marks, false) = changed()? {
        return Ok(marks);
    }
    let tx = store.begin_write(DOING)?;
    let (marks, _) = changed()?;
    store.save_setting(meta::RETAIN_CURSORS, &serde_json::json!(marks).to_string())?;
    tx.commit()?;
    Ok(marks)
}

fn lower(marks: &mut RetentionMarks, settled: i64) {
    for (position, _) in marks.iter_mut() {
        *position = settled.min(*position);
    }
    marks.dedup_by_key(|(position, _)| *position);
}

fn advance(marks: &mut RetentionMarks, settled: i64, retain_ms: i64, now: i64) {
    lower(marks, settled);
    for (_, at) in marks.iter_mut().filter(|(_, at)| is_from_wrong_clock(*at, retain_ms, now)) {
        *at = now;
    }
    if settled <= marks.last().map_or(0, |(position, _)| *position) {
        return;
    }
    if matches!(marks[..], [.., (_, before), _] if now.saturating_sub(before) < retain_ms / RESOLUTION) {
        marks.pop();
    }
    marks.push((settled, now));
    let last_expired = marks.iter().rposition(|(_, at)| now.saturating_sub(*at) >= retain_ms);
    marks.drain(..last_expired.unwrap_or(0));
}

/// Such a time would otherwise stop pruning until it is reached.
fn is_from_wrong_clock(at: i64, retain_ms: i64, now: i64) -> bool {
    at.saturating_sub(now) > retain_ms
}

/// Closes the current generation once the former one is empty or has ended, and deletes the ended ones.
fn rotate(store: &dyn StoredState, retain_ms: i64, now: i64) -> Result<(), StoreError> {
    if !store.can_set_aside()? {
        return Ok(());
    }
    let (current, next) = (store.setting(meta::RETAIN_CURRENT)?, meta::retain_line(now, ""));
    let is_due = match &current {
        None => true,
        Some(current) => {
            let began = current.trim_start_matches(meta::RETAIN_LINES).trim_end_matches(':').parse().unwrap_or(0);
            let has_ended = now.saturating_sub(began) >= retain_ms || is_from_wrong_clock(began, retain_ms, now);
            match &generations(store)?[..] {
                [] => false,
                [only] if only == current && now > began => true,
                _ => has_ended,
            }
        }
    };
    if is_due {
        let tx = store.begin_write(DOING)?;
        if store.setting(meta::RETAIN_CURRENT)? == current {
            store.save_setting(meta::RETAIN_FORMER, current.as_ref().unwrap_or(&next))?;
            store.save_setting(meta::RETAIN_CURRENT, &next)?;
        }
        tx.commit()?;
    }
    // The current one is the earlier if the clock was set back.
    let oldest = store.setting(meta::RETAIN_FORMER)?.min(store.setting(meta::RETAIN_CURRENT)?);
    oldest.map_or(Ok(()), |oldest| delete_range(store, meta::RETAIN_LINES, &oldest, DELETE_STEPS))
}

fn delete_range(store: &dyn StoredState, from: &str, to: &str, steps: u32) -> Result<(), StoreError> {
    for _ in 0..steps {
        if !store.has_settings(from, to)? {
            break;
        }
        let tx = store.begin_write(DOING)?;
        store.delete_settings(from, to)?;
        tx.commit()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_outbox_has_few_marks_and_each_event_expires_shortly_after_its_retention() {
        const RETAIN_MS: i64 = 10_000;
        let mut marks = RetentionMarks::new();
        // The event at position `now` is settled at the time `now`.
        for now in 1..4 * RETAIN_MS {
            advance(&mut marks, now, RETAIN_MS, now);
            let expired = marks.iter().rfind(|(_, at)| now - at >= RETAIN_MS).map_or(0, |mark| mark.0);
            assert!(expired <= (now - RETAIN_MS).max(0), "{expired} at {now}");
            assert!(expired >= now - RETAIN_MS - RETAIN_MS / RESOLUTION, "{expired} at {now}");
            assert!(marks.len() <= 210);
        }
    }
}
