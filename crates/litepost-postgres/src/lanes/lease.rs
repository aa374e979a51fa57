//! Grants, renews and releases leases.
//!
//! No clock is compared between hosts: an observer watches `(token, beat)` on its own. A holder that finds a beat that it did not
//! write has lost the lane, because the server has lost commits. Grants are durable, so that a crash cannot repeat a token.

use std::sync::Arc;

use litepost_core::Millis;
use litepost_store::failpoint::{self, Failpoint};
use litepost_store::lanes::{HandoverRequest, Lease, LeaseClaim, LeaseHeartbeat, LeaseResponse};
use litepost_store::lease::{LaneHolder, LeaseRequester, LeaseRow, WrittenHeartbeats, may_request};
use litepost_store::quote::postgres_literal;
use litepost_store::{StoreError, clock};
use serde_json::{Value as Json, json};
use tokio_postgres::Row;

use super::load::decode_split;
use super::{PostgresLaneWriter, small};
use crate::db::{Db, RowColumns as _};
use crate::identity;
use crate::lock::{self, CommitDurability};

/// The columns of [`identify`], for `json_to_recordset`.
pub(super) const LEASE_COLUMNS: &str =
    "n bigint, destination text, lane bigint, token bigint, owner text, beat_from bigint, beat_to bigint";

/// No lease holds on a promoted standby or a restored backup, where other events may have the positions that were read.
pub(super) const IS_ORIGINAL: &str = "(SELECT is_copy FROM litepost_identity()) IS NOT TRUE";

const UNREADABLE: StoreError = StoreError::BadState { table: "litepost_cursor", column: "lane" };

/// Sorted by lane.
pub(crate) type StoredLeases = Arc<[StoredLease]>;

/// The lease of a lane, and what else keeps it from being granted.
#[derive(Debug)]
pub(crate) struct StoredLease {
    destination: String,
    lane: u32,
    lease: LeaseRow,
    wanted: Option<HandoverRequest>,
    is_paused: bool,
}

/// The lease at index `n` of a request, and the beats that its row may have.
pub(super) fn identify(n: usize, lease: &Lease, shown: &WrittenHeartbeats) -> Json {
    let (from, to) = shown.of(lease);
    json!({
        "n": n, "destination": &*lease.destination, "lane": lease.lane, "token": lease.token, "owner": &*lease.owner,
        "beat_from": from, "beat_to": to,
    })
}

/// Reads an index that [`identify`] wrote.
pub(super) fn index_of(row: &Row) -> Result<usize, StoreError> {
    Ok(usize::try_from(row.column::<i64>(0)?).unwrap_or(usize::MAX))
}

pub(super) fn acquire(
    lanes: &mut PostgresLaneWriter,
    destination: &str,
    lane: u32,
    claim: &LeaseClaim,
    observed: Option<&LeaseHeartbeat>,
) -> Result<LeaseResponse, StoreError> {
    let doing = "acquiring a lease";
    let recent = recent(lanes, destination, Some(lane))?;
    let (db, asks) =
        (&lanes.db, LeaseRequester { owner: &claim.owner, known: lanes.registered.get(destination), observed });
    // A standby asks often and gets nothing, which must not take the lock.
    if let (_, Some(refusal)) = check_lease(&recent, destination, lane, &asks)? {
        return Ok(refusal);
    }
    lanes.leases_written_by = None;
    let tx = lock::begin(db, doing)?;
    if identity::is_stopped(db)? {
        return Err(identity::refusal(db, &lanes.name));
    }
    let (row, refusal) = check_lease(&read(db, destination, Some(lane))?, destination, lane, &asks)?;
    if let Some(refusal) = refusal {
        return Ok(refusal);
    }
    let sql = "WITH granted AS (DELETE FROM litepost_wanted WHERE destination = $1 AND lane = $2 AND nonce = $3) \
        UPDATE litepost_cursor SET owner = $3, holder = $4, token = token + 1, beat = beat + 1, lease_ms = $5, renewed_at = $6 \
        WHERE destination = $1 AND lane = $2";
    let (index, now) = (i64::from(lane), clock::wall().0);
    db.execute(doing, sql, &[&destination, &index, &claim.owner, &claim.holder_json, &claim.lease_ms, &now])?;
    failpoint::pass(Failpoint::AcquireBeforeCommit, doing)?;
    tx.commit()?;
    failpoint::hit(Failpoint::AcquireAfterCommit);
    let lease = Lease {
        destination: destination.into(),
        lane,
        token: row.token + 1,
        owner: claim.owner.as_str().into(),
        lease_ms: claim.lease_ms,
        taken_over: row.owner.is_some(),
    };
    lanes.shown.set(&lease, row.beat + 1);
    Ok(LeaseResponse::Granted(lease))
}

