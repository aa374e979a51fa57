//! Tracked jobs: the rows of `litepost_relay_job`, and the rules by which a relay writes them.
//!
//! A job gets its row when it starts, is cancelled or dies. Until then, its stored event means that it waits. Producers cancel
//! through a trigger, so every write here is a compare-and-set.
//!
//! Invariants: `done` and `cancelled` are final. A row is deleted only when its event is gone, or a cancelled job would run.

mod death;
mod steps;

use litepost_core::{Millis, Seq};
use serde::{Serialize, Serializer};

pub use self::death::{HookEvent, has_dead_jobs, record_deaths};
pub use self::steps::{AttemptEnd, JobReport, JobStep, JobWrite, JobWriteOutcome, write};
use crate::lanes::Lease;
use crate::{StoreError, StoredState, meta};

/// The header that marks a job as tracked.
const TRACK_HEADER: &str = "litepost-track";

/// The longest id of a tracked job. The indexes in PostgreSQL leave out longer ones.
pub const ID_BYTES_MAX: usize = 200;

/// A failure as a status and a hook tell it, which applications show to their users.
#[must_use]
pub fn error_text(code: Option<&str>, message: &str) -> String {
    match code {
        // These messages have the program's path and its last output, which may be a traceback.
        Some("exited" | "protocol") => "the job's process ended unexpectedly".to_owned(),
        // PostgreSQL cannot store NUL.
        _ => message.replace('\0', "\u{fffd}"),
    }
}

/// The rows that one step of pruning examines.
const PRUNE_PAGE_ROWS: u16 = 1_000;

/// Whether an event with these headers is a tracked job. This is the condition of the stores' partial indexes.
#[must_use]
pub fn is_tracked(headers: Option<&str>) -> bool {
    headers.is_some_and(|headers| headers.contains("\"litepost-track\":"))
}

/// What has become of a tracked job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// It has not started, and is not due. No row has this state.
    Scheduled,
    /// It has not started, or was replayed or interrupted.
    #[default]
    Waiting,
    /// It has started, and no end is recorded.
    Running,
    /// An attempt has failed.
    Retrying,
    /// It has returned.
    Done,
    /// It is a dead letter.
    Dead,
    /// It will not start again.
    Cancelled,
}

impl JobState {
    /// The word that is stored.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Scheduled => "scheduled",
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Retrying => "retrying",
            Self::Done => "done",
            Self::Dead => "dead",
            Self::Cancelled => "cancelled",
        }
    }

    /// Reads a stored word.
    pub fn parse(word: &str) -> Result<Self, StoreError> {
        [Self::Waiting, Self::Running, Self::Retrying, Self::Done, Self::Dead, Self::Cancelled]
            .into_iter()
            .find(|state| state.as_str() == word)
            .ok_or(StoreError::BadState { table: "litepost_relay_job", column: "state" })
    }

    /// Whether the job never starts again, even if its event is delivered again.
    #[must_use]
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Done | Self::Cancelled)
    }
}

/// A row of `litepost_relay_job`, without its id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct JobStatus {
    /// The job's state.
    pub state: JobState,
    /// The number of the latest attempt; 0 before the first.
    pub attempt: i64,
    /// What that attempt has last reported, as JSON.
    #[serde(serialize_with = "serialize_json")]
    pub progress: Option<String>,
    /// What the job has returned, as JSON.
    #[serde(serialize_with = "serialize_json")]
    pub result: Option<String>,
    /// The reason of its dead letter.
    pub reason: Option<String>,
    /// The last failure, without a traceback, or why a progress or result was not stored.
    pub error: Option<String>,
    /// Whether the running job was asked to stop.
    pub stopping: bool,
    /// The destination that has last written the row.
    #[serde(skip)]
    pub sink: Option<String>,
    /// When the row was last written.
    pub updated_at: Millis,
}

impl JobStatus {
    /// The state with its details, as in `dead (expired)` or `running, attempt 2`.
    #[must_use]
    pub fn describe_state(&self) -> String {
        let reason = self.reason.as_ref().map_or_default(|reason| format!(" ({reason})"));
        let attempt = if self.attempt > 0 { format!(", attempt {}", self.attempt) } else { String::new() };
        let stopping = if self.stopping { ", asked to stop" } else { "" };
        format!("{}{reason}{attempt}{stopping}", self.state.as_str())
    }
}

/// JSON that has no [`serde_json::Value`], such as a lone surrogate, is shown as its text.
#[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
fn serialize_json<S: Serializer>(text: &Option<String>, serializer: S) -> Result<S::Ok, S::Error> {
    let parse = |text: &str| serde_json::from_str(text).unwrap_or_else(|_| serde_json::Value::from(text));
    text.as_deref().map(parse).serialize(serializer)
}

