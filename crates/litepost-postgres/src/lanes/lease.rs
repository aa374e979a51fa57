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

use super::load::decode_assignment;
use super::{PostgresLaneWriter, decode_u32};
use crate::db::{Db, RowColumns as _};
use crate::identity;
use crate::lock::{self, CommitDurability};

/// The columns of [`lease_to_json`], for `json_to_recordset`.
pub(super) const LEASE_COLUMNS: &str =
    "n bigint, destination text, lane bigint, token bigint, owner text, beat_from bigint, beat_to bigint";

/// No lease holds on a promoted standby or a restored backup, where other events may have the positions that were read.
pub(crate) const DATABASE_IS_NOT_A_COPY: &str = "(SELECT is_copy FROM litepost_identity()) IS NOT TRUE";

const UNREADABLE_LEASE: StoreError = StoreError::BadState { table: "litepost_cursor", column: "lane" };

/// Selects every lane of a destination.
const ALL_LANES: Option<u32> = None;

/// Sorted by lane.
pub(crate) type StoredLeases = Arc<[StoredLease]>;

/// The lease of a lane, and what else keeps it from being granted.
#[derive(Debug)]
pub(crate) struct StoredLease {
    destination: String,
    lane: u32,
    lease: LeaseRow,
    handover_request: Option<HandoverRequest>,
    is_paused: bool,
}

/// The lease at `index` of a request as JSON, with the range of heartbeats that its row may have.
pub(super) fn lease_to_json(index: usize, lease: &Lease, written_heartbeats: &WrittenHeartbeats) -> Json {
    let (min_heartbeat, max_heartbeat) = written_heartbeats.of(lease);
    json!({
        "n": index, "destination": &*lease.destination, "lane": lease.lane, "token": lease.token, "owner": &*lease.owner,
        "beat_from": min_heartbeat, "beat_to": max_heartbeat,
    })
}

/// Reads an index that [`lease_to_json`] wrote.
pub(super) fn decode_lease_index(row: &Row) -> Result<usize, StoreError> {
    Ok(usize::try_from(row.column::<i64>(0)?).unwrap_or(usize::MAX))
}

/// Grants the lane to the process that `claim` describes, or says why not. `stopped_heartbeat` is the holder's last
/// heartbeat, if the requester has seen it stop.
pub(super) fn acquire(
    writer: &mut PostgresLaneWriter,
    destination: &str,
    lane: u32,
    claim: &LeaseClaim,
    stopped_heartbeat: Option<&LeaseHeartbeat>,
) -> Result<LeaseResponse, StoreError> {
    let doing = "acquiring a lease";
    let leases = recent_leases(writer, destination, Some(lane))?;
    let db = &writer.db;
    let expected_assignment = writer.registered_assignments.get(destination);
    let requester = LeaseRequester { owner: &claim.owner, known: expected_assignment, observed: stopped_heartbeat };

    // A standby asks often and gets nothing, which must not take the lock.
    if let (_, Some(refusal)) = check_lease(&leases, destination, lane, &requester)? {
        return Ok(refusal);
    }

    // Invalidate the cached leases, and check again under the lock.
    writer.leases_fresh_after = None;
    let tx = lock::begin_locked(db, doing)?;
    // No lease is granted on a restarted, promoted or copied server until the outbox is resumed or adopted.
    if identity::has_mark_mismatch(db)? {
        return Err(identity::refusal_error(db, &writer.name));
    }
    let (previous_lease, refusal) =
        check_lease(&read_leases(db, destination, Some(lane))?, destination, lane, &requester)?;
    if let Some(refusal) = refusal {
        return Ok(refusal);
    }

    // Take the lane with a new fencing token, and delete this process's own handover request.
    let sql = "WITH granted AS (DELETE FROM litepost_wanted WHERE destination = $1 AND lane = $2 AND nonce = $3) \
        UPDATE litepost_cursor SET owner = $3, holder = $4, token = token + 1, beat = beat + 1, lease_ms = $5, renewed_at = $6 \
        WHERE destination = $1 AND lane = $2";
    let lane_index = i64::from(lane);
    let now_ms = clock::wall().0;
    db.execute(doing, sql, &[&destination, &lane_index, &claim.owner, &claim.holder_json, &claim.lease_ms, &now_ms])?;
    failpoint::pass(Failpoint::AcquireBeforeCommit, doing)?;
    tx.commit()?;
    failpoint::hit(Failpoint::AcquireAfterCommit);

    let lease = Lease {
        destination: destination.into(),
        lane,
        token: previous_lease.token + 1,
        owner: claim.owner.as_str().into(),
        lease_ms: claim.lease_ms,
        taken_over: previous_lease.owner.is_some(),
    };
    // Later writes expect this heartbeat in the row. Another one means that the server has lost commits.
    writer.written_heartbeats.set(&lease, previous_lease.beat + 1);
    Ok(LeaseResponse::Granted(lease))
}

