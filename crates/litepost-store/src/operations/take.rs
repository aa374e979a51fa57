//! Takes the lanes of one destination, or of all, from the relays that deliver from them.
//!
//! ```text
//!   a request per lane -> the relay settles what is in flight, releases the lane and stands by
//!   -> one transaction: token + 1, the operation, requests deleted -> the relay acquires the lane again
//! ```
//!
//! Invariants: the operator holds a lane only during that transaction, so a crash leaves at most a request, which lapses; the
//! previous holder finds its token outdated at its next write.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::Value as Json;

use super::operator::{OperationTx, commit};
use super::{DEFAULT_PATIENCE, Operator, cursors};
use crate::admin::{AdminTx, CommitOrder};
use crate::lanes::{HandoverRequest, HolderInfo, holder_is_gone};
use crate::lease::{LeaseExpiryTimer, handover_time};
use crate::snapshot::Cursor;
use crate::{StoreError, clock, routing, text};

const DOING: &str = "acquiring a destination's lanes";

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The token and heartbeat of each lane, and how long they have been unchanged.
#[derive(Default)]
struct ObservedHeartbeats(BTreeMap<(String, u32), (i64, i64, LeaseExpiryTimer)>);

impl ObservedHeartbeats {
    /// Whether nobody delivers from the lane: it has no holder, the holder is gone, or its heartbeat has not changed
    /// for a lease time.
    fn is_free(&mut self, lane: &Cursor, now: Instant) -> bool {
        if lane.owner.is_none() || lane.holder.as_deref().is_some_and(holder_is_gone) {
            return true;
        }

        let new_observation = (lane.token, lane.beat, LeaseExpiryTimer::new(lane.lease_ms, now));
        let observation = self.0.entry((lane.destination.clone(), lane.lane)).or_insert(new_observation);
        let (observed_token, observed_heartbeat, _) = *observation;
        if (observed_token, observed_heartbeat) != (lane.token, lane.beat) {
            *observation = new_observation;
        }

        let (_, _, expiry_timer) = observation;
        expiry_timer.has_expired(now)
    }

    fn expiry_timers(&mut self) -> impl Iterator<Item = &mut LeaseExpiryTimer> {
        self.0.values_mut().map(|(_, _, timer)| timer)
    }
}

fn describe_wait(lane: &Cursor, max_wait: Duration) -> String {
    let max_wait = text::age(i64::try_from(max_wait.as_millis()).unwrap_or(i64::MAX));
    format!(
        "waiting up to {max_wait} for a relay to finish the running calls of {} and hand over its lanes; \
         no new calls start until this command ends",
        lane.destination
    )
}