/// The lane's lease, and why it cannot be granted now.
fn check_lease(
    stored: &[StoredLease],
    destination: &str,
    lane: u32,
    asks: &LeaseRequester<'_>,
) -> Result<(LeaseRow, Option<LeaseResponse>), StoreError> {
    let Some(found) = stored.iter().find(|found| found.destination == destination && found.lane == lane) else {
        return Err(StoreError::UnknownLane { destination: destination.into(), lane });
    };
    Ok((found.lease.clone(), asks.refusal(destination, &found.lease, found.wanted.clone(), found.is_paused)?))
}

/// At least these lanes. In an idle outbox they may be out of date, which can only delay a grant.
fn recent(lanes: &mut PostgresLaneWriter, destination: &str, lane: Option<u32>) -> Result<StoredLeases, StoreError> {
    let polled = lanes.idle.leases(*lanes.leases_written_by.get_or_insert_with(clock::instant));
    polled.map_or_else(|| read(&lanes.db, destination, lane), Ok)
}

fn read(db: &Db, destination: &str, lane: Option<u32>) -> Result<StoredLeases, StoreError> {
    let sql = leases_sql("destination = $1 AND lane = coalesce($2, lane)");
    let json: Option<String> = db.value("reading a lease", &sql, &[&destination, &lane.map(i64::from)])?;
    decode_leases(&json.unwrap_or_default())
}

/// Selects the leases that meet `condition` as one value, for [`decode_leases`].
pub(crate) fn leases_sql(condition: &str) -> String {
    format!(
        "SELECT coalesce(json_agg(json_build_array(destination, lane, \
           CASE WHEN nonce IS NOT NULL THEN json_build_array(nonce, w.holder, patience_ms) END, \
           json_build_array(owner, c.holder, token, beat, lease_ms), json_build_array(lanes, ordering, priority), \
           EXISTS (SELECT FROM litepost_pause p WHERE p.destination = c.destination AND kind = 'destination')) ORDER BY lane), '[]')::text \
         FROM litepost_cursor c LEFT JOIN litepost_wanted w USING (destination, lane) WHERE {condition}"
    )
}

pub(crate) fn decode_leases(json: &str) -> Result<StoredLeases, StoreError> {
    type HolderColumns = (Option<String>, Option<String>, i64, i64, i64);
    type LeaseColumns = (String, u32, Option<(String, String, i64)>, HolderColumns, (u32, String, String), bool);
    let stored = |(destination, lane, wanted, holder, (lanes, ordering, priority), is_paused): LeaseColumns| {
        let (owner, holder, token, beat, lease_ms) = holder;
        let split = decode_split(lanes, &ordering, &priority, "litepost_cursor")?;
        let wanted = wanted.map(|(nonce, holder, patience_ms)| HandoverRequest {
            destination: destination.as_str().into(),
            lane,
            nonce,
            holder,
            patience_ms,
        });
        let lease = LeaseRow { owner, holder, token, beat, lease_ms, split };
        Ok(StoredLease { destination, lane, lease, wanted, is_paused })
    };
    serde_json::from_str::<Vec<LeaseColumns>>(json).map_err(|_| UNREADABLE)?.into_iter().map(stored).collect()
}

