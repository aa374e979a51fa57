//! Follows the requests of operators and other relays for a lane.
//!
//! Invariant: a request delays delivery only while its requester waits. A requester that is suspended, or was killed on another
//! machine, leaves its request behind. So the lane deletes it regularly, and one that still waits repeats it at once.
//! The lane is released only while the request is stored, because otherwise a relay would take it again.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::LaneTask;

const DELETE_REQUEST_EVERY: Duration = Duration::from_secs(5);
/// A request that is not repeated within this time is withdrawn.
const REQUEST_REPEAT_TIMEOUT: Duration = Duration::from_secs(1);
/// The same after this relay has deleted it. A distant requester needs about ten round trips to notice that and repeat it.
const DELETED_REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// The time in which other relays take the lanes that a request has freed.
const HEAD_START_FOR_OTHERS: Duration = Duration::from_secs(1);

/// What is known of a request that has not been withdrawn.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestPhase {
    /// It is in the outbox.
    Stored,
    /// This relay deletes it, and waits for its repetition.
    Challenged,
    /// Another process has deleted it.
    Missing,
}

/// The handover of a lane that this relay holds.
pub(super) struct LaneHandover<'a> {
    task: &'a LaneTask,
    /// Set while a handover is requested: the request's phase, and the wait for the next one.
    request: Option<(RequestPhase, BoxFuture<'a, Option<RequestPhase>>)>,
    /// Whether the session stops for it.
    pub(super) is_granted: bool,
}

impl<'a> LaneHandover<'a> {
    pub(super) fn new(task: &'a LaneTask) -> Self {
        Self { task, request: None, is_granted: false }
    }

    pub(super) fn is_requested(&self) -> bool {
        self.request.is_some()
    }

    /// Waits until a handover is requested, or its request changes phase or ends. A new request withdraws the calls that
    /// have not begun, by cancelling `waiting_calls` and replacing it with a new token.
    pub(super) async fn changed(&mut self, waiting_calls: &mut CancellationToken) {
        let task = self.task;

        let phase = if let Some((_, phase_change)) = &mut self.request {
            phase_change.await
        } else {
            task.handover_requested().await;
            std::mem::take(waiting_calls).cancel();
            Some(RequestPhase::Stored)
        };

        self.request = phase.map(|phase| (phase, next_phase(task, phase).boxed()));
        if phase.is_none() {
            tracing::info!(destination = %task.destination, lane = task.lane.index, "the handover is no longer requested; delivery continues");
        }
    }

    /// Grants a stored request unless it must wait for running calls. A replica's delivery is interrupted instead, and resumes later.
    pub(super) fn try_grant(&mut self, has_running_calls: bool) -> bool {
        let may_stop_now = || !has_running_calls || self.task.factory.capabilities().is_long_running;
        let is_stored = matches!(self.request, Some((RequestPhase::Stored, _)));
        self.is_granted = is_stored && may_stop_now();
        self.is_granted
    }
}

/// Leaves a free lane alone until it is no longer requested, or the task is stopped. Polling for the lease would take the lane
/// between the deletion of a request and its repetition.
pub(super) async fn wait_for_requester(task: &LaneTask) {
    let destination = Arc::clone(&task.destination);
    let holders = task.writer.call(move |store| store.holdings(&destination)).await.unwrap_or_default();
    let holds_other_lane = holders.iter().any(|holder| holder.owner.as_ref() == Some(&task.claim.owner));

    let mut withdrawal = std::pin::pin!(task.stop.run_until_cancelled(wait_for_withdrawal(task)));
    while timeout(REQUEST_REPEAT_TIMEOUT, &mut withdrawal).await.is_err() {
        // Tell the watchdog that the lane is not stuck.
        task.beat.within(task.claim.lease_ms);
    }

    // Let other relays take this lane first. With more than its share, this relay could be asked for its busy lane,
    // which would then wait again.
    if holds_other_lane {
        task.pause(HEAD_START_FOR_OTHERS).await;
    }
}

/// Waits until nobody asks for the lane.
async fn wait_for_withdrawal(task: &LaneTask) {
    let mut phase = RequestPhase::Stored;
    while let Some(following_phase) = next_phase(task, phase).await {
        phase = following_phase;
    }
}

/// Waits until a request leaves `phase`. `None` if it was withdrawn or abandoned.
async fn next_phase(task: &LaneTask, phase: RequestPhase) -> Option<RequestPhase> {
    let request_appears = || task.reader.wait_until_requested(&task.destination, task.lane.index, true);
    let request_disappears = || task.reader.wait_until_requested(&task.destination, task.lane.index, false);

    let repeat_timeout = match phase {
        RequestPhase::Stored => {
            let has_disappeared = timeout(DELETE_REQUEST_EVERY, request_disappears()).await.is_ok();
            return Some(if has_disappeared { RequestPhase::Missing } else { RequestPhase::Challenged });
        }
        RequestPhase::Missing => REQUEST_REPEAT_TIMEOUT,
        RequestPhase::Challenged => {
            // This can fail, because a running call may hold the write lock. The next round tries again.
            if let Some(request) = task.reader.handover_request(&task.destination, task.lane.index)
                && task.writer.call(move |store| store.lapse(&request)).await.is_ok()
            {
                // A nearby requester may repeat its request before the reader has seen the deletion.
                let _ = timeout(REQUEST_REPEAT_TIMEOUT, request_disappears()).await;
            }
            DELETED_REQUEST_TIMEOUT
        }
    };

    timeout(repeat_timeout, request_appears()).await.ok().map(|()| RequestPhase::Stored)
}
