//! How the start, the progress and the end of an attempt change a job's row.

use std::collections::HashSet;

use litepost_core::Millis;

use super::{JobChange, JobState, JobStatus};
use crate::lanes::Lease;
use crate::{StoreError, StoredState};

/// What a job has reported during one attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobReport {
    /// Its latest progress, as JSON.
    pub progress: Option<String>,
    /// What it has returned, as JSON.
    pub result: Option<String>,
    /// Why a progress or the result could not be stored.
    pub problem: Option<String>,
}

/// How an attempt has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttemptEnd {
    /// The job has returned.
    Returned,
    /// It has failed with this message, timed out or crashed.
    Failed(String),
    /// It was not called after all, or was interrupted through no fault of its own.
    Withdrawn,
}

/// One step of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobStep {
    /// The attempt with this number is about to start.
    Claim(u32),
    /// An equal job's run has done the work.
    Cover(JobReport),
    /// The running job has reported.
    Progress(JobReport),
    /// The attempt is over.
    End(JobReport, AttemptEnd),
}

/// A step to record.
#[derive(Clone, Debug)]
pub struct JobWrite {
    /// The job's id.
    pub id: String,
    /// When its event was enqueued, by the producer's clock.
    pub created_at: Millis,
    /// The other configured destinations that take the job's event.
    pub other_takers: Vec<String>,
    /// What has happened.
    pub step: JobStep,
}

/// The result of a [`JobWrite`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobWriteOutcome {
    /// The step is recorded, or the job's state allows none.
    Stored {
        /// The state afterwards.
        state: JobState,
        /// Whether the job is asked to stop.
        stopping: bool,
    },
    /// This one of [`JobWrite::other_takers`] runs the job too, and has its row.
    RunBy(String),
    /// The row belongs to an earlier job with this id, which had finished before this one was enqueued.
    IdReused,
    /// Another transaction has changed or locked the row. Nothing is written, and the step may be repeated.
    Contended,
    /// Another process has the lane.
    LeaseLost,
}

/// How far a producer's clock may be ahead of the database's, which dates a cancellation.
const CLOCK_TOLERANCE_MS: i64 = 1_000;

impl JobWrite {
    /// Whether the row was final before this job's event existed. The relay never dates a row before its event.
    fn reuses_id_of(&self, row: &JobStatus) -> bool {
        match row.state {
            JobState::Done => self.created_at > row.updated_at,
            // One with a `reason` has a dead letter, whose replay is a later event.
            JobState::Cancelled => row.reason.is_none() && self.created_at > row.updated_at.plus(CLOCK_TOLERANCE_MS),
            _ => false,
        }
    }
}

impl JobStep {
    /// The row after this step, or `None` if it stays as it is.
    fn apply(&self, row: &JobStatus) -> Option<JobStatus> {
        let with_report = |state, report: &JobReport| JobStatus {
            state,
            progress: report.progress.clone().or_else(|| row.progress.clone()),
            stopping: false,
            ..row.clone()
        };
        let done = |report: &JobReport| JobStatus {
            result: report.result.clone(),
            reason: None,
            error: report.problem.clone(),
            ..with_report(JobState::Done, report)
        };

        Some(match self {
            _ if row.state.is_final() => return None,
            // The attempt that was asked to stop has ended without a record.
            Self::Claim(_) | Self::Cover(_) if row.stopping => with_report(JobState::Cancelled, &JobReport::default()),
            Self::Claim(attempt) => JobStatus {
                state: JobState::Running,
                attempt: i64::from(*attempt),
                error: row.error.clone(),
                ..JobStatus::default()
            },
            Self::Progress(_) | Self::End(..) if row.state != JobState::Running => return None,
            Self::Progress(report) => JobStatus {
                error: report.problem.clone().or_else(|| row.error.clone()),
                stopping: row.stopping,
                ..with_report(JobState::Running, report)
            },
            Self::Cover(report) | Self::End(report, AttemptEnd::Returned) => done(report),
            Self::End(report, _) if row.stopping => with_report(JobState::Cancelled, report),
            Self::End(report, AttemptEnd::Failed(message)) => {
                JobStatus { error: Some(message.clone()), ..with_report(JobState::Retrying, report) }
            }
            Self::End(report, AttemptEnd::Withdrawn) => with_report(JobState::Waiting, report),
        })
    }
}

/// Records the steps of one lane's jobs together. A job that an open transaction has locked delays no other.
pub fn write(
    store: &dyn StoredState,
    lease: &Lease,
    writes: &[JobWrite],
    now: Millis,
) -> Result<Vec<JobWriteOutcome>, StoreError> {
    match write_together(store, lease, writes, now) {
        Err(StoreError::JobLocked) if writes.len() == 1 => Ok(vec![JobWriteOutcome::Contended]),
        Err(StoreError::JobLocked) => {
            let outcomes = writes.chunks(1).map(|one| write(store, lease, one, now));
            Ok(outcomes.collect::<Result<Vec<_>, _>>()?.concat())
        }
        result => result,
    }
}

fn write_together(
    store: &dyn StoredState,
    lease: &Lease,
    writes: &[JobWrite],
    now: Millis,
) -> Result<Vec<JobWriteOutcome>, StoreError> {
    let ids: Vec<&str> = writes.iter().map(|write| &*write.id).collect();
    let stored = |row: &JobStatus| JobWriteOutcome::Stored { state: row.state, stopping: row.stopping };

    let mut outcomes = Vec::with_capacity(writes.len());
    let (mut changes, mut changed_indexes, mut changed_ids) = (Vec::new(), Vec::new(), HashSet::new());
    for (write, row) in writes.iter().zip(store.read_jobs(&ids)?) {
        let old = row.as_ref().map(|row| (row.state, row.stopping));
        let row = row.unwrap_or_default();

        let other_sink = row.sink.as_ref().filter(|sink| write.other_takers.contains(sink));
        let outcome = match (other_sink, write.step.apply(&row)) {
            (Some(sink), _) if row.state != JobState::Cancelled => JobWriteOutcome::RunBy(sink.clone()),
            (_, None) if write.reuses_id_of(&row) => JobWriteOutcome::IdReused,
            (_, None) => stored(&row),
            (_, Some(_)) if !changed_ids.insert(&write.id) => JobWriteOutcome::Contended,
            (_, Some(new)) => {
                let updated_at = now.max(write.created_at);
                let new = JobStatus { sink: Some(lease.destination.to_string()), updated_at, ..new };
                let outcome = stored(&new);
                changed_indexes.push(outcomes.len());
                changes.push(JobChange { id: &write.id, old, new });
                outcome
            }
        };
        outcomes.push(outcome);
    }

    if !changes.is_empty() {
        let Some(are_written) = store.replace_jobs(lease, &changes)? else {
            return Ok(vec![JobWriteOutcome::LeaseLost; writes.len()]);
        };
        for (index, _) in changed_indexes.into_iter().zip(are_written).filter(|(_, is_written)| !is_written) {
            outcomes[index] = JobWriteOutcome::Contended;
        }
    }
    Ok(outcomes)
}
