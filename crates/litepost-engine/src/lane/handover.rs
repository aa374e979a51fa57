//! Follows the requests of operators and other relays for a lane.
//!
//! Invariant: a request delays delivery only while its requester waits. A requester that is suspended, or was killed on another
//! machine, leaves its request behind. So the lane deletes it regularly, and one that still waits repeats it at once.
//! The lane is released only while the request is stored, because otherwise a relay would take it again.
//!
//! An operator who cannot wait for a long call stores a pause without the lane, and leaves a notice in place of a request. So when any
//! request ends without a handover, the lane reads its pauses again before it starts a call.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use litepost_core::Pipeline;
use litepost_store::lanes::HandoverRequest;
use litepost_store::operations::PauseRecord;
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
    /// It is a notice, which this relay deletes at once.
    Notice,
}

/// What follows a phase.
enum RequestChange {
    Phase(RequestPhase),
    /// The request has ended, and these are the destination's pauses.
    Ended(Vec<PauseRecord>),
}

/// The handover of a lane that this relay holds.
pub(super) struct LaneHandover<'a> {
    task: &'a LaneTask,
    /// Set while a handover is requested: the request's phase, and the wait for the next one.
    request: Option<(RequestPhase, BoxFuture<'a, RequestChange>)>,
    /// Whether the whole destination was paused during this lease.
    is_paused: bool,
    /// Whether the session stops for it.
    pub(super) is_granted: bool,
}

impl<'a> LaneHandover<'a> {
    pub(super) fn new(task: &'a LaneTask) -> Self {
        Self { task, request: None, is_paused: false, is_granted: false }
    }

    pub(super) fn is_requested(&self) -> bool {
        self.request.is_some() || self.is_paused
    }

    /// Waits until a handover is requested, or its request changes phase or ends. A new request withdraws the calls that
    /// have not begun, by cancelling `waiting_calls` and replacing it with a new token. At the end of a request, returns the
    /// argument for [`LaneHandover::apply_pauses`].
    pub(super) async fn changed(&mut self, waiting_calls: &mut CancellationToken) -> Option<Vec<PauseRecord>> {
        let task = self.task;

        let change = if let Some((_, change)) = &mut self.request {
            change.await
        } else {
            task.handover_requested().await;
            std::mem::take(waiting_calls).cancel();
            RequestChange::Phase(RequestPhase::Stored)
        };

        self.request = None;
        match change {
            RequestChange::Phase(phase) => self.request = Some((phase, next_change(task, phase).boxed())),
            RequestChange::Ended(pauses) => return Some(pauses),
        }
        None
    }

    pub(super) fn apply_pauses(&mut self, pauses: &[PauseRecord], pipeline: &mut Pipeline) {
        let names_of = |kind| pauses.iter().filter(move |pause| pause.kind == kind).map(|pause| pause.name.as_str());
        pipeline.add_pauses(names_of("topic"), names_of("key"));
        self.is_paused = names_of("destination").next().is_some();

        let (destination, lane) = (&self.task.destination, self.task.lane.index);
        if self.is_paused {
            tracing::info!(%destination, lane, "paused by an operator; the running calls go on");
        } else {
            tracing::info!(%destination, lane, "the handover is no longer requested; delivery continues");
        }
    }

    /// Grants a stored request unless it must wait for running calls. A replica's delivery is interrupted instead, and resumes later.
    pub(super) fn try_grant(&mut self, has_running_calls: bool) -> bool {
        let may_stop_now = || !has_running_calls || self.task.factory.capabilities().is_long_running;
        let is_stored = matches!(self.request, Some((RequestPhase::Stored, _)));
        self.is_granted = (is_stored || self.is_paused) && may_stop_now();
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

/// As [`next_phase`], and reads the pauses when the request has ended.
async fn next_change(task: &LaneTask, phase: RequestPhase) -> RequestChange {
    if let Some(following_phase) = next_phase(task, phase).await {
        return RequestChange::Phase(following_phase);
    }

    loop {
        let outbox = Arc::clone(&task.outbox);
        match tokio::task::spawn_blocking(move || outbox.store().read(|snapshot| snapshot.pauses())).await {
            Ok(Ok(mut pauses)) => {
                pauses.retain(|pause| *pause.destination == *task.destination);
                return RequestChange::Ended(pauses);
            }
            failure => tracing::warn!(destination = %task.destination, ?failure, "cannot read the pauses; retrying"),
        }
        tokio::time::sleep(REQUEST_REPEAT_TIMEOUT).await;
    }
}

/// Waits until a request leaves `phase`. `None` if it was withdrawn or abandoned.
async fn next_phase(task: &LaneTask, phase: RequestPhase) -> Option<RequestPhase> {
    let stored_request = || task.reader.handover_request(&task.destination, task.lane.index);
    let request_appears = || task.reader.wait_until_requested(&task.destination, task.lane.index, true);
    let request_disappears = || task.reader.wait_until_requested(&task.destination, task.lane.index, false);

    let repeat_timeout = match phase {
        RequestPhase::Stored => {
            let nobody_waits = |request: Option<&HandoverRequest>| request.is_none_or(HandoverRequest::is_notice);
            let wait_ends = task.reader.wait_for_request(&task.destination, task.lane.index, nobody_waits);
            return Some(match timeout(DELETE_REQUEST_EVERY, wait_ends).await {
                Ok(()) if stored_request().is_some() => RequestPhase::Notice,
                Ok(()) => RequestPhase::Missing,
                Err(_) => RequestPhase::Challenged,
            });
        }
        RequestPhase::Notice => {
            if let Some(notice) = stored_request().filter(HandoverRequest::is_notice) {
                let deleted_notice = notice.clone();
                // If the deletion fails, the notice is found again.
                let _ = task.writer.call(move |store| store.lapse(&deleted_notice)).await;
                let is_gone = |request: Option<&HandoverRequest>| request != Some(&notice);
                let notice_disappears = task.reader.wait_for_request(&task.destination, task.lane.index, is_gone);
                let _ = timeout(REQUEST_REPEAT_TIMEOUT, notice_disappears).await;
            }
            return stored_request().map(|_| RequestPhase::Stored);
        }
        RequestPhase::Missing => REQUEST_REPEAT_TIMEOUT,
        RequestPhase::Challenged => {
            // This can fail, because a running call may hold the write lock. The next round tries again.
            if let Some(request) = stored_request()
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
