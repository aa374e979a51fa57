//! Leases: who may move a lane's cursor.
//!
//! ```text
//!            acquire (free, or its pulse stood still for lease_ms of the observer's clock)
//!   free ------------------------------------------------------------> held, token + 1
//!    ^                                                                  |  renew: beat + 1
//!    +------------------------------ release ---------------------------+
//! ```
//!
//! A relay that comes later is given a share: see [`LaneStore::ask_for_share`].
//!
//! The holder knows the pulse that it has shown last. Finds it another one under its token, an older copy was written over the
//! file: the lane is not its own any more, and it takes it again with what the file says.
//!
//! No clock is ever written to be compared: an observer watches `(token, beat)` on its own monotonic clock, so a clock
//! that is set changes nothing. A holder that was only slow finds its token gone at its next write and stops; until
//! then two processes may believe they hold the lane, and the token decides.

use std::sync::Arc;

use litepost_store::lanes::{HandoverRequest, Lease, LeaseClaim, LeaseHeartbeat, LeaseResponse};
pub(super) use litepost_store::lease::WrittenHeartbeats;
use litepost_store::lease::{LaneHolder, LeaseRequester, LeaseRow, may_request};
use litepost_store::meta;
use rusqlite::{Connection, params};

use super::LaneStore;
use super::register::split_of;
use crate::cached::CachedStatements as _;
use crate::clock;
use crate::error::{ErrorContext as _, StoreError};
use crate::failpoint::{self, Failpoint};

/// Stores [`meta::IDLE_BEFORE_UPGRADE`] before this version first changes a lease. One that was not released may have been used until it
/// expired, or until a command of an earlier version took it.
pub(crate) fn record_idle(tx: &Connection) -> Result<(), StoreError> {
    let sql = "INSERT OR IGNORE INTO main.litepost_meta (name, value) SELECT ?1, printf('[%d,%d]', 1 + max(\
        coalesce(max(renewed_at + iif(owner IS NULL, 0, lease_ms)), 0), \
        coalesce((SELECT at FROM main.litepost_audit ORDER BY audit_id DESC LIMIT 1), 0)), ?2) FROM main.litepost_cursor";
    tx.run("recording the end of the last lease", sql, params![meta::IDLE_BEFORE_UPGRADE, clock::wall().0]).map(drop)
}

impl LaneStore {
    /// Requests a lane's lease. It is granted if the lane is free, or if its row still has exactly the heartbeat
    /// `observed`. The caller must have seen that heartbeat unchanged for its `lease_ms` on its own monotonic clock, or
    /// know that the holder is gone (see [`litepost_store::lanes::holder_is_gone`]).
    pub fn acquire(
        &mut self,
        destination: &str,
        lane: u32,
        claim: &LeaseClaim,
        observed: Option<&LeaseHeartbeat>,
    ) -> Result<LeaseResponse, StoreError> {
        let doing = "acquiring a lease";
        let known = self.registered.get(destination);
        // A standby asks many times and gets nothing: it must not take the write lock for that.
        let asks = LeaseRequester { owner: &claim.owner, known, observed };
        if let Some(refusal) = refusal(&self.connection, destination, lane, &asks)? {
            return Ok(refusal);
        }
        let now = clock::wall();
        crate::write_lock::limit_wait_for_lease(claim.lease_ms);
        crate::write_lock::limit_migration_wait(&self.connection, claim.lease_ms);
        let tx = crate::write_lock::begin(&self.connection).doing(doing)?;
        if let Some(refusal) = refusal(&tx, destination, lane, &asks)? {
            return Ok(refusal);
        }
        let row = read(&tx, destination, lane)?;
        let token = row.token + 1;
        record_idle(&tx)?;
        let sql = "UPDATE main.litepost_cursor SET owner = ?3, holder = ?4, token = ?5, beat = beat + 1, lease_ms = \
             ?6, renewed_at = ?7 WHERE destination = ?1 AND lane = ?2 AND token = ?5 - 1";
        let values = params![destination, lane, claim.owner, claim.holder_json, token, claim.lease_ms, now.0];
        let changed = tx.run(doing, sql, values)?;
        if changed != 1 {
            return Err(StoreError::UnknownLane { destination: destination.into(), lane });
        }
        // What we may have asked for is ours now.
        delete_handover_request(&tx, destination, lane, &claim.owner)?;
        failpoint::pass(Failpoint::AcquireBeforeCommit, doing)?;
        tx.commit().doing(doing)?;
        failpoint::hit(Failpoint::AcquireAfterCommit);
        let lease = Lease {
            destination: destination.into(),
            lane,
            token,
            owner: Arc::from(claim.owner.as_str()),
            lease_ms: claim.lease_ms,
            taken_over: row.owner.is_some(),
        };
        self.shown.set(&lease, row.beat + 1);
        Ok(LeaseResponse::Granted(lease))
    }

