//! How a command shares a replica with a relay that may be running.

use std::time::Duration;

use litepost_core::{Millis, UnavailableKind};
use litepost_store::clock;
use rusqlite::{Connection, OptionalExtension as _};
use tokio_util::sync::CancellationToken;

use super::state::ReplicaState;
use super::{Replication, Replicator, capture, log};
use crate::Error;
use crate::destination::ReplicaTarget;

const POLL: Duration = Duration::from_millis(50);

/// The token that a target is shown. Lease tokens start again when a destination is forgotten; its generation does not.
pub(super) fn token(generation: i64, lease_token: i64) -> i64 {
    (generation << 40).saturating_add(lease_token)
}

/// Returns once the target has everything that the source has now. A working relay is left to do it, because a second
/// writer would cancel its transactions.
pub(super) fn catch_up(replication: &Replication, source: &Connection) -> Result<(), Error> {
    let goal = log::commit_marker(source)?;
    let mut target = replication.connect(source)?;
    let mut heartbeat = None;
    loop {
        let state = ReplicaState::from_ledger(target.position()?.as_ref());
        state.place.require_same_log(source)?;
        if state.is_complete() && state.place.seq >= goal {
            return Ok(());
        }
        if !has_working_relay(source, &replication.destination, &mut heartbeat)? {
            match Replicator::open(replication, None, CancellationToken::new())?.catch_up() {
                // A relay has started meanwhile.
                Err(Error::Target(trouble))
                    if matches!(trouble.kind, UnavailableKind::Busy | UnavailableKind::Fenced)
                        && has_working_relay(source, &replication.destination, &mut heartbeat)? => {}
                result => return result,
            }
        }
        std::thread::sleep(POLL);
    }
}

/// Returns whether the target gets everything that the source has now, without help. Waits as long as a relay works on
/// that, but not for a first copy.
pub(super) fn arrives(
    replication: &Replication,
    source: &Connection,
    target: &mut dyn ReplicaTarget,
) -> Result<bool, Error> {
    let (mut goal, mut heartbeat) = (None, None);
    loop {
        let is_working = has_working_relay(source, &replication.destination, &mut heartbeat)?;
        // A schema change reaches the log when the relay has checked the triggers.
        if goal.is_none() && (!is_working || capture::is_current(&*source.unchecked_transaction()?)?) {
            goal = Some(log::newest_change(source)?);
        }
        let state = ReplicaState::from_ledger(target.position()?.as_ref());
        let has_arrived = goal.is_some_and(|goal| state.place.seq >= goal);
        if has_arrived || !is_working || !state.is_live {
            return Ok(has_arrived);
        }
        std::thread::sleep(POLL);
    }
}

/// Whether a relay holds the lease or watches the closed file, is not silent, is not paused and has not just failed. `heartbeat`
/// is the last one seen, and when.
fn has_working_relay(
    source: &Connection,
    destination: &str,
    heartbeat: &mut Option<(i64, Millis)>,
) -> Result<bool, Error> {
    let sql = "SELECT coalesce(holder, ''), token + beat, lease_ms FROM main.litepost_cursor \
               WHERE destination = ?1 AND coalesce(owner, holder) IS NOT NULL AND state IN ('closed', 'half_open') \
               AND NOT EXISTS (SELECT 1 FROM main.litepost_pause WHERE destination = ?1)";
    let lease: Option<(String, i64, i64)> =
        source.query_row(sql, [destination], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?))).optional()?;
    let Some((holder, beat, lease_ms)) = lease else { return Ok(false) };
    let now = clock::mono();
    let since = heartbeat.filter(|(last, _)| *last == beat).map_or(now, |(_, since)| since);
    *heartbeat = Some((beat, since));
    Ok(now.since(since) <= lease_ms && !litepost_store::lanes::holder_is_gone(&holder))
}

/// Whether a working relay has the file open for the replica.
pub(super) fn is_at_work(source: &Connection, destination: &str) -> Result<bool, Error> {
    let sql = "SELECT 1 FROM main.litepost_cursor WHERE owner IS NOT NULL AND destination = ?1";
    Ok(source.prepare(sql)?.exists([destination])? && has_working_relay(source, destination, &mut None)?)
}
