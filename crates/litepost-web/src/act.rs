//! Runs an operation for the API or a dashboard form, and renders its outcome as JSON.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use litepost_core::Millis;
use litepost_store::browse::DeadSelection;
use litepost_store::dead::DeadFilter;
use litepost_store::operations::{
    AuditAttribution, CommandSelector, EditReport, InOrderReplayReport, Operation, OperationOutcome, Operator,
    RefusedReplay, SkipReport,
};
use litepost_store::{Store, StoreError, clock};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::error::{ApiError, ErrorCause};
use crate::events::pretty;
use crate::named_outbox::NamedOutbox;
use crate::operations::{OperationRequest, OperationRoute};
use crate::running::{RunningCalls, describe_call};
use crate::selectors::with_warnings;
use crate::state::AdminState;

/// A relay is given less time than a response may take.
const WAIT_MS_MAX: u64 = 25_000;

/// Until when an operation waits for lanes. It can be changed during the wait. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct WaitDeadline(Arc<Mutex<Instant>>);

impl WaitDeadline {
    pub(crate) fn after(wait: Duration) -> Self {
        Self(Arc::new(Mutex::new(clock::instant() + wait)))
    }

    pub(crate) fn set_remaining(&self, wait: Duration) {
        *self.0.lock() = clock::instant() + wait;
    }

    pub(crate) fn remaining(&self) -> Duration {
        self.0.lock().saturating_duration_since(clock::instant())
    }
}

/// `actor` is recorded in the audit log unless the request names one.
pub(crate) async fn perform(
    admin: &Arc<AdminState>,
    route: &'static OperationRoute,
    request: OperationRequest,
    actor: &str,
) -> Result<Value, ApiError> {
    let sources = admin.shown.sources();
    let Some(source) = sources.get(request.file) else {
        return Err(ApiError::not_found(format!("there is no outbox {}", request.file)));
    };
    let (store, outbox) = (source.store(), NamedOutbox::at(&sources, request.file));
    let (file, destination) = (request.file, request.destination.clone());
    let actor = request.actor.clone().filter(|name| !name.is_empty()).unwrap_or_else(|| actor.to_owned());
    let reason = request.reason.clone().filter(|text| !text.is_empty());
    let work = move || {
        let operator = Operator::open(&*store, AuditAttribution { actor, reason })?;
        let operator = match request.deadline.clone() {
            Some(deadline) => operator.patience(Duration::MAX).until(move || deadline.remaining().is_zero()),
            None => operator.patience(Duration::from_millis(request.wait_ms.unwrap_or(WAIT_MS_MAX).min(WAIT_MS_MAX))),
        };
        let mut operator = operator.pause_beside_calls().force(request.force).dry_run(request.dry_run);
        let operation = (route.parse)(&request)?;
        let selection = request.filter()?;
        let warnings = check_names(&*store, &operation, &selection)?;

        let mut response = json!({ "dry_run": request.dry_run });
        if let Some(outcome) = empty_outcome(&operation).filter(|_| request.selects_nothing) {
            operation.validate()?;
            merge(&mut response, render(outcome, &outbox));
            return Ok(with_warnings(response, warnings));
        }

        let left_open =
            operator.run_selected(&operation, &selection, |outcome| merge(&mut response, render(outcome, &outbox)))?;
        if left_open > 0 {
            response["left_open"] = left_open.into();
        }

        if operator.has_left_calls_running() && matches!(operation, Operation::Pause { .. }) {
            response["still_running"] = true.into();
        }

        let remaining = count_remaining(&*store, &operation, &response, request.dry_run)?;
        if remaining > 0 {
            response["remaining"] = remaining.into();
        }
        Ok(with_warnings(response, warnings))
    };
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done.map_err(|error: ApiError| {
            let is_lane_held = error.cause == ErrorCause::LaneHeld;
            let error =
                if is_lane_held { name_running_call(error, admin, file, destination.as_deref()) } else { error };
            error.in_scope(source.hint_scope(&sources))
        }),
        Err(error) => Err(ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string(), "report this as a bug")),
    }
}

/// Adds the longest running call to the error for a lane that was not handed over, and advises no option of a command.
fn name_running_call(error: ApiError, admin: &AdminState, file: usize, destination: Option<&str>) -> ApiError {
    let running = RunningCalls::capture(&admin.shown);
    let message = match running.calls_in(file, destination).next() {
        Some(call) => format!("{}; {}", error.message, describe_call(call)),
        None => error.message,
    };
    let hint =
        "repeat the request when the running calls have ended, or add \"force\": true (their events may be sent again)";
    ApiError { message, hint: hint.into(), ..error }
}

/// Returns a warning for each name that the request selects by and that the outbox does not know.
fn check_names(store: &dyn Store, operation: &Operation, selection: &DeadFilter) -> Result<Vec<String>, StoreError> {
    if matches!(operation, Operation::ReplayInOrder { .. }) {
        return CommandSelector::Dead(selection).check(&[store]);
    }

    let mut warnings = operation.with_selector(|selector| selector.check(&[store])).transpose()?.unwrap_or_default();
    if let (Operation::Skip { .. }, Some(kind)) = (operation, &selection.kind) {
        warnings.extend(CommandSelector::Type(kind).check(&[store])?);
    }
    Ok(warnings)
}

