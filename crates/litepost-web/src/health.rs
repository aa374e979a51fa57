//! `/live`: the process answers. `/ready`: delivery moves.
//!
//! Invariant: the relay is ready unless an outbox cannot be read or sequenced, or a destination has a problem of [`Severity::Error`].

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use litepost_core::HintScope;
use litepost_store::health::{HealthFinding, Severity};

use crate::auth::Access;
use crate::state::{self, AdminState, OutboxStatus};

pub(crate) async fn live() -> &'static str {
    "live\n"
}

pub(crate) async fn ready(State(admin): State<Arc<AdminState>>, Extension(access): Extension<Access>) -> Response {
    let mut files = state::look(&admin.shown).await;
    let trouble = match access {
        Access::Full => trouble(&files, admin.freshness_ms),
        Access::Probe => {
            for error in files.iter_mut().filter_map(|file| file.error.as_mut()) {
                "the outbox cannot be used".clone_into(error);
            }
            reasons(&files, admin.freshness_ms, summary_of_error)
        }
    };

    let status = if trouble.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, Json(serde_json::json!({ "ready": trouble.is_empty(), "trouble": trouble }))).into_response()
}

/// Why delivery does not move, one line each.
pub(crate) fn trouble(files: &[OutboxStatus], freshness_ms: i64) -> Vec<String> {
    reasons(files, freshness_ms, |finding, scope| Some(finding.render(scope).to_string()))
}

/// The first reason, for the log.
pub(crate) fn loggable_reason(files: &[OutboxStatus], freshness_ms: i64) -> Option<String> {
    reasons(files, freshness_ms, summary_of_error).into_iter().next()
}

/// It has no cause, because a destination's error may quote a payload.
fn summary_of_error(finding: &HealthFinding, _: &HintScope) -> Option<String> {
    (finding.severity == Severity::Error).then(|| finding.summary.clone())
}

fn reasons(
    files: &[OutboxStatus],
    freshness_ms: i64,
    show: impl Fn(&HealthFinding, &HintScope) -> Option<String>,
) -> Vec<String> {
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
                        .filter_map(|finding| show(finding, &file.hint_scope))
                        .map(|text| format!("{}: {text}", file.label(&destination.destination))),
                );
            }
        }
    }
    found
}