impl Operator {
    /// Takes the destination's lanes from their relays, and runs `operation` in one transaction. A dry run takes no
    /// lane. `operation` returns its result and the detail for the audit entry; a null detail writes no entry.
    pub(super) fn with_exclusive_lanes<T>(
        &self,
        action: &'static str,
        destination: &str,
        operation: impl FnMut(OperationTx<'_>) -> Result<(T, Json), StoreError>,
    ) -> Result<T, StoreError> {
        if self.read(|snapshot| cursors::read_lanes(snapshot, Some(destination)))?.is_empty() {
            return Err(StoreError::UnknownDestination { destination: destination.into() });
        }
        self.with_exclusive_lanes_of(action, Some(destination), operation)
    }

    /// As [`Operator::with_exclusive_lanes`]; `None` takes the lanes of all destinations, of which there may be none.
    pub(super) fn with_exclusive_lanes_of<T>(
        &self,
        action: &'static str,
        destination: Option<&str>,
        mut operation: impl FnMut(OperationTx<'_>) -> Result<(T, Json), StoreError>,
    ) -> Result<T, StoreError> {
        if self.dry_run {
            return self.run_audited(action, destination, CommitOrder::DurableFirst, operation);
        }

        let outcome = self.wait_and_run(action, destination, &mut operation);
        if outcome.is_err() {
            // If this fails too, the request lapses.
            let _ = self.withdraw_handover_requests(destination);
        }
        outcome
    }

    /// Leaves the lanes requested after the current transaction if `is_unfinished`. Otherwise a relay would take them between two
    /// chunks, start its handlers, and hand the lanes over again.
    pub(super) fn keep_lanes(&self, is_unfinished: bool) {
        self.keeps_lanes.set(is_unfinished);
    }

    /// Runs `operation`, which may change only pauses, while relays hold the lanes, and leaves them a notice of it.
    pub(super) fn run_beside_holders<T>(
        &self,
        action: &'static str,
        destination: &str,
        operation: impl FnOnce(OperationTx<'_>) -> Result<(T, Json), StoreError>,
    ) -> Result<T, StoreError> {
        let tx = self.begin_write(action, CommitOrder::DurableFirst)?;
        let (result, audit_detail) = operation(OperationTx::Write(&*tx))?;
        if !audit_detail.is_null() {
            tx.audit(&self.attribution, action, Some(destination), &audit_detail)?;
        }

        let requester = HolderInfo::current().to_json();
        tx.request_lanes(Some(destination), &self.request_nonce, &requester, HandoverRequest::NOTICE_PATIENCE_MS)?;
        commit(tx, action)?;
        self.has_left_calls_running.set(true);
        Ok(result)
    }

    /// Requests the lanes, polls until they are free, and then runs `operation`. Fails if a lane is still held at the
    /// timeout or on cancellation, unless `force` is set.
    fn wait_and_run<T>(
        &self,
        action: &'static str,
        destination: Option<&str>,
        operation: &mut impl FnMut(OperationTx<'_>) -> Result<(T, Json), StoreError>,
    ) -> Result<T, StoreError> {
        let started_at = clock::instant();
        let mut heartbeats = ObservedHeartbeats::default();
        let mut timeout = self.handover_timeout;
        let mut wait_notice = None;

        loop {
            let lanes = self.read(|snapshot| cursors::read_lanes(snapshot, destination))?;
            timeout = timeout.max(self.time_to_finish_deliveries(&lanes));
            let now = clock::instant();
            let is_wait_over = (self.is_cancelled)() || now.duration_since(started_at) >= timeout;
            let held_lanes: Vec<_> = lanes.iter().filter(|lane| !self.may_take(lane, &mut heartbeats, now)).collect();

            match held_lanes.first() {
                Some(lane) if is_wait_over && !self.force => {
                    return Err(StoreError::LaneHeld {
                        destination: lane.destination.clone(),
                        lane: lane.lane,
                        by: lane.holder.clone().or_else(|| lane.owner.clone()).unwrap_or_default(),
                    });
                }
                Some(lane) if !is_wait_over => {
                    wait_notice = wait_notice.or_else(|| self.announce_wait(|| describe_wait(lane, timeout)));
                    let request_result = self.request_handover(destination, lanes.len(), timeout);
                    match request_result.and_then(|()| self.test_write_lock(&mut heartbeats)) {
                        // A handler that the relay waits for may hold the lock.
                        Ok(()) | Err(StoreError::Busy { .. }) => {}
                        Err(error) => return Err(error),
                    }
                }
                _ => {
                    wait_notice = None;
                    if let Some(result) = self.try_run(action, destination, is_wait_over, &mut heartbeats, operation)? {
                        return Ok(result);
                    }
                }
            }

            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Whether the lane is free. If the caller has listed unused lanes, only those are, while their heartbeats are
    /// unchanged.
    fn may_take(&self, lane: &Cursor, heartbeats: &mut ObservedHeartbeats, now: Instant) -> bool {
        match &self.unused_lanes {
            Some(unused_lanes) => {
                let current_heartbeat = (lane.lane, lane.token, lane.beat);
                unused_lanes.iter().any(|unused_lane| unused_lane.heartbeat() == current_heartbeat)
            }
            None => heartbeats.is_free(lane, now),
        }
    }

    /// How long the holders may need to finish their deliveries; zero if the caller has chosen how long to wait.
    fn time_to_finish_deliveries(&self, lanes: &[Cursor]) -> Duration {
        let handover_times = lanes.iter().filter_map(|lane| handover_time(lane.holder.as_deref()?));
        handover_times.max().filter(|_| self.waits_for_calls).unwrap_or_default()
    }

    /// Takes and releases the write lock if a lease timer needs to know that it is free. A missing heartbeat only
    /// counts if the holder could have written one.
    fn test_write_lock(&self, heartbeats: &mut ObservedHeartbeats) -> Result<(), StoreError> {
        let requested_at = clock::instant();
        let mut due_timers = heartbeats.expiry_timers().filter(|timer| timer.needs_lock_test(requested_at)).peekable();

        if due_timers.peek().is_some() {
            drop(self.admin.begin(DOING, CommitOrder::DurableFirst)?);
            let granted_at = clock::instant();
            due_timers.for_each(|timer| timer.lock_was_granted(requested_at, granted_at));
        }
        Ok(())
    }

    /// Fences the lanes and runs `operation`, in one transaction. Returns `None` if a relay has acquired a lane in the
    /// meantime.
    fn try_run<T>(
        &self,
        action: &'static str,
        destination: Option<&str>,
        is_wait_over: bool,
        heartbeats: &mut ObservedHeartbeats,
        operation: &mut impl FnMut(OperationTx<'_>) -> Result<(T, Json), StoreError>,
    ) -> Result<Option<T>, StoreError> {
        let tx = self.begin_write(DOING, CommitOrder::DurableFirst)?;
        let now = clock::instant();
        let lanes = cursors::read_lanes(&*tx, destination)?;
        let held_lane_count = lanes.iter().filter(|lane| !self.may_take(lane, heartbeats, now)).count();
        let may_force = is_wait_over && self.force;
        if held_lane_count > 0 && !may_force {
            return Ok(None);
        }

        // A holder that has not released its lane may have applied statements beyond its cursor.
        for lane in lanes.iter().filter(|lane| lane.owner.is_some()) {
            routing::note_interrupted(tx.stored(), &lane.destination, lane.lane)?;
        }
        tx.fence(destination)?;

        self.keeps_lanes.set(false);
        let (result, mut audit_detail) = operation(OperationTx::Write(&*tx))?;
        if held_lane_count > 0
            && let Json::Object(fields) = &mut audit_detail
        {
            fields.insert("taken_by_force".into(), held_lane_count.into());
        }
        if !audit_detail.is_null() {
            tx.audit(&self.attribution, action, destination, &audit_detail)?;
        }

        tx.withdraw_requests(destination, &self.request_nonce)?;
        if self.keeps_lanes.get() {
            self.insert_requests(&*tx, destination, DEFAULT_PATIENCE)?;
        }
        commit(tx, action)?;
        Ok(Some(result))
    }

    /// Requests the lanes, unless this operator or another one already has.
    fn request_handover(
        &self,
        destination: Option<&str>,
        lane_count: usize,
        timeout: Duration,
    ) -> Result<(), StoreError> {
        let mut open_requests = self.read(|snapshot| snapshot.lane_requests())?;
        open_requests.retain(|request| destination.is_none_or(|name| *request.destination == *name));
        if open_requests.len() >= lane_count {
            return Ok(());
        }

        let tx = self.admin.begin(DOING, CommitOrder::DurableFirst)?;
        self.insert_requests(&*tx, destination, timeout)?;
        tx.commit()
    }

    fn insert_requests(
        &self,
        tx: &dyn AdminTx,
        destination: Option<&str>,
        timeout: Duration,
    ) -> Result<(), StoreError> {
        let timeout_ms = i64::try_from(timeout.as_millis()).unwrap_or(i64::MAX);
        tx.request_lanes(destination, &self.request_nonce, &HolderInfo::current().to_json(), timeout_ms)
    }

    fn withdraw_handover_requests(&self, destination: Option<&str>) -> Result<(), StoreError> {
        let tx = self.admin.begin(DOING, CommitOrder::DurableFirst)?;
        tx.withdraw_requests(destination, &self.request_nonce)?;
        tx.commit()
    }
}