    /// Requests a handover of `lane` from the relay that holds most of a destination's lanes, if it is the next one to
    /// move so that the relays' shares differ by at most one. The holder settles the events in flight and releases the
    /// lane, and [`LaneStore::acquire`] can then take it. True if this relay has a request for the lane.
    pub fn ask_for_share(&mut self, destination: &str, lane: u32, claim: &LeaseClaim) -> Result<bool, StoreError> {
        let doing = "requesting a share of the lanes";
        if let Some(asked) = asked_for(&self.connection, destination, lane, &claim.owner)? {
            return Ok(asked);
        }
        if !may_request(&holdings(&self.connection, destination)?, &claim.owner, lane) {
            return Ok(false);
        }
        let tx = self.write(doing)?;
        if let Some(asked) = asked_for(&tx, destination, lane, &claim.owner)? {
            return Ok(asked);
        }
        if !may_request(&holdings(&tx, destination)?, &claim.owner, lane) {
            return Ok(false);
        }
        let sql = "INSERT INTO main.litepost_wanted (destination, lane, nonce, holder, patience_ms) VALUES (?1, ?2, \
             ?3, ?4, ?5)";
        tx.run(doing, sql, params![destination, lane, claim.owner, claim.holder_json, claim.lease_ms])?;
        tx.commit().doing(doing)?;
        Ok(true)
    }

    /// Deletes a handover request that has timed out, or whose process is gone. False if it was already deleted.
    pub fn lapse(&mut self, wish: &HandoverRequest) -> Result<bool, StoreError> {
        let doing = "clearing an operator's handover request";
        let tx = self.write(doing)?;
        let changed = delete_handover_request(&tx, &wish.destination, wish.lane, &wish.nonce)?;
        tx.commit().doing(doing)?;
        Ok(changed == 1)
    }

    /// Renews a lease by writing a heartbeat. False if the lease is lost.
    pub fn renew(&mut self, lease: &Lease) -> Result<bool, StoreError> {
        Ok(self.renew_all(&[lease])? == [true])
    }

    /// Renews several leases in one transaction. False for each one that is gone.
    pub fn renew_all(&mut self, leases: &[&Lease]) -> Result<Vec<bool>, StoreError> {
        let leases: Vec<_> = leases.iter().map(|lease| (*lease, self.shown.of(lease))).collect();
        let before = self.connection.total_changes();
        let renewed = self.on_leases(
            [Failpoint::RenewBeforeCommit, Failpoint::RenewAfterCommit],
            "renewing a lease",
            "UPDATE main.litepost_cursor SET holder = coalesce(?8, holder), beat = beat + 1, renewed_at = ?5 \
             WHERE destination = ?1 AND lane = ?2 AND token = ?3 AND owner = ?4 AND beat BETWEEN ?6 AND ?7 RETURNING beat",
            &leases,
            None,
        );
        self.renewed_rows += self.connection.total_changes() - before;
        renewed
    }

    /// A value that changes with each commit to the file, except for this store's renewals of leases.
    #[doc(hidden)]
    pub fn commit_mark(&self) -> Result<(i64, u64), StoreError> {
        let by_others = self.connection.value("checking for commits", "PRAGMA main.data_version", [])?;
        Ok((by_others, self.connection.total_changes() - self.renewed_rows))
    }

