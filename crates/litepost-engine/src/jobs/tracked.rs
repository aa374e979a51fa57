//! Records one attempt of a tracked job: its claim, its progress and its end.
//!
//! Invariants: a job is called only after its claim has committed, and the pipeline sees the outcome only after the end has.

use std::sync::Arc;
use std::time::Duration;

use litepost_core::{EventRef, Outcome, Rejection, Unavailable, UnavailableKind};
use litepost_store::StoreError;
use litepost_store::jobs::{
    AttemptEnd, ID_BYTES_MAX, JobReport, JobState, JobStep, JobWrite, JobWriteOutcome, error_text,
};
use tokio_util::sync::CancellationToken;

use super::LaneJobs;
use crate::OutboxError;
use crate::sink::JobChannel;

/// The shortest time between two writes of a job's progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The pause before a write is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// A claim is tried this often while another transaction has the row. Then the job gives up its connection, and is retried later.
const CLAIM_TRIES_MAX: u32 = 3;

/// Whether a job may start.
pub(crate) enum Claim {
    Granted,
    /// It is done or cancelled, so its event needs no call.
    Finished,
    /// Not now. The outcome uses no attempt, unless no attempt can succeed.
    Refused(Outcome),
}

/// One attempt.
pub(crate) struct TrackedJob {
    lane: Arc<LaneJobs>,
    event: EventRef,
    other_takers: Vec<String>,
    pub(crate) channel: Arc<JobChannel>,
}

impl TrackedJob {
    /// The error code of a job whose row an open transaction has locked.
    pub(crate) const LOCKED: &'static str = "job_locked";

    pub(crate) fn new(lane: &Arc<LaneJobs>, event: &EventRef) -> Self {
        let event = event.original().clone();
        let other_takers = {
            let configured = lane.configured.borrow();
            let filters = configured.iter().map(|destination| &destination.routing);
            let others =
                filters.filter(|filter| *filter.destination != *lane.lease.destination && filter.takes(&event));
            others.map(|filter| filter.destination.clone()).collect()
        };
        Self { lane: Arc::clone(lane), event, other_takers, channel: Arc::default() }
    }

    /// Records [`JobStep::Claim`] or [`JobStep::Cover`]. Waits for the outbox until `stopping`.
    pub(crate) async fn claim(&self, step: JobStep, stopping: &CancellationToken) -> Claim {
        let reject = |rejection| Claim::Refused(Outcome::Rejected(rejection));
        let fail = |outage: Unavailable| Claim::Refused(Outcome::Unavailable(outage.unsent()));
        if self.event.id.len() > ID_BYTES_MAX {
            return reject(Rejection::never(
                "id_too_long",
                format!("a tracked job's id has at most {ID_BYTES_MAX} bytes"),
            ));
        }

        let (mut contended_count, mut has_warned) = (0, false);
        loop {
            match self.write(step.clone()).await {
                Ok(JobWriteOutcome::Stored { state: JobState::Done, .. }) if matches!(step, JobStep::Claim(_)) => {
                    let (destination, event_id) = (&self.lane.lease.destination, &*self.event.id);
                    tracing::info!(%destination, event_id, "a tracked job is done already, and does not run again");
                    return Claim::Finished;
                }
                Ok(JobWriteOutcome::Stored { state, .. }) if state.is_final() => return Claim::Finished,
                Ok(JobWriteOutcome::IdReused) => {
                    let message = "a finished job has this id; enqueue each tracked job with a new one";
                    return reject(Rejection::never("id_reused", message));
                }
                Ok(JobWriteOutcome::Stored { .. }) => return Claim::Granted,
                Ok(JobWriteOutcome::LeaseLost) => return fail(lease_lost()),
                Ok(JobWriteOutcome::RunBy(sink)) => {
                    let message = format!("{sink} runs this tracked job too; give each sink for jobs its own `topics`");
                    return reject(Rejection::hold("job_shared", message));
                }
                Ok(JobWriteOutcome::Contended) if contended_count + 1 == CLAIM_TRIES_MAX => {
                    return reject(Rejection::hold(
                        Self::LOCKED,
                        StoreError::JobLocked.explain().render(&self.lane.hint_scope),
                    ));
                }
                Ok(JobWriteOutcome::Contended) => contended_count += 1,
                Err(OutboxError::Store(error)) if error.is_not_migrated() => {
                    let hint = StoreError::NotMigrated.hint().render(&self.lane.hint_scope);
                    return reject(Rejection::hold(
                        "not_migrated",
                        format!("the outbox has no table for tracked jobs; {hint}"),
                    ));
                }
                Err(OutboxError::Store(error)) if error.is_transient() => self.warn_once(&mut has_warned, &error),
                Err(error) => return fail(error.to_outage(UnavailableKind::Busy, "a job's start cannot be recorded")),
            }

            if stopping.run_until_cancelled(tokio::time::sleep(RETRY_INTERVAL)).await.is_none() {
                return Claim::Refused(Outcome::Deferred);
            }
        }
    }

