//! How long the records of unrouted events, and with them the events, are kept.
//!
//! Invariant: no record up to the setting `untaken_through` is taken, so the default retention need not read those again.

use std::collections::BTreeMap;

use litepost_core::Millis;
use serde_json::json;

use super::{BAD_SETTING, StoredState, routes, save_setting};
use crate::operations::AuditAttribution;
use crate::state::UnroutedExpiry;
use crate::{StoreError, meta};

const DOING: &str = "ending the retention of unrouted events";

/// By default, an event that a destination has taken stays available to further destinations until it is this old.
const TAKEN_RETENTION_MS: i64 = 7 * 86_400_000;

/// The setting `retain_unrouted`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UnroutedRetention {
    /// An event expires only after a destination has taken it.
    #[default]
    UntilTaken,
    /// Every event expires after these milliseconds. 0 drops it at once.
    For(i64),
    /// No event expires, not even a delivered one.
    Forever,
}

fn load(store: &dyn StoredState) -> Result<UnroutedRetention, StoreError> {
    match store.setting(meta::RETAIN_UNROUTED_MS)?.as_deref() {
        None => Ok(UnroutedRetention::UntilTaken),
        Some("never") => Ok(UnroutedRetention::Forever),
        Some(number) => number.parse().map(UnroutedRetention::For).map_err(|_| BAD_SETTING),
    }
}

/// How long an event that no destination takes is kept, in milliseconds; `None` for ever.
pub fn retention(store: &dyn StoredState) -> Result<Option<i64>, StoreError> {
    Ok(if let UnroutedRetention::For(retention_ms) = load(store)? { Some(retention_ms) } else { None })
}

/// Stores the setting in the outbox.
pub fn set_retention(store: &dyn StoredState, retention: UnroutedRetention) -> Result<(), StoreError> {
    if load(store)? == retention {
        return Ok(());
    }

    match retention {
        UnroutedRetention::UntilTaken => store.delete_setting(meta::RETAIN_UNROUTED_MS),
        UnroutedRetention::For(retention_ms) => save_setting(store, meta::RETAIN_UNROUTED_MS, &retention_ms),
        UnroutedRetention::Forever => save_setting(store, meta::RETAIN_UNROUTED_MS, &"never"),
    }
}

/// Call it in each transaction that records an event as taken.
pub(super) fn search_taken_records_again(store: &dyn StoredState) -> Result<(), StoreError> {
    store.delete_setting(meta::UNTAKEN_THROUGH)
}

/// The records that expire by `now`. `None` if none ever does.
fn expiry(store: &dyn StoredState, now: Millis) -> Result<Option<UnroutedExpiry>, StoreError> {
    let (retention_ms, only_taken) = match load(store)? {
        UnroutedRetention::UntilTaken => (TAKEN_RETENTION_MS, true),
        UnroutedRetention::For(retention_ms) => (retention_ms, false),
        UnroutedRetention::Forever => return Ok(None),
    };

    let untaken_through = store.setting(meta::UNTAKEN_THROUGH)?.filter(|_| only_taken);
    let after = Millis(untaken_through.map_or(Ok(i64::MIN), |text| text.parse().map_err(|_| BAD_SETTING))?);
    Ok(Some(UnroutedExpiry { after, through: Millis(now.0.saturating_sub(retention_ms)), only_taken }))
}

/// Deletes some records of unrouted events whose retention has ended, unless the routes have changed. Returns how many
/// it has deleted, and how many of their events no destination had taken.
pub(super) fn expire_records(
    store: &dyn StoredState,
    expected_routes_version: i64,
    now: Millis,
) -> Result<(usize, usize), StoreError> {
    let Some(expected_expiry) = expiry(store, now)? else { return Ok((0, 0)) };
    if !store.has_unrouted_between(expected_expiry.after, expected_expiry.through)? {
        return Ok((0, 0));
    }

    let tx = store.begin_write(DOING)?;
    if routes::routes_version(store)? != expected_routes_version || expiry(store, now)? != Some(expected_expiry) {
        return Ok((0, 0));
    }
    let expired_records = store.delete_unrouted(expected_expiry)?;

    if expected_expiry.only_taken {
        // More taken records may have the time of the last one.
        let last_time = expired_records.iter().map(|record| record.since.0).max();
        let untaken_through = last_time.map_or(expected_expiry.through.0, |time| time - 1);
        save_setting(store, meta::UNTAKEN_THROUGH, &untaken_through)?;
    }

    let mut dropped_by_topic: BTreeMap<&str, usize> = BTreeMap::new();
    for record in expired_records.iter().filter(|record| !record.is_taken) {
        *dropped_by_topic.entry(&record.topic).or_default() += 1;
    }
    if !dropped_by_topic.is_empty() {
        let attribution =
            AuditAttribution { actor: "litepost".into(), reason: Some("retain_unrouted has passed".into()) };
        store.write_audit(&attribution, "drop unrouted", &json!({ "topics": dropped_by_topic }))?;
    }

    tx.commit()?;
    Ok((expired_records.len(), dropped_by_topic.values().sum()))
}