    /// Gives the lane back, so that another process need not wait. False when the lease was gone.
    pub fn release(&mut self, lease: &Lease) -> Result<bool, StoreError> {
        let watcher = self.watcher.clone();
        // Whatever pulse it has: what is ours by its token is nobody's afterwards.
        self.on_leases(
            [Failpoint::ReleaseBeforeCommit, Failpoint::ReleaseAfterCommit],
            "releasing a lease",
            "UPDATE main.litepost_cursor SET owner = NULL, holder = ?8, beat = beat + 1, renewed_at = ?5 \
             WHERE destination = ?1 AND lane = ?2 AND token = ?3 AND owner = ?4 AND beat BETWEEN ?6 AND ?7 RETURNING beat",
            &[(lease, (i64::MIN, i64::MAX))],
            watcher.as_deref(),
        ).map(|released| released == [true])
    }

    fn on_leases(
        &mut self,
        [before, after]: [Failpoint; 2],
        doing: &'static str,
        sql: &str,
        leases: &[(&Lease, (i64, i64))],
        holder: Option<&str>,
    ) -> Result<Vec<bool>, StoreError> {
        let now = clock::wall();
        let mut after_this = self.shown.clone();
        // A transaction of its own that begins IMMEDIATE: a bare UPDATE would read first and could fail for it.
        let tx = self.write(doing)?;
        let mut found = Vec::with_capacity(leases.len());
        for (lease, shown) in leases {
            let whose =
                params![&*lease.destination, lease.lane, lease.token, &*lease.owner, now.0, shown.0, shown.1, holder];
            let beat: Option<i64> = tx.row(doing, sql, whose, |row| row.get(0))?;
            if let Some(beat) = beat {
                after_this.set(lease, beat);
            }
            found.push(beat.is_some());
        }
        failpoint::pass(before, doing)?;
        if let Err(error) = tx.commit().doing(doing) {
            self.shown.doubt(after_this);
            return Err(error);
        }
        self.shown = after_this;
        failpoint::hit(after);
        Ok(found)
    }
}

/// Returns the number of deleted requests, one or none.
fn delete_handover_request(tx: &Connection, destination: &str, lane: u32, nonce: &str) -> Result<usize, StoreError> {
    let sql = "DELETE FROM main.litepost_wanted WHERE destination = ?1 AND lane = ?2 AND nonce = ?3";
    tx.run("clearing a handover request", sql, params![destination, lane, nonce])
}

/// Why a lane cannot be had now; `None` when it can.
fn refusal(
    connection: &Connection,
    destination: &str,
    lane: u32,
    asks: &LeaseRequester<'_>,
) -> Result<Option<LeaseResponse>, StoreError> {
    let row = read(connection, destination, lane)?;
    let wish = wishes(connection, Some((destination, lane)))?.pop();
    let sql = "SELECT EXISTS (SELECT 1 FROM main.litepost_pause WHERE destination = ?1 AND kind = 'destination')";
    let paused: bool = connection.value("reading a lease", sql, [destination])?;
    asks.refusal(destination, &row, wish, paused)
}

/// The lanes operators ask for: one, or all there are.
pub(crate) fn wishes(connection: &Connection, lane: Option<(&str, u32)>) -> Result<Vec<HandoverRequest>, StoreError> {
    let sql = "SELECT destination, lane, nonce, holder, patience_ms FROM main.litepost_wanted \
             WHERE ?1 IS NULL OR (destination = ?1 AND lane = ?2)";
    connection.rows("reading operator requests", sql, params![lane.map(|l| l.0), lane.map(|l| l.1)], |row| {
        Ok(HandoverRequest {
            destination: row.get::<_, String>(0)?.into(),
            lane: row.get(1)?,
            nonce: row.get(2)?,
            holder: row.get(3)?,
            patience_ms: row.get(4)?,
        })
    })
}

/// Whether a destination's lanes are being asked for: `Some(true)` when `lane` is, by us. One at a time is enough.
fn asked_for(connection: &Connection, destination: &str, lane: u32, owner: &str) -> Result<Option<bool>, StoreError> {
    let sql = "SELECT lane, nonce FROM main.litepost_wanted WHERE destination = ?1";
    let wishes: Vec<(u32, String)> =
        connection.rows("reading handover requests", sql, [destination], |row| Ok((row.get(0)?, row.get(1)?)))?;
    Ok((!wishes.is_empty()).then(|| wishes.iter().any(|(of, nonce)| *of == lane && nonce == owner)))
}

