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
use super::{Operator, cursors};
use crate::admin::CommitOrder;
use crate::lanes::{HolderInfo, holder_is_gone};
use crate::lease::{LeaseExpiryTimer, handover_time};
use crate::snapshot::Cursor;
use crate::{StoreError, clock, routing, text};

const DOING: &str = "acquiring a destination's lanes";

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The token and heartbeat of each lane, and how long they have been unchanged.
#[derive(Default)]
struct ObservedHeartbeats(BTreeMap<(String, u32), (i64, i64, LeaseExpiryTimer)>);

impl ObservedHeartbeats {
    /// Whether nobody delivers from the lane: it has no holder, the holder is gone, or its heartbeat stopped for a lease time.
    fn is_free(&mut self, lane: &Cursor, now: Instant) -> bool {
        if lane.owner.is_none() || lane.holder.as_deref().is_some_and(holder_is_gone) {
            return true;
        }
        let current = (lane.token, lane.beat, LeaseExpiryTimer::new(lane.lease_ms, now));
        let seen = self.0.entry((lane.destination.clone(), lane.lane)).or_insert(current);
        if (seen.0, seen.1) != (lane.token, lane.beat) {
            *seen = current;
        }
        seen.2.has_expired(now)
    }

    fn silences(&mut self) -> impl Iterator<Item = &mut LeaseExpiryTimer> {
        self.0.values_mut().map(|(_, _, silence)| silence)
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
    /// Runs `operation` while nobody delivers to the destination. A dry run takes no lane. A null detail writes no audit entry.
    pub(super) fn with_lanes<T>(
        &self,
        action: &'static str,
        destination: &str,
        operation: impl FnMut(OperationTx<'_>) -> Result<(T, Json), StoreError>,
    ) -> Result<T, StoreError> {
        if self.read(|state| cursors::of(state, Some(destination)))?.is_empty() {
            return Err(StoreError::UnknownDestination { destination: destination.into() });
        }
        self.with_lanes_of(action, Some(destination), operation)
    }

    /// As [`Operator::with_lanes`]; `None` takes the lanes of all destinations, of which there may be none.
    pub(super) fn with_lanes_of<T>(
        &self,
        action: &'static str,
        destination: Option<&str>,
        mut operation: impl FnMut(OperationTx<'_>) -> Result<(T, Json), StoreError>,
    ) -> Result<T, StoreError> {
        if self.dry_run {
            return self.transact(action, destination, CommitOrder::DurableFirst, operation);
        }
        let outcome = self.wait_and_run(action, destination, &mut operation);
        if outcome.is_err() {
            // If this fails too, the request lapses.
            let _ = self.withdraw(destination);
        }
        outcome
    }

    fn wait_and_run<T>(
        &self,
        action: &'static str,
        destination: Option<&str>,
        operation: &mut impl FnMut(OperationTx<'_>) -> Result<(T, Json), StoreError>,
    ) -> Result<T, StoreError> {
        let (began, mut heartbeats, mut patience) = (clock::instant(), ObservedHeartbeats::default(), self.patience);
        let mut notice = None;
        loop {
            let lanes = self.read(|state| cursors::of(state, destination))?;
            patience = patience.max(self.time_for_calls(&lanes));
            let now = clock::instant();
            let late = (self.is_cancelled)() || now.duration_since(began) >= patience;
            let held: Vec<_> = lanes.iter().filter(|lane| !self.may_take(lane, &mut heartbeats, now)).collect();
            match held.first() {
                Some(lane) if late && !self.force => {
                    return Err(StoreError::LaneHeld {
                        destination: lane.destination.clone(),
                        lane: lane.lane,
                        by: lane.holder.clone().or_else(|| lane.owner.clone()).unwrap_or_default(),
                    });
                }
                Some(lane) if !late => {
                    notice = notice.or_else(|| self.announce_wait(|| describe_wait(lane, patience)));
                    let asked = self.request(destination, lanes.len(), patience);
                    match asked.and_then(|()| self.test_write_lock(&mut heartbeats)) {
                        // A handler that the relay waits for may hold the lock.
                        Ok(()) | Err(StoreError::Busy { .. }) => {}
                        Err(error) => return Err(error),
                    }
                }
                _ => {
                    notice = None;
                    if let Some(answer) = self.try_run(action, destination, late, &mut heartbeats, operation)? {
                        return Ok(answer);
                    }
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn may_take(&self, lane: &Cursor, heartbeats: &mut ObservedHeartbeats, now: Instant) -> bool {
        match &self.unused_lanes {
            Some(unused) => unused.iter().any(|seen| seen.heartbeat() == (lane.lane, lane.token, lane.beat)),
            None => heartbeats.is_free(lane, now),
        }
    }

    /// How long the holders may need to finish their deliveries; zero if the caller has chosen how long to wait.
    fn time_for_calls(&self, lanes: &[Cursor]) -> Duration {
        let times = lanes.iter().filter_map(|lane| handover_time(lane.holder.as_deref()?));
        times.max().filter(|_| self.waits_for_calls).unwrap_or_default()
    }

    fn test_write_lock(&self, heartbeats: &mut ObservedHeartbeats) -> Result<(), StoreError> {
        let asked = clock::instant();
        let mut due = heartbeats.silences().filter(|silence| silence.needs_lock_test(asked)).peekable();
        if due.peek().is_some() {
            drop(self.admin.begin(DOING, CommitOrder::DurableFirst)?);
            let granted = clock::instant();
            due.for_each(|silence| silence.lock_was_granted(asked, granted));
        }
        Ok(())
    }

    /// Returns `None` if a relay has acquired a lane in the meantime.
    fn try_run<T>(
        &self,
        action: &'static str,
        destination: Option<&str>,
        late: bool,
        heartbeats: &mut ObservedHeartbeats,
        operation: &mut impl FnMut(OperationTx<'_>) -> Result<(T, Json), StoreError>,
    ) -> Result<Option<T>, StoreError> {
        let tx = self.begin_write(DOING, CommitOrder::DurableFirst)?;
        let now = clock::instant();
        let lanes = cursors::of(&*tx, destination)?;
        let held = lanes.iter().filter(|lane| !self.may_take(lane, heartbeats, now)).count();
        if held > 0 && !(late && self.force) {
            return Ok(None);
        }
        for lane in lanes.iter().filter(|lane| lane.owner.is_some()) {
            routing::note_interrupted(tx.stored(), &lane.destination, lane.lane)?;
        }
        tx.fence(destination)?;
        let (answer, mut detail) = operation(OperationTx::Write(&*tx))?;
        if held > 0
            && let Json::Object(detail) = &mut detail
        {
            detail.insert("taken_by_force".into(), held.into());
        }
        if !detail.is_null() {
            tx.audit(&self.who, action, destination, &detail)?;
        }
        tx.withdraw_requests(destination, &self.nonce)?;
        commit(tx, action)?;
        Ok(Some(answer))
    }

    /// Requests the lanes, unless this operator or another one already has.
    fn request(&self, destination: Option<&str>, lanes: usize, patience: Duration) -> Result<(), StoreError> {
        let mut open = self.read(|state| state.lane_requests())?;
        open.retain(|request| destination.is_none_or(|name| *request.destination == *name));
        if open.len() >= lanes {
            return Ok(());
        }
        let patience_ms = i64::try_from(patience.as_millis()).unwrap_or(i64::MAX);
        let holder = HolderInfo::current().to_json();
        let tx = self.admin.begin(DOING, CommitOrder::DurableFirst)?;
        tx.request_lanes(destination, &self.nonce, &holder, patience_ms)?;
        tx.commit()
    }

    fn withdraw(&self, destination: Option<&str>) -> Result<(), StoreError> {
        let tx = self.admin.begin(DOING, CommitOrder::DurableFirst)?;
        tx.withdraw_requests(destination, &self.nonce)?;
        tx.commit()
    }
}
