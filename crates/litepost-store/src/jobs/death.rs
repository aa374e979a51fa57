//! What follows when a job becomes a dead letter: its row says so, and an event calls its hook.
//!
//! Invariant: both are written in the transaction that inserts the dead letter.

use std::collections::HashMap;

use litepost_core::pipeline::{DeadLetter, Settlement};
use litepost_core::{DEAD_JOB_TOPIC, DeadReason, Millis, Seq};
use serde_json::json;
use serde_json::value::to_raw_value;

use super::{ID_BYTES_MAX, JobChange, JobEvent, JobState, JobStatus, TRACK_HEADER, error_text, is_tracked};
use crate::lanes::Lease;
use crate::{StoreError, StoredState};

/// The header that tells a hook why its job has died.
const DEAD_HEADER: &str = "litepost-dead";

/// An event to append for the dead letter's sink only. It has the topic [`DEAD_JOB_TOPIC`], a new id, no key, and the job's payload.
#[derive(Debug, PartialEq, Eq)]
pub struct HookEvent {
    /// The position of the job's event.
    pub job_seq: Seq,
    /// Its type.
    pub kind: String,
    /// Its headers.
    pub headers: String,
}

/// Whether [`record_deaths`] has anything to do.
#[must_use]
pub fn has_dead_jobs(settlement: &Settlement) -> bool {
    settlement.job_hooks.is_some() && !settlement.dead.is_empty()
}

/// Marks the tracked jobs among the settlement's dead letters, and returns the events that the store must append. Needs the
/// settlement's transaction, in which the lease holds.
pub fn record_deaths(
    store: &dyn StoredState,
    lease: &Lease,
    settlement: &Settlement,
    now: Millis,
) -> Result<Vec<HookEvent>, StoreError> {
    let Some(hooks) = settlement.job_hooks.as_ref().filter(|_| has_dead_jobs(settlement)) else {
        return Ok(Vec::new());
    };

    let seqs: Vec<Seq> = settlement.dead.iter().map(|letter| letter.seq).collect();
    let events: HashMap<Seq, JobEvent> = store.job_events(&seqs)?.into_iter().map(|event| (event.seq, event)).collect();
    let deaths: Vec<_> = settlement.dead.iter().filter_map(|letter| Some((events.get(&letter.seq)?, letter))).collect();
    let states = mark_dead(store, lease, &deaths, now)?;

    let calls_hook = |(event, letter): &&(&JobEvent, &DeadLetter)| {
        hooks.contains(&event.kind)
            && event.topic != DEAD_JOB_TOPIC
            && !matches!(letter.reason, DeadReason::Skipped | DeadReason::Malformed)
            && !states.get(&*event.id).is_some_and(|state| state.is_final())
    };
    Ok(deaths.iter().filter(calls_hook).map(|(event, letter)| hook_event(event, letter)).collect())
}

/// Returns the new state of each tracked job.
fn mark_dead<'a>(
    store: &dyn StoredState,
    lease: &Lease,
    deaths: &[(&'a JobEvent, &DeadLetter)],
    now: Millis,
) -> Result<HashMap<&'a str, JobState>, StoreError> {
    let tracked =
        deaths.iter().filter(|(event, _)| is_tracked(event.headers.as_deref()) && event.id.len() <= ID_BYTES_MAX);
    let letters: HashMap<&str, &DeadLetter> = tracked.map(|&(event, letter)| (&*event.id, letter)).collect();
    let mut states = HashMap::new();
    if letters.is_empty() || !store.has_job_table()? {
        return Ok(states);
    }

    let ids: Vec<&str> = letters.keys().copied().collect();
    let mut changes = Vec::new();
    for (&id, row) in ids.iter().zip(store.read_jobs(&ids)?) {
        let old = row.as_ref().map(|row| (row.state, row.stopping));
        let row = row.unwrap_or_default();
        let letter = letters[id];

        let new = match row.state {
            JobState::Done => {
                states.insert(id, JobState::Done);
                continue;
            }
            // Its `reason` tells pruning that a replay could bring the event back.
            state if state == JobState::Cancelled || row.stopping => JobStatus { state: JobState::Cancelled, ..row },
            _ => JobStatus { state: JobState::Dead, attempt: letter.attempts.into(), error: message_of(letter), ..row },
        };
        let (reason, sink) = (Some(letter.reason.as_str().to_owned()), Some(lease.destination.to_string()));
        states.insert(id, new.state);
        changes.push(JobChange { id, old, new: JobStatus { reason, stopping: false, sink, updated_at: now, ..new } });
    }

    // A cancellation that has committed since the rows were read decides about the hook too.
    let is_written = store.replace_jobs(lease, &changes)?.is_some_and(|written| !written.contains(&false));
    if is_written { Ok(states) } else { Err(StoreError::JobLocked) }
}

fn message_of(letter: &DeadLetter) -> Option<String> {
    letter.error.as_ref().map(|error| error_text(letter.error_code.as_deref(), &error.message))
}

fn hook_event(event: &JobEvent, letter: &DeadLetter) -> HookEvent {
    let details =
        json!({ "id": event.id, "reason": letter.reason, "error": message_of(letter), "attempts": letter.attempts });
    // Neither a `Value` nor a map with text keys can fail to serialise.
    let details = to_raw_value(&details).unwrap_or_default();

    let mut headers = event.headers.as_deref().and_then(litepost_core::headers).unwrap_or_default();
    headers.remove(TRACK_HEADER);
    headers.insert(DEAD_HEADER.to_owned(), &details);

    let headers = serde_json::to_string(&headers).unwrap_or_default();
    HookEvent { job_seq: event.seq, kind: format!("{}:dead", event.kind), headers }
}
