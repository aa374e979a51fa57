//! Finds the relays of outboxes on this machine.

use std::collections::BTreeSet;

use litepost_relay::stores::OutboxLocation;
use litepost_store::lanes::HolderInfo;
use litepost_store::{Snapshot, StoreError, relays};

use crate::{platform, store};

/// The number of recent audit entries that are searched for renames.
const MAX_AUDIT_ENTRIES: u32 = 200;

/// The name under which a relay registers an outbox. It does not depend on the working directory.
pub(crate) fn outbox_name(location: &OutboxLocation) -> String {
    let canonical_path = location.file().and_then(|path| std::fs::canonicalize(path).ok());
    canonical_path.map_or_else(|| location.to_string(), |path| path.display().to_string())
}

/// The process ids of the relays that accept a reload request. An outbox that cannot be read contributes none.
pub(crate) fn reloadable_pids(outboxes: &[OutboxLocation]) -> BTreeSet<u32> {
    let processes_by_outbox = outboxes
        .iter()
        .filter_map(|location| store::read(location, |snapshot| find_relay_processes(snapshot, location)).ok());
    let pids: BTreeSet<u32> =
        processes_by_outbox.flatten().filter(HolderInfo::runs_here).map(|process| process.pid).collect();
    pids.into_iter().filter(|&pid| platform::may_request_reload(pid)).collect()
}

/// The processes that may be relays of this outbox: those that registered under its name, and its lease holders.
fn find_relay_processes(snapshot: &dyn Snapshot, location: &OutboxLocation) -> Result<Vec<HolderInfo>, StoreError> {
    let name = outbox_name(location);
    let (own_relays, relays_of_other_names): (Vec<_>, Vec<_>) =
        relays::registered(snapshot)?.into_iter().partition(|relay| relay.outbox == name);

    let mut processes = lease_holders(snapshot)?;
    // A copied file also has the original's leases, so drop the holders that registered under another name. Keep them
    // in PostgreSQL, where one outbox can have several names.
    processes.retain(|holder| {
        location.file().is_none() || relays_of_other_names.iter().all(|relay| relay.process != *holder)
    });
    // Only /proc tells `litepost run` from other commands that hold leases. Without it, drop the holders of this
    // version: those that are relays have registered, and are added below.
    processes.retain(|holder| platform::has_procfs() || holder.version.as_deref() != Some(env!("CARGO_PKG_VERSION")));

    processes.extend(own_relays.into_iter().map(|relay| relay.process));
    Ok(processes)
}

/// The processes that hold a lane, or held one until a rename. Older relays do not register, and a replaced database has
/// lost its registrations.
fn lease_holders(snapshot: &dyn Snapshot) -> Result<Vec<HolderInfo>, StoreError> {
    let mut holders: Vec<HolderInfo> =
        snapshot.cursors()?.iter().filter_map(|lane| HolderInfo::of(lane.holder.as_deref()?)).collect();

    let any_destination = None;
    let any_action = None;
    let recent_entries = snapshot.audit_entries(any_destination, any_action, MAX_AUDIT_ENTRIES)?;
    for entry in recent_entries.iter().filter(|entry| entry.action == "rename") {
        holders.extend(serde_json::from_value::<Vec<HolderInfo>>(entry.detail["relays"].clone()).unwrap_or_default());
    }
    Ok(holders)
}
