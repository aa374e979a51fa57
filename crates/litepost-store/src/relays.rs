//! The relays that have registered in an outbox, so that commands find them while they hold no lane.
//!
//! Invariant: a registration is only a hint. It outlives its process, so a reader must check [`HolderInfo::runs_here`].

use litepost_core::Millis;
use serde::{Deserialize, Serialize};

use crate::admin::CommitOrder;
use crate::holder::{HolderInfo, holder_is_gone};
use crate::meta;
use crate::{Snapshot, Store, StoreError, clock};

/// Bounds the registrations of other hosts and containers, whose exit cannot be observed.
const MAX_UNOBSERVABLE_REGISTRATIONS: usize = 64;

/// A relay that was configured for this outbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RelayRegistration {
    /// The relay's process.
    #[serde(flatten)]
    pub process: HolderInfo,
    /// The relay's name for the outbox. A copy of the database contains the registrations of the original.
    pub outbox: String,
    /// Set while the relay has disconnected from an idle outbox.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sleep: Option<SleepAnnouncement>,
}

/// A relay's announcement that it releases its lanes for a while.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SleepAnnouncement {
    /// When it returns at the latest, in milliseconds since the Unix epoch.
    pub until: i64,
    /// The destinations that it delivers to.
    pub destinations: Vec<String>,
}

impl SleepAnnouncement {
    /// A sleep that ends at `until`.
    pub const fn new(until: Millis, destinations: Vec<String>) -> Self {
        Self { until: until.0, destinations }
    }
}

/// Records that this process is about to disconnect from the idle outbox or, with `None`, that it is back. Does nothing
/// if the process is not registered.
pub fn set_sleep(store: &dyn Store, sleep: Option<&SleepAnnouncement>) -> Result<(), StoreError> {
    let admin = store.admin()?;
    let this_process = HolderInfo::current();

    // A registration is only a hint, so others may see it before it is synced.
    let tx = admin.begin("recording the relay's sleep", CommitOrder::VisibleFirst)?;
    let registration_prefix = meta::relay("");
    for (key, json) in tx.stored().settings_under(&registration_prefix)? {
        if let Ok(registration) = serde_json::from_str::<RelayRegistration>(&json)
            && registration.process == this_process
        {
            let registration = RelayRegistration { sleep: sleep.cloned(), ..registration };
            tx.stored().save_setting(&meta::relay(&key), &serde_json::json!(registration).to_string())?;
        }
    }
    tx.commit()
}

/// The relays' registrations, oldest first. Unreadable ones are skipped.
pub fn registered(snapshot: &dyn Snapshot) -> Result<Vec<RelayRegistration>, StoreError> {
    let relay_settings = snapshot.stored().settings_under(&meta::relay(""))?;
    Ok(relay_settings.iter().filter_map(|(_, json)| serde_json::from_str(json).ok()).collect())
}

/// Registers `process` for the outbox, or removes its registration if `outbox` is `None`. Also removes those of exited processes.
pub fn set_registration(store: &dyn Store, process: &HolderInfo, outbox: Option<&str>) -> Result<(), StoreError> {
    let admin = store.admin()?;
    // A registration is only a hint, so others may see it before it is synced.
    let tx = admin.begin("registering the relay", CommitOrder::VisibleFirst)?;

    let mut unobservable_keys = Vec::new();
    let registration_prefix = meta::relay("");
    for (key, json) in tx.stored().settings_under(&registration_prefix)? {
        let holder = HolderInfo::of(&json);
        if holder.as_ref() == Some(process) || holder_is_gone(&json) {
            tx.stored().delete_setting(&meta::relay(&key))?;
        } else if !holder.is_some_and(|holder| holder.runs_here()) {
            unobservable_keys.push(key);
        }
    }

    // The exit of a process on another host or in another container cannot be observed, so only the newest are kept.
    for key in unobservable_keys.iter().rev().skip(MAX_UNOBSERVABLE_REGISTRATIONS) {
        tx.stored().delete_setting(&meta::relay(key))?;
    }

    if let Some(outbox) = outbox {
        // Keys sort by age.
        let key = format!("{:015}{}", clock::wall().0, admin.random_id());
        let registration = RelayRegistration { process: process.clone(), outbox: outbox.to_owned(), sleep: None };
        tx.stored().save_setting(&meta::relay(&key), &serde_json::json!(registration).to_string())?;
    }
    tx.commit()
}