/// Who has each lane of a destination.
pub(super) fn holdings(connection: &Connection, destination: &str) -> Result<Vec<LaneHolder>, StoreError> {
    let sql = "SELECT owner, holder FROM main.litepost_cursor WHERE destination = ?1 ORDER BY lane";
    let holding = |row: &rusqlite::Row<'_>| Ok(LaneHolder { owner: row.get(0)?, holder: row.get(1)? });
    connection.rows("reading the lease holders", sql, [destination], holding)
}

fn read(connection: &Connection, destination: &str, lane: u32) -> Result<LeaseRow, StoreError> {
    let doing = "reading a lease";
    let mut statement = connection
        .prepare_cached(
            "SELECT owner, holder, token, beat, lease_ms, lanes, ordering, priority FROM main.litepost_cursor \
             WHERE destination = ?1 AND lane = ?2",
        )
        .doing(doing)?;
    let mut rows = statement.query(params![destination, lane]).doing(doing)?;
    let Some(row) = rows.next().doing(doing)? else {
        return Err(StoreError::UnknownLane { destination: destination.into(), lane });
    };
    Ok(LeaseRow {
        owner: row.get(0).doing(doing)?,
        holder: row.get(1).doing(doing)?,
        token: row.get(2).doing(doing)?,
        beat: row.get(3).doing(doing)?,
        lease_ms: row.get(4).doing(doing)?,
        split: split_of(row, 5, "litepost_cursor")?,
    })
}

#[cfg(test)]
mod tests {
    use litepost_store::lease::is_due;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// However the lanes are distributed, and whoever comes: in a few steps all relays have as many, give or take one,
        /// and nothing moves any more.
        #[test]
        fn shares_become_fair_and_stay(start in prop::collection::vec(0..5_usize, 1..24), relays in 1..6_usize) {
            let name = |relay: usize| format!("relay-{relay}");
            let mut owners: Vec<Option<String>> = start.iter().map(|relay| Some(name(*relay))).collect();
            let mut moves = 0;
            let all: Vec<String> = (0..relays.max(start.iter().max().map_or(0, |most| most + 1))).map(name).collect();
            while let Some((me, lane)) = all.iter().find_map(|me| {
                (0..owners.len()).find(|&lane| is_due(&owners, me, u32::try_from(lane).unwrap())).map(|lane| (me, lane))
            }) {
                prop_assert_ne!(owners[lane].as_ref(), Some(me));
                owners[lane] = Some(me.clone());
                moves += 1;
                // Each move makes the sum of the squares of the shares smaller by two at least.
                prop_assert!(moves <= owners.len().pow(2) / 2, "lanes go round in circles");
            }
            let count = |me: &String| owners.iter().filter(|owner| owner.as_ref() == Some(me)).count();
            let (least, most) = (all.iter().map(count).min().unwrap(), all.iter().map(count).max().unwrap());
            prop_assert!(most - least <= 1, "{owners:?}");
        }
    }

    #[test]
    fn a_single_lane_and_a_free_one_are_nobodys_to_give() {
        let a = || Some("a".to_owned());
        assert!(!is_due(&[a()], "b", 0));
        assert!(!is_due(&[a(), None], "b", 0) && !is_due(&[a(), None], "b", 1));
        assert!(is_due(&[a(), None, a()], "b", 2) && !is_due(&[a(), None, a()], "b", 0));
    }
    /// A commit that failed may have been made all the same.
    #[test]
    fn after_a_commit_that_failed_the_row_may_have_either_beat() {
        let lease = |token| Lease {
            destination: "shop.audit".into(),
            lane: 0,
            token,
            owner: "a".into(),
            lease_ms: 1,
            taken_over: false,
        };
        let mut shown = WrittenHeartbeats::default();
        shown.set(&lease(7), 5);
        let mut uncertain = shown.clone();
        uncertain.set(&lease(7), 6);
        shown.doubt(uncertain);
        assert_eq!(shown.of(&lease(7)), (5, 6));
        assert_eq!(shown.of(&lease(8)), (i64::MIN, i64::MAX), "nothing is known of another token");
        let mut uncertain = shown.clone();
        uncertain.set(&lease(8), 9);
        shown.doubt(uncertain);
        assert_eq!(shown.of(&lease(8)), (i64::MIN, 9));
    }
}