/// A new row for a job, to be written if the job's `state` and `stopping` are still those of `old`.
#[derive(Debug)]
pub struct JobChange<'a> {
    /// The job's id.
    pub id: &'a str,
    /// `None` if the job has no row.
    pub old: Option<(JobState, bool)>,
    /// The row to write.
    pub new: JobStatus,
}

/// What the rules need of a stored event that has become a dead letter.
#[derive(Debug)]
#[expect(missing_docs, reason = "the fields are columns of the log")]
pub struct JobEvent {
    pub seq: Seq,
    pub id: String,
    pub topic: String,
    pub kind: String,
    pub headers: Option<String>,
}

/// The SQL behind the rules of this module. Except for the first two, its methods need the table.
pub trait JobTable {
    /// Whether `migrate` has added the objects for tracked jobs.
    fn has_job_table(&self) -> Result<bool, StoreError>;

    /// The stored events at these positions, in any order.
    fn job_events(&self, seqs: &[Seq]) -> Result<Vec<JobEvent>, StoreError>;

    /// The creation time and the due time of the stored tracked event with this id.
    fn tracked_event(&self, id: &str) -> Result<Option<(Millis, Option<Millis>)>, StoreError>;

    /// The row of each job.
    fn read_jobs(&self, ids: &[&str]) -> Result<Vec<Option<JobStatus>>, StoreError>;

    /// Whether each change was written, or `None` if the lease is lost. No two changes have the same id. Fails with
    /// [`StoreError::JobLocked`], and writes nothing, if an open transaction has cancelled one of the jobs.
    fn replace_jobs(&self, lease: &Lease, changes: &[JobChange<'_>]) -> Result<Option<Vec<bool>>, StoreError>;

    /// The first `limit` ids after `after`, in order, and whether each row can be deleted: it was last written at `cutoff` or
    /// earlier, its event is gone, and it is not a cancelled job's whose dead letter could still be replayed.
    fn expired_jobs(&self, after: &str, cutoff: Millis, limit: u16) -> Result<Vec<(String, bool)>, StoreError>;

    /// Deletes these rows, except those whose event is stored again. Needs a write transaction.
    fn delete_jobs(&self, ids: &[&str]) -> Result<(), StoreError>;
}

/// A job's status; `None` if it is not tracked, or forgotten.
pub fn status(store: &dyn StoredState, id: &str, now: Millis) -> Result<Option<JobStatus>, StoreError> {
    if id.contains('\0') || !store.has_job_table()? {
        return Ok(None);
    }
    if let Some(row) = store.read_jobs(&[id])?.pop().flatten() {
        return Ok(Some(row));
    }

    Ok(store.tracked_event(id)?.map(|(created_at, due_at)| {
        let state = if due_at.is_some_and(|due_at| due_at > now) { JobState::Scheduled } else { JobState::Waiting };
        JobStatus { state, updated_at: created_at, ..JobStatus::default() }
    }))
}

/// Examines some rows whose ids follow `after`, and deletes those that have expired by `cutoff`. Returns the id after which to
/// continue, if there are more.
pub fn prune_some(store: &dyn StoredState, after: &str, cutoff: Millis) -> Result<Option<String>, StoreError> {
    if after.is_empty() && !store.has_job_table()? {
        return Ok(None);
    }

    let mut page = store.expired_jobs(after, cutoff, PRUNE_PAGE_ROWS)?;
    let expired_ids: Vec<&str> = page.iter().filter(|(_, has_expired)| *has_expired).map(|(id, _)| &**id).collect();
    if !expired_ids.is_empty() {
        let tx = store.begin_write("pruning the statuses of jobs")?;
        store.delete_jobs(&expired_ids)?;
        tx.commit()?;
    }

    let is_full = page.len() == usize::from(PRUNE_PAGE_ROWS);
    Ok(page.pop().filter(|_| is_full).map(|(id, _)| id))
}

/// The jobs with a hook, as the sink's process has last named them; `None` if it did not run jobs.
pub fn load_hooks(store: &dyn StoredState, state_name: &str) -> Result<Option<Vec<String>>, StoreError> {
    Ok(store.setting(&meta::jobs(state_name))?.and_then(|text| serde_json::from_str(&text).ok()))
}

/// Stores what [`load_hooks`] returns, unless it is stored already.
pub fn save_hooks(store: &dyn StoredState, state_name: &str, hooks: Option<&[String]>) -> Result<(), StoreError> {
    if load_hooks(store, state_name)?.as_deref() == hooks {
        return Ok(());
    }

    let name = meta::jobs(state_name);
    let tx = store.begin_write("storing a sink's jobs")?;
    match hooks {
        Some(hooks) => store.save_setting(&name, &serde_json::json!(hooks).to_string())?,
        None => store.delete_setting(&name)?,
    }
    tx.commit()
}
