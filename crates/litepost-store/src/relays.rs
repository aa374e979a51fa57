//! The relays that have registered in an outbox, so that commands find them while they hold no lane.
//!
//! Invariant: a registration is only a hint. It outlives its process, so a reader must check [`HolderInfo::runs_here`].

use serde::{Deserialize, Serialize};

use crate::admin::Commit;
use crate::holder::{HolderInfo, holder_is_gone};
use crate::{Snapshot, Store, StoreError, clock};

/// Bounds the registrations of other hosts and containers, whose exit cannot be observed.
const REGISTRATIONS_MAX: usize = 64;

/// A relay that was configured for this outbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Registration {
    /// The relay's process.
    #[serde(flatten)]
    pub process: HolderInfo,
    /// The relay's name for the outbox. A copy of the database contains the registrations of the original.
    pub outbox: String,
}

/// The registrations, oldest first.
pub fn registered(snapshot: &dyn Snapshot) -> Result<Vec<Registration>, StoreError> {
    Ok(snapshot.relays()?.iter().filter_map(|(_, json)| serde_json::from_str(json).ok()).collect())
}

/// Registers `process` for the outbox, or removes its registration if `outbox` is `None`. Also removes those of exited processes.
pub fn set_registration(store: &dyn Store, process: &HolderInfo, outbox: Option<&str>) -> Result<(), StoreError> {
    let admin = store.admin()?;
    let tx = admin.begin("registering the relay", Commit::VisibleFirst)?;
    let mut unobservable = Vec::new();
    for (key, json) in tx.relays()? {
        let holder = HolderInfo::of(&json);
        if holder.as_ref() == Some(process) || holder_is_gone(&json) {
            tx.set_relay(&key, None)?;
        } else if !holder.is_some_and(|holder| holder.runs_here()) {
            unobservable.push(key);
        }
    }
    for key in unobservable.iter().rev().skip(REGISTRATIONS_MAX) {
        tx.set_relay(key, None)?;
    }
    if let Some(outbox) = outbox {
        // Keys sort by age.
        let key = format!("{:015}{}", clock::wall().0, admin.random_id());
        let registration = Registration { process: process.clone(), outbox: outbox.to_owned() };
        tx.set_relay(&key, Some(&serde_json::json!(registration).to_string()))?;
    }
    tx.commit()
}