/// The lane's lease, and why it cannot be granted now.
fn check_lease(
    leases: &[StoredLease],
    destination: &str,
    lane: u32,
    requester: &LeaseRequester<'_>,
) -> Result<(LeaseRow, Option<LeaseResponse>), StoreError> {
    let Some(stored_lease) =
        leases.iter().find(|stored_lease| stored_lease.destination == destination && stored_lease.lane == lane)
    else {
        return Err(StoreError::UnknownLane { destination: destination.into(), lane });
    };

    let refusal = requester.refusal(
        destination,
        &stored_lease.lease,
        stored_lease.handover_request.clone(),
        stored_lease.is_paused,
    )?;
    Ok((stored_lease.lease.clone(), refusal))
}

/// The leases of at least this lane, or of all the destination's lanes for `None`. In an idle outbox they come from the
/// sequencer's last poll and may be out of date, which can only delay a grant.
fn recent_leases(
    writer: &mut PostgresLaneWriter,
    destination: &str,
    lane: Option<u32>,
) -> Result<StoredLeases, StoreError> {
    // Only a poll that began after this handle's last change shows that change.
    let fresh_after = *writer.leases_fresh_after.get_or_insert_with(clock::instant);
    let cached_leases = writer.idle.request_leases(fresh_after);
    cached_leases.map_or_else(|| read_leases(&writer.db, destination, lane), Ok)
}