/// The outcome of an operation that takes a list of dead letters or events, if that list is empty.
fn empty_outcome(operation: &Operation) -> Option<OperationOutcome> {
    match operation {
        Operation::Replay { .. } => Some(OperationOutcome::Replayed(Vec::new())),
        Operation::ReplayInOrder { .. } => {
            Some(OperationOutcome::ReplayedInOrder(InOrderReplayReport { replayed: Vec::new(), put_back: false }))
        }
        Operation::Discard { .. } => Some(OperationOutcome::Discarded(Vec::new())),
        Operation::Skip { .. } => Some(OperationOutcome::Skipped(SkipReport::default())),
        _ => None,
    }
}

/// Counts the selected dead letters that an operation has left out because it reached its limit.
fn count_remaining(
    store: &dyn Store,
    operation: &Operation,
    response: &Value,
    dry_run: bool,
) -> Result<i64, StoreError> {
    let (selection, affected_count) = match operation {
        Operation::Replay { letters, .. } | Operation::Discard { letters } => {
            let filter = DeadFilter { done: Some(false), ..letters.filter.clone() };
            let affected = response["replayed"].as_array().or(response["discarded"].as_array());
            let affected_count = i64::try_from(affected.map_or(0, Vec::len)).unwrap_or(i64::MAX);
            (DeadSelection { filter, same_error_as: letters.same_error_as }, affected_count)
        }
        Operation::Purge { filter, older_than_ms } => {
            let cutoff = Millis(clock::wall().0.saturating_sub(*older_than_ms.max(&0)));
            let filter = DeadFilter { done: Some(true), dead_until: Some(cutoff), ..filter.clone() };
            (DeadSelection { filter, same_error_as: None }, response["purged"].as_i64().unwrap_or(0))
        }
        _ => return Ok(0),
    };
    if affected_count < i64::from(selection.filter.limit) {
        return Ok(0);
    }

    let refused_count = i64::try_from(response["refused"].as_array().map_or(0, Vec::len)).unwrap_or(i64::MAX);
    let selected_count = store.read(|snapshot| selection.groups(snapshot))?.total - refused_count;
    // After a dry run, the affected dead letters are still selected.
    Ok(if dry_run { selected_count - affected_count } else { selected_count })
}

/// Adds the fields of `part` to `response`. The lists of several chunks are concatenated, and their counts added.
fn merge(response: &mut Value, part: Value) {
    let Value::Object(fields) = part else { return };
    for (name, value) in fields {
        match (&mut response[name], value) {
            (Value::Array(list), Value::Array(more)) => list.extend(more),
            (Value::Number(count), Value::Number(more)) => {
                *count = count.as_i64().into_iter().chain(more.as_i64()).sum::<i64>().into();
            }
            (field, value) => *field = value,
        }
    }
}

fn render(outcome: OperationOutcome, outbox: &NamedOutbox) -> Value {
    match outcome {
        OperationOutcome::Replayed(letters) => json!({ "replayed": letters }),
        OperationOutcome::ReplayedInOrder(done) => json!(done),
        OperationOutcome::Refused(refusals) => {
            json!({ "refused": refusals.iter().map(render_refusal).collect::<Value>() })
        }
        OperationOutcome::Released(count) => json!({ "released": count }),
        OperationOutcome::Edited(edited) => render_edit(*edited),
        OperationOutcome::Discarded(letters) => json!({ "discarded": letters }),
        OperationOutcome::Purged(count) => json!({ "purged": count }),
        OperationOutcome::Paused(is_new) => json!({ "paused": is_new }),
        OperationOutcome::Resumed(done) => json!({ "resumed": done }),
        OperationOutcome::Retried(done) => json!({ "retried": done }),
        OperationOutcome::Skipped(SkipReport { seqs, scheduled_count }) => {
            json!({ "due": seqs.len() - scheduled_count, "scheduled": scheduled_count, "skipped": seqs })
        }
        OperationOutcome::Cancelled(cancelled) => json!({ "cancelled": cancelled }),
        OperationOutcome::Enqueued(event, None) => json!({ "enqueued": event }),
        OperationOutcome::Enqueued(event, Some(seq)) => {
            json!({ "enqueued": event, "id": event.id, "seq": seq, "link": outbox.event_url(seq) })
        }
        OperationOutcome::HolesAccepted(holes) => json!({ "holes": holes }),
        OperationOutcome::LossAccepted(confirmed) => json!({ "confirmed_up_to": confirmed }),
        OperationOutcome::Rewound(done) => json!({ "rewound": done }),
        OperationOutcome::Forgotten(done) => json!({ "forgotten": done }),
        OperationOutcome::Adopted(done) | OperationOutcome::AlreadyAdopted(done) => json!(done),
    }
}

fn render_refusal(refusal: &RefusedReplay) -> Value {
    let mut document = json!(refusal);
    document["message"] = refusal.reason.to_string().into();
    document
}

fn render_edit(EditReport { replayed, in_order, payload, headers }: EditReport) -> Value {
    let mut diff = json!({});
    if let Some((old, new)) = payload {
        diff["payload"] = json!({ "old": pretty(&old), "new": pretty(&new) });
    }
    if let Some((old, new)) = headers {
        diff["headers"] = json!({ "old": old, "new": new });
    }
    match in_order {
        Some(all) => json!({ "replayed": all.replayed, "put_back": all.put_back, "diff": diff }),
        None => json!({ "replayed": [replayed], "diff": diff }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lists_of_chunks_are_concatenated() {
        let mut response = json!({ "dry_run": false });
        for part in [json!([1, 2]), json!([]), json!([3])] {
            merge(&mut response, json!({ "skipped": part, "due": 2 }));
        }
        assert_eq!(response, json!({ "dry_run": false, "skipped": [1, 2, 3], "due": 6 }));
    }
}