/// The open requests for lanes.
pub(crate) fn wishes(db: &Db) -> Result<Vec<HandoverRequest>, StoreError> {
    let sql = "SELECT destination, lane, nonce, holder, patience_ms FROM litepost_wanted ORDER BY destination, lane";
    db.query("reading operator requests", sql, &[])?.iter().map(decode_handover_request).collect()
}

fn decode_handover_request(row: &Row) -> Result<HandoverRequest, StoreError> {
    Ok(HandoverRequest {
        destination: row.column::<&str>(0)?.into(),
        lane: small(row, 1, "litepost_wanted", "lane")?,
        nonce: row.column(2)?,
        holder: row.column(3)?,
        patience_ms: row.column(4)?,
    })
}

pub(super) fn holdings(lanes: &mut PostgresLaneWriter, destination: &str) -> Result<Vec<LaneHolder>, StoreError> {
    Ok(holdings_in(&recent(lanes, destination, None)?, destination))
}

fn holdings_in(stored: &[StoredLease], destination: &str) -> Vec<LaneHolder> {
    let own = stored.iter().filter(|found| found.destination == destination);
    own.map(|found| LaneHolder { owner: found.lease.owner.clone(), holder: found.lease.holder.clone() }).collect()
}

pub(super) fn describe_holder(db: &Db, lease: &Lease, holder_json: &str) -> Result<(), StoreError> {
    let doing = "describing the holder of a lease";
    let sql =
        "UPDATE litepost_cursor SET holder = $5 WHERE destination = $1 AND lane = $2 AND token = $3 AND owner = $4";
    let (destination, lane, owner) = (&*lease.destination, i64::from(lease.lane), &*lease.owner);
    lock::run(db, doing, CommitDurability::Lazy, sql, &[&destination, &lane, &lease.token, &owner, &holder_json])
        .map(drop)
}

pub(super) fn ask_for_share(
    lanes: &mut PostgresLaneWriter,
    destination: &str,
    lane: u32,
    claim: &LeaseClaim,
) -> Result<bool, StoreError> {
    let (doing, index) = ("requesting a share of the lanes", i64::from(lane));
    // The answer, unless a request is to be made. One request per destination is enough.
    let answer = |stored: &[StoredLease]| {
        let own = || stored.iter().filter(|found| found.destination == destination);
        let is_ours = |wish: &HandoverRequest| wish.lane == lane && wish.nonce == claim.owner;
        let asked = own().filter_map(|found| found.wanted.as_ref()).map(is_ours).max();
        asked.or((!may_request(&holdings_in(stored, destination), &claim.owner, lane)).then_some(false))
    };
    if let Some(asked) = answer(&recent(lanes, destination, None)?) {
        return Ok(asked);
    }
    lanes.leases_written_by = None;
    let db = &lanes.db;
    let tx = lock::begin(db, doing)?;
    if let Some(asked) = answer(&read(db, destination, None)?) {
        return Ok(asked);
    }
    let sql = "INSERT INTO litepost_wanted (destination, lane, nonce, holder, patience_ms) VALUES ($1, $2, $3, $4, $5)";
    db.execute(doing, sql, &[&destination, &index, &claim.owner, &claim.holder_json, &claim.lease_ms])?;
    tx.commit().map(|()| true)
}

pub(super) fn lapse(db: &Db, wish: &HandoverRequest) -> Result<bool, StoreError> {
    let sql = "DELETE FROM litepost_wanted WHERE destination = $1 AND lane = $2 AND nonce = $3 RETURNING 1";
    let (destination, lane) = (&*wish.destination, i64::from(wish.lane));
    Ok(!lock::run(db, "clearing a handover request", CommitDurability::Lazy, sql, &[&destination, &lane, &wish.nonce])?
        .is_empty())
}