    /// Awaits the call. Meanwhile writes the job's newest progress, and tells it to stop once that is found to be requested.
    pub(crate) async fn follow<T>(&self, call: impl Future<Output = T>) -> T {
        let mut reports = self.channel.report.subscribe();
        let write_progress = async {
            // The channel keeps the sender.
            while reports.changed().await.is_ok() {
                let report = JobReport { result: None, ..reports.borrow_and_update().clone() };
                match self.write(JobStep::Progress(report)).await {
                    Ok(JobWriteOutcome::Stored { stopping: true, .. }) => self.channel.stop.cancel(),
                    Ok(JobWriteOutcome::Contended) | Err(_) => reports.mark_changed(),
                    Ok(_) => {}
                }
                tokio::time::sleep(PROGRESS_INTERVAL).await;
            }
            std::future::pending().await
        };

        tokio::select! {
            biased;
            result = call => result,
            never = write_progress => never,
        }
    }

    /// What the job has reported so far.
    pub(crate) fn report(&self) -> JobReport {
        self.channel.report.borrow().clone()
    }

    /// Records the end of the attempt, however long that takes. Returns the job's state.
    pub(crate) async fn end(&self, outcome: &Outcome) -> Result<JobState, Unavailable> {
        let end = match outcome {
            Outcome::Delivered => AttemptEnd::Returned,
            Outcome::Rejected(Rejection { code, message, .. }) => AttemptEnd::Failed(error_text(Some(code), message)),
            Outcome::Unavailable(Unavailable { message, unsent: false, .. }) => {
                AttemptEnd::Failed(error_text(None, message))
            }
            Outcome::Unavailable(_) | Outcome::Deferred => AttemptEnd::Withdrawn,
        };
        let report = self.report();
        if let Some(problem) = &report.problem {
            tracing::warn!(destination = %self.lane.lease.destination, event_id = &*self.event.id, "{problem}");
        }

        let step = JobStep::End(report, end);
        let (mut contended_count, mut has_warned) = (0, false);
        loop {
            match self.write(step.clone()).await {
                Ok(JobWriteOutcome::Stored { state, .. }) => {
                    if let (JobState::Cancelled, JobStep::End(_, AttemptEnd::Failed(error))) = (state, &step) {
                        let (destination, event_id) = (&self.lane.lease.destination, &*self.event.id);
                        tracing::info!(%destination, event_id, error, "a job has stopped on request");
                    }
                    return Ok(state);
                }
                // Another run has taken the row meanwhile, and records its own end.
                Ok(JobWriteOutcome::RunBy(_) | JobWriteOutcome::IdReused) => return Ok(JobState::Running),
                Ok(JobWriteOutcome::LeaseLost) => return Err(lease_lost()),
                Ok(JobWriteOutcome::Contended) if contended_count < CLAIM_TRIES_MAX => contended_count += 1,
                Ok(JobWriteOutcome::Contended) => self.warn_once(&mut has_warned, &StoreError::JobLocked),
                Err(OutboxError::Store(error)) => self.warn_once(&mut has_warned, &error),
                Err(error) => return Err(error.to_outage(UnavailableKind::Busy, "a job's end cannot be recorded")),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn write(&self, step: JobStep) -> Result<JobWriteOutcome, OutboxError> {
        let (id, created_at) = (self.event.id.to_string(), self.event.created_at);
        self.lane.write(JobWrite { id, created_at, other_takers: self.other_takers.clone(), step }).await
    }

    fn warn_once(&self, has_warned: &mut bool, error: &StoreError) {
        if !std::mem::replace(has_warned, true) {
            let (destination, error) = (&self.lane.lease.destination, error.explain().render(&self.lane.hint_scope));
            tracing::warn!(%destination, event_id = &*self.event.id, error, "cannot save a job's status; retrying");
        }
    }
}

fn lease_lost() -> Unavailable {
    Unavailable::new(UnavailableKind::Fenced, "another relay has taken the lane")
}