fn read_leases(db: &Db, destination: &str, lane: Option<u32>) -> Result<StoredLeases, StoreError> {
    let sql = leases_sql("destination = $1 AND lane = coalesce($2, lane)");
    let json: Option<String> = db.query_value("reading a lease", &sql, &[&destination, &lane.map(i64::from)])?;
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

/// Decodes the JSON array that [`leases_sql`] selects.
pub(crate) fn decode_leases(json: &str) -> Result<StoredLeases, StoreError> {
    type HolderColumns = (Option<String>, Option<String>, i64, i64, i64);
    type RequestColumns = (String, String, i64);
    type AssignmentColumns = (u32, String, String);
    type LeaseColumns = (String, u32, Option<RequestColumns>, HolderColumns, AssignmentColumns, bool);

    let decode_lease = |columns: LeaseColumns| {
        let (destination, lane, request_columns, holder_columns, assignment_columns, is_paused) = columns;
        let (lane_count, ordering, priority) = assignment_columns;
        let (owner, holder, token, beat, lease_ms) = holder_columns;

        let assignment = decode_assignment(lane_count, &ordering, &priority, "litepost_cursor")?;
        let handover_request = request_columns.map(|(requester_id, requester_json, timeout_ms)| HandoverRequest {
            destination: destination.as_str().into(),
            lane,
            nonce: requester_id,
            holder: requester_json,
            patience_ms: timeout_ms,
        });
        let lease = LeaseRow { owner, holder, token, beat, lease_ms, split: assignment };
        Ok(StoredLease { destination, lane, lease, handover_request, is_paused })
    };

    let rows: Vec<LeaseColumns> = serde_json::from_str(json).map_err(|_| UNREADABLE_LEASE)?;
    rows.into_iter().map(decode_lease).collect()
}

/// The open requests for lanes.
pub(crate) fn read_handover_requests(db: &Db) -> Result<Vec<HandoverRequest>, StoreError> {
    let sql = "SELECT destination, lane, nonce, holder, patience_ms FROM litepost_wanted ORDER BY destination, lane";
    db.query("reading operator requests", sql, &[])?.iter().map(decode_handover_request).collect()
}

fn decode_handover_request(row: &Row) -> Result<HandoverRequest, StoreError> {
    Ok(HandoverRequest {
        destination: row.column::<&str>(0)?.into(),
        lane: decode_u32(row, 1, "litepost_wanted", "lane")?,
        nonce: row.column(2)?,
        holder: row.column(3)?,
        patience_ms: row.column(4)?,
    })
}

pub(super) fn lane_holders(writer: &mut PostgresLaneWriter, destination: &str) -> Result<Vec<LaneHolder>, StoreError> {
    Ok(lane_holders_in(&recent_leases(writer, destination, ALL_LANES)?, destination))
}

fn lane_holders_in(leases: &[StoredLease], destination: &str) -> Vec<LaneHolder> {
    let destination_leases = leases.iter().filter(|stored_lease| stored_lease.destination == destination);
    destination_leases
        .map(|stored_lease| LaneHolder {
            owner: stored_lease.lease.owner.clone(),
            holder: stored_lease.lease.holder.clone(),
        })
        .collect()
}

pub(super) fn describe_holder(db: &Db, lease: &Lease, holder_json: &str) -> Result<(), StoreError> {
    let doing = "describing the holder of a lease";
    let sql =
        "UPDATE litepost_cursor SET holder = $5 WHERE destination = $1 AND lane = $2 AND token = $3 AND owner = $4";
    let destination = &*lease.destination;
    let lane = i64::from(lease.lane);
    let owner = &*lease.owner;

    lock::query_locked(
        db,
        doing,
        CommitDurability::Lazy,
        sql,
        &[&destination, &lane, &lease.token, &owner, &holder_json],
    )
    .map(drop)
}

/// Asks the lane's holder to hand it over. True if this process's request for the lane is now stored.
pub(super) fn request_handover(
    writer: &mut PostgresLaneWriter,
    destination: &str,
    lane: u32,
    claim: &LeaseClaim,
) -> Result<bool, StoreError> {
    let doing = "requesting a share of the lanes";
    let lane_index = i64::from(lane);

    // `None` if a request is to be made. One request per destination is enough.
    let answer_without_writing = |leases: &[StoredLease]| {
        let destination_leases = leases.iter().filter(|stored_lease| stored_lease.destination == destination);
        let open_requests = destination_leases.filter_map(|stored_lease| stored_lease.handover_request.as_ref());
        let is_ours = |request: &HandoverRequest| request.lane == lane && request.nonce == claim.owner;
        // The maximum is `None` without open requests, and otherwise says whether any is ours.
        let is_requested = open_requests.map(is_ours).max();
        // A request is allowed if the holder has too many lanes, or cannot start its handler.
        let is_allowed = may_request(&lane_holders_in(leases, destination), &claim.owner, lane);
        if is_allowed { is_requested } else { is_requested.or(Some(false)) }
    };
    if let Some(is_requested) = answer_without_writing(&recent_leases(writer, destination, ALL_LANES)?) {
        return Ok(is_requested);
    }

    // Invalidate the cached leases, and check again under the lock.
    writer.leases_fresh_after = None;
    let db = &writer.db;
    let tx = lock::begin_locked(db, doing)?;
    if let Some(is_requested) = answer_without_writing(&read_leases(db, destination, ALL_LANES)?) {
        return Ok(is_requested);
    }

    let sql = "INSERT INTO litepost_wanted (destination, lane, nonce, holder, patience_ms) VALUES ($1, $2, $3, $4, $5)";
    db.execute(doing, sql, &[&destination, &lane_index, &claim.owner, &claim.holder_json, &claim.lease_ms])?;
    tx.commit().map(|()| true)
}

/// True if the request was still there.
pub(super) fn delete_handover_request(db: &Db, request: &HandoverRequest) -> Result<bool, StoreError> {
    let sql = "DELETE FROM litepost_wanted WHERE destination = $1 AND lane = $2 AND nonce = $3 RETURNING 1";
    let destination = &*request.destination;
    let lane = i64::from(request.lane);

    let doing = "clearing a handover request";
    let deleted_rows =
        lock::query_locked(db, doing, CommitDurability::Lazy, sql, &[&destination, &lane, &request.nonce])?;
    Ok(!deleted_rows.is_empty())
}

/// Raises the heartbeat of each lease, and returns for each whether it is still held.
pub(super) fn renew_all(writer: &mut PostgresLaneWriter, leases: &[&Lease]) -> Result<Vec<bool>, StoreError> {
    let doing = "renewing a lease";
    let PostgresLaneWriter { db, written_heartbeats, idle, .. } = writer;

    // A row is renewed only if its heartbeat is in the range that this process may have written (`written_heartbeats`).
    // Any other means that the server has lost commits.
    let renewal_sql = |written_heartbeats: &WrittenHeartbeats| {
        let leases_json: Json =
            leases.iter().enumerate().map(|(index, lease)| lease_to_json(index, lease, written_heartbeats)).collect();
        format!(
            "WITH renewed AS (UPDATE litepost_cursor c SET beat = beat + 1, renewed_at = {} \
               FROM json_to_recordset({}) AS l({LEASE_COLUMNS}) \
               WHERE (c.destination, c.lane, c.token, c.owner) = (l.destination, l.lane, l.token, l.owner) \
               AND beat BETWEEN beat_from AND beat_to AND {DATABASE_IS_NOT_A_COPY} RETURNING n, beat) \
             SELECT coalesce(json_agg(json_build_array(n, beat)), '[]')::text FROM renewed",
            clock::wall().0,
            postgres_literal(&leases_json.to_string())
        )
    };

    // A renewal that has failed may have been committed, so `doubt` widens that range to the next heartbeat.
    let note_uncertain_renewal = |written_heartbeats: &mut WrittenHeartbeats| {
        let mut possible_heartbeats = WrittenHeartbeats::default();
        for lease in leases {
            let (_, max_heartbeat) = written_heartbeats.of(lease);
            possible_heartbeats.set(lease, max_heartbeat.saturating_add(1));
        }
        written_heartbeats.doubt(possible_heartbeats);
    };

    failpoint::pass(Failpoint::RenewBeforeCommit, doing)?;
    // Idle outboxes of one login renew in a shared transaction. Otherwise, or if that fails, renew alone.
    let mut renewed_json = None;
    if idle.idle_since().is_some() && db.shares_login_with_other_outboxes() {
        renewed_json = lock::query_locked_in_batch(db, doing, &renewal_sql(written_heartbeats))
            .and_then(|mut row| row.pop().flatten());
        if renewed_json.is_none() {
            note_uncertain_renewal(written_heartbeats);
        }
    }
    if renewed_json.is_none() {
        let rows = lock::query_locked(db, doing, CommitDurability::Lazy, &renewal_sql(written_heartbeats), &[])
            .inspect_err(|_| note_uncertain_renewal(written_heartbeats))?;
        renewed_json = rows.first().map(|row| row.column(0)).transpose()?;
    }

    // The statement returns the index and the new heartbeat of each lease that it has renewed.
    let renewals: Vec<(usize, i64)> =
        serde_json::from_str(&renewed_json.unwrap_or_default()).map_err(|_| UNREADABLE_LEASE)?;
    let mut is_still_held = vec![false; leases.len()];
    for (index, heartbeat) in renewals {
        written_heartbeats.set(leases[index], heartbeat);
        is_still_held[index] = true;
    }
    failpoint::hit(Failpoint::RenewAfterCommit);
    Ok(is_still_held)
}

/// Frees the lane; false if the lease was already lost. The commit is synced, which makes everything that the holder
/// has settled durable too.
pub(super) fn release(db: &Db, lease: &Lease) -> Result<bool, StoreError> {
    let doing = "releasing a lease";
    let sql = "UPDATE litepost_cursor SET owner = NULL, holder = NULL, beat = beat + 1, renewed_at = $5 \
        WHERE destination = $1 AND lane = $2 AND token = $3 AND owner = $4 RETURNING 1";
    let destination = &*lease.destination;
    let lane = i64::from(lease.lane);
    let owner = &*lease.owner;
    let now_ms = clock::wall().0;

    failpoint::pass(Failpoint::ReleaseBeforeCommit, doing)?;
    let updated_rows = lock::query_locked(
        db,
        doing,
        CommitDurability::Synced,
        sql,
        &[&destination, &lane, &lease.token, &owner, &now_ms],
    )?;
    failpoint::hit(Failpoint::ReleaseAfterCommit);
    Ok(!updated_rows.is_empty())
}

/// Stores the lane's state and error; false if the lease is lost.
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
    let destination = &*lease.destination;
    let lane = i64::from(lease.lane);
    let owner = &*lease.owner;

    let updated_rows = lock::query_locked(
        db,
        doing,
        CommitDurability::Lazy,
        sql,
        &[&destination, &lane, &lease.token, &owner, &state, &error, &now.0],
    )?;
    Ok(!updated_rows.is_empty())
}
