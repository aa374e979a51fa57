//! Records when events were settled, so that `retain` counts from delivery. Everything is kept in `litepost_meta`.
//!
//! Pruning notes how far all cursors were at which time. That covers every event but those of blocked groups, which are
//! settled after the cursor has passed them. For those, the settlement records the group and its first event in the
//! current generation, and pruning sets the group's events aside as if it were still blocked. A generation ends
//! `retain` after it was closed.
//!
//! Invariant: a recorded time is never earlier than the settlement. Nothing is recorded while `retain` is 0.

use litepost_core::{Millis, Seq};

use crate::StoreError;
use crate::StoredState;
use crate::lanes::RetentionPolicy;
use crate::meta;

const DOING: &str = "recording when events were settled";

/// Marks within one `retain`. An event is kept longer by at most this fraction.
const MARKS_PER_PERIOD: i64 = 100;
/// The maximum number of transactions in which one call deletes ended generations.
const MAX_DELETE_BATCHES: u32 = 10;

/// Pairs of a position and the time by which every lane had passed it, oldest first.
type RetentionMarks = Vec<(i64, i64)>;

/// The policy that a relay has stored, if one has.
pub fn load_policy(store: &dyn StoredState) -> Result<Option<RetentionPolicy>, StoreError> {
    Ok(store.setting(meta::RETENTION)?.and_then(|text| serde_json::from_str(&text).ok()))
}

/// Stores a relay's policy, unless it is stored already.
pub fn save_policy(store: &dyn StoredState, policy: RetentionPolicy) -> Result<(), StoreError> {
    if load_policy(store)? == Some(policy) {
        return Ok(());
    }

    let tx = store.begin_write("storing the retention")?;
    store.save_setting(meta::RETENTION, &serde_json::json!(policy).to_string())?;
    tx.commit()
}

/// Updates the records of when events were settled, and returns the last position that `retain_ms` lets pruning reach.
/// `None` ignores retention for one run, and leaves recording on for the relay.
pub fn track(store: &dyn StoredState, retain_ms: Option<i64>, now: Millis) -> Result<Seq, StoreError> {
    let delete_settings_under =
        |prefix, max_batches| delete_setting_range(store, prefix, &meta::after(prefix), max_batches);

    match retain_ms {
        // These rows would keep the settled events of formerly blocked groups, although this run ignores retention.
        None => delete_settings_under(meta::RETAIN_LINES, u32::MAX)?,
        // Retention is off, so none of its records is needed.
        Some(..=0) => delete_settings_under(meta::RETAIN, MAX_DELETE_BATCHES)?,
        Some(retain_ms) => {
            rotate_generations(store, retain_ms, now.0)?;

            // A mark is a position and the time by which every lane had passed it.
            let marks = update_marks(store, |marks, settled_seq| advance_marks(marks, settled_seq, retain_ms, now.0))?;
            let last_expired_mark = marks.iter().rfind(|(_, passed_at)| now.0.saturating_sub(*passed_at) >= retain_ms);
            return Ok(Seq(last_expired_mark.map_or(0, |(position, _)| *position)));
        }
    }
    Ok(Seq(i64::MAX))
}

/// Restarts the retention of events that are pending again, after a rewind or for a new destination.
pub(crate) fn restart_for_pending_events(store: &dyn StoredState) -> Result<(), StoreError> {
    let has_retention_marks = store.setting(meta::RETAIN_CURSORS)?.is_some();
    if has_retention_marks {
        // A mark records when every lane had passed a position, so none may stay beyond the slowest lane.
        update_marks(store, cap_marks)?;
    }
    Ok(())
}

/// The name prefixes of the former and the current generation, each if it has settings. A generation is a set of
/// settings that keep the recently settled events of blocked groups from being pruned.
pub fn generations(store: &dyn StoredState) -> Result<Vec<String>, StoreError> {
    let mut prefixes = Vec::new();
    for name in [meta::RETAIN_FORMER, meta::RETAIN_CURRENT] {
        if let Some(prefix) = store.setting(name)?
            && let prefix_end = meta::after(&prefix)
            && store.has_settings(&prefix, &prefix_end)?
        {
            prefixes.push(prefix);
        }
    }

    // The first generation is stored as both the former and the current one.
    prefixes.dedup();
    Ok(prefixes)
}

/// Applies `edit_marks` to the stored retention marks, and returns the result. `edit_marks` also receives the position
/// that every lane has passed. Takes the write lock only if the marks change.
fn update_marks(
    store: &dyn StoredState,
    edit_marks: impl Fn(&mut RetentionMarks, i64),
) -> Result<RetentionMarks, StoreError> {
    let compute_marks = || -> Result<(RetentionMarks, bool), StoreError> {
        // Unreadable marks are replaced, which keeps events longer.
        let stored_marks: RetentionMarks =
            store.setting(meta::RETAIN_CURSORS)?.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
        let mut marks = stored_marks.clone();
        edit_marks(&mut marks, store.passed_by_all()?.0);
        let has_changed = marks != stored_marks;
        Ok((marks, has_changed))
    };

    let (marks, has_changed) = compute_marks()?;
    if !has_changed {
        return Ok(marks);
    }

    // Compute them again under the lock, because another connection may have written meanwhile.
    let tx = store.begin_write(DOING)?;
    let (marks, _) = compute_marks()?;
    store.save_setting(meta::RETAIN_CURSORS, &serde_json::json!(marks).to_string())?;
    tx.commit()?;
    Ok(marks)
}

