//! A pause or a resume that names no file, and so applies to every outbox of its destination.
//!
//! Invariant: the response is a success only if no file has failed.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::StatusCode;
use litepost_store::operations::{Operation, OperationScope, PauseExtent, nothing_to_resume};
use serde_json::{Value, json};

use crate::act::perform;
use crate::error::{ApiError, ErrorCause};
use crate::files::only_file;
use crate::operations::{OperationRequest, OperationRoute};
use crate::state::AdminState;

/// The response of each file, by its index.
type FileResponses = BTreeMap<usize, Result<Value, ApiError>>;

/// Runs `route`, which is a pause or a resume, and returns the status and the sum of the responses.
pub(crate) async fn perform_in_all_files(
    admin: &Arc<AdminState>,
    route: &'static OperationRoute,
    request: OperationRequest,
    actor: &str,
) -> Result<(StatusCode, Value), ApiError> {
    let destination = request.destination();
    let has_siblings = admin
        .shown
        .sources()
        .iter()
        .any(|outbox| outbox.delivers_to(&destination) && (outbox.is_tenant || outbox.is_table));
    if !has_siblings {
        let request = request.with_file_selected(admin)?;
        return Ok((StatusCode::OK, perform(admin, route, request, actor).await?));
    }

    let action = SharedAction {
        admin: Arc::clone(admin),
        route,
        actor: actor.to_owned(),
        operation: (route.parse)(&request)?,
        request: OperationRequest { extent: PauseExtent::AllFiles, ..request },
    };
    // The task finishes the other files even if the client stops waiting.
    let task = tokio::spawn(async move {
        action.refuse_shared_hold().await?;
        let responses = action.run(action.request.dry_run).await;
        action.summarize(responses)
    });
    task.await
        .map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string(), "report this as a bug"))?
}

struct SharedAction {
    admin: Arc<AdminState>,
    route: &'static OperationRoute,
    actor: String,
    operation: Operation,
    request: OperationRequest,
}

impl SharedAction {
    /// Runs the operation in each file, including those that appear meanwhile.
    async fn run(&self, dry_run: bool) -> FileResponses {
        let mut responses = FileResponses::new();
        loop {
            let mut files = self.admin.files_of(self.request.destination.as_deref());
            files.retain(|file| !responses.contains_key(file));
            if files.is_empty() {
                return responses;
            }

            // A later table of a `db_dir` would overtake an earlier one that was paused before it.
            if matches!(self.operation, Operation::Pause { .. }) {
                files.reverse();
            }
            for file in files {
                let request = OperationRequest { file, dry_run, ..self.request.clone() };
                responses.insert(file, perform(&self.admin, self.route, request, &self.actor).await);
            }
        }
    }

    /// Fails if the key is held in one tenant's file, and held or paused in another.
    async fn refuse_shared_hold(&self) -> Result<(), ApiError> {
        if !matches!(self.operation, Operation::Resume { scope: OperationScope::Key(_), .. }) {
            return Ok(());
        }

        let outboxes = self.admin.shown.sources();
        let mut previews = self.run(true).await;
        previews.retain(|file, preview| {
            preview.as_ref().is_ok_and(|preview| !has_resumed_nothing(preview))
                && outboxes.get(*file).is_some_and(|outbox| outbox.is_tenant)
        });
        let is_held = previews.values().flatten().any(|preview| preview["resumed"]["pauses"] == 0);
        if is_held { only_file(&Vec::from_iter(previews.into_keys())).map(drop) } else { Ok(()) }
    }

    /// Adds up the responses, and lists the files that have failed under `failed`.
    fn summarize(&self, responses: FileResponses) -> Result<(StatusCode, Value), ApiError> {
        let outboxes = self.admin.shown.sources();
        let mut successes = Vec::new();
        let mut failures = Vec::new();
        let mut skip_reason = None;
        for (file, response) in responses {
            match response {
                Ok(response) if has_resumed_nothing(&response) => {
                    skip_reason = Some(nothing_to_resume(&self.request.destination()).into());
                }
                Ok(response) => successes.push(response),
                // A file without tables inherits the pauses when a relay opens it.
                Err(error) if error.cause == ErrorCause::NotCreated => skip_reason = skip_reason.or(Some(error)),
                Err(error) => failures.push((outboxes[file].location.to_string(), error)),
            }
        }
        if let Some(error) = skip_reason.filter(|_| successes.is_empty() && failures.is_empty()) {
            return Err(error);
        }

        let mut summary = json!({ "dry_run": self.request.dry_run, "files": successes.len() });
        if matches!(self.operation, Operation::Pause { .. }) {
            summary["paused"] = successes.iter().any(|response| response["paused"] == true).into();
            if successes.iter().any(|response| response["still_running"] == true) {
                summary["still_running"] = true.into();
            }
        } else {
            let sum =
                |name: &str| successes.iter().filter_map(|response| response["resumed"][name].as_i64()).sum::<i64>();
            summary["resumed"] = json!({ "pauses": sum("pauses"), "lines": sum("lines") });
        }
        // A name is unknown only if no file knows it.
        if let Some(first) =
            successes.first().filter(|_| successes.iter().all(|response| response.get("warnings").is_some()))
        {
            summary["warnings"] = first["warnings"].clone();
        }

        let Some((_, first_error)) = failures.first() else { return Ok((StatusCode::OK, summary)) };
        summary["error"] = "the request was not completed in the files under \"failed\"".into();
        summary["hint"] = "resolve their errors, then repeat the request".into();
        summary["failed"] =
            failures.iter().map(|(database, error)| json!({ "database": database, "error": error.message })).collect();
        Ok((first_error.status, summary))
    }
}

fn has_resumed_nothing(response: &Value) -> bool {
    response["resumed"] == json!({ "pauses": 0, "lines": 0 })
}
