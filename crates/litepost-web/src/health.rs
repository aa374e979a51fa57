//! `/live`: the process answers. `/ready`: delivery moves.
//!
//! Invariant: the relay is ready unless an outbox cannot be read or sequenced, or a destination has a problem of [`Severity::Error`].

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use litepost_store::health::{HealthFinding, Severity};

use crate::state::{self, AdminState, OutboxStatus};

pub(crate) async fn live() -> &'static str {
    "live\n"
}

pub(crate) async fn ready(State(admin): State<Arc<AdminState>>) -> Response {
    let trouble = trouble(&state::look(&admin.shown).await, admin.freshness_ms);
    let status = if trouble.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, Json(serde_json::json!({ "ready": trouble.is_empty(), "trouble": trouble }))).into_response()
}

/// Why delivery does not move, one line each.
pub(crate) fn trouble(files: &[OutboxStatus], freshness_ms: i64) -> Vec<String> {
    reasons(files, freshness_ms, |finding| Some(finding.to_string()))
}

/// The first reason, for the log. It has no cause, because a destination's error may quote a payload.
pub(crate) fn loggable_reason(files: &[OutboxStatus], freshness_ms: i64) -> Option<String> {
    let summary = |finding: &HealthFinding| (finding.severity == Severity::Error).then(|| finding.summary.clone());
    reasons(files, freshness_ms, summary).into_iter().next()
}

fn reasons(files: &[OutboxStatus], freshness_ms: i64, show: impl Fn(&HealthFinding) -> Option<String>) -> Vec<String> {
    let mut found = Vec::new();
    for file in files {
        if let Some(error) = &file.error {
            found.push(format!("{}: {error}", file.database));
        }
        for destination in file.destinations() {
            let findings = file.findings(destination, freshness_ms);
            // The warnings are the causes of an overdue event.
            if findings.iter().any(|finding| finding.severity == Severity::Error) {
                found.extend(
                    findings
                        .iter()
                        .filter_map(&show)
                        .map(|text| format!("{}: {text}", file.label(&destination.destination))),
                );
            }
        }
    }
    found
}
