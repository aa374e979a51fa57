//! Follows the requests of operators and other relays for a lane.
//!
//! Invariant: a request delays delivery only while its requester waits. A requester that is suspended, or was killed on another
//! machine, leaves its request behind. So the lane deletes it regularly, and one that still waits repeats it at once.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::LaneTask;

const DELETE_REQUEST_EVERY: Duration = Duration::from_secs(5);
/// A request that is not repeated within this time is withdrawn.
const REQUEST_REPEAT_TIMEOUT: Duration = Duration::from_secs(1);
/// The time in which other relays take the lanes that a request has freed.
const HEAD_START_FOR_OTHERS: Duration = Duration::from_secs(1);

/// The handover of a lane that this relay holds.
pub(super) struct LaneHandover<'a> {
    task: &'a LaneTask,
    /// Set while a handover is requested.
    withdrawal: Option<BoxFuture<'static, ()>>,
    /// Whether the session stops for it.
    pub(super) is_granted: bool,
}

impl<'a> LaneHandover<'a> {
    pub(super) fn new(task: &'a LaneTask) -> Self {
        Self { task, withdrawal: None, is_granted: false }
    }

    pub(super) fn is_requested(&self) -> bool {
        self.withdrawal.is_some()
    }

    /// Waits until a handover is requested, or no longer requested. A request withdraws the calls that have not begun,
    /// by cancelling `waiting_calls` and replacing it with a new token.
    pub(super) async fn changed(&mut self, waiting_calls: &mut CancellationToken) {
        let task = self.task;

        if let Some(withdrawal) = &mut self.withdrawal {
            withdrawal.await;
            self.withdrawal = None;
            tracing::info!(destination = %task.destination, lane = task.lane.index, "the handover is no longer requested; delivery continues");
        } else {
            task.handover_requested().await;
            self.withdrawal = Some(wait_for_withdrawal(task).boxed());
            std::mem::take(waiting_calls).cancel();
        }
    }

    /// Grants a request unless it must wait for running calls. A replica's delivery is interrupted instead, and resumes later.
    pub(super) fn try_grant(&mut self, has_running_calls: bool) -> bool {
        let may_stop_now = || !has_running_calls || self.task.factory.is_long_running();
        self.is_granted = self.is_requested() && may_stop_now();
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

/// Waits until nobody asks for the lane. It deletes the request regularly: a requester that still waits repeats it, so
/// only an abandoned one stays absent.
fn wait_for_withdrawal(task: &LaneTask) -> impl Future<Output = ()> + use<> {
    let reader = task.reader.clone();
    let writer = task.writer.clone();
    let destination = Arc::clone(&task.destination);
    let lane = task.lane.index;

    async move {
        let delete_regularly = async {
            loop {
                sleep(DELETE_REQUEST_EVERY).await;
                if let Some(request) = reader.handover_request(&destination, lane) {
                    // This can fail, because a running call may hold the write lock. The next round tries again.
                    let deletion = writer.call(move |store| store.lapse(&request));
                    let _ = deletion.await;
                }
            }
        };

        let request_appears = || reader.wait_until_requested(&destination, lane, true);
        let request_disappears = || reader.wait_until_requested(&destination, lane, false);
        let request_stays_absent = async {
            while timeout(REQUEST_REPEAT_TIMEOUT, request_appears()).await.is_ok() {
                request_disappears().await;
            }
        };

        tokio::select! {
            () = delete_regularly => {}
            () = request_stays_absent => {}
        }
    }
}