/// Lowers each mark's position to at most `settled_seq`. Of several marks with one position, the oldest stays.
fn cap_marks(marks: &mut RetentionMarks, settled_seq: i64) {
    for (position, _) in marks.iter_mut() {
        *position = settled_seq.min(*position);
    }
    marks.dedup_by_key(|(position, _)| *position);
}

/// Records that every lane has passed `settled_seq` by `now`, and drops the marks that are no longer needed. A mark is
/// a position and the time by which it was passed; the oldest comes first.
fn advance_marks(marks: &mut RetentionMarks, settled_seq: i64, retain_ms: i64, now: i64) {
    cap_marks(marks, settled_seq);
    for (_, passed_at) in marks.iter_mut() {
        if is_from_wrong_clock(*passed_at, retain_ms, now) {
            *passed_at = now;
        }
    }

    let last_marked_seq = marks.last().map_or(0, |(position, _)| *position);
    if settled_seq <= last_marked_seq {
        return;
    }

    // To bound the number of marks, the last one is replaced while the one before it is recent.
    if let [.., (_, second_last_time), _] = marks[..]
        && now.saturating_sub(second_last_time) < retain_ms / MARKS_PER_PERIOD
    {
        marks.pop();
    }
    marks.push((settled_seq, now));

    // Pruning needs only the newest of the expired marks.
    let last_expired_index = marks.iter().rposition(|(_, passed_at)| now.saturating_sub(*passed_at) >= retain_ms);
    marks.drain(..last_expired_index.unwrap_or(0));
}

/// Whether a recorded time is more than `retain_ms` in the future. If trusted, it would stop pruning until then.
fn is_from_wrong_clock(recorded_at: i64, retain_ms: i64, now: i64) -> bool {
    recorded_at.saturating_sub(now) > retain_ms
}

/// Closes the current generation once the former one is empty or has expired, and deletes the older ones.
///
/// A generation is a set of settings that keep the recently settled events of blocked groups from being pruned. Their
/// names share a prefix, which ends with the time at which the generation began.
fn rotate_generations(store: &dyn StoredState, retain_ms: i64, now: i64) -> Result<(), StoreError> {
    let current_prefix = store.setting(meta::RETAIN_CURRENT)?;
    let no_group = "";
    let next_prefix = meta::retain_line(now, no_group);
    let should_rotate = match &current_prefix {
        None => true,
        Some(current_prefix) => {
            // The former generation was closed when the current one began.
            let began_at =
                current_prefix.trim_start_matches(meta::RETAIN_LINES).trim_end_matches(':').parse().unwrap_or(0);
            let has_former_expired =
                now.saturating_sub(began_at) >= retain_ms || is_from_wrong_clock(began_at, retain_ms, now);
            let prefixes_in_use = generations(store)?;
            match &prefixes_in_use[..] {
                [] => false,
                // The former generation is empty. The next one needs a later time, to get a prefix of its own.
                [only_prefix] if only_prefix == current_prefix && now > began_at => true,
                _ => has_former_expired,
            }
        }
    };

    if should_rotate {
        let tx = store.begin_write(DOING)?;
        // Another connection may have rotated meanwhile.
        if store.setting(meta::RETAIN_CURRENT)? == current_prefix {
            store.save_setting(meta::RETAIN_FORMER, current_prefix.as_ref().unwrap_or(&next_prefix))?;
            store.save_setting(meta::RETAIN_CURRENT, &next_prefix)?;
        }
        tx.commit()?;
    }

    // The current prefix sorts before the former one if the clock was set back.
    let oldest_kept_prefix = store.setting(meta::RETAIN_FORMER)?.min(store.setting(meta::RETAIN_CURRENT)?);
    oldest_kept_prefix
        .map_or(Ok(()), |prefix| delete_setting_range(store, meta::RETAIN_LINES, &prefix, MAX_DELETE_BATCHES))
}

/// Deletes the settings in `start_name..end_name`, one batch per transaction. Stops after `max_batches`.
fn delete_setting_range(
    store: &dyn StoredState,
    start_name: &str,
    end_name: &str,
    max_batches: u32,
) -> Result<(), StoreError> {
    for _ in 0..max_batches {
        if !store.has_settings(start_name, end_name)? {
            break;
        }

        let tx = store.begin_write(DOING)?;
        store.delete_settings(start_name, end_name)?;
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
            advance_marks(&mut marks, now, RETAIN_MS, now);
            let expired = marks.iter().rfind(|(_, at)| now - at >= RETAIN_MS).map_or(0, |mark| mark.0);
            assert!(expired <= (now - RETAIN_MS).max(0), "{expired} at {now}");
            assert!(expired >= now - RETAIN_MS - RETAIN_MS / MARKS_PER_PERIOD, "{expired} at {now}");
            assert!(marks.len() <= 210);
        }
    }
}