pub(super) fn renew_all(lanes: &mut PostgresLaneWriter, leases: &[&Lease]) -> Result<Vec<bool>, StoreError> {
    let (doing, PostgresLaneWriter { db, shown, idle, .. }) = ("renewing a lease", lanes);
    let sql = |shown: &WrittenHeartbeats| {
        let named: Json = leases.iter().enumerate().map(|(n, lease)| identify(n, lease, shown)).collect();
        format!(
            "WITH renewed AS (UPDATE litepost_cursor c SET beat = beat + 1, renewed_at = {} \
               FROM json_to_recordset({}) AS l({LEASE_COLUMNS}) \
               WHERE (c.destination, c.lane, c.token, c.owner) = (l.destination, l.lane, l.token, l.owner) \
               AND beat BETWEEN beat_from AND beat_to AND {IS_ORIGINAL} RETURNING n, beat) \
             SELECT coalesce(json_agg(json_build_array(n, beat)), '[]')::text FROM renewed",
            clock::wall().0,
            postgres_literal(&named.to_string())
        )
    };
    // A renewal that has failed may have been committed.
    let doubt = |shown: &mut WrittenHeartbeats| {
        let mut renewed = WrittenHeartbeats::default();
        for lease in leases {
            renewed.set(lease, shown.of(lease).1.saturating_add(1));
        }
        shown.doubt(renewed);
    };
    failpoint::pass(Failpoint::RenewBeforeCommit, doing)?;
    let mut beats = None;
    if idle.since().is_some() && db.has_neighbours() {
        beats = lock::run_in_batch(db, doing, &sql(shown)).and_then(|mut row| row.pop().flatten());
        if beats.is_none() {
            doubt(shown);
        }
    }
    if beats.is_none() {
        let rows = lock::run(db, doing, CommitDurability::Lazy, &sql(shown), &[]).inspect_err(|_| doubt(shown))?;
        beats = rows.first().map(|row| row.column(0)).transpose()?;
    }
    let beats: Vec<(usize, i64)> = serde_json::from_str(&beats.unwrap_or_default()).map_err(|_| UNREADABLE)?;
    let mut kept = vec![false; leases.len()];
    for (n, beat) in beats {
        shown.set(leases[n], beat);
        kept[n] = true;
    }
    failpoint::hit(Failpoint::RenewAfterCommit);
    Ok(kept)
}

/// Durable, so that everything the holder has settled is.
pub(super) fn release(db: &Db, lease: &Lease) -> Result<bool, StoreError> {
    let doing = "releasing a lease";
    let sql = "UPDATE litepost_cursor SET owner = NULL, holder = NULL, beat = beat + 1, renewed_at = $5 \
        WHERE destination = $1 AND lane = $2 AND token = $3 AND owner = $4 RETURNING 1";
    let (destination, lane, owner, now) = (&*lease.destination, i64::from(lease.lane), &*lease.owner, clock::wall().0);
    failpoint::pass(Failpoint::ReleaseBeforeCommit, doing)?;
    let rows = lock::run(db, doing, CommitDurability::Synced, sql, &[&destination, &lane, &lease.token, &owner, &now])?;
    failpoint::hit(Failpoint::ReleaseAfterCommit);
    Ok(!rows.is_empty())
}

pub(super) fn set_health(
    db: &Db,
    lease: &Lease,
    state: &str,
    error: Option<&str>,
    now: Millis,
) -> Result<bool, StoreError> {
    let doing = "writing the state of a destination";
    let sql = "UPDATE litepost_cursor SET state_since = CASE WHEN state = $5 THEN coalesce(state_since, $7) ELSE $7 END, \
        state = $5, state_error = $6 WHERE destination = $1 AND lane = $2 AND token = $3 AND owner = $4 RETURNING 1";
    let (destination, lane, owner) = (&*lease.destination, i64::from(lease.lane), &*lease.owner);
    let rows = lock::run(
        db,
        doing,
        CommitDurability::Lazy,
        sql,
        &[&destination, &lane, &lease.token, &owner, &state, &error, &now.0],
    )?;
    Ok(!rows.is_empty())
}
