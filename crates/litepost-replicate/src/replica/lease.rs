//! How a command shares a replica with a relay that may be running.

use std::time::Duration;

use litepost::connection::{self, AccessMode};
use litepost_core::{Millis, UnavailableKind};
use litepost_store::clock;
use rusqlite::{Connection, OptionalExtension as _};
use tokio_util::sync::CancellationToken;

use super::state::ReplicaState;
use super::{Replication, Replicator, capture, log};
use crate::Error;
use crate::destination::ReplicaTarget;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_ATTEMPTS: u32 = 3;
/// Lets a relay record that it works again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The token that a target is shown. Lease tokens start again when a destination is forgotten; its generation does not.
pub(super) fn fencing_token(generation: i64, lease_token: i64) -> i64 {
    (generation << 40).saturating_add(lease_token)
}

/// Returns once the target has everything that the source has now. A working relay is left to do it, because a second
/// writer would cancel its transactions.
pub(super) fn catch_up(replication: &Replication, source: &Connection) -> Result<(), Error> {
    // An empty event marks the present end of the log.
    let goal_seq = log::commit_marker(source)?;
    let mut target = replication.connect_target(source)?;
    let mut last_heartbeat = None;

    loop {
        let state = ReplicaState::from_ledger(target.position()?.as_ref());
        let applied_position = &state.place;
        applied_position.require_same_log(source)?;
        if state.is_complete() && applied_position.seq >= goal_seq {
            return Ok(());
        }

        if !has_working_relay(source, &replication.destination, &mut last_heartbeat)? {
            let fencing_token = None;
            match Replicator::open(replication, fencing_token, CancellationToken::new())?.catch_up() {
                // A relay has started meanwhile.
                Err(Error::Target(outage))
                    if matches!(outage.kind, UnavailableKind::Busy | UnavailableKind::Fenced)
                        && has_working_relay(source, &replication.destination, &mut last_heartbeat)? => {}
                result => return result,
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Runs `work`, and again if it has lost a race with a relay. A relay that has just failed does not count as working, but
/// takes the target back at its next attempt.
pub(super) fn retry_beside_relay<T>(
    replication: &Replication,
    work: impl Fn() -> Result<T, Error>,
) -> Result<T, Error> {
    let has_relay = || -> Result<bool, Error> {
        let sql = "SELECT 1 FROM main.litepost_cursor WHERE destination = ?1 AND coalesce(owner, holder) IS NOT NULL";
        let source = connection::open(&replication.database, AccessMode::ReadOnly)?;
        Ok(source.prepare(sql)?.exists([&replication.destination])?)
    };

    for _ in 1..MAX_ATTEMPTS {
        match work() {
            Err(Error::Target(outage)) if outage.kind == UnavailableKind::Busy && has_relay()? => {
                replication.note(&format!("{}; trying again", outage.message));
                std::thread::sleep(RETRY_DELAY);
            }
            result => return result,
        }
    }
    work()
}

/// Waits while a running relay brings the target up to the present end of the source's log. Returns whether the target
/// got there. Does not wait for a first copy, or if no relay is working.
pub(super) fn wait_for_relay(
    replication: &Replication,
    source: &Connection,
    target: &mut dyn ReplicaTarget,
) -> Result<bool, Error> {
    let mut goal_seq = None;
    let mut last_heartbeat = None;
    loop {
        let is_relay_working = has_working_relay(source, &replication.destination, &mut last_heartbeat)?;
        // A schema change reaches the log when the relay has checked the triggers.
        if goal_seq.is_none()
            && (!is_relay_working || capture::triggers_are_current(&*source.unchecked_transaction()?)?)
        {
            goal_seq = Some(log::newest_replication_seq(source)?);
        }

        let state = ReplicaState::from_ledger(target.position()?.as_ref());
        let applied_seq = state.place.seq;
        let has_caught_up = goal_seq.is_some_and(|goal_seq| applied_seq >= goal_seq);
        let is_in_first_copy = !state.is_live;
        if has_caught_up || !is_relay_working || is_in_first_copy {
            return Ok(has_caught_up);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Whether a relay holds the lease or watches the closed file, is not silent, is not paused and has not just failed.
/// `last_heartbeat` keeps the heartbeat between calls, with the time when it was first seen.
fn has_working_relay(
    source: &Connection,
    destination: &str,
    last_heartbeat: &mut Option<(i64, Millis)>,
) -> Result<bool, Error> {
    // `owner` is the lease's owner, and `holder` describes the relay's process. `token + beat` changes with each new
    // lease and each heartbeat. `state` is that of the circuit breaker, which is open after a failure.
    let sql = "SELECT coalesce(holder, ''), token + beat, lease_ms FROM main.litepost_cursor \
               WHERE destination = ?1 AND coalesce(owner, holder) IS NOT NULL AND state IN ('closed', 'half_open') \
               AND NOT EXISTS (SELECT 1 FROM main.litepost_pause WHERE destination = ?1)";
    let lease: Option<(String, i64, i64)> =
        source.query_row(sql, [destination], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?))).optional()?;
    let Some((holder, heartbeat, lease_ms)) = lease else { return Ok(false) };

    let now = clock::mono();
    let first_seen_at = match *last_heartbeat {
        Some((previous, seen_at)) if previous == heartbeat => seen_at,
        _ => now,
    };
    *last_heartbeat = Some((heartbeat, first_seen_at));
    Ok(now.since(first_seen_at) <= lease_ms && !litepost_store::lanes::holder_is_gone(&holder))
}

/// Whether a working relay has the file open for the replica.
pub(super) fn is_leased_by_working_relay(source: &Connection, destination: &str) -> Result<bool, Error> {
    let sql = "SELECT 1 FROM main.litepost_cursor WHERE owner IS NOT NULL AND destination = ?1";
    let is_leased = source.prepare(sql)?.exists([destination])?;
    let mut last_heartbeat = None;
    Ok(is_leased && has_working_relay(source, destination, &mut last_heartbeat)?)
}
